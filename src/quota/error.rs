//! Errors for invalid quotas.

use std::time::Duration;

use super::kind::WindowKind;
use super::unit::MAX_AMOUNT;

/// The error for invalid quota parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum QuotaError {
    /// The amount is zero, which would reject every request.
    #[error("the amount is 0, which would reject every request. Use at least 1")]
    ZeroAmount,
    /// The amount exceeds [`Quota::MAX_AMOUNT`](crate::Quota::MAX_AMOUNT).
    #[error("the amount {0} is too large. The maximum is {max}", max = MAX_AMOUNT)]
    AmountTooLarge(u64),
    /// The window length is out of range or not a whole number of milliseconds.
    #[error("the window {0:?} is invalid. Use a whole number of milliseconds from 1 ms to 366 days")]
    Window(Duration),
    /// A calendar-day quota was given a window other than 24 hours.
    #[error("a window of kind day is 24h long, not {0:?}. Omit the window, or use another kind")]
    Day(Duration),
    /// The sliding window cannot be split into this number of parts.
    #[error(
        "{0} parts do not divide the window. Use 1 to {max} parts that each last a whole number of milliseconds",
        max = WindowKind::MAX_PARTS
    )]
    Parts(u8),
    /// The amount is so small that each part of the sliding window would get 0.
    #[error(
        "the amount is too small for a sliding window of {0} parts, because each part gets amount / (parts + 1), \
         rounded down. Raise the amount, or use fewer parts"
    )]
    TooFewForParts(u8),
    /// The burst is too small for the bucket's refill rate, or exceeds the maximum amount.
    #[error("the burst {burst} is out of range for this rate. Use {least} to {max}", max = MAX_AMOUNT)]
    Burst {
        /// The requested burst.
        burst: u64,
        /// The smallest valid burst.
        least: u64,
    },
    /// A calendar week, month or year was given a window other than [`WindowKind::nominal_length`].
    #[error(
        "a window of kind {} follows the calendar, so it cannot last {window:?}. Omit the window, or use another kind",
        kind.name()
    )]
    #[non_exhaustive]
    Calendar {
        /// The kind of window.
        kind: WindowKind,
        /// The requested length.
        window: Duration,
    },
}
