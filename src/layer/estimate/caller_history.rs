//! One caller's own responses, from which its requests are estimated if their overruns are repaid (docs/decisions/0087
//! and 0093).

use super::moving_ratio::MovingRatio;
use super::prompt_history::{PromptHistory, PromptParts};
use super::slow_start::RecentResponses;
use crate::layer::tuning::{
    ASSUMED_HITS, ASSUMED_HITS_PERIOD, CALLER_HISTORY, CALLER_OUTPUT_FACTOR, SUSPENSION_WINDOWS,
};
use crate::{Preset, Timestamp};

/// How a caller's token limits of up to a minute treat requests that have a bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Overruns {
    /// They reserve their bound, apart from one request per pod.
    #[default]
    Prevent,
    /// They reserve their expected usage, and what they use beyond that is repaid from the next windows.
    Repay,
}

impl From<Preset> for Overruns {
    fn from(preset: Preset) -> Self {
        if preset.values().repays_overruns { Self::Repay } else { Self::Prevent }
    }
}

/// A caller's recent responses to such requests on this pod.
#[derive(Debug, Default)]
pub(in crate::layer) struct CallerHistory {
    pub(in crate::layer) responses: RecentResponses,
    /// The longest output in each of the last three periods of half of [`CALLER_HISTORY`], with the period's number.
    longest: [PeriodMaximum; 3],
    /// Output tokens per choice.
    outputs: MovingRatio,
    /// The longest and the second longest of them.
    two_longest: [u64; 2],
    pub(in crate::layer) prompts: PromptHistory,
    /// Whether the latest large request ended without a report of its prompt.
    pub(in crate::layer) is_unreported: bool,
    /// When each of the unreported prompts that may be taken for cache hits is available again, earliest first.
    assumed_hits: [Timestamp; ASSUMED_HITS],
    /// Until then, the means are kept without any new response.
    kept_until: Timestamp,
    /// Until then, no request is proven.
    pub(in crate::layer) suspended_until: Timestamp,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeriodMaximum {
    output: u64,
    period: u64,
}

/// What a caller's history predicts for one request.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::layer) struct Forecast {
    /// An output above all recent ones, if the request is proven.
    pub(super) proven_output: Option<u64>,
    /// Zero if it is unknown.
    pub(super) mean_output: u64,
    /// The mean output, but at most the second longest, so that a single response raises no reservation.
    pub(super) repeated_output: u64,
    pub(super) prompts: PromptHistory,
    /// See [`CallerHistory::is_unreported`].
    pub(super) is_unreported: bool,
}

fn period(now: Timestamp) -> u64 {
    now.unix_ms() / (CALLER_HISTORY.as_millis() as u64 / 2)
}

impl CallerHistory {
    /// Keeps the history of expensive requests through the windows in which their debt lets the caller send nothing.
    /// Otherwise it would start again with the same excess.
    pub(in crate::layer) fn keep(&mut self, now: Timestamp) {
        // The history lasts as long as a suspension of slow start would in a window of a minute.
        self.kept_until = now.plus(CALLER_HISTORY * SUSPENSION_WINDOWS.1);
    }

    /// Returns whether a prompt that was never reported is taken for a cache hit, as the caller's earlier ones were. That
    /// is rationed, because a caller could otherwise leave each of its misses before the report.
    pub(super) fn may_assume_hit(&self, parts: PromptParts, now: Timestamp) -> bool {
        self.assumed_hits[0] <= now && self.prompts.expects_hit(parts)
    }

    /// Uses up one assumed hit. The history is kept until the hit is due again, so that expiry cannot restore it.
    pub(in crate::layer) fn record_assumed_hit(&mut self, now: Timestamp) {
        let available = now.plus(ASSUMED_HITS_PERIOD);
        // The earliest entry is used up and moves to the end, which keeps the array sorted.
        self.assumed_hits[0] = available;
        self.assumed_hits.rotate_left(1);
        self.kept_until = self.kept_until.max(available);
    }

    /// Returns the forecast for a request beside this many other choices in flight.
    pub(super) fn forecast(&self, others: u64, now: Timestamp) -> Forecast {
        let mean_output = self.outputs.of(1).unwrap_or(0);
        Forecast {
            proven_output: self.proven_output(others, now),
            mean_output,
            repeated_output: mean_output.min(self.two_longest[1]),
            prompts: self.prompts,
            is_unreported: self.is_unreported,
        }
    }

    /// Records the output tokens per choice of a response that ends now.
    pub(in crate::layer) fn record_output(&mut self, output: u64, now: Timestamp) {
        // Embeddings say nothing about the outputs of other requests.
        if output > 0 {
            self.outputs.record(output, 1);
            let [first, second] = self.two_longest;
            self.two_longest = [first.max(output), output.clamp(second, first)];
        }

        // `longest` is a ring of three periods. An entry that is left from an older period is replaced.
        let period = period(now);
        let longest = &mut self.longest[(period % 3) as usize];
        longest.output = if longest.period == period { output.max(longest.output) } else { output };
        longest.period = period;
    }

    /// Returns the longest output of the current period and the two before it, or `None` if they had no response.
    fn longest(&self, now: Timestamp) -> Option<u64> {
        self.longest.iter().filter(|longest| longest.period + 3 > period(now)).map(|longest| longest.output).max()
    }

    /// Returns the output to reserve for each choice of a request, if it is proven beside this many `others`.
    fn proven_output(&self, others: u64, now: Timestamp) -> Option<u64> {
        let is_proven = now >= self.suspended_until && self.responses.prove(others, now);
        if !is_proven {
            return None;
        }
        self.longest(now).map(|longest| (longest as f64 * CALLER_OUTPUT_FACTOR) as u64)
    }

    pub(super) fn has_expired(&self, now: Timestamp) -> bool {
        now >= self.suspended_until.max(self.kept_until) && self.longest(now).is_none()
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
