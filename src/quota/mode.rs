//! Enforcement modes, and the overshoot that each one allows.
//!
//! A [`Portion`] is always less than 100%. This ensures that a limit plus its allowance fits in a wallet, and that a
//! margin never blocks the whole limit.

use std::fmt;

use super::amount::Quota;

/// How strictly a limit is enforced.
///
/// Configure the same mode on all replicas. docs/internals/algorithm.md section 11 describes what happens if they
/// differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// Never reserves more than the limit.
    #[default]
    Strict,
    /// May exceed the limit by at most `beta` x limit. Each replica gets an allowance of `beta` x its share, which it
    /// spends without contacting peers once its rights have run out.
    Elastic {
        /// The allowance, as a fraction of the share. Zero is equivalent to `strict`.
        beta: Portion,
    },
    /// Admits requests while the known fleet-wide usage is below the limit minus a margin. It does not use rights and
    /// never waits for a peer, but can exceed the limit by usage that peers have not reported yet. See
    /// [`Mode::overshoot_bound`].
    Sum {
        /// The part of the limit that is held back for unreported usage.
        margin: Margin,
    },
    /// Counts usage and makes decisions, but never rejects a request. Use it to try out a limit. A request that would
    /// have been rejected takes no quota.
    Observe,
}

/// The safety margin that [`Mode::Sum`] subtracts from the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Margin {
    /// A fixed fraction of the limit.
    Fixed(Portion),
    /// Twice the estimated usage of peers since their last reports, based on their measured rates. Each peer
    /// contributes at most an equal share of the limit. It is recalculated every gossip interval.
    Auto,
}

impl Mode {
    /// Returns the name used in config and /status.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Strict => "strict",
            Self::Elastic { .. } => "elastic",
            Self::Sum { .. } => "sum",
            Self::Observe => "observe",
        }
    }

    /// Returns the worst-case overshoot of `quota` in one window, in units, or `None` if the mode has no bound.
    /// `replicas` is the number of replicas that admitted requests in the window.
    ///
    /// For `sum`, the bound is (replicas - 1) x (limit - margin) - margin, which is reached if no replica receives
    /// updates from any other. [`Margin::Auto`] counts as zero, because it may be zero at the critical moment. In a
    /// sliding window the margin applies to each slice.
    pub fn overshoot_bound(self, quota: Quota, replicas: u64) -> Option<u64> {
        match self {
            Self::Strict => Some(0),
            Self::Elastic { beta } => Some(beta.of(quota.amount())),
            Self::Sum { .. } => {
                let each = self.largest(quota.largest_claim()).saturating_mul(quota.slices_per_window());
                Some(replicas.saturating_mul(each).saturating_sub(quota.amount()))
            }
            Self::Observe => None,
        }
    }

    /// Returns the largest request that a window of `limit` can ever admit.
    pub const fn largest(self, limit: u64) -> u64 {
        match self {
            Self::Sum { margin } => limit - margin.fixed(limit),
            _ => limit,
        }
    }

    /// Returns whether replicas own rights and can request them from each other in this mode.
    pub(crate) const fn has_rights(self) -> bool {
        !matches!(self, Self::Sum { .. })
    }

    /// Returns how much a replica with this share may spend beyond its rights. It is rounded down, so that the
    /// allowances of all replicas add up to at most `beta` x limit.
    pub(crate) const fn allowance(self, share: u64) -> u64 {
        match self {
            Self::Elastic { beta } => beta.of(share),
            Self::Strict | Self::Sum { .. } | Self::Observe => 0,
        }
    }
}

impl Margin {
    /// Returns the fixed margin for a window or slice with this `limit`. It is rounded up so that it is never less than
    /// configured, except that it leaves at least one unit so that requests can still be admitted.
    pub(crate) const fn fixed(self, limit: u64) -> u64 {
        match self {
            Self::Fixed(margin) => {
                let held = limit - margin.rest_of(limit);
                let max = limit.saturating_sub(1);
                if held < max { held } else { max }
            }
            Self::Auto => 0,
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Elastic { beta } => write!(f, "elastic with beta {}", beta.as_part()),
            Self::Sum { margin } => write!(f, "sum with margin {margin}"),
            other => f.write_str(other.name()),
        }
    }
}

impl fmt::Display for Margin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(portion) => write!(f, "{}%", f64::from(portion.0) / f64::from(Portion::WHOLE / 100)),
            Self::Auto => f.write_str("auto"),
        }
    }
}

/// A fraction that is at least 0 and less than 1, stored in millionths.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Portion(u32);

impl Portion {
    /// 0%.
    pub const ZERO: Self = Self(0);

    const WHOLE: u32 = 1_000_000;

    /// Creates a portion from a percentage.
    ///
    /// ```
    /// use quotum::{Mode, Portion, Quota};
    /// let mode = Mode::Elastic { beta: Portion::percent(5) };
    /// assert_eq!(mode.overshoot_bound(Quota::tokens(100_000).per_minute(), 3), Some(5_000));
    /// ```
    ///
    /// # Panics
    /// Panics if `percent` is 100 or more. Use [`Portion::new`] for unchecked input.
    pub const fn percent(percent: u32) -> Self {
        assert!(percent < 100, "a portion must be less than 100%");
        Self(percent * (Self::WHOLE / 100))
    }

    /// Creates a portion from a fraction, such as 0.05 for 5%, rounded to the nearest millionth.
    ///
    /// # Errors
    /// Returns an error unless `part` is at least 0 and less than 1. A value that rounds to 1, or a nonzero value that
    /// rounds to 0, is also an error.
    pub fn new(part: f64) -> Result<Self, PortionError> {
        let millionths = (part * f64::from(Self::WHOLE)).round();
        // Both comparisons are false for a NaN.
        let inside = millionths >= 0.0 && millionths < f64::from(Self::WHOLE);
        let vanishes = part != 0.0 && millionths == 0.0;
        if !inside || vanishes {
            return Err(PortionError(()));
        }
        Ok(Self(millionths as u32))
    }

    /// Returns this fraction of `amount`, rounded down.
    pub const fn of(self, amount: u64) -> u64 {
        (amount as u128 * self.0 as u128 / Self::WHOLE as u128) as u64
    }

    /// Returns `amount` minus this fraction of it, rounded down.
    const fn rest_of(self, amount: u64) -> u64 {
        (amount as u128 * (Self::WHOLE - self.0) as u128 / Self::WHOLE as u128) as u64
    }

    /// Returns the portion as a fraction, such as 0.05 for 5%.
    pub fn as_part(self) -> f64 {
        f64::from(self.0) / f64::from(Self::WHOLE)
    }
}

impl fmt::Debug for Portion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.as_part())
    }
}

/// The error for a fraction that is out of range for a [`Portion`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the fraction is out of range. Use 0, or a value from 0.000001 to less than 1")]
pub struct PortionError(());

#[cfg(test)]
mod tests {
    use super::*;

    fn quota(tokens: u64) -> Quota {
        Quota::tokens(tokens).per_minute()
    }

    #[test]
    fn portion_rejects_values_out_of_range_or_lost_to_rounding() {
        assert_eq!(Portion::new(0.05), Ok(Portion::percent(5)));
        assert_eq!(Portion::new(0.0), Ok(Portion::ZERO));
        assert_eq!(Portion::new(0.000_001).map(|portion| portion.of(1_000_000)), Ok(1));
        for wrong in [1.0, 5.0, -0.05, 0.000_000_1, 0.999_999_9, f64::NAN, f64::INFINITY] {
            assert!(Portion::new(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn allowances_add_up_to_at_most_the_overshoot_bound() {
        let mode = Mode::Elastic { beta: Portion::percent(7) };
        for parts in 1..50u64 {
            let sum: u64 = (0..parts).map(|part| mode.allowance((1_000 + part) / parts)).sum();
            assert!(sum <= mode.overshoot_bound(quota(1_000), parts).unwrap_or(0));
        }
        assert_eq!(Mode::Strict.allowance(1_000), 0);
    }

    #[test]
    fn sum_overshoot_bound_assumes_no_gossip() {
        let sum = |margin| Mode::Sum { margin };
        let tenth = sum(Margin::Fixed(Portion::percent(10)));
        assert_eq!(tenth.overshoot_bound(quota(1_000), 1), Some(0));
        assert_eq!(tenth.overshoot_bound(quota(1_000), 4), Some(3 * 900 - 100));
        assert_eq!(
            sum(Margin::Fixed(Portion::percent(60))).overshoot_bound(quota(1_000), 2),
            Some(0),
            "2 x 400 is within the limit"
        );
        assert_eq!(sum(Margin::Auto).overshoot_bound(quota(1_000), 4), Some(3_000), "the margin may be zero");
        assert_eq!((tenth.largest(1_000), sum(Margin::Auto).largest(1_000)), (900, 1_000));
        assert_eq!(tenth.to_string(), "sum with margin 10%");
    }

    #[test]
    fn fixed_margin_rounds_up_and_leaves_one_unit() {
        let fifth = Mode::Sum { margin: Margin::Fixed(Portion::percent(20)) };
        assert_eq!([1, 2, 5, 6, 100].map(|limit| fifth.largest(limit)), [1, 1, 4, 4, 80]);
        // Five slices of 20,001, each with a 20% margin of 4,000.2 that is rounded up.
        assert_eq!(fifth.overshoot_bound(quota(100_009).sliding(), 1), Some(0));
        assert_eq!(fifth.overshoot_bound(quota(100_009).sliding(), 2), Some(2 * 5 * 16_000 - 100_009));
        let nearly_all = Mode::Sum { margin: Margin::Fixed(Portion::new(0.999_999).expect("less than one")) };
        assert_eq!(nearly_all.largest(1_000), 1);
    }

    #[test]
    fn max_amount_plus_allowance_fits_in_a_wallet() {
        let beta = Portion::new(0.999_999).expect("less than one");
        let largest = Quota::MAX_AMOUNT;
        assert!(largest + beta.of(largest) < 1 << 42);
    }
}
