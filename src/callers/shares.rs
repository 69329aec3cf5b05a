//! What a replica deals of callers' limits: its own shares, and those of replicas that have left.
//!
//! Knows what was handed over whole. Must not know accounts other than the one that it is asked for. The invariant it keeps: of each
//! share one replica alone deals. Who leaves lists its callers once and deals nothing from then on; its heir deals to callers that
//! are not in the list, and only when all of the list has come.

use std::collections::BTreeMap;
use std::time::Duration;

use super::account::Account;
use crate::ledger::{Fleet, Holders, Leaving, ReplicaId, Shared};
use crate::quota::{CallerId, Key, Timestamp};

/// See the [file's docs](self).
#[derive(Debug)]
pub(super) struct Shares {
    key: Key,
    /// Stands for all callers that can be here.
    pub(super) part: CallerId,
    /// How many replicas have a share.
    pub(super) holders: Holders,
    /// This replica has listed what it hands over, and deals nothing any more.
    pub(super) is_closed: bool,
    /// What the heir has not received yet, by window.
    pub(super) handed: BTreeMap<Timestamp, Handed>,
    /// What this replica has received whole.
    pub(super) received: Vec<Received>,
}

/// What is handed over of one window.
#[derive(Debug)]
pub(super) struct Handed {
    pub(super) callers: u64,
    pub(super) seats: u64,
    pub(super) again: Timestamp,
    pub(super) pause: Duration,
}

/// What was handed over by a replica of one window, to the last caller.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) from: ReplicaId,
    pub(super) start: Timestamp,
    pub(super) seats: u64,
}

impl Shares {
    pub(super) fn of(key: Key, part: CallerId) -> Self {
        let holders = Holders::of(key.quota.window());
        Self { key, part, holders, is_closed: false, handed: BTreeMap::new(), received: Vec::new() }
    }

    /// Returns what this replica may have dealt an account, ever.
    pub(super) fn share(&self, account: &Account, (caller, start): (CallerId, Timestamp), fleet: &Fleet) -> u64 {
        let limit =
            Shared { caller, start: fleet.basis(&self.key, start), amount: account.limit, holders: self.holders };
        if self.is_closed {
            return 0;
        }
        let received = self.received.iter().filter(|left| left.start == start && !account.is_handed_over(left.from));
        let left: u64 = received.map(|left| fleet.share_of((left.from, left.seats), limit)).sum();
        fleet.share(limit) + left
    }

    /// Returns the numbers of the seats whose shares go with what is handed over of a window: the own one, and those of which
    /// everything had come.
    pub(super) fn seats(&self, start: Timestamp, leaving: &Leaving) -> u64 {
        let given = leaving.seats.iter().filter(|given| given.before.is_none_or(|seat| self.has_received(seat, start)));
        given.fold(0, |set, given| set | (1 << given.seat.number))
    }

    /// Says whether everything has come that belongs to a replica's seat with this number.
    fn has_received(&self, (from, number): (ReplicaId, u8), start: Timestamp) -> bool {
        let received = self.received.iter().find(|left| left.from == from && left.start == start);
        received.is_some_and(|left| left.seats & (1 << number) != 0)
    }
}
