//! Slow start for one caller's requests without `max_tokens` (docs/decisions/0087).

use super::slow_start::RecentResponses;
use crate::Timestamp;
use crate::layer::tuning::{CALLER_HISTORY, CALLER_OUTPUT_FACTOR};

/// A caller's recent complete responses to such requests on this pod.
#[derive(Debug, Default)]
pub(super) struct CallerHistory {
    pub(super) responses: RecentResponses,
    /// The longest output in each of the last three periods of half of [`CALLER_HISTORY`], with the period's number.
    longest: [(u64, u64); 3],
    /// Until then, no request is proven.
    pub(super) suspended_until: Timestamp,
}

fn period(now: Timestamp) -> u64 {
    now.unix_ms() / (CALLER_HISTORY.as_millis() as u64 / 2)
}

impl CallerHistory {
    pub(super) fn record_output(&mut self, output: u64, now: Timestamp) {
        let (longest, number) = &mut self.longest[(period(now) % 3) as usize];
        *longest = if *number == period(now) { output.max(*longest) } else { output };
        *number = period(now);
    }

    fn longest(&self, now: Timestamp) -> Option<u64> {
        self.longest.iter().filter(|(_, number)| number + 3 > period(now)).map(|(output, _)| *output).max()
    }

    /// Returns the output to reserve for each choice of a request, if it is proven beside this many `others`.
    pub(super) fn proven_output(&self, others: u64, now: Timestamp) -> Option<u64> {
        let is_proven = now >= self.suspended_until && self.responses.prove(others, now);
        self.longest(now).filter(|_| is_proven).map(|longest| (longest as f64 * CALLER_OUTPUT_FACTOR) as u64)
    }

    pub(super) fn has_expired(&self, now: Timestamp) -> bool {
        now >= self.suspended_until && self.longest(now).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_output_counts_for_a_minute_and_for_twice_the_recent_responses() {
        let (mut history, at) =
            (CallerHistory::default(), |second: u64| Timestamp::from_unix_ms(600_000 + 1_000 * second));
        let mut respond = |output, second| {
            history.record_output(output, at(second));
            history.responses.record(1, at(second - 1), at(second));
            [1, 2].map(|others| history.proven_output(others, at(second)))
        };
        assert_eq!(
            [respond(1_000, 29), respond(100, 89), respond(200, 119)],
            [1_500, 1_500, 300].map(|it| [Some(it), None])
        );
        assert_eq!([179, 180].map(|second| history.has_expired(at(second))), [false, true]);
    }
}
