//! The ledger's pseudo-random number generator, used to pick peers and to add jitter to retry times.
//!
//! The same seed and the same calls give the same numbers on every machine.

use crate::quota::mix;

/// SplitMix64 (Steele, Lea, Flood 2014). It is not cryptographically secure, and nothing secret depends on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SplitMix64(pub(crate) u64);

impl SplitMix64 {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }
}
