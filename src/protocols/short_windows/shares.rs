//! The shares of callers' limits that this replica takes: its own, and those that leaving replicas handed off to it.
//!
//! Invariant: each share is taken by only one replica. A leaving replica lists the callers that it has accounts for,
//! once, and takes no share after that. Its successor takes over its share only for callers that are not in the list,
//! and only once it has received the whole list.

use std::collections::BTreeMap;
use std::time::Duration;

use super::account::Account;
use super::table::AccountKey;
use crate::membership::roster::{Leaving, Shared, Snapshot};
use crate::message::ReplicaId;
use crate::quota::{CallerId, Timestamp};

/// Computes this replica's share of each caller's limit, and tracks handoffs.
#[derive(Debug)]
pub(super) struct Shares {
    /// A placeholder caller id, used in handoff messages that concern all callers of this shard.
    pub(super) part: CallerId,
    /// This replica is leaving and has listed its callers for its successor, so it takes no more shares.
    pub(super) is_closed: bool,
    /// The windows that this leaving replica has handed to its successor without an acknowledgement yet, by start time.
    pub(super) handed: BTreeMap<Timestamp, Handed>,
    /// The windows that leaving replicas have handed to this one, with all their callers received.
    pub(super) received: Vec<Received>,
    /// Until this time, inherited shares are about to arrive, so this replica does not say that nothing is left.
    pub(super) expected_until: Timestamp,
}

/// The state of handing one window's callers to this replica's successor, kept for resending until it is acknowledged.
#[derive(Debug)]
pub(super) struct Handed {
    pub(super) callers: u64,
    pub(super) seats: u64,
    pub(super) retry_at: Timestamp,
    pub(super) backoff: Duration,
}

/// A record that a leaving replica has handed all its callers of one window to this replica.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Received {
    pub(super) from: ReplicaId,
    pub(super) start: Timestamp,
    pub(super) seats: u64,
}

impl Shares {
    pub(super) const fn new(part: CallerId) -> Self {
        Self { part, is_closed: false, handed: BTreeMap::new(), received: Vec::new(), expected_until: Timestamp::ZERO }
    }

    /// Credits an account with the shares that it does not have yet.
    pub(super) fn allocate(&self, account: &mut Account, name: AccountKey, fleet: &Snapshot) {
        account.is_reclaimed |= fleet.is_reclaimed(name.start);
        account.allocate(self.share(account, name, fleet));
    }

    /// Returns how much of a caller's limit this replica starts the window with: its own share, plus those that it took
    /// over from replicas that have left.
    pub(super) fn share(&self, account: &Account, name: AccountKey, fleet: &Snapshot) -> u64 {
        if self.is_closed {
            return 0;
        }

        let AccountKey { start, caller } = name;
        let limit = Shared { caller, start, amount: account.limit };
        // For a caller on its list, the leaving replica has already allocated its share and transferred the rest.
        let received = self.received.iter().filter(|left| left.start == start && !account.is_handed_over(left.from));
        let inherited: u64 = received.map(|left| fleet.share_of(left.from, left.seats, limit)).sum();
        fleet.share(limit) + inherited
    }

    /// Returns a bitmask, by seat number, of the seats that this leaving replica passes on for a window. A seat
    /// entitles its holder to allocate one replica's share of callers' limits. The mask has this replica's own seat,
    /// and those that it fully received from replicas that left earlier.
    pub(super) fn seats(&self, start: Timestamp, leaving: &Leaving) -> u64 {
        let assignments = leaving.assignments.iter();
        let complete = assignments.filter(|assignment| {
            assignment.inherited_from.is_none_or(|(from, number)| self.has_received(from, number, start))
        });
        complete.fold(0, |set, assignment| set | (1 << assignment.seat.number))
    }

    /// Returns whether this replica has fully taken over seat `number` from the leaving replica `from`, for the window
    /// at `start`. It may then allocate that seat's share of callers' limits.
    fn has_received(&self, from: ReplicaId, number: u8, start: Timestamp) -> bool {
        let received = self.received.iter().find(|left| left.from == from && left.start == start);
        received.is_some_and(|left| left.seats & (1 << number) != 0)
    }
}
