//! Batches the wake-ups that one thread's requests cause (docs/decisions/0090).
//!
//! A thread that is woken for the first of several ready requests runs at once, and copies or writes only that one.
//! Invariant: a postponed waker is called after the tasks that were ready, or when the thread's runtime ends.

use std::cell::RefCell;
use std::task::Waker;

thread_local! {
    /// The postponed wakers, and that of the task which calls them. `None` on threads without such a task.
    static BATCH: RefCell<Option<(Vec<Waker>, Waker)>> = const { RefCell::new(None) };
}

/// Calls the wakers, on a thread with a `WakeBatch` only after its other ready tasks have run.
pub(super) fn wake_all(mut wakers: Vec<Waker>) {
    if wakers.is_empty() {
        return;
    }

    let postpone = |batch: &RefCell<Option<(Vec<Waker>, Waker)>>| {
        let mut batch = batch.borrow_mut();
        let Some((postponed, task)) = &mut *batch else { return };
        for waker in wakers.drain(..) {
            // The wakers of the gossip loop and of the log repeat.
            if postponed.iter().rev().take(2).all(|known| !known.will_wake(&waker)) {
                postponed.push(waker);
            }
        }
        wakers.push(task.clone());
    };
    let _ = BATCH.try_with(postpone);

    for waker in wakers {
        waker.wake();
    }
}

/// The endless task that calls postponed wakers. Spawn it on a single-threaded runtime.
#[cfg(feature = "server")]
pub(crate) struct WakeBatch;

#[cfg(feature = "server")]
impl Future for WakeBatch {
    type Output = ();

    fn poll(self: std::pin::Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> std::task::Poll<()> {
        let batch = BATCH.replace(Some((Vec::new(), cx.waker().clone())));
        wake_postponed(batch);
        std::task::Poll::Pending
    }
}

#[cfg(feature = "server")]
impl Drop for WakeBatch {
    fn drop(&mut self) {
        wake_postponed(BATCH.take());
    }
}

#[cfg(feature = "server")]
fn wake_postponed(batch: Option<(Vec<Waker>, Waker)>) {
    let Some((postponed, _)) = batch else { return };
    for waker in postponed {
        waker.wake();
    }
}

#[cfg(feature = "server")]
#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::task::{Context, Wake};

    use super::*;

    #[derive(Default)]
    struct Count(AtomicU32);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_waker_is_postponed_until_the_task_runs_or_ends() {
        let (counts, mut task) = ([(); 2].map(|()| Arc::<Count>::default()), WakeBatch);
        let [of_task, of_other] = counts.clone().map(Waker::from);
        let (wake, counts) =
            (|| wake_all(vec![of_other.clone()]), || counts.each_ref().map(|it| it.0.load(Ordering::Relaxed)));
        for round in 0..2 {
            assert!(Pin::new(&mut task).poll(&mut Context::from_waker(&of_task)).is_pending());
            wake();
            assert_eq!(counts(), [round + 1, round]);
        }
        drop(task);
        wake();
        assert_eq!(counts(), [2, 3]);
    }
}
