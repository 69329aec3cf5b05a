//! Timestamps in milliseconds since the Unix epoch.
//!
//! This module never reads a clock. The current time is always passed in.

use std::fmt;
use std::time::Duration;

/// The maximum assumed difference between any replica's clock and true time: 2 s. Safety depends on it only when a
/// replica is confirmed dead (docs/internals/algorithm.md section 1).
pub const EPSILON: Duration = Duration::from_secs(2);

/// A point in time, in milliseconds since the Unix epoch.
///
/// The resolution of 1 ms is what the roster rules call a *tick*.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(u64);

impl Timestamp {
    /// The Unix epoch.
    pub const ZERO: Self = Self(0);
    /// The maximum timestamp, which stands for "never".
    pub const NEVER: Self = Self(u64::MAX);

    /// Returns the instant `ms` milliseconds after the Unix epoch.
    pub const fn from_unix_ms(ms: u64) -> Self {
        Self(ms)
    }

    /// Returns milliseconds since the Unix epoch.
    pub const fn unix_ms(self) -> u64 {
        self.0
    }

    /// Adds a duration, saturating at [`Timestamp::NEVER`].
    pub const fn plus(self, by: Duration) -> Self {
        Self(self.0.saturating_add(millis(by)))
    }

    /// Subtracts a duration, saturating at [`Timestamp::ZERO`].
    pub const fn minus(self, by: Duration) -> Self {
        Self(self.0.saturating_sub(millis(by)))
    }

    /// Returns the timestamp one tick (1 ms) later.
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::NEVER => f.write_str("never"),
            Self(ms) => write!(f, "{ms}ms"),
        }
    }
}

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub(super) const fn millis(duration: Duration) -> u64 {
    let ms = duration.as_millis();
    if ms > u64::MAX as u128 { u64::MAX } else { ms as u64 }
}
