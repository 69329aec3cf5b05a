//! Detects an upstream that keeps rejecting requests, as opposed to one that rejects a request now and then.
//!
//! A score rises with each rejection and falls with each request, like gRPC's retry throttling. It grows only while
//! more than one request in five is rejected. Five rejections in a row reach the threshold.

use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use crate::poison::IgnorePoison;
use crate::quota::Timestamp;

/// The increase of the score for each rejection. Each request subtracts 1.
const REJECTION: i64 = 5;

/// The maximum score, which five consecutive rejected requests reach.
const THRESHOLD: i64 = 5 * (REJECTION - 1);

/// How long a rejection is remembered with its caller.
const RECENT: Duration = Duration::from_secs(60);

/// How long rejections far below the configured amount are reported after the last of them.
const REPORTED_FOR: Duration = Duration::from_secs(600);

/// The start of a series of rejections within one minute, during which the upstream seems to have accepted nothing.
#[derive(Clone, Copy, Debug)]
struct Series {
    since: Timestamp,
    /// The fleet's lowest usage since then.
    used: u64,
}

/// How the latest rejections are distributed over callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spread {
    /// At least two rejections went to callers other than the most rejected one.
    Several,
    /// This caller got several rejections, and all other callers together at most one.
    ThisCaller,
    /// This caller got only one rejection, which may be a coincidence.
    Isolated,
}

/// The score of one limit's upstream on this replica.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    score: AtomicI64,
    /// The callers and times of the latest rejections.
    latest: Mutex<[Option<(u64, Timestamp)>; 5]>,
    series: Mutex<Option<Series>>,
    /// The number of recent rejections far below the configured amount, and the time of the last.
    unexpected: Mutex<(u64, Timestamp)>,
}

impl Rejections {
    /// Counts a request that is about to be sent.
    ///
    /// The score may go below zero, so that the rejections of a burst are weighed against all of its requests. That
    /// credit expires when a request `starts_period`. Otherwise an hour without rejections would hide an exhausted
    /// quota.
    pub(crate) fn count_request(&self, starts_period: bool) {
        if starts_period {
            self.score.fetch_max(0, Ordering::Relaxed);
        }
        self.score.fetch_sub(1, Ordering::Relaxed);
    }

    /// Counts a rejection, and returns whether the score has reached the threshold.
    pub(crate) fn count_rejection(&self) -> bool {
        let score = self.score.fetch_add(REJECTION, Ordering::Relaxed).saturating_add(REJECTION);
        // The cap lets the score fall below the threshold as soon as the rejections end.
        self.score.fetch_min(THRESHOLD, Ordering::Relaxed);
        score >= THRESHOLD
    }

    /// Adds a rejection to the series, and returns how long that has lasted. If the fleet has `used` over `growth` more
    /// than before, the upstream has accepted another pod's request, and a new series begins.
    pub(crate) fn extend_series(&self, used: u64, growth: u64, now: Timestamp) -> Duration {
        let mut series = self.series.lock().ignore_poison();
        series.take_if(|series| {
            let is_other_minute = series.since.unix_ms() / 60_000 != now.unix_ms() / 60_000;
            is_other_minute || used.saturating_sub(series.used) > growth
        });

        let series = series.get_or_insert(Series { since: now, used });
        series.used = series.used.min(used);
        now.since(series.since)
    }

    pub(crate) fn end_series(&self) {
        *self.series.lock().ignore_poison() = None;
    }

    pub(crate) fn count_unexpected(&self, now: Timestamp) {
        let count = self.unexpected(now).unwrap_or(0) + 1;
        *self.unexpected.lock().ignore_poison() = (count, now);
    }

    /// Returns about how many rejections have recently come far below the configured amount, if any.
    pub(crate) fn unexpected(&self, now: Timestamp) -> Option<u64> {
        let (count, last) = *self.unexpected.lock().ignore_poison();
        (count > 0 && now.since(last) < REPORTED_FOR).then_some(count)
    }

    /// Records which caller got a rejection.
    pub(crate) fn attribute(&self, caller: u64, now: Timestamp) -> Spread {
        let mut latest = self.latest.lock().ignore_poison();
        latest.rotate_right(1);
        latest[0] = Some((caller, now));

        let recent = latest.iter().flatten().filter(|(_, at)| now.since(*at) < RECENT);
        let callers = recent.map(|(caller, _)| *caller);
        let count = |caller| callers.clone().filter(|other| *other == caller).count();
        let of_most_rejected = callers.clone().map(count).max().unwrap_or(0);
        let of_others = callers.clone().count() - of_most_rejected;

        if of_others >= 2 {
            Spread::Several
        } else if count(caller) > 1 {
            Spread::ThisCaller
        } else {
            Spread::Isolated
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends requests one at a time and rejects every `nth`. Returns the number of the one that reaches the threshold.
    fn detected_at(rejections: &Rejections, nth: u64) -> Option<u64> {
        (1..=1_000_u64).find(|number| {
            rejections.count_request(number.is_multiple_of(3));
            number.is_multiple_of(nth) && rejections.count_rejection()
        })
    }

    #[test]
    fn only_frequent_rejections_reach_the_threshold() {
        assert_eq!(detected_at(&Rejections::default(), 1), Some(5));
        assert!(detected_at(&Rejections::default(), 3).is_some());
        assert_eq!([6, 50].map(|nth| detected_at(&Rejections::default(), nth)), [None, None]);
    }

    #[test]
    fn rejections_of_a_burst_are_weighed_against_its_size() {
        for (rejected, expected) in [(20, false), (200, true)] {
            let rejections = Rejections::default();
            (0..500).for_each(|number| rejections.count_request(number == 0));
            assert_eq!((0..rejected).any(|_| rejections.count_rejection()), expected, "{rejected}");
        }
    }

    #[test]
    fn earlier_periods_neither_hide_nor_prolong_an_exhausted_quota() {
        let rejections = Rejections::default();
        (0..10_000).for_each(|_| rejections.count_request(false));
        rejections.count_request(true);
        assert!(detected_at(&rejections, 1).is_some_and(|number| number <= 6));
        assert!((0..1_000).all(|_| rejections.count_rejection()));
        assert_eq!(detected_at(&rejections, 1), Some(1), "it is still exhausted");
        assert_eq!(detected_at(&rejections, 10), None, "it has recovered");
    }
}
