//! Queues for obstacles that have none of their own, such as a provider's pause or a caller's quota.
//!
//! Only the oldest request of a queue checks whether its obstacle has ended. So requests continue in order of arrival,
//! and a long queue costs no more than a short one.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;

use crate::protocols::deployments::tuning::{MAX_IN_BURST, MAX_RETRY_INTERVAL_MS};

/// The time until a request's first check. It doubles up to one gossip interval, so short obstacles cause short delays.
const FIRST_INTERVAL: Duration = Duration::from_millis(5);

/// A request's arrival, and a number that makes it unique.
type Position = (Instant, u64);

/// One queue for each obstacle that requests are waiting for.
#[derive(Debug, Default)]
pub(super) struct PollQueues(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    queues: BTreeMap<u64, BTreeMap<Position, Option<Waker>>>,
    last_number: u64,
}

/// The queue of one obstacle.
#[derive(Clone, Copy, Debug)]
pub(super) struct PollQueue<'a>(&'a PollQueues, u64);

/// A request's place in a queue. Dropping it lets the next request check.
#[derive(Debug)]
pub(super) struct Place<'a> {
    queue: PollQueue<'a>,
    position: Position,
    interval: Duration,
}

impl PollQueues {
    pub(super) fn of(&self, obstacle: impl Hash) -> PollQueue<'_> {
        PollQueue(self, BuildHasherDefault::<DefaultHasher>::default().hash_one(obstacle))
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<'a> PollQueue<'a> {
    /// Returns how long the oldest request has waited.
    pub(super) fn age(self) -> Duration {
        let table = self.0.lock();
        let oldest = table.queues.get(&self.1).and_then(|queue| queue.keys().next());
        oldest.map_or(Duration::ZERO, |(arrived, _)| arrived.elapsed())
    }

    /// Returns the place of a request that has `waited` so far, or `None` if the queue is full. It keeps a `previous`
    /// place in this queue, and gives up one in another.
    pub(super) fn join(self, previous: Option<Place<'a>>, waited: Duration) -> Option<Place<'a>> {
        if let Some(place) = previous.filter(|it| std::ptr::eq(it.queue.0, self.0) && it.queue.1 == self.1) {
            return Some(place);
        }
        let (table, now) = (&mut *self.0.lock(), Instant::now());
        let queue = Some(table.queues.entry(self.1).or_default()).filter(|queue| queue.len() < MAX_IN_BURST)?;
        table.last_number += 1;
        let position = (now.checked_sub(waited).unwrap_or(now), table.last_number);
        queue.insert(position, None);
        Some(Place { queue: self, position, interval: FIRST_INTERVAL })
    }
}

impl Place<'_> {
    /// Waits until the request should check its obstacle: when it becomes the oldest, and then at intervals.
    pub(super) async fn next_check(&mut self) {
        let (PollQueue(queues, key), mut was_behind) = (self.queue, false);
        poll_fn(|cx| {
            let mut table = queues.lock();
            let queue = table.queues.get_mut(&key).filter(|queue| queue.keys().next() != Some(&self.position));
            let Some(queue) = queue else { return Poll::Ready(()) };
            queue.insert(self.position, Some(cx.waker().clone()));
            was_behind = true;
            Poll::Pending
        })
        .await;
        if !was_behind {
            tokio::time::sleep(self.interval).await;
            self.interval = (2 * self.interval).min(Duration::from_millis(MAX_RETRY_INTERVAL_MS));
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let PollQueue(queues, key) = self.queue;
        let mut table = queues.lock();
        let Some(queue) = table.queues.get_mut(&key) else { return };
        queue.remove(&self.position);
        let oldest = queue.values_mut().next().and_then(Option::take);
        if queue.is_empty() {
            table.queues.remove(&key);
        }
        drop(table);
        oldest.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_oldest_request_of_each_obstacle_checks() {
        let queues = PollQueues::default();
        let join = |obstacle, waited| queues.of(obstacle).join(None, Duration::from_secs(waited)).unwrap();
        let checks = async |place: &mut Place<'_>| {
            tokio::time::timeout(Duration::from_secs(9), place.next_check()).await.is_ok()
        };
        let (mut newer, mut older, mut other) = (join("a", 1), join("a", 2), join("b", 0));
        assert_eq!([checks(&mut newer).await, checks(&mut older).await, checks(&mut other).await], [false, true, true]);
        assert!(tokio::join!(biased; checks(&mut newer), async { drop(older) }).0);
        drop((newer, other));
        assert!(queues.lock().queues.is_empty());
    }

    #[test]
    fn a_full_queue_does_not_affect_another() {
        let queues = PollQueues::default();
        let places: Vec<_> = (0..=MAX_IN_BURST).filter_map(|_| queues.of("a").join(None, Duration::ZERO)).collect();
        assert_eq!(places.len(), MAX_IN_BURST);
        assert!(queues.of("b").join(None, Duration::ZERO).is_some());
    }
}
