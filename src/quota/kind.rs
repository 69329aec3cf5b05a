//! Window kinds and what each one guarantees. [`slices`](super::slices) describes how they are enforced.

use std::num::NonZeroU64;

use super::window::WindowLength;
use super::zone::Zone;

/// The rate-limiting algorithm of a quota: fixed window, sliding window, token bucket or calendar period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum WindowKind {
    /// Windows of equal length, aligned to the Unix epoch. As with any fixed-window limiter, up to twice the limit can
    /// be used in a short time around a window boundary.
    Fixed,
    /// At most the limit in *every* interval of the window's length, for upstreams that count this way. An interval
    /// overlaps at most `parts + 1` slices, so each slice admits `amount / (parts + 1)`. That is also the largest
    /// request that can be admitted.
    Sliding {
        /// The number of slices per window, from 1 to [`WindowKind::MAX_PARTS`]. Steady load can use
        /// `parts / (parts + 1)` of the limit, so more parts give higher throughput but allow smaller bursts.
        parts: u8,
    },
    /// A token bucket that refills continuously at `amount / window`, up to `burst`. This is how OpenAI and Anthropic
    /// describe their limits.
    Bucket {
        /// The capacity of the bucket.
        burst: NonZeroU64,
    },
    /// A calendar day, from local midnight to local midnight.
    Day {
        /// The time zone that defines midnight.
        zone: Zone,
    },
    /// A calendar week, from local midnight at the start of Monday. Only for per-caller limits and budgets.
    Week {
        /// The time zone that defines midnight.
        zone: Zone,
    },
    /// A calendar month, from local midnight at the start of its first day. Only for per-caller limits and budgets.
    Month {
        /// The time zone that defines midnight.
        zone: Zone,
    },
    /// A calendar year, from local midnight at the start of 1 January. Only for per-caller limits and budgets.
    Year {
        /// The time zone that defines midnight.
        zone: Zone,
    },
}

impl WindowKind {
    /// The maximum number of slices in a sliding window.
    pub const MAX_PARTS: u8 = 12;

    /// A sliding window with four slices. It admits 80% of the limit under steady load, and single requests of up to
    /// 20% of the limit.
    pub const SLIDING: Self = Self::Sliding { parts: 4 };

    /// Returns the name used in configuration, such as `sliding` or `month`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Fixed => "fixed",
            Self::Sliding { .. } => "sliding",
            Self::Bucket { .. } => "bucket",
            Self::Day { .. } => "day",
            Self::Week { .. } => "week",
            Self::Month { .. } => "month",
            Self::Year { .. } => "year",
        }
    }

    /// Returns the calendar kind with this name: `day`, `week`, `month` or `year`.
    pub fn calendar(name: &str, zone: Zone) -> Option<Self> {
        let kinds = [Self::Day { zone }, Self::Week { zone }, Self::Month { zone }, Self::Year { zone }];
        kinds.into_iter().find(|kind| kind.name() == name)
    }

    /// Returns the time zone of a calendar kind.
    pub const fn zone(self) -> Option<Zone> {
        match self {
            Self::Fixed | Self::Sliding { .. } | Self::Bucket { .. } => None,
            Self::Day { zone } | Self::Week { zone } | Self::Month { zone } | Self::Year { zone } => Some(zone),
        }
    }

    /// Returns the window length that a quota of a calendar kind must have: 1, 7, 30 or 365 days. The actual windows
    /// follow the calendar.
    pub const fn nominal_length(self) -> Option<WindowLength> {
        match self {
            Self::Fixed | Self::Sliding { .. } | Self::Bucket { .. } => None,
            Self::Day { .. } => Some(WindowLength::DAY),
            Self::Week { .. } => Some(WindowLength::WEEK),
            Self::Month { .. } => Some(WindowLength::MONTH),
            Self::Year { .. } => Some(WindowLength::YEAR),
        }
    }

    /// Returns whether this is a calendar week, month or year, which a deployment's quotas cannot use.
    pub(crate) const fn is_for_callers_only(self) -> bool {
        matches!(self, Self::Week { .. } | Self::Month { .. } | Self::Year { .. })
    }

    /// Names the period in which a per-caller limit of this kind is counted, for messages.
    pub(crate) const fn counted_in(self) -> &'static str {
        match self {
            Self::Sliding { .. } => "each of its parts",
            Self::Bucket { .. } => "refilling half of its burst",
            _ => "its window",
        }
    }
}
