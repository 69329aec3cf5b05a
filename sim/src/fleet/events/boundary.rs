//! Hooks on a replica's outgoing and incoming messages. Most planted bugs, which test that the simulator's checks can
//! fail, work by altering messages here.
//!
//! Invariant: without a planted bug, every message passes through unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;

use quotum::Timestamp;
use quotum::ledger::{CallerId, CallerOp, Message, ReplicaId, RosterMessage, Row, Transmit, WindowId};

use super::slot_bugs;
use super::usage_bugs::UsageBugs;
use crate::canary::Canary;
use crate::fleet::world::World;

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

impl World {
    /// Notes whether a replica's outgoing messages include a transfer or a leaving replica's handoff, for the coverage
    /// report. Then alters them if the run has a planted bug.
    pub(super) fn outgoing(&mut self, replica: usize, mut transmits: Vec<Transmit>) -> Vec<Transmit> {
        if transmits.iter().any(|transmit| matches!(&transmit.message, Message::Row(row) if !row.given.is_empty())) {
            self.reach("rights transferred");
        }
        if transmits.iter().any(|transmit| confirms_handoff(&transmit.message)) {
            self.reach("handoff of callers");
        }
        let Some(canary) = self.boundary.canary else { return transmits };
        let me = self.replicas[replica].id;
        if canary == Canary::AnswersLost && self.replicas[replica].slot == 0 {
            transmits.retain(|transmit| !matches!(transmit.message, Message::Roster(_)));
        }
        transmits.iter_mut().for_each(|transmit| corrupt_outgoing(canary, me, &mut transmit.message));
        transmits
    }

    /// Returns a replica's incoming messages, altered if the run has a planted bug.
    pub(in crate::fleet) fn incoming(
        &mut self,
        replica: usize,
        from: ReplicaId,
        mut messages: Vec<Message>,
    ) -> Vec<Message> {
        let Some(canary) = self.boundary.canary else { return messages };
        let me = self.replicas[replica].id;
        let local = self.replicas[replica].local_ms(self.at, self.plan.phase);
        if canary == Canary::DeadSpendLost {
            let dead: Vec<ReplicaId> =
                self.replicas.iter().filter(|other| !other.is_alive()).map(|other| other.id).collect();
            messages.retain(|message| !matches!(message, Message::Row(row) if dead.contains(&row.replica)));
        }
        if canary == Canary::ReturnsLost {
            let has_ended = |row: &Row| row.key.quota.grid().window_at(row.window.start()).end().unix_ms() <= local;
            messages.retain(|message| !matches!(message, Message::Row(row) if has_ended(row)));
        }
        let first = self.replicas.iter().map(|other| other.id).find(|id| *id != me);
        if canary == Canary::CarriedAndKept {
            let repeated_in_next_slice: Vec<Message> =
                messages.iter().filter_map(|message| self.boundary.repeated_in_next_slice(message, me)).collect();
            messages.extend(repeated_in_next_slice);
        }
        for message in &mut messages {
            match message {
                Message::Row(row) => self.boundary.corrupt_incoming_row(canary, replica, me, from, first, local, row),
                Message::Request(request) if canary == Canary::RequestAnsweredTwice => {
                    self.boundary.numbers += 1;
                    request.seq = self.boundary.numbers;
                }
                Message::Totals(totals) if canary == Canary::CallerTransferCountedAgain => {
                    let sum =
                        self.boundary.caller_added.entry((replica, from, totals.window, totals.caller)).or_default();
                    *sum += totals.given;
                    totals.given = *sum;
                }
                _ => {
                    let is_leaving = self.by_id.get(&from).is_some_and(|it| self.replicas[*it].leaving.is_some());
                    slot_bugs::corrupt(canary, is_leaving, message);
                    self.boundary.usage.corrupt(canary, (from, me), message);
                }
            }
        }
        messages
    }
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

    #[expect(clippy::too_many_arguments, reason = "each planted bug needs different context")]
    fn corrupt_incoming_row(
        &mut self,
        canary: Canary,
        replica: usize,
        me: ReplicaId,
        from: ReplicaId,
        first: Option<ReplicaId>,
        local: u64,
        row: &mut Row,
    ) {
        let length = row.key.quota.window();
        match canary {
            Canary::WindowLeak if row.window.start().unix_ms() + length.ms().get() <= local => {
                row.window = length.window_at(Timestamp::from_unix_ms(local)).id();
            }
            Canary::ScalarMaximum => row.replica = first.unwrap_or(row.replica),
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

/// Returns whether a message confirms that a peer has taken over a leaving replica's quota of per-caller limits.
fn confirms_handoff(message: &Message) -> bool {
    matches!(message, Message::Totals(totals) if matches!(totals.say, CallerOp::Received { callers } if callers < u64::MAX))
}

/// Alters an outgoing message as the planted bug requires.
pub(in crate::fleet) fn corrupt_outgoing(canary: Canary, me: ReplicaId, message: &mut Message) {
    match message {
        Message::Row(row) if row.replica == me => match canary {
            // Inflate transfers by 10%. The bug goes unnoticed at 5% or less, which the `elastic` scenario always
            // allows above the limit.
            Canary::AllowanceGivenAway => row.given.iter_mut().for_each(|(_, total)| *total += *total / 10 + 1),
            Canary::DroppedHits => row.reserved -= row.reserved / 8,
            Canary::TransferWithoutDebit => row.given.iter_mut().for_each(|(_, total)| *total += *total / 20 + 1),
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
