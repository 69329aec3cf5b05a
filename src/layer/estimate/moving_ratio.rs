//! A ratio that follows the most recent samples.

use crate::layer::tuning::MIN_HISTORY;

/// The weight that a moving average keeps with each new sample.
pub(super) const KEPT: f64 = 1.0 - 1.0 / MIN_HISTORY as f64;

/// The ratio of two sums over about the last [`MIN_HISTORY`] samples.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MovingRatio {
    tokens: f64,
    size: f64,
}

impl MovingRatio {
    pub(super) fn record(&mut self, tokens: u64, size: u64) {
        *self = Self { tokens: KEPT * self.tokens + tokens as f64, size: KEPT * self.size + size as f64 };
    }

    /// Returns the tokens for this size, unless there are no samples.
    pub(super) fn of(self, size: u64) -> Option<u64> {
        // The epsilon keeps rounding errors from raising the result when all samples are equal.
        (self.size > 0.0).then(|| (size as f64 * self.tokens / self.size - 1e-6).ceil() as u64)
    }
}
