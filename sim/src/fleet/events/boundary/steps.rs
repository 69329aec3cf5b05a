//! Passing of messages through the hooks.

use quotum::ledger::{CallerOp, Message, ReplicaId, Row, Transmit};

use super::{Receipt, corrupt_outgoing};
use crate::canary::Canary;
use crate::fleet::events::{recount_bugs, silence_bugs, slot_bugs, takeover_bugs};
use crate::fleet::world::World;

impl World {
    /// Notes whether a replica's outgoing messages include a transfer or a leaving replica's handoff, for the coverage
    /// report. Then alters them if the run has a planted bug.
    pub(in crate::fleet) fn outgoing(&mut self, replica: usize, mut transmits: Vec<Transmit>) -> Vec<Transmit> {
        if transmits.iter().any(|transmit| matches!(&transmit.message, Message::Row(row) if !row.given.is_empty())) {
            self.reach("rights transferred");
        }
        if transmits.iter().any(|transmit| confirms_handoff(&transmit.message)) {
            self.reach("handoff of callers");
        }

        if self.runs_old_release(replica) {
            transmits.retain(|transmit| transmit.message.to_recount().is_none());
        }

        let Some(canary) = self.boundary.canary else { return transmits };
        let me = self.replicas[replica].id;
        if canary == Canary::AnswersLost && self.replicas[replica].slot == 0 {
            transmits.retain(|transmit| !matches!(transmit.message, Message::Roster(_)));
        }

        let is_result = std::mem::take(&mut self.boundary.has_reply) && canary == Canary::ResultNotDebited;
        let canary = if is_result { Canary::TransferWithoutDebit } else { canary };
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
        if self.runs_old_release(replica) {
            let recounts = messages.extract_if(.., |message| message.to_recount().is_some()).count();
            if recounts > 0 {
                self.reach("a pod of 0.4.0 ignored a recount");
            }
        }

        let Some(canary) = self.boundary.canary else { return messages };
        let me = self.replicas[replica].id;
        let local_ms = self.replicas[replica].local_ms(self.at, self.plan.phase);
        self.boundary.has_reply = messages.iter().any(recount_bugs::is_reply);

        if matches!(canary, Canary::DeadSpendLost | Canary::TakeoverForgetsDeparted) {
            let dead: Vec<ReplicaId> =
                self.replicas.iter().filter(|other| !other.is_alive()).map(|other| other.id).collect();
            messages.retain(|message| !matches!(message, Message::Row(row) if dead.contains(&row.replica)));
        }
        if canary == Canary::SavingsDropped {
            messages.retain(|message| message.to_savings().is_none());
        }
        if canary == Canary::ClassRequestsIgnored {
            messages.retain(|message| !matches!(message, Message::RequestFor(..)));
        }
        if canary == Canary::SavingsAddedTwice {
            let other = ReplicaId::from_bits(from.bits() ^ 1);
            for message in messages.iter().filter(|message| message.to_savings().is_some()) {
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
                    recount_bugs::corrupt(canary, message);
                    silence_bugs::corrupt(canary, message);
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
    matches!(message, Message::Totals(totals) if matches!(totals.say, CallerOp::Received { callers } if callers < u64::MAX))
}
