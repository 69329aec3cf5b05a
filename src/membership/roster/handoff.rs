//! The formula for a replica's share of a caller's limit, and the data with which a peer applies it after a handoff.
//!
//! Invariant: the shares of one limit sum to at most that limit, including those that a handoff target allocates in
//! place of a replica that has left (docs/internals/algorithm.md section 14).

use std::sync::Arc;

use super::hash_of;
use crate::membership::share::share_by_rank;
use crate::message::{Counted, ReplicaId, Seat};
use crate::quota::{CallerId, Timestamp, mix};

/// How many replicas take a share of a caller's limit. Every release must use the same number, or the shares could sum
/// to more than the limit.
pub(super) const HOLDERS: u64 = 2;

/// One caller's limit in one window, which is split into shares.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shared {
    pub(crate) caller: CallerId,
    /// The start of the window.
    pub(crate) start: Timestamp,
    pub(crate) amount: u64,
}

/// What a leaving replica hands off, and to which peer. It never changes once it is decided, because two targets could
/// otherwise allocate the same share.
#[derive(Debug)]
pub(crate) struct Leaving {
    pub(crate) target: ReplicaId,
    /// Indexed by [`Seat::number`].
    pub(crate) assignments: Vec<Assignment>,
}

/// A share assignment that a leaving replica hands off. It lets the target compute one replica's shares.
#[derive(Debug)]
pub(crate) struct Assignment {
    pub(crate) seat: Arc<Seat>,
    /// The replica that handed it to this one, and the number that it had in that handoff. `None` for this replica's
    /// own assignment.
    pub(crate) inherited_from: Option<(ReplicaId, u8)>,
}

impl Seat {
    /// Returns the share of a caller's limit that the departed replica would have taken. `has_left` tells which of
    /// the members that it counted are known by now to take no share of the window.
    pub(crate) fn share(&self, limit: Shared, has_left: impl Fn(ReplicaId) -> bool) -> u64 {
        let Shared { caller, start, .. } = limit;
        if start < self.first || start >= self.end {
            return 0;
        }

        // This repeats the departed replica's own calculation: its rank for this caller among the members it counted.
        let own_key = sort_key(self.replica, caller);
        let is_member = |other: &&Counted| other.from <= start && start < other.until && !has_left(other.replica);
        let mut others = 0;
        let mut rank = 0;
        for other in self.others.iter().filter(is_member) {
            others += 1;
            rank += u64::from(sort_key(other.replica, caller) < own_key);
        }
        share(limit, 1 + others, rank)
    }
}

fn sort_key(id: ReplicaId, caller: CallerId) -> (u64, ReplicaId) {
    (rendezvous_score(hash_of(id).finish(), caller), id)
}

/// Returns the share of the replica at position `rank` (from 0) in the caller's rendezvous order of `replicas` members.
pub(super) fn share(Shared { amount, .. }: Shared, replicas: u64, rank: u64) -> u64 {
    let holders = replicas.min(HOLDERS);
    if rank < holders { share_by_rank(amount, holders, rank) } else { 0 }
}

/// Returns the value by which rendezvous hashing orders replicas for a caller, lowest first. It does not depend on the
/// window, unit or amount, so a caller keeps its primary.
pub(super) fn rendezvous_score(replica_hash: u64, caller: CallerId) -> u64 {
    mix(replica_hash ^ caller.bits() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pods of all releases must agree on these values. They were computed by an independent implementation.
    #[test]
    fn ranks_are_stable() {
        let caller = CallerId::from_bits(3 << 64 | 4);
        assert_eq!(sort_key(ReplicaId::from_bits(1 << 64 | 2), caller).0, 0xc790_3231_9f06_7c3e);
        let limit = Shared { caller, start: Timestamp::ZERO, amount: 11 };
        assert_eq!([0, 1, 2].map(|rank| share(limit, 3, rank)), [6, 5, 0]);
    }
}
