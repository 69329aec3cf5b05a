//! When one of several futures in a task is polled.
//!
//! Knows that a task which wakes itself is queued again, and that the runtime wakes another thread for what is queued:
//! 10 us of processor time, and a request wakes its own task when its body has been read. Must not know what is polled.
//! The invariants it keeps: no waking is lost, and other tasks have their turn after [`MOST`] polls in a row.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// How often a future is polled in a row if it wakes itself.
const MOST: usize = 8;

thread_local! {
    /// Whether the task that runs gives way; `None` outside of [`Turns::poll`].
    static GIVES_WAY: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Has the task that runs go on behind all others that are ready, instead of at once. Does nothing outside of [`Turns::poll`].
pub(super) fn give_way() {
    GIVES_WAY.set(GIVES_WAY.get().and(Some(true)));
}

/// Says whether the task that runs was told to [give way](give_way), and has not done so yet.
fn gives_way() -> bool {
    GIVES_WAY.get() == Some(true)
}

/// Resolves unless the task has yet to give way.
pub(super) fn poll_given_way(cx: &mut Context<'_>) -> Poll<()> {
    if !gives_way() {
        return Poll::Ready(());
    }
    cx.waker().wake_by_ref();
    Poll::Pending
}

/// Holds back news at which hyper ends a connection and drops what it has not written: for as many polls as a write takes.
#[derive(Default)]
pub(super) struct AfterWrites(u8);

impl AfterWrites {
    /// A write gives way once or twice, and hyper asks up to three times in a turn.
    const POLLS: u8 = 16;

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.0 == Self::POLLS {
            return Poll::Ready(());
        }
        self.0 += 1;
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Lasts as long as a [`Turns::poll`], also if that panics.
struct Polling;

impl Polling {
    fn begin() -> Self {
        GIVES_WAY.set(Some(false));
        Self
    }
}

impl Drop for Polling {
    fn drop(&mut self) {
        GIVES_WAY.set(None);
    }
}

/// Polls a future only if it was woken, and again at once if that happened while it ran. Once it is ready, another one can
/// take its place.
pub(super) struct Turns {
    turn: Arc<Turn>,
    waker: Waker,
}

struct Turn(Mutex<State>);

enum State {
    /// The future is to be polled.
    Woken,
    /// It is being polled.
    Runs,
    /// Waking it wakes this task.
    Waits(Waker),
}

impl Turn {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the future is to be polled now. If not, this task waits for it.
    fn begins(&self, task: &Waker) -> bool {
        let mut state = self.state();
        match &mut *state {
            State::Woken => *state = State::Runs,
            State::Runs => *state = State::Waits(task.clone()),
            State::Waits(known) => known.clone_from(task),
        }
        matches!(*state, State::Runs)
    }
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let before = std::mem::replace(&mut *self.state(), State::Woken);
        if let State::Waits(task) = before {
            task.wake();
        }
    }
}

impl Default for Turns {
    fn default() -> Self {
        let turn = Arc::new(Turn(Mutex::new(State::Woken)));
        Self { waker: Arc::clone(&turn).into(), turn }
    }
}

impl Turns {
    /// Has the future polled at the next turn, because it was changed from outside.
    pub(super) fn wake(&self) {
        *self.turn.state() = State::Woken;
    }

    /// Polls the future if it was woken. The future must have no turns of its own.
    pub(super) fn poll<F: Future>(&mut self, mut future: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let _polling = Polling::begin();
        for _ in 0..MOST {
            if !self.turn.begins(cx.waker()) {
                return Poll::Pending;
            }
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&self.waker)) {
                self.wake();
                return Poll::Ready(output);
            }
            if gives_way() {
                break;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Counts how often its task is woken.
    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Polls a future that wakes itself so often, and returns whether it ended and how often its task was woken.
    fn polled(times: usize) -> (bool, usize) {
        let task = Arc::new(Task::default());
        let mut left = times;
        let mut future = pin!(poll_fn(|cx| {
            if left == 0 {
                return Poll::Ready(());
            }
            left -= 1;
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        let ended = Turns::default().poll(future.as_mut(), &mut Context::from_waker(&task.clone().into())).is_ready();
        (ended, task.0.load(Ordering::Relaxed))
    }

    #[test]
    fn what_wakes_itself_goes_on_at_once_and_not_for_ever() {
        assert_eq!(
            [0, 1, MOST - 1, MOST, 1_000].map(polled),
            [(true, 0), (true, 0), (true, 0), (false, 1), (false, 1)]
        );
    }

    #[test]
    fn a_future_that_gives_way_ends_its_turn() {
        let (task, mut polls) = (Arc::new(Task::default()), 0);
        let future = pin!(poll_fn(|cx| {
            polls += 1;
            give_way();
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        }));
        assert!(Turns::default().poll(future, &mut Context::from_waker(&task.clone().into())).is_pending());
        give_way();
        assert_eq!((polls, task.0.load(Ordering::Relaxed), gives_way()), (1, 1, false));
    }

    #[test]
    fn a_future_is_polled_only_after_it_was_woken_and_wakes_the_task_that_asked_last() {
        let mut turns = Turns::default();
        let mut wakers = Vec::new();
        let mut poll = |task: &Arc<Task>| {
            let future = pin!(poll_fn(|cx| {
                wakers.push(cx.waker().clone());
                Poll::<()>::Pending
            }));
            assert!(turns.poll(future, &mut Context::from_waker(&task.clone().into())).is_pending());
            wakers.pop()
        };
        let tasks = [Arc::new(Task::default()), Arc::new(Task::default())];
        let waker = poll(&tasks[0]).unwrap();
        assert!(poll(&tasks[1]).is_none());
        waker.wake();
        assert!(poll(&tasks[1]).is_some());
        assert_eq!(tasks.map(|task| task.0.load(Ordering::Relaxed)), [0, 1]);
    }
}
