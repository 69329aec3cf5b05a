//! One caller's own responses, from which its requests are estimated if their overruns are repaid (docs/decisions/0087
//! and 0093).

use super::slow_start::RecentResponses;
use crate::layer::tuning::{CALLER_HISTORY, CALLER_OUTPUT_FACTOR, MIN_HISTORY, SUSPENSION_WINDOWS};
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
    longest: [(u64, u64); 3],
    /// Output tokens per choice.
    outputs: MovingRatio,
    /// The charge for prompts as a multiple of their first estimate, without and with a discount for cached tokens.
    prompts: [MovingRatio; 2],
    /// Until then, the means are kept without any new response.
    kept_until: Timestamp,
    /// Until then, no request is proven.
    pub(in crate::layer) suspended_until: Timestamp,
}

/// What a caller's history predicts for one request.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::layer) struct Forecast {
    /// An output above all recent ones, if the request is proven.
    pub(super) proven_output: Option<u64>,
    /// Zero if it is unknown.
    pub(super) mean_output: u64,
    /// See [`CallerHistory::prompts`].
    pub(super) prompt_ratios: [Option<f64>; 2],
}

/// The ratio of two sums over about the last [`MIN_HISTORY`] samples.
#[derive(Clone, Copy, Debug, Default)]
struct MovingRatio {
    tokens: f64,
    size: f64,
}

impl MovingRatio {
    fn record(&mut self, tokens: u64, size: u64) {
        let kept = 1.0 - 1.0 / MIN_HISTORY as f64;
        *self = Self { tokens: kept * self.tokens + tokens as f64, size: kept * self.size + size as f64 };
    }

    fn get(self) -> Option<f64> {
        (self.size > 0.0).then(|| self.tokens / self.size)
    }
}

fn period(now: Timestamp) -> u64 {
    now.unix_ms() / (CALLER_HISTORY.as_millis() as u64 / 2)
}

impl CallerHistory {
    pub(in crate::layer) fn record_prompt(&mut self, charged: u64, estimated: u64, is_discounted: bool) {
        self.prompts[usize::from(is_discounted)].record(charged, estimated);
    }

    /// Keeps the history of expensive requests through the windows in which their debt lets the caller send nothing.
    /// Otherwise it would start again with the same excess.
    pub(in crate::layer) fn keep(&mut self, now: Timestamp) {
        self.kept_until = now.plus(CALLER_HISTORY * SUSPENSION_WINDOWS.1);
    }

    pub(super) fn forecast(&self, others: u64, now: Timestamp) -> Forecast {
        Forecast {
            proven_output: self.proven_output(others, now),
            mean_output: self.outputs.get().unwrap_or(0.0).round() as u64,
            prompt_ratios: self.prompts.map(MovingRatio::get),
        }
    }

    pub(in crate::layer) fn record_output(&mut self, output: u64, now: Timestamp) {
        // Embeddings say nothing about the outputs of other requests.
        if output > 0 {
            self.outputs.record(output, 1);
        }
        let (longest, number) = &mut self.longest[(period(now) % 3) as usize];
        *longest = if *number == period(now) { output.max(*longest) } else { output };
        *number = period(now);
    }

    fn longest(&self, now: Timestamp) -> Option<u64> {
        self.longest.iter().filter(|(_, number)| number + 3 > period(now)).map(|(output, _)| *output).max()
    }

    /// Returns the output to reserve for each choice of a request, if it is proven beside this many `others`.
    fn proven_output(&self, others: u64, now: Timestamp) -> Option<u64> {
        let is_proven = now >= self.suspended_until && self.responses.prove(others, now);
        self.longest(now).filter(|_| is_proven).map(|longest| (longest as f64 * CALLER_OUTPUT_FACTOR) as u64)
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
