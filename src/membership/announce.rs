//! Sending of the member list (roster) to peers.

use std::net::SocketAddr;
use std::sync::Arc;

use super::{Fleet, ROSTER_BUDGET};
use crate::message::{Message, ReplicaId, Target};
use crate::quota::Timestamp;

/// Approximate number of replicas that send their full member list (roster) to a new replica in one gossip tick, if the
/// list is large. The others wait their turn.
const ROSTER_SENDERS: u64 = 8;

/// After this many unacknowledged roster messages, a peer is sent one only every tenth tick.
const EAGER_TRIES: u32 = 20;

impl Fleet {
    /// Sends the member list to peers that have not acknowledged its latest changes, and to addresses whose reply is
    /// needed to join. Also renews the budget of entries for this tick.
    pub(crate) fn announce(&mut self, now: Timestamp) {
        if !self.attached {
            return;
        }

        self.roster_budget = ROSTER_BUDGET;
        self.greet(self.roster.awaited());

        let owing: Vec<ReplicaId> =
            self.roster.peers().map(|(id, _)| id).filter(|id| self.roster.owes_ack(*id)).collect();
        for id in owing {
            let tries = self.peers.get(id).map_or(0, |peer| peer.roster_tries);
            let sent = self.peers.get(id).map_or(Timestamp::ZERO, |peer| peer.roster_sent);
            // A peer that has ignored many tries is probably down, so it is retried less often.
            let pause = if tries < EAGER_TRIES { self.time.interval } else { self.time.interval * 10 };
            if now >= sent.plus(pause) {
                self.send_roster(id, now);
            }
        }
    }

    /// Introduces this replica to whichever replicas run at these addresses, by sending them its member list.
    pub(crate) fn greet(&mut self, addresses: Vec<SocketAddr>) {
        if self.attached && !addresses.is_empty() {
            let message = self.roster.message_to(None, false, &mut self.roster_budget);
            for address in addresses {
                self.send(Target::Address(address), Message::Roster(Arc::clone(&message)));
            }
        }
    }

    /// Tells a replica that it has been declared dead, by sending it the member list, unless it has announced its
    /// departure itself. It may still be running and spending quota.
    pub(crate) fn notify_declared_dead(&mut self, to: ReplicaId, now: Timestamp) {
        let is_due = self.peers.get(to).is_none_or(|peer| now >= peer.roster_sent.plus(self.time.interval));
        if self.attached && is_due && self.roster.is_unaware(to) {
            self.send_roster(to, now);
        }
    }

    /// Sends the member list to one peer. If the list is large, sends only changes and a hash of it.
    pub(crate) fn send_roster(&mut self, to: ReplicaId, now: Timestamp) {
        let message = self.roster.message_to(Some(to), self.is_turn_of(to, now), &mut self.roster_budget);
        if let Some(peer) = self.peers.get_mut(to) {
            // `announce` backs off by the number of sends in a row that the peer has not acknowledged.
            peer.roster_tries = if self.roster.owes_ack(to) { peer.roster_tries.saturating_add(1) } else { 0 };
            peer.roster_sent = now;
        }

        self.send(Target::Replica(to), Message::Roster(message));
        // Only a large list has a hash. If the peer's is equal, it can stop sending its changes about other members.
        if let Some(digest) = self.roster.digest() {
            self.send(Target::Replica(to), Message::Digest(digest));
        }
    }

    /// Returns whether a membership (roster) message sent now would contain anything new for a peer. Changes can be
    /// delayed by the per-tick send limit, or because peers take turns to send large updates. Without this check, two
    /// replicas whose changes are both delayed would reply to each other forever.
    pub(crate) fn has_roster_update_for(&self, to: ReplicaId, now: Timestamp) -> bool {
        self.roster.has_changes_for(to, self.is_turn_of(to, now), self.roster_budget)
    }

    /// Returns whether it is this replica's turn to send a large member list (roster) to the peer `to`. Replicas take
    /// turns, so that only about [`ROSTER_SENDERS`] of them send it to that peer in each tick.
    fn is_turn_of(&self, to: ReplicaId, now: Timestamp) -> bool {
        let turns = self.peers.len() as u64 / ROSTER_SENDERS + 1;
        let tick = now.unix_ms() / self.time.interval.as_millis().max(1) as u64;
        // Mixing in both ids spreads the senders to one peer over the ticks, without any coordination.
        ((to.bits() ^ self.roster.me().bits()) as u64).wrapping_add(tick).is_multiple_of(turns)
    }
}
