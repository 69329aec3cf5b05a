//! Queues for obstacles that have none of their own, such as a provider's pause or a caller's quota.
//!
//! Only the oldest request of a queue checks whether its obstacle has ended. So requests continue in order of arrival,
//! and a long queue costs no more than a short one. Requests that wait for refunds have one queue for each power of two
//! of their size, so that a large one does not block small ones. `precedence.rs` decides between those queues.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};
use std::time::Duration;

use tokio::time::Instant;

use super::precedence::{Need, Precedence, Waiter};
use crate::poison::IgnorePoison;
use crate::protocols::deployments::tuning::{MAX_IN_BURST, MAX_RETRY_INTERVAL_MS};

/// The time until a request's first check. It doubles up to one gossip interval, so short obstacles cause short delays.
const FIRST_INTERVAL: Duration = Duration::from_millis(5);

/// A request's arrival, and a number that makes it unique.
type Position = (Instant, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The hash of the obstacle.
    obstacle: u64,
    /// The logarithm of the size of the requests.
    size: u32,
}

/// One queue for each obstacle that requests are waiting for.
#[derive(Debug, Default)]
pub(super) struct PollQueues(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    queues: BTreeMap<Key, BTreeMap<Position, Entry>>,
    last_number: u64,
}

#[derive(Debug, Default)]
struct Entry {
    waker: Option<Waker>,
    /// Whether there has been a refund since the request's last check.
    is_due: bool,
    need: Option<Need>,
    /// See [`Waiter::overtaken`].
    overtaken: Arc<AtomicU64>,
}

/// The queue of one obstacle, for requests that need about as much.
#[derive(Clone, Copy, Debug)]
pub(super) struct PollQueue<'a> {
    all: &'a PollQueues,
    key: Key,
    need: Option<Need>,
}

/// A request's place in a queue. Dropping it lets the next request check.
#[derive(Debug)]
pub(super) struct Place<'a> {
    queue: PollQueue<'a>,
    position: Position,
    interval: Duration,
}

impl PollQueues {
    pub(super) fn of(&self, obstacle: impl Hash) -> PollQueue<'_> {
        let obstacle = BuildHasherDefault::<DefaultHasher>::default().hash_one(obstacle);
        PollQueue { all: self, key: Key { obstacle, size: 0 }, need: None }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().ignore_poison()
    }
}

impl<'a> PollQueue<'a> {
    /// Returns the same obstacle's queue for a request with this need.
    pub(super) fn needing(self, need: Option<Need>) -> Self {
        let size = need.map_or(0, |need| need.amount.max(1).ilog2());
        Self { key: Key { size, ..self.key }, need, ..self }
    }

    fn of_all_sizes(self) -> std::ops::RangeInclusive<Key> {
        Key { size: 0, ..self.key }..=Key { size: u32::MAX, ..self.key }
    }

    /// Returns how long the oldest request has waited.
    pub(super) fn age(self) -> Duration {
        let table = self.all.lock();
        let oldest = table.queues.get(&self.key).and_then(|queue| queue.keys().next());
        oldest.map_or(Duration::ZERO, |(arrived, _)| arrived.elapsed())
    }

    /// Returns the requests of any size that precede one that `arrived` then, or a new one.
    pub(super) fn ahead_of(self, arrived: Option<Instant>) -> Precedence {
        let table = self.all.lock();
        let oldest = table.queues.range(self.of_all_sizes()).filter_map(|(_, queue)| {
            let (position, entry) =
                queue.first_key_value().filter(|((at, _), _)| arrived.is_none_or(|arrived| *at < arrived))?;
            let followers = queue.len() as u64 - 1;
            Some((position, Waiter { need: entry.need?, followers, overtaken: Arc::clone(&entry.overtaken) }))
        });
        Precedence(oldest.collect::<BTreeMap<_, _>>().into_values().collect())
    }

    /// Makes the oldest request of each size check at once, because there has been a refund.
    pub(super) fn wake(self) {
        let mut table = self.all.lock();
        let oldest = table.queues.range_mut(self.of_all_sizes()).filter_map(|(_, queue)| queue.values_mut().next());
        let mark = |entry: &mut Entry| {
            entry.is_due = true;
            entry.waker.take()
        };
        let wakers: Vec<_> = oldest.filter_map(mark).collect();
        drop(table);

        for waker in wakers {
            waker.wake();
        }
    }

    /// Returns the place of a request that `arrived` then, or `None` if the obstacle's queues are full. It keeps a
    /// `previous` place in this queue, and gives up one in another.
    pub(super) fn join(self, previous: Option<Place<'a>>, arrived: Instant) -> Option<Place<'a>> {
        if let Some(place) =
            previous.filter(|place| std::ptr::eq(place.queue.all, self.all) && place.queue.key == self.key)
        {
            place.with_entry(|entry, _| entry.need = self.need);
            return Some(place);
        }

        let table = &mut *self.all.lock();
        let queued: usize = table.queues.range(self.of_all_sizes()).map(|(_, queue)| queue.len()).sum();
        if queued >= MAX_IN_BURST {
            return None;
        }

        table.last_number += 1;
        let position = (arrived, table.last_number);
        table.queues.entry(self.key).or_default().insert(position, Entry { need: self.need, ..Entry::default() });
        Some(Place { queue: self, position, interval: FIRST_INTERVAL })
    }
}

impl Place<'_> {
    /// Calls `act` with the request's entry, and with whether it is the oldest.
    fn with_entry<T>(&self, act: impl FnOnce(&mut Entry, bool) -> T) -> Option<T> {
        let mut table = self.queue.all.lock();
        let queue = table.queues.get_mut(&self.queue.key)?;
        let is_oldest = queue.keys().next() == Some(&self.position);
        Some(act(queue.get_mut(&self.position)?, is_oldest))
    }

    /// Waits until `is_ready` accepts the request's entry. Its second argument is whether the request is the oldest.
    async fn until(&self, mut is_ready: impl FnMut(&mut Entry, bool) -> bool) {
        poll_fn(|cx| {
            let poll = self.with_entry(|entry, is_oldest| {
                entry.waker = (!is_ready(entry, is_oldest)).then(|| cx.waker().clone());
                if entry.waker.is_some() { Poll::Pending } else { Poll::Ready(()) }
            });
            poll.unwrap_or(Poll::Ready(()))
        })
        .await;
    }

    /// Waits until the request should check its obstacle: when it becomes the oldest, and then at intervals and after
    /// refunds.
    pub(super) async fn next_check(&mut self) {
        if self.with_entry(|_, is_oldest| is_oldest) == Some(false) {
            return self.until(|_, is_oldest| is_oldest).await;
        }

        _ = tokio::time::timeout(self.interval, self.until(|entry, _| std::mem::take(&mut entry.is_due))).await;
        self.interval = (2 * self.interval).min(Duration::from_millis(MAX_RETRY_INTERVAL_MS));
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let PollQueue { all, key, .. } = self.queue;
        let mut table = all.lock();
        let Some(queue) = table.queues.get_mut(&key) else { return };

        queue.remove(&self.position);
        let oldest = queue.values_mut().next().and_then(|entry| entry.waker.take());
        if queue.is_empty() {
            table.queues.remove(&key);
        }
        drop(table);

        if let Some(oldest) = oldest {
            oldest.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_oldest_request_of_each_obstacle_checks() {
        let queues = PollQueues::default();
        let join =
            |obstacle, waited| queues.of(obstacle).join(None, Instant::now() - Duration::from_secs(waited)).unwrap();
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
        let places: Vec<_> = (0..=MAX_IN_BURST).filter_map(|_| queues.of("a").join(None, Instant::now())).collect();
        assert_eq!(places.len(), MAX_IN_BURST);
        assert!(queues.of("b").join(None, Instant::now()).is_some());
    }
}
