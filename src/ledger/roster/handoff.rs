//! The share of a caller's limit that belongs to a place among those who count, also after its replica has left.
//!
//! Knows the rule. Must not know which callers have had their share. The invariant it keeps: the shares of one limit sum up to that
//! limit at most, also where an heir deals some of them.

use std::sync::Arc;

use super::hash_of;
use crate::ledger::message::{ReplicaId, Seat};
use crate::quota::{CallerId, Timestamp, WindowLength, mix};

/// How many replicas take a share of a caller's limit. Every replica of every release must have the same number for windows of
/// one length: 10 with one holder beside 12 with two gives 16.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holders {
    /// Most callers ask for less in a minute than there are replicas.
    Two,
    /// What a replica holds as it crashes is lost until the window ends. In an hour or a day that may be a part of each limit, and
    /// not all of some.
    All,
}

impl Holders {
    /// Returns how many hold a limit with such windows.
    pub(crate) fn of(window: WindowLength) -> Self {
        if window > WindowLength::MINUTE { Self::All } else { Self::Two }
    }

    pub(super) fn of_replicas(self, replicas: u64) -> u64 {
        match self {
            Self::Two => replicas.min(2),
            Self::All => replicas,
        }
    }
}

/// A caller's limit in one window, which replicas share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shared {
    pub(crate) caller: CallerId,
    pub(crate) start: Timestamp,
    pub(crate) amount: u64,
    pub(crate) holders: Holders,
}

/// What a replica hands over as it leaves, and to whom: fixed once, or two heirs could deal the same share.
#[derive(Debug)]
pub(crate) struct Leaving {
    pub(crate) heir: ReplicaId,
    pub(crate) seats: Vec<Given>,
}

/// A seat that is handed over; its place in the list is its number.
#[derive(Debug)]
pub(crate) struct Given {
    pub(crate) seat: Arc<Seat>,
    /// Who handed it over before, and which number it had there. `None`: it is this replica's own.
    pub(crate) before: Option<(ReplicaId, u8)>,
}

impl Seat {
    /// Returns the share of a caller's limit that belongs to this seat.
    pub(crate) fn share(&self, limit: Shared) -> u64 {
        let Shared { caller, start, .. } = limit;
        if start < self.first || start >= self.end {
            return 0;
        }
        let mine = order(self.replica, caller);
        let (mut others, mut before) = (0, 0);
        for other in self.others.iter().filter(|other| other.from <= start && start < other.until) {
            others += 1;
            before += u64::from(order(other.replica, caller) < mine);
        }
        share(limit, 1 + others, before)
    }
}

fn order(id: ReplicaId, caller: CallerId) -> (u64, ReplicaId) {
    (place(hash_of(id).finish(), caller), id)
}

/// Returns the share of who has this place among so many replicas.
///
/// To count one more raises `replicas` by one and the place by nought or one, and no share grows by
/// that; so the shares sum up to at most `amount`, whichever others each replica counts.
pub(super) fn share(Shared { amount, holders, .. }: Shared, replicas: u64, place: u64) -> u64 {
    let holders = holders.of_replicas(replicas);
    if place < holders { (amount + holders - 1 - place) / holders } else { 0 }
}

/// A replica's place in a caller's order, the same in every window, unit and amount: so a caller's
/// home stays.
pub(super) fn place(hash: u64, caller: CallerId) -> u64 {
    mix(hash ^ caller.bits() as u64)
}
