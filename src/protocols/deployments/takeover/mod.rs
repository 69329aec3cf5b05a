//! The takeover, in which the pods divide what is neither known to be used, nor held by a pod that still counts
//! (docs/internals/takeover.md). Its operations are in `ops/takeover.rs` and `ops/known_usage.rs`.

pub(crate) mod pods;
pub(crate) mod rule;

use std::time::Duration;

use self::rule::PartBounds;
use crate::quota::Timestamp;

/// The state from which this replica detects that the fleet has changed.
#[derive(Debug, Default)]
pub(crate) struct Takeovers {
    /// When a pod last started, stopped, was skipped or restored, or was silent while it counted.
    pub(crate) last_change: Timestamp,
    /// The revision of the roster at the last tick.
    pub(crate) revision: u64,
    /// The number of skipped members at the last tick.
    pub(crate) skipped: usize,
    /// Whether this process may load some of its limits only after it has joined.
    pub(crate) expects_limits: bool,
}

/// This replica's part in the takeover of one window or slice.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Takeover {
    /// This replica's part of the gap, which its rights include. It is negative if rights exist twice, and at most
    /// `Quota::MAX_AMOUNT` away from zero.
    pub(crate) part: i64,
    /// Whether this replica still follows the gap. Otherwise peers count its part like any other rights.
    pub(crate) is_following: bool,
    /// The part in this replica's latest row.
    pub(crate) published_part: Option<i64>,
    /// What this replica keeps out of its wallet: the peers' debts until they are repaid, and after a restart also the
    /// parts that they have yet to give up. Zero unless the mode is `strict`.
    pub(crate) withheld: u64,
    /// The largest part so far, which the metrics have counted.
    pub(crate) reported: u64,
    /// The sum of all known transfers at the last tick.
    pub(crate) transferred: u64,
    pub(crate) pending: PendingChange,
}

/// A change of the part that the rows call for. It has to last, because a late row looks the same.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PendingChange {
    /// The lowest value that the change has had since it last changed its sign: the smallest rise, or the largest fall.
    pub(crate) amount: i64,
    /// For how many ticks it has had that sign.
    pub(crate) ticks: u32,
}

impl PendingChange {
    /// Records the bounds that one tick has found for a part.
    pub(crate) fn observe(&mut self, part: i64, bounds: PartBounds) {
        let change = part.max(bounds.least).min(bounds.most) - part;
        if change.signum() != self.amount.signum() {
            *self = Self { amount: change, ticks: 0 };
        }
        self.amount = self.amount.min(change);
        self.ticks = self.ticks.wrapping_add(1);
    }

    /// Returns the change if it has lasted for longer than `wait`, and then starts over. Otherwise it returns zero.
    ///
    /// The time is counted in ticks, so that a stalled replica does not act on the rows from before its stall.
    pub(crate) fn take_lasting(&mut self, wait: Duration, interval: Duration) -> i64 {
        if self.amount != 0 && interval * self.ticks > wait { std::mem::take(&mut self.amount) } else { 0 }
    }
}
