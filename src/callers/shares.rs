//! The shares of callers' limits that this replica allocates: its own, and those handed off by replicas that have left.
//!
//! Invariant: each share is allocated by only one replica. A leaving replica lists its callers once and allocates
//! nothing after that. Its handoff target allocates the share only to callers that are not in the list, and only once
//! it has received the whole list.

use std::collections::BTreeMap;
use std::time::Duration;

use super::account::Account;
use crate::ledger::{Fleet, Holders, Leaving, ReplicaId, Shared};
use crate::quota::{CallerId, Key, Timestamp};

/// Computes this replica's share of each caller's limit, and tracks handoffs.
#[derive(Debug)]
pub(super) struct Shares {
    key: Key,
    /// A caller id that represents all callers of this shard.
    pub(super) part: CallerId,
    /// How many replicas have a share.
    pub(super) holders: Holders,
    /// This replica has listed its callers for a handoff, and allocates no more shares.
    pub(super) is_closed: bool,
    /// Outgoing handoffs that the target has not acknowledged yet, by window.
    pub(super) handed: BTreeMap<Timestamp, Handed>,
    /// Incoming handoffs that are complete.
    pub(super) received: Vec<Received>,
}

/// An outgoing handoff of one window.
#[derive(Debug)]
pub(super) struct Handed {
    pub(super) callers: u64,
    pub(super) seats: u64,
    pub(super) again: Timestamp,
    pub(super) pause: Duration,
}

/// A handoff of one window from another replica, for which every caller has been received.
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

    /// Returns the total share that this replica may allocate to an account, including shares taken over by handoff.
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

    /// Returns a bitmask, by seat number, of the seats that this leaving replica passes on for a window. A seat
    /// entitles its holder to allocate one replica's share of callers' limits. The mask has this replica's own seat,
    /// and those that it fully received from replicas that left earlier.
    pub(super) fn seats(&self, start: Timestamp, leaving: &Leaving) -> u64 {
        let given = leaving.seats.iter().filter(|given| given.before.is_none_or(|seat| self.has_received(seat, start)));
        given.fold(0, |set, given| set | (1 << given.seat.number))
    }

    /// Returns whether this replica has fully taken over seat `number` from the leaving replica `from`, for the window
    /// at `start`. It may then allocate that seat's share of callers' limits.
    fn has_received(&self, (from, number): (ReplicaId, u8), start: Timestamp) -> bool {
        let received = self.received.iter().find(|left| left.from == from && left.start == start);
        received.is_some_and(|left| left.seats & (1 << number) != 0)
    }
}
