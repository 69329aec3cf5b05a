//! Rules for transfers to peers after a configuration change, while an old and a new quota of the same unit overlap
//! because their window boundaries do not align.
//!
//! Local requests are checked against both quotas during that period, but a peer may enforce only one. An amount
//! transferred out of just one quota could therefore be spent twice: by the peer, and here under the other quota.

use super::Limits;
use crate::quota::{KeyNo, Timestamp, Window};

/// An old quota and its replacement, which are both enforced for a time.
#[derive(Clone, Copy)]
struct Overlap {
    old: KeyNo,
    new: KeyNo,
    /// When the old quota stops being enforced, leaving only the quota that replaces it.
    until: Timestamp,
}

impl Limits {
    /// Returns whether quota in a window may be transferred to peers. After a configuration change, an old quota and
    /// its replacement can both be enforced for a time, and an amount transferred out of one could be spent again under
    /// the other. So from when the new quota's first window opens until the old quota ends, their overlapping windows
    /// allow no transfers.
    pub(crate) fn may_transfer(&self, key: KeyNo, window: Window, now: Timestamp) -> bool {
        let together = self.overlap(key, window).filter(|both| now < both.until);
        let is_held_back = together.is_some_and(|both| !self.keys[both.new].open.is_empty());
        !is_held_back && !self.keys[key].is_cut_off(window, now)
    }

    /// For a quota `key` that replaces an old one after a configuration change, returns how much was transferred to
    /// peers from the old quota's windows that overlap it. That amount is deducted from the new quota's first window,
    /// so that it is not spent twice.
    pub(crate) fn transferred_from_old(&self, key: KeyNo) -> u64 {
        let state = &self.keys[key];
        let first = state.window_at(state.ring.from());
        if state.open.get(&first.number()).is_none_or(|account| account.released_steps() > 0) {
            return 0; // The first window is not open, or is already allocated.
        }

        let Some(both) = self.overlap(key, first).filter(|both| both.new == key) else { return 0 };
        let last = self.keys[both.old].open.values().filter(|account| account.window.end() > first.start());
        last.map(|account| account.given()).sum()
    }

    /// Returns the old and the new quota that are both enforced during part of this window, if `key` is one of them.
    fn overlap(&self, key: KeyNo, window: Window) -> Option<Overlap> {
        let limit = &self.all[self.keys[key].limit];
        let unit = self.keys[key].key.quota.unit();
        let from = self.keys[key].ring.from();

        // Search `tracked`, the list of all tracked quotas, because it keeps an ended quota until its windows have
        // closed.
        let others = limit.tracked.iter().copied().filter(|other| *other != key && self.keys[*other].enforced);
        let of_unit = others.filter(|other| self.keys[*other].key.quota.unit() == unit);
        let mut overlaps = of_unit.map(|other| {
            // The quota that came into force first is the old one.
            if self.keys[other].ring.from() < from {
                Overlap { old: other, new: key, until: self.keys[other].ring.until() }
            } else {
                Overlap { old: key, new: other, until: self.keys[key].ring.until() }
            }
        });

        overlaps.find(|both| {
            let begins = self.keys[both.new].ring.from();
            // Whether the window extends into the time in which the other quota is in force.
            let reaches = if both.new == key { window.start() < both.until } else { window.end() > begins };
            // Quotas of which neither ends, such as a minute and a day, do not replace each other.
            reaches && begins < both.until && both.until != Timestamp::NEVER
        })
    }
}
