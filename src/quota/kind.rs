//! Window kinds and what each one guarantees. [`slices`](super::slices) describes how they are enforced.

use std::num::NonZeroU64;

use super::zone::Zone;

/// The rate-limiting algorithm of a quota: fixed window, sliding window, token bucket or calendar day.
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
}

impl WindowKind {
    /// The maximum number of slices in a sliding window.
    pub const MAX_PARTS: u8 = 12;

    /// A sliding window with four slices. It admits 80% of the limit under steady load, and single requests of up to
    /// 20% of the limit.
    pub const SLIDING: Self = Self::Sliding { parts: 4 };
}
