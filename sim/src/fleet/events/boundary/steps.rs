//! Passing of messages through the hooks.

use quotum::ledger::silence::SilenceMessage;
use quotum::ledger::{CallerOp, Message, ReplicaId, Row, Transmit};

use super::{Receipt, corrupt_outgoing};
use crate::Micros;
use crate::canary::Canary;
use crate::fleet::events::{history_bugs, slot_bugs, takeover_bugs};
use crate::fleet::world::World;

/// How long a pod withholds its additions from a new peer. A pod of 0.8.0 does so until it knows that peer's version.
const WITHHELD_FOR: Micros = 1_000_000;

impl World {
    /// Returns whether a replica now sends this peer only rows, requests and rosters.
    pub(in crate::fleet) fn withholds_additions(&self, sender: usize, receiver: usize) -> bool {
        let started = self.replicas[sender].born;
        let both_started = started.max(self.replicas[receiver].born);
        self.at < both_started + WITHHELD_FOR && self.plan.withholding.iter().any(|period| period.contains(&started))
    }

    /// Notes whether a replica's outgoing messages include a transfer or a leaving replica's handoff, for the coverage
    /// report. Then alters them if the run has a planted bug.
    pub(in crate::fleet) fn outgoing(&mut self, replica: usize, mut transmits: Vec<Transmit>) -> Vec<Transmit> {
        if transmits.iter().any(|transmit| matches!(&transmit.message, Message::Row(row) if !row.given.is_empty())) {
            self.reach("rights transferred");
        }
        if transmits.iter().any(|transmit| confirms_handoff(&transmit.message)) {
            self.reach("handoff of callers");
        }

        if self.ignores_history(replica) {
            transmits.retain(|transmit| !matches!(transmit.message, Message::History(_)));
        }

        let Some(canary) = self.boundary.canary else { return transmits };
        let me = self.replicas[replica].id;
        if canary == Canary::AnswersLost && self.replicas[replica].slot == 0 {
            transmits.retain(|transmit| !matches!(transmit.message, Message::Roster(_)));
        }

        for transmit in &mut transmits {
            corrupt_outgoing(canary, me, &mut transmit.message);
        }
        transmits
    }

    /// Returns a replica's incoming messages, altered if the run has a planted bug.
    pub(in crate::fleet) fn incoming(
        &mut self,
        replica: usize,
        from: ReplicaId,
        mut messages: Vec<Message>,
    ) -> Vec<Message> {
        if self.by_id.get(&from).is_some_and(|sender| self.withholds_additions(*sender, replica)) {
            let sent = messages.len();
            messages = messages.into_iter().filter_map(without_addition).collect();
            if messages.len() < sent {
                self.reach("additions withheld");
            }
        }
        if self.ignores_history(replica) {
            let ignored = messages.extract_if(.., |message| matches!(message, Message::History(_))).count();
            if ignored > 0 {
                self.reach("a pod ignored a history");
            }
        }

        let Some(canary) = self.boundary.canary else { return messages };
        let me = self.replicas[replica].id;
        let local_ms = self.replicas[replica].local_ms(self.at, self.plan.phase);

        if matches!(canary, Canary::DeadSpendLost | Canary::TakeoverForgetsDeparted) {
            let dead: Vec<ReplicaId> =
                self.replicas.iter().filter(|other| !other.is_alive()).map(|other| other.id).collect();
            messages.retain(|message| !matches!(message, Message::Row(row) if dead.contains(&row.replica)));
        }
        messages.retain(|message| !is_dropped(canary, message));
        if canary == Canary::SavingsAddedTwice {
            let other = ReplicaId::from_bits(from.bits() ^ 1);
            for message in messages.iter().filter(|message| matches!(message, Message::Savings(_))) {
                self.with(replica, |ledger, now| ledger.handle_message(other, message.clone(), now));
            }
        }
        if canary == Canary::ReturnsLost {
            let has_ended = |row: &Row| row.key.quota.grid().window_at(row.window.start()).end().unix_ms() <= local_ms;
            messages.retain(|message| !matches!(message, Message::Row(row) if has_ended(row)));
        }
        if canary == Canary::CarriedAndKept {
            let repeated_in_next_slice: Vec<Message> =
                messages.iter().filter_map(|message| self.boundary.repeated_in_next_slice(message, me)).collect();
            messages.extend(repeated_in_next_slice);
        }

        let first_peer = self.replicas.iter().map(|other| other.id).find(|id| *id != me);
        let receipt = Receipt { replica, me, from, first_peer, local_ms };
        for message in &mut messages {
            takeover_bugs::corrupt(canary, message);
            match message {
                Message::Row(row) => self.boundary.corrupt_incoming_row(canary, receipt, row),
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
                    let is_leaving =
                        self.by_id.get(&from).is_some_and(|sender| self.replicas[*sender].leaving.is_some());
                    history_bugs::corrupt(canary, message);
                    slot_bugs::corrupt(canary, is_leaving, message);
                    self.boundary.usage.corrupt(canary, from, me, message);
                }
            }
        }

        messages
    }
}

/// Returns whether a message confirms that a peer has taken over a leaving replica's quota of per-caller limits.
fn confirms_handoff(message: &Message) -> bool {
    matches!(message, Message::Totals(totals) if matches!(totals.say, CallerOp::Received { .. }))
}

/// Returns what is left of a message without the wire format's additions.
fn without_addition(message: Message) -> Option<Message> {
    match message {
        Message::Row(_) | Message::Request(_) | Message::Roster(_) => Some(message),
        Message::RequestFor(_, request) => Some(Message::Request(request)),
        _ => None,
    }
}

/// Returns whether the planted bug is that the receiver ignores this kind of message.
fn is_dropped(canary: Canary, message: &Message) -> bool {
    matches!(
        (canary, message),
        (Canary::SavingsDropped, Message::Savings(_))
            | (Canary::ClassRequestsIgnored, Message::RequestFor(..))
            | (Canary::WaitingPodCounted, Message::Silence(SilenceMessage::Waiting(_)))
    )
}
