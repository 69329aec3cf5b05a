//! The state of the takeover, in which the oldest replica issues what is neither known to be used, nor held by a pod
//! that still counts (docs/internals/takeover.md). Its operations are in `ops/takeover.rs` and `ops/known_usage.rs`.

pub(crate) mod pods;
pub(crate) mod rule;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::message::ReplicaId;
use crate::message::history::WindowKey;
use crate::quota::{Quota, Shape, Timestamp, Window};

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
    /// The quota, with its amount, that is in force at each peer in the running long windows.
    pub(crate) peer_quotas: BTreeMap<(WindowKey, ReplicaId), Quota>,
    /// The running windows that have a gap, or in which this replica has issued rights.
    by_shape: BTreeMap<Shape, Takeover>,
}

/// The takeover of one window or slice.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Takeover {
    window_end: Timestamp,
    /// The value nearest to zero that the gap has had since it last changed its sign.
    pub(crate) gap: i64,
    /// The gap at the last tick.
    pub(crate) latest: i64,
    /// For how many ticks the gap has had that sign.
    pub(crate) ticks: u32,
    /// The rights that this replica has issued or restored from its state file, and has not taken back.
    pub(crate) issued: u64,
    /// The sum of all known transfers at the last tick.
    transferred: u64,
}

impl Takeover {
    /// Returns a gap without what has been transferred since the last tick. Rights that keep moving between two pods
    /// can be missing from both of their rows in every tick.
    pub(crate) fn without_moving_rights(&mut self, gap: i64, transferred: u64) -> i64 {
        let moved = transferred.saturating_sub(std::mem::replace(&mut self.transferred, transferred));
        if self.gap > 0 && gap > 0 { gap.saturating_sub_unsigned(moved).max(0) } else { gap }
    }

    /// Records the gap that one tick has found.
    pub(crate) fn observe(&mut self, gap: i64) {
        if gap.signum() != self.gap.signum() {
            self.gap = gap;
            self.ticks = 0;
        } else if gap.abs() < self.gap.abs() {
            self.gap = gap;
        }
        self.latest = gap;
        self.ticks = self.ticks.saturating_add(1);
    }

    /// Returns the gap if it has lasted for longer than `wait`, and then starts over. Otherwise it returns zero.
    ///
    /// The time is counted in ticks, so that a stalled replica does not act on the rows from before its stall.
    pub(crate) fn take_lasting_gap(&mut self, wait: Duration, interval: Duration) -> i64 {
        if interval.saturating_mul(self.ticks) > wait { std::mem::take(&mut self.gap) } else { 0 }
    }
}

impl Takeovers {
    pub(crate) fn get(&self, shape: Shape, window: Window) -> Takeover {
        let known = self.by_shape.get(&shape).filter(|takeover| takeover.window_end == window.end());
        known.copied().unwrap_or(Takeover { window_end: window.end(), ..Takeover::default() })
    }

    pub(crate) fn set(&mut self, shape: Shape, takeover: Takeover) {
        if takeover.gap == 0 && takeover.issued == 0 {
            self.by_shape.remove(&shape);
        } else {
            self.by_shape.insert(shape, takeover);
        }
    }

    /// Records rights from the state file. Peers may have taken them over while no process ran here, so this replica
    /// must be able to take them back.
    pub(crate) fn add_restored(&mut self, shape: Shape, window: Window, amount: u64) {
        let takeover = self.get(shape, window);
        self.set(shape, Takeover { issued: takeover.issued.saturating_add(amount), ..takeover });
    }

    pub(crate) fn forget_ended(&mut self, now: Timestamp) {
        self.by_shape.retain(|_, takeover| now < takeover.window_end);
        while let Some(ended) = self.peer_quotas.first_entry().filter(|entry| entry.key().0.end <= now) {
            ended.remove();
        }
    }
}
