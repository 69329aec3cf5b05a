//! The rate at which chitchat starts exchanges, which is lower while it has nothing to spread (docs/decisions/0108).

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// chitchat slows down after this many of its intervals without a change: 5 s by default.
const QUIET_INTERVALS: u32 = 10;

/// When slowed down, chitchat starts one exchange in this many. An interval has two to five exchanges, and this
/// number is coprime to those counts, so no position in the interval is always skipped.
const SLOWDOWN: u32 = 7;

/// The gossip loop sets the pace, and chitchat's task follows it.
#[derive(Debug, Default)]
pub(super) struct Pace {
    quiet_intervals: AtomicU32,
    exchanges: AtomicU32,
}

impl Pace {
    pub(super) fn count_interval(&self) {
        self.quiet_intervals.store(self.quiet_intervals.load(Relaxed).saturating_add(1), Relaxed);
    }

    /// Returns to the full pace.
    pub(super) fn reset(&self) {
        self.quiet_intervals.store(0, Relaxed);
    }

    pub(super) fn allows_exchange(&self) -> bool {
        self.quiet_intervals.load(Relaxed) < QUIET_INTERVALS
            || self.exchanges.fetch_add(1, Relaxed).is_multiple_of(SLOWDOWN)
    }
}
