//! Hooks on a replica's outgoing and incoming messages. Most planted bugs, which test that the simulator's checks can
//! fail, work by altering messages here.
//!
//! Invariant: without a planted bug, every message passes through unchanged, except at the pods that the plan has
//! withhold their additions, or ignore the history.

mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;

use quotum::Timestamp;
use quotum::ledger::{CallerId, CallerOp, Message, ReplicaId, RosterMessage, Row, WindowId};

use super::usage_bugs::UsageBugs;
use crate::canary::Canary;

/// State of the planted bugs that alter gossip messages.
#[derive(Debug)]
pub(in crate::fleet) struct Boundary {
    canary: Option<Canary>,
    /// For the planted bug that credits a transfer again each time its message is repeated: the inflated totals, by
    /// receiver, sender and window.
    added: BTreeMap<(usize, ReplicaId, WindowId), u64>,
    /// The same inflated totals for transfers of a per-caller limit's quota, by receiver, sender, window and caller.
    caller_added: BTreeMap<(usize, ReplicaId, WindowId, CallerId), u64>,
    numbers: u64,
    usage: UsageBugs,
}

impl Boundary {
    pub(in crate::fleet) fn new(canary: Option<Canary>) -> Self {
        Self {
            canary,
            added: BTreeMap::new(),
            caller_added: BTreeMap::new(),
            numbers: 1 << 40,
            usage: UsageBugs::default(),
        }
    }
}

/// The circumstances in which a replica receives a datagram.
#[derive(Clone, Copy, Debug)]
struct Receipt {
    /// The receiver's number and id.
    replica: usize,
    me: ReplicaId,
    from: ReplicaId,
    /// The run's first replica other than the receiver.
    first_peer: Option<ReplicaId>,
    /// The reading of the receiver's clock.
    local_ms: u64,
}

impl Boundary {
    /// Planted bug: returns a forged message that credits a received transfer again in the next window, or in the next
    /// time slice of a sliding window or token bucket.
    fn repeated_in_next_slice(&self, message: &Message, me: ReplicaId) -> Option<Message> {
        let Message::Row(row) = message else { return None };
        let grid = row.key.quota.grid();
        let next = grid.next(grid.window_of(row.window)?);

        let given: Vec<_> = row.given.iter().copied().filter(|(to, total)| *to == me && *total > 0).collect();
        let again = Row { window: next.id(), given, reserved: 0, refunded: 0, version: 0, ..row.clone() };
        (!again.given.is_empty()).then_some(Message::Row(again))
    }

    fn corrupt_incoming_row(&mut self, canary: Canary, receipt: Receipt, row: &mut Row) {
        let Receipt { replica, me, from, first_peer, local_ms } = receipt;
        let length = row.key.quota.window();

        match canary {
            Canary::WindowLeak if row.window.start().unix_ms() + length.ms().get() <= local_ms => {
                row.window = length.window_at(Timestamp::from_unix_ms(local_ms)).id();
            }
            Canary::ScalarMaximum => row.replica = first_peer.unwrap_or(row.replica),
            Canary::TransferToAnother => {
                let others: u64 = row.given.iter().filter(|(to, _)| *to != me).map(|(_, total)| *total).sum();
                if others > 0 {
                    row.given.retain(|(to, _)| *to != me);
                    row.given.push((me, others));
                }
            }
            Canary::TransferUnderAnotherName => row.replica = from,
            Canary::TransferCountedAtEachRepeat => {
                let added = self.added.entry((replica, row.replica, row.window)).or_default();
                for (_, total) in row.given.iter_mut().filter(|(to, total)| *to == me && *total > 0) {
                    *added += *total;
                    *total = *added;
                }
            }
            _ => {}
        }
    }
}

/// Alters an outgoing message as the planted bug requires.
pub(in crate::fleet) fn corrupt_outgoing(canary: Canary, me: ReplicaId, message: &mut Message) {
    match message {
        Message::Row(row) if row.replica == me => match canary {
            // Inflate transfers by 10%. The bug goes unnoticed at 5% or less, which the `elastic` scenario always
            // allows above the limit.
            Canary::AllowanceGivenAway => inflate_transfers(row, 10),
            Canary::DroppedHits => row.reserved -= row.reserved / 8,
            Canary::TransferWithoutDebit => inflate_transfers(row, 20),
            _ => {}
        },
        Message::Totals(totals) if canary == Canary::CallerTransferWithoutDebit && totals.given > 0 => {
            totals.given += totals.given / 20 + 1;
        }
        Message::Totals(totals) if canary == Canary::CallersNotListed => match &mut totals.say {
            CallerOp::HandOver => totals.say = CallerOp::Return { left: 0 },
            CallerOp::HandedOver { callers, .. } => *callers = 0,
            _ => {}
        },
        Message::Roster(roster) => corrupt_roster(canary, Arc::make_mut(roster)),
        _ => {}
    }
}

/// Raises each of a row's transfer totals by a little more than `1 / divisor`.
fn inflate_transfers(row: &mut Row, divisor: u64) {
    for (_, total) in &mut row.given {
        *total += *total / divisor + 1;
    }
}

fn corrupt_roster(canary: Canary, roster: &mut RosterMessage) {
    if canary == Canary::FragmentDropped {
        let half = roster.members.len() / 2;
        roster.members.truncate(half);
    }

    for member in &mut roster.members {
        match canary {
            Canary::AckOfZero => member.counts = Timestamp::ZERO,
            Canary::AckOffByOne => member.counts = before(member.counts),
            Canary::GoneTooEarly => member.gone = member.gone.map(|_| Timestamp::from_unix_ms(1)),
            Canary::GoneOffByOne if member.id == roster.from => member.gone = member.gone.map(before),
            _ => {}
        }
    }
}

fn before(at: Timestamp) -> Timestamp {
    Timestamp::from_unix_ms(at.unix_ms().saturating_sub(1))
}
