//! A deployment's requests in the last five minutes, for `/status` and the admin page.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::poison::IgnorePoison;

const MINUTES: u64 = 5;

/// Histogram buckets in seconds, from a cached embedding to a long response of a reasoning model.
pub(super) const BUCKETS: [f64; 16] =
    [0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 30.0, 60.0, 120.0, 300.0, 600.0];

/// The recent requests of one deployment on this pod.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RecentTraffic {
    /// The deployment's id. It is empty for requests that ended before one was chosen.
    pub deployment: String,
    /// The time that the counts cover.
    pub seconds: u64,
    /// Requests that have ended, with any status.
    pub requests: u64,
    /// Requests that ended with 429.
    pub rejected: u64,
    /// Requests that ended with another 4xx, such as 401 or 404.
    pub invalid: u64,
    /// Requests that ended with 5xx, including those that were not sent because the upstream is down.
    pub failed: u64,
    /// Attempts that failed at the upstream, even if another deployment then served the request.
    pub upstream_errors: u64,
    /// The upper end of the histogram bucket with the median duration. The last bucket also has all longer ones.
    pub p50_seconds: Option<f64>,
    /// The same for the 95th percentile.
    pub p95_seconds: Option<f64>,
}

#[derive(Debug, Default)]
pub(super) struct Minute {
    /// Whole minutes since `Recent::started`.
    number: u64,
    pub(super) requests: u64,
    pub(super) rejected: u64,
    pub(super) invalid: u64,
    pub(super) failed: u64,
    pub(super) upstream_errors: u64,
    durations: [u64; BUCKETS.len()],
}

impl Minute {
    pub(super) fn observe(&mut self, time: Duration) {
        let bucket = BUCKETS.partition_point(|end| *end < time.as_secs_f64()).min(BUCKETS.len() - 1);
        self.durations[bucket] += 1;
    }
}

#[derive(Debug)]
pub(super) struct Recent {
    started: Instant,
    /// The latest minutes that had a request, newest first. Idle minutes have no entry, so some may be too old.
    minutes: Mutex<VecDeque<Minute>>,
}

impl Recent {
    pub(super) fn new(started: Instant) -> Self {
        Self { started, minutes: Mutex::default() }
    }

    pub(super) fn update(&self, now: Instant, change: impl FnOnce(&mut Minute)) {
        let number = now.duration_since(self.started).as_secs() / 60;
        let mut minutes = self.minutes.lock().ignore_poison();
        if minutes.front().is_none_or(|latest| latest.number < number) {
            minutes.truncate(MINUTES as usize - 1);
            minutes.push_front(Minute { number, ..Minute::default() });
        }
        change(&mut minutes[0]);
    }

    /// Returns `None` if there has been no recent request.
    pub(super) fn read(&self, deployment: &str, now: Instant) -> Option<RecentTraffic> {
        let age = now.duration_since(self.started).as_secs();
        let first = (age / 60 + 1).saturating_sub(MINUTES);

        let minutes = self.minutes.lock().ignore_poison();
        let sum =
            |of: &dyn Fn(&Minute) -> u64| minutes.iter().filter(|minute| minute.number >= first).map(of).sum::<u64>();
        let up_to = |bucket: usize| sum(&|minute| minute.durations[..=bucket].iter().sum());
        let percentile = |percent: u64| {
            let rank = (up_to(BUCKETS.len() - 1) * percent).div_ceil(100).max(1);
            (0..BUCKETS.len()).find(|bucket| up_to(*bucket) >= rank).map(|bucket| BUCKETS[bucket])
        };

        (minutes.front()?.number >= first).then(|| RecentTraffic {
            deployment: deployment.to_owned(),
            seconds: age - first * 60 + 1,
            requests: sum(&|minute| minute.requests),
            rejected: sum(&|minute| minute.rejected),
            invalid: sum(&|minute| minute.invalid),
            failed: sum(&|minute| minute.failed),
            upstream_errors: sum(&|minute| minute.upstream_errors),
            p50_seconds: percentile(50),
            p95_seconds: percentile(95),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_minutes_count() {
        let start = Instant::now();
        let (recent, at) = (Recent::new(start), |seconds| start + Duration::from_secs(seconds));
        for (second, ms) in [(0, 900_000), (70, 80), (290, 90)] {
            recent.update(at(second), |minute| {
                minute.requests += 1;
                minute.observe(Duration::from_millis(ms));
            });
        }
        let read =
            |second| recent.read("a", at(second)).map(|it| (it.seconds, it.requests, it.p50_seconds, it.p95_seconds));
        assert_eq!(read(299), Some((300, 3, Some(0.1), Some(600.0))));
        assert_eq!(read(300), Some((241, 2, Some(0.1), Some(0.1))));
        assert_eq!(read(540), None);
    }
}
