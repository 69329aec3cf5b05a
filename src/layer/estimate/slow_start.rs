//! Slow start for usage estimates (docs/decisions/0079).
//!
//! A history is evidence only for about as many requests as have recently ended. A request within that number is
//! *proven*. Any other may be the start of different traffic, and reserves a surcharge on top of its estimate.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::Timestamp;
use crate::layer::tuning::{MIN_HISTORY, SLOW_START_GROWTH};
use crate::poison::IgnorePoison;

/// The evidence that one pod has for one deployment. A request counts once for each of its choices.
#[derive(Debug, Default)]
pub(in crate::layer) struct SlowStart {
    /// The moving average of the response time in milliseconds, or 0 before the first response.
    pub(in crate::layer) response_ms: AtomicU64,
    state: Mutex<RecentResponses>,
    /// Requests that are being admitted. Without this count, a whole queue would be proven by the same few responses,
    /// and be admitted at once when a window starts.
    pub(super) waiting: AtomicU64,
    /// The ascending tickets of those that are queued, by class. A request does not count the ones behind it, or a queue
    /// that never empties would keep its own surcharge. Nor does it count other classes, whose queues it can overtake.
    queues: Mutex<BTreeMap<usize, VecDeque<u64>>>,
}

/// The rate and the duration of the responses that are evidence.
#[derive(Debug, Default)]
pub(in crate::layer) struct RecentResponses {
    /// The number of responses in `mean_ms`, up to [`MIN_HISTORY`].
    responses: usize,
    /// Moving average of the response time. It starts again after traffic that has ended and is no longer evidence.
    mean_ms: f64,
    last_end: Timestamp,
    /// The value of [`Self::recently_ended`] at `last_end`.
    ended: f64,
}

impl RecentResponses {
    /// Records a response that ends now. If the earlier ones are no longer evidence, the mean duration starts again.
    pub(in crate::layer) fn record(&mut self, choices: u64, began: Timestamp, now: Timestamp) {
        // The traffic is new if this request began after the last response, and those no longer prove even one request.
        let is_new_traffic = began > self.last_end && !self.prove(0, now);
        self.responses = if is_new_traffic { 1 } else { (self.responses + 1).min(MIN_HISTORY) };
        self.ended = self.recently_ended(now) + choices as f64;
        self.mean_ms += (now.since(began).as_millis() as f64 - self.mean_ms) / self.responses as f64;
        self.last_end = now;
    }

    /// Returns whether they prove a request beside this many `others` in flight.
    pub(super) fn prove(&self, others: u64, now: Timestamp) -> bool {
        others < (SLOW_START_GROWTH * self.recently_ended(now)).round() as u64
    }

    /// Returns about how many requests have ended within one mean response time. The count decays, so that it needs no
    /// list of times. In steady traffic it equals the number in flight, by Little's law.
    fn recently_ended(&self, now: Timestamp) -> f64 {
        self.ended * (-(now.since(self.last_end).as_millis() as f64) / self.mean_ms.max(1.0)).exp()
    }
}

impl SlowStart {
    /// Records a complete response that agrees with its estimate.
    ///
    /// A sliding window admits its queue in one group every `slice_ms`. A response stays evidence for that much longer,
    /// but at most twice as long, or it would fade before the next group and concurrency would not grow.
    pub(in crate::layer) fn record_response(&self, choices: u64, began: Timestamp, now: Timestamp, slice_ms: u64) {
        let mean = self.response_ms.load(Ordering::Relaxed);
        let latest = now.since(began).as_millis() as u64;
        // This is an exponential moving average, in which the latest response has a weight of 1/8.
        self.response_ms.store(if mean == 0 { latest } else { (mean * 7 + latest) / 8 }, Ordering::Relaxed);

        // Evidence lasts for about one response time, so an earlier start extends it.
        self.lock().record(choices, began.minus(Duration::from_millis(slice_ms.min(latest))), now);
    }

    /// Returns whether a request is proven if `others` are in flight beside it.
    pub(super) fn proves(&self, others: u64, now: Timestamp) -> bool {
        self.lock().prove(others, now)
    }

    /// Adds a request to the end of its class's queue, and returns its ticket.
    pub(super) fn enqueue(&self, class: usize) -> u64 {
        let mut queues = self.queues();
        let queue = queues.entry(class).or_default();
        let ticket = queue.back().map_or(0, |last| last + 1);
        queue.push_back(ticket);
        ticket
    }

    pub(super) fn dequeue(&self, class: usize, ticket: u64) {
        if let Some(queue) = self.queues().get_mut(&class)
            && let Ok(index) = queue.binary_search(&ticket)
        {
            queue.remove(index);
        }
    }

    /// Returns the number of requests that are queued behind this ticket, or in another class.
    pub(super) fn not_ahead_of(&self, class: usize, ticket: Option<&u64>) -> u64 {
        let queues = self.queues();
        let is_ahead = |other: &u64| ticket.is_none_or(|ticket| other <= ticket);
        let ahead = queues.get(&class).map_or(0, |queue| queue.partition_point(is_ahead));
        (queues.values().map(VecDeque::len).sum::<usize>() - ahead) as u64
    }

    fn queues(&self) -> MutexGuard<'_, BTreeMap<usize, VecDeque<u64>>> {
        self.queues.lock().ignore_poison()
    }

    fn lock(&self) -> MutexGuard<'_, RecentResponses> {
        self.state.lock().ignore_poison()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state after responses of 2 s have ended at these times.
    fn after(ends_ms: impl Iterator<Item = u64>) -> SlowStart {
        let (slow_start, at) = (SlowStart::default(), Timestamp::from_unix_ms);
        ends_ms.for_each(|end| slow_start.record_response(1, at(end - 2_000), at(end), 0));
        slow_start
    }

    fn proven(slow_start: &SlowStart, now_ms: u64) -> usize {
        (0..1_000).filter(|others| slow_start.proves(*others, Timestamp::from_unix_ms(now_ms))).count()
    }

    #[test]
    fn steady_traffic_proves_twice_its_concurrency_until_it_stops() {
        let steady = after((2_000..=30_000).step_by(100));
        assert_eq!([30_050, 32_050, 40_000].map(|now| proven(&steady, now)), [40, 15, 0]);
    }

    #[test]
    fn quick_responses_of_long_ago_do_not_shorten_the_evidence_of_slow_ones() {
        let [new, used] = [0, 50].map(|count| {
            let slow_start = after(std::iter::repeat_n(2_000, count));
            let [began, ended] = [60_000, 75_000].map(Timestamp::from_unix_ms);
            (0..5).for_each(|_| slow_start.record_response(1, began, ended, 0));
            proven(&slow_start, 85_000)
        });
        assert_eq!([new, used], [5, 5]);
    }

    #[test]
    fn only_a_requests_own_class_is_ahead_of_it() {
        let slow_start = SlowStart::default();
        let [job, _, _, chat] = [0, 0, 0, 1].map(|class| slow_start.enqueue(class));
        let requests = [(0, Some(&job)), (0, None), (1, Some(&chat)), (2, None)];
        assert_eq!(requests.map(|(class, ticket)| slow_start.not_ahead_of(class, ticket)), [3, 1, 3, 4]);
    }

    #[test]
    fn each_response_proves_two_requests() {
        assert_eq!([0, 1, 20].map(|count| proven(&after(std::iter::repeat_n(2_000, count)), 2_000)), [0, 2, 40]);
    }
}
