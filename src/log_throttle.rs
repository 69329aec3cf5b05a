//! Log throttling for repeated errors. The first occurrence is logged immediately.
//!
//! Invariant: at most one line per minute for each reason, however much bad traffic arrives.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between log lines for one reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The occurrences of each reason.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle(BTreeMap<&'static str, Occurrences>);

/// When a reason was last logged, and how often it has occurred since.
#[derive(Debug)]
struct Occurrences {
    logged_at: Instant,
    count: u64,
}

impl LogThrottle {
    /// Records an occurrence. If it should be logged now, returns the number of occurrences since the last log line,
    /// including this one.
    pub(crate) fn record(&mut self, reason: &'static str, now: Instant) -> Option<u64> {
        let Some(occurrences) = self.0.get_mut(reason) else {
            self.0.insert(reason, Occurrences { logged_at: now, count: 0 });
            return Some(1);
        };

        occurrences.count += 1;
        if now.duration_since(occurrences.logged_at) < LOG_INTERVAL {
            return None;
        }

        occurrences.logged_at = now;
        Some(std::mem::take(&mut occurrences.count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_one_line_a_minute_for_each_reason() {
        let (mut throttle, start) = (LogThrottle::default(), Instant::now());
        let mut logged = Vec::new();
        for ms in (0..120_001).step_by(10) {
            let now = start + Duration::from_millis(ms);
            logged.extend(throttle.record("key", now).map(|count| (ms, count)));
        }
        assert_eq!(logged, [(0, 1), (60_000, 6_000), (120_000, 6_000)]);
        assert_eq!(throttle.record("seal", start), Some(1), "each reason is throttled separately");
    }
}
