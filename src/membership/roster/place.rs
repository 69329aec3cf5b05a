//! This replica's rank among a window's members, which determines its share of the limit.
//!
//! Taking a share *freezes* the window. Invariant: the members of a frozen window never change on this replica.

use std::collections::BTreeMap;

use super::entry::Entry;
use super::{Roster, hash_of};
use crate::membership::share::share_by_rank;
use crate::message::ReplicaId;
use crate::quota::{Key, StableHash, Timestamp, Window};

/// The number of replicas that share a window, and this replica's rank among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Place {
    /// The number of replicas that share the window, including this one. At least 1.
    pub replicas: u64,
    /// This replica's position among the replicas that share the window. If the limit does not divide evenly, the
    /// lowest ranks get the remainder. `None` if this replica joined without waiting for some peer's reply, in which
    /// case its share is rounded down.
    pub rank: Option<u64>,
}

impl Place {
    /// Returns this replica's share of `amount` (docs/internals/algorithm.md section 2).
    ///
    /// All replicas' shares sum to at most `amount`, as long as those that take a share count each other as members
    /// (invariant A2). Also counting a replica that takes no share can only lower a share. If no such replica is
    /// counted, the shares sum to exactly `amount`.
    pub fn share(self, amount: u64) -> u64 {
        share_by_rank(amount, self.replicas, self.rank.unwrap_or(self.replicas - 1))
    }
}

impl Roster {
    /// Fixes which replicas share a window of a quota, and returns their number and this replica's rank among them.
    /// `None` if this replica is not entitled to a share.
    pub fn freeze(&mut self, key: &Key, window: Window, now: Timestamp) -> Option<Place> {
        let place = self.place(key, window, now)?;
        self.freeze_until(window.start());
        Some(place)
    }

    /// Fixes the members of all windows that start at or before `start`.
    pub(crate) fn freeze_until(&mut self, start: Timestamp) {
        self.max_start = self.max_start.max(Some(start));
    }

    /// Returns whether this replica has taken a share of any window that starts at or after `start`, which fixes that
    /// window's member list. Even if it left now, it would count as a member of every window up to that one.
    pub(crate) fn has_frozen(&self, start: Timestamp) -> bool {
        self.max_start >= Some(start)
    }

    /// Returns whether a window starts before the first one this replica joined, so that it will never have a share of
    /// it.
    pub(crate) fn is_too_early(&self, window: Window) -> bool {
        self.first.is_some_and(|first| window.start() < first)
    }

    /// Returns the number of replicas that share a window and this replica's rank among them, or `None` if it is not
    /// entitled to a share. Unlike [`Roster::freeze`], this does not make the window's members final.
    pub(crate) fn place(&self, key: &Key, window: Window, now: Timestamp) -> Option<Place> {
        let start = window.start();
        // A replica takes no share outside its membership, beyond its sponsors' lease, on a wrong clock, or while it
        // is fenced because peers may declare it dead.
        let entitled = self.first.is_some_and(|first| start >= first)
            && self.own_gone.is_none_or(|gone| start < gone)
            && start <= self.lease()
            && self.clock_off.is_none()
            && !self.is_fenced(now);
        if !entitled {
            return None;
        }

        // The rank is the number of members whose hash for this window is lower. Ids break ties.
        let mine = order(hash_of(self.me), key, window);
        let mut replicas = 1;
        let mut rank = 0;
        for (id, entry) in &self.members {
            let is_member = entry.counts_in(start) || self.replaces_its_address(*id, start);
            if is_member && !entry.watch.skipped.contains(start) {
                replicas += 1;
                let theirs = order(entry.hash, key, window);
                // Branchless, because a branch would be mispredicted for half of the members.
                rank += u64::from(theirs < mine) + u64::from(theirs == mine && *id < self.me);
            }
        }
        // A listed address that has not replied may hold a share too.
        replicas += self.sharing_addresses_in(start);

        // A member that has not replied may not count this replica, so the two could both claim the remainder. Without
        // a rank, this replica takes the smallest share.
        let is_skipped = |id| self.members.get(id).is_some_and(|entry| entry.watch.skipped.contains(start));
        let ranked = self
            .placeholders
            .values()
            .all(|placeholder| !placeholder.counts_in(start) || placeholder.watch.skipped.contains(start))
            && self.given_up_ids.iter().all(is_skipped)
            && start >= self.ranked_from;
        Some(Place { replicas, rank: ranked.then_some(rank) })
    }

    /// Returns whether a peer that this replica had given up on has a share of a window. Its address was counted until
    /// it replied, so it must count in the windows that were frozen by then.
    fn replaces_its_address(&self, id: ReplicaId, start: Timestamp) -> bool {
        let has_share = |entry: &Entry| {
            entry.first.is_some_and(|first| first <= start) && entry.gone.is_none_or(|gone| start < gone)
        };
        let was_given_up = self.given_up_ids.contains(&id) || self.formerly_given_up.contains(&id);
        was_given_up && self.members.get(&id).is_some_and(has_share)
    }

    /// Returns for how many addresses that have not replied a share of a window is set aside.
    pub(crate) fn sharing_addresses_in(&self, start: Timestamp) -> u64 {
        self.unknown_in(start).filter(|placeholder| !placeholder.watch.skipped.contains(start)).count() as u64
    }

    /// Estimates the fraction of a window that some replicas are entitled to. With `may_resume`, each is assumed to have
    /// a predecessor's state file.
    pub(crate) fn fraction_of(&self, replicas: &[ReplicaId], start: Timestamp, may_resume: bool) -> f64 {
        // `members` has no entry for this replica, so the fallback is its own first window.
        let first = |id: &ReplicaId| self.members.get(id).map_or(self.first, |entry| entry.first);
        let is_entitled = |id: &ReplicaId| first(id).is_some_and(|first| first <= start);
        let entitled = replicas.iter().filter(|id| may_resume || is_entitled(id)).count();

        let others =
            self.members.values().filter(|entry| entry.counts_in(start) && !entry.watch.skipped.contains(start));
        let members = others.count() + self.unknown_in(start).count() + usize::from(is_entitled(&self.me));
        // Replicas that are assumed to resume need not be members, so the divisor is raised to keep the result within
        // 1.
        entitled as f64 / members.max(entitled).max(1) as f64
    }

    /// Estimates the share of `amount` that each replica, including this one, is entitled to in a window.
    pub(crate) fn estimate_shares(&self, key: &Key, window: Window, amount: u64) -> BTreeMap<ReplicaId, u64> {
        let start = window.start();
        // `members` has no entry for this replica, so the fallback is its own first window.
        let first = |id: &ReplicaId| self.members.get(id).map_or(self.first, |entry| entry.first);
        let is_entitled = |id: &ReplicaId| first(id).is_some_and(|first| first <= start);

        let others =
            self.members.iter().filter(|(_, entry)| entry.counts_in(start) && !entry.watch.skipped.contains(start));
        let mut ranked = Vec::from_iter(others.map(|(id, entry)| (order(entry.hash, key, window), *id)));
        if is_entitled(&self.me) && self.own_gone.is_none_or(|gone| start < gone) {
            ranked.push((Self::rank_order(self.me, key, window), self.me));
        }
        ranked.sort_unstable();

        let replicas = ranked.len() as u64 + self.sharing_addresses_in(start);
        let shares = ranked.iter().zip(0..).map(|((_, id), rank)| (*id, share_by_rank(amount, replicas, rank)));
        // A member that is counted but had not joined by then lowers the others' shares, and takes none itself.
        shares.filter(|(id, _)| is_entitled(id)).collect()
    }

    /// Returns a value that sorts replicas by their rank in a window.
    pub(crate) fn rank_order(id: ReplicaId, key: &Key, window: Window) -> u64 {
        order(hash_of(id), key, window)
    }

    /// After a restart, rules out shares of windows that start at or before `frozen`, because the previous process took
    /// them.
    pub(crate) fn resume_after(&mut self, frozen: Timestamp) {
        if frozen > Timestamp::ZERO {
            self.max_start = self.max_start.max(Some(frozen));
            self.first = self.first.map(|first| first.max(frozen.next()));
        }
    }

    /// Returns the time just after the start of the latest window of which this replica has taken a share. Membership
    /// changes can affect only windows that start at or after it.
    pub(super) fn unfrozen(&self) -> Timestamp {
        self.max_start.map_or(Timestamp::ZERO, Timestamp::next)
    }
}

/// Returns the hash that ranks a replica in a window. It is the same on every replica and for every version of the
/// quota, and differs from window to window.
fn order(mut hash: StableHash, key: &Key, window: Window) -> u64 {
    hash.write_u64(key.limit.bits());
    hash.write_u64(key.quota.unit() as u64);
    hash.write_u64(window.start().unix_ms());
    hash.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quota::{LimitId, Quota, WindowLength};

    /// Pods of all releases must agree on these values. They were computed by an independent implementation.
    #[test]
    fn ranks_are_stable() {
        let key = Key { limit: LimitId::from_bits(3), quota: Quota::requests(10).per_minute() };
        let window = WindowLength::MINUTE.window_at(Timestamp::from_unix_ms(60_000));
        assert_eq!(Roster::rank_order(ReplicaId::from_bits(1 << 64 | 2), &key, window), 0xd234_35b1_88d3_8773);
        assert_eq!([0, 1, 2].map(|rank| Place { replicas: 3, rank: Some(rank) }.share(10)), [4, 3, 3]);
    }
}
