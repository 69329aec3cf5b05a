//! This replica's place among those that count in a window, and up to which window it has taken one.
//!
//! Knows who counts and until when. Must not know how that was learnt. The invariant it keeps: a window that was frozen is never
//! divided among others.

use super::{Roster, hash_of};
use crate::quota::{Key, StableHash, Timestamp, Window};

/// How many replicas count in a window, and this one's place among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    /// How many replicas count, this one among them; at least one.
    pub replicas: u64,
    /// `None`: no place of its own in the remainder, because this replica gave up
    /// waiting for somebody.
    pub rank: Option<u64>,
}

impl Place {
    /// Returns this replica's share of `amount` (docs/algorithm.md section 2).
    ///
    /// Safe by A2 alone: a replica that counts one more than the holders do has a share no
    /// larger than with the holders only, and those shares sum up to `amount`.
    pub fn share(self, amount: u64) -> u64 {
        match self.rank {
            Some(rank) => (amount + self.replicas - 1 - rank) / self.replicas,
            None => amount / self.replicas,
        }
    }
}

impl Roster {
    /// Freezes the roster of a window for one key and returns this replica's place in it,
    /// or `None` if it is not entitled to a share.
    pub fn freeze(&mut self, key: &Key, window: Window, now: Timestamp) -> Option<Place> {
        let place = self.place(key, window, now)?;
        self.max_start = self.max_start.max(Some(window.start()));
        Some(place)
    }

    /// Says whether a window that starts then, or later, has been frozen here for some key: were
    /// this replica to leave, it would still count in every window up to that start.
    pub(crate) fn has_frozen(&self, start: Timestamp) -> bool {
        self.max_start >= Some(start)
    }

    /// Says whether a window starts before this replica's first: it has no share in it, now
    /// or later.
    pub(crate) fn is_too_early(&self, window: Window) -> bool {
        self.first.is_some_and(|first| window.start() < first)
    }

    /// Returns the place that freezing a window now would give.
    pub(crate) fn place(&self, key: &Key, window: Window, now: Timestamp) -> Option<Place> {
        let start = window.start();
        let entitled = self.first.is_some_and(|first| start >= first)
            && self.gone_me.is_none_or(|gone| start < gone)
            && start <= self.lease()
            && self.clock_off.is_none()
            && !self.is_fenced(now);
        if !entitled {
            return None;
        }
        let mine = order(hash_of(self.me), key, window);
        let mut replicas = 1;
        let mut rank = 0;
        for (id, entry) in &self.members {
            if entry.counts <= start && entry.gone.is_none_or(|gone| gone > start) {
                replicas += 1;
                let theirs = order(entry.hash, key, window);
                // Without a branch, which would be mispredicted for every second member.
                rank += u64::from(theirs < mine) + u64::from(theirs == mine && *id < self.me);
            }
        }
        let silent = self.silent_in(start);
        replicas += silent;
        let ranked = silent == 0 && self.silent_ids.is_empty() && start >= self.ranked_from;
        Some(Place { replicas, rank: ranked.then_some(rank) })
    }

    /// Takes no share of windows that start by then: a process before this one in its place has.
    pub(crate) fn go_on_after(&mut self, frozen: Timestamp) {
        if frozen > Timestamp::ZERO {
            self.max_start = self.max_start.max(Some(frozen));
            self.first = self.first.map(|first| first.max(frozen.next()));
        }
    }

    /// The first nominal start not yet frozen here.
    pub(super) fn unfrozen(&self) -> Timestamp {
        self.max_start.map_or(Timestamp::ZERO, Timestamp::next)
    }
}

/// A replica's place in the order of a window: the same on every replica and in every
/// version of the quota, and another one in every window.
fn order(mut hash: StableHash, key: &Key, window: Window) -> u64 {
    hash.write_u64(key.limit.bits());
    hash.write_u64(key.quota.unit() as u64);
    hash.write_u64(window.start().unix_ms());
    hash.finish()
}
