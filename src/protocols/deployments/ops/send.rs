//! Sending of this replica's usage reports (rows) and member list (roster) to its peers.
//!
//! A row is sent when it changes, and repeated a few times in case it is lost. Peers merge by maximum, so duplicates
//! cost only bandwidth.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::ledger::Ledger;
use crate::message::{Message, ReplicaId, RosterMessage, Row, Target};
use crate::protocols::deployments::limits::KeyState;
use crate::protocols::deployments::peers::change_log::RowId;
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::protocols::deployments::windows::account::Account;
use crate::quota::{Key, KeyNo, Shape, Timestamp, Window};

/// Number of consecutive ticks in which a changed usage report (row) is sent. At 20% packet loss it reaches a peer 99%
/// of the time. Relaying by peers and the anti-entropy of the `chitchat` gossip library cover the rest.
const SENDS: u8 = 3;

/// Maximum number of usage reports (rows) sent per second, counting each recipient's copy. At 55 bytes each (wire
/// version 1) that is 0.75 MB including frame overhead. Beyond it, quotas take turns being reported. Peers then have
/// older information on which replica has spare quota, but a request for quota still gets an immediate reply.
const COPIES_PER_S: u64 = 12_000;

/// This many transfer totals in a usage report take as many bytes as a whole report, so they count as one more report
/// against the cap on reports sent per second.
const TRANSFERS_PER_COPY: usize = 3;

/// Approximate number of replicas that send their full member list (roster) to a new replica in one gossip tick, if the
/// list is large. The others wait their turn.
const ROSTER_SENDERS: u64 = 8;

/// Maximum number of members in the member list that is published through the `chitchat` gossip library.
#[cfg(feature = "cluster")]
const MAX_GOSSIPED_MEMBERS: usize = 200;

/// After this many unacknowledged roster messages, a peer is sent one only every tenth tick.
const EAGER_TRIES: u32 = 20;

impl Ledger {
    /// Broadcasts every changed usage report (row), in this tick and the next few, within the tick's send budget. The
    /// next tick resumes at the quota where the budget ran out.
    pub(crate) fn publish_rows(&mut self) {
        let peers = self.roster.peers().count().max(1) as u64;
        let copies = COPIES_PER_S * self.time.interval.as_millis() as u64 / 1_000;
        // Limit the number of usage reports sent in this tick, unless this replica is leaving and may get no more
        // ticks.
        let mut budget = if self.roster.is_leaving() { usize::MAX } else { (copies / peers).max(1) as usize };
        let turn = std::mem::replace(&mut self.outbox.next_published, KeyNo::FIRST);
        let keys: Vec<KeyNo> =
            self.limits.active.range(turn..).chain(self.limits.active.range(..turn)).copied().collect();
        self.outbox.rounds = 1;
        for (index, key) in keys.iter().copied().enumerate() {
            if budget == 0 {
                self.outbox.next_published = key;
                self.outbox.rounds = keys.len().div_ceil(index) as u32;
                return;
            }
            let numbers: Vec<u64> = self.limits.keys[key].open.keys().collect();
            for number in numbers {
                let may_transfer =
                    self.limits.may_transfer(key, self.limits.keys[key].open[&number].window, self.time.now);
                let state = &mut self.limits.keys[key];
                let account = state.open.get_mut(&number).expect("listed above");
                if account.publish(&state.ring, may_transfer) {
                    account.repeat = SENDS;
                    account.changed =
                        self.outbox.changes.record(RowId { key, window: number, actor: ReplicaIndex::ME });
                }
                let window = account.window;
                self.repeat_transfers(key, window);
                if self.attached && self.send_class_report(key, window, None) {
                    budget = budget.saturating_sub(2);
                }
                let state = &mut self.limits.keys[key];
                let account = state.open.get_mut(&number).expect("listed above");
                if account.repeat > 0 && self.attached {
                    account.repeat -= 1;
                    for row in self.rows_of(key, window, ReplicaIndex::ME) {
                        budget = budget.saturating_sub(1 + row.given.len() / TRANSFERS_PER_COPY);
                        self.outbox.send(Target::Everyone, Message::Row(row));
                    }
                }
            }
        }
    }

    /// Sends this replica's usage report (row) to one peer immediately, which delivers any quota transferred to it.
    /// Transfers to other peers are left out.
    pub(crate) fn reply_with_row(&mut self, key: KeyNo, window: Window, actor: ReplicaIndex, id: ReplicaId) {
        let me = self.roster.me();
        let may_transfer = self.limits.may_transfer(key, window, self.time.now);
        let state = &mut self.limits.keys[key];
        let Some(account) = state.open.get_mut(&window.number()) else { return };
        if account.publish(&state.ring, may_transfer) {
            account.repeat = SENDS;
            account.changed =
                self.outbox.changes.record(RowId { key, window: window.number(), actor: ReplicaIndex::ME });
        }
        let total = account.given_to(actor);
        let given = if total > 0 { vec![(id, total)] } else { Vec::new() };
        let row = own_row(me, state, &state.open[&window.number()], given);
        // Send the per-class report first. The peer must know which class the transferred quota is guaranteed to before
        // its queued requests can spend it.
        if state.has_guarantees(window.number()) {
            self.send_class_report(key, window, Some((actor, id)));
        }
        self.outbox.send(Target::Replica(id), Message::Row(row));
        // Send the report of each class's usage after the usage report (row), even if it was also sent before it. A
        // peer ignores a class report for a window that it is not tracking yet, and the row may be what makes it start.
        self.send_class_report(key, window, Some((actor, id)));
    }

    /// Sends the member list to peers that have not acknowledged its latest changes, and to addresses whose reply is
    /// needed to join.
    pub(crate) fn announce(&mut self, now: Timestamp) {
        if !self.attached {
            return;
        }
        self.outbox.reset_roster_budget();
        self.greet(self.roster.awaited());
        let owing: Vec<ReplicaId> =
            self.roster.peers().map(|(id, _)| id).filter(|id| self.roster.owes_ack(*id)).collect();
        for id in owing {
            let tries = self.peers.get(id).map_or(0, |peer| peer.roster_tries);
            let sent = self.peers.get(id).map_or(Timestamp::ZERO, |peer| peer.roster_sent);
            let pause = if tries < EAGER_TRIES { self.time.interval } else { self.time.interval * 10 };
            if now >= sent.plus(pause) {
                self.send_roster(id, now);
            }
        }
    }

    /// Introduces this replica to whichever replicas run at these addresses, by sending them its member list.
    pub(crate) fn greet(&mut self, addresses: Vec<SocketAddr>) {
        if self.attached && !addresses.is_empty() {
            let message = self.roster.message_to(None, false, &mut self.outbox.roster_budget);
            for address in addresses {
                self.outbox.send(Target::Address(address), Message::Roster(Arc::clone(&message)));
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
        let message = self.roster.message_to(Some(to), self.is_turn_of(to, now), &mut self.outbox.roster_budget);
        if let Some(peer) = self.peers.get_mut(to) {
            peer.roster_tries = if self.roster.owes_ack(to) { peer.roster_tries.saturating_add(1) } else { 0 };
            peer.roster_sent = now;
        }
        self.outbox.send(Target::Replica(to), Message::Roster(message));
        if let Some(digest) = self.roster.digest() {
            self.outbox.send(Target::Replica(to), Message::Digest(digest));
        }
    }

    /// Returns whether a membership (roster) message sent now would contain anything new for a peer. Changes can be
    /// delayed by the per-tick send limit, or because peers take turns to send large updates. Without this check, two
    /// replicas whose changes are both delayed would reply to each other forever.
    pub(crate) fn has_roster_update_for(&self, to: ReplicaId, now: Timestamp) -> bool {
        self.roster.has_changes_for(to, self.is_turn_of(to, now), self.outbox.roster_budget)
    }

    /// Returns whether it is this replica's turn to send a large member list (roster) to the peer `to`. Replicas take
    /// turns, so that only about [`ROSTER_SENDERS`] of them send it to that peer in each tick.
    fn is_turn_of(&self, to: ReplicaId, now: Timestamp) -> bool {
        let turns = self.peers.len() as u64 / ROSTER_SENDERS + 1;
        let tick = now.unix_ms() / self.time.interval.as_millis().max(1) as u64;
        ((to.bits() ^ self.roster.me().bits()) as u64).wrapping_add(tick).is_multiple_of(turns)
    }

    /// Returns this replica's usage reports (rows) for open windows, most recently changed first. The `chitchat` gossip
    /// library spreads them to peers that direct datagrams do not reach.
    pub fn own_rows(&self) -> Vec<Row> {
        let mut rows: Vec<(u64, Row)> = Vec::new();
        for key in self.limits.active.iter().copied() {
            let state = &self.limits.keys[key];
            for account in state.open.values().filter(|account| account.version > 0) {
                rows.extend(
                    self.rows_of(key, account.window, ReplicaIndex::ME).into_iter().map(|row| (account.changed, row)),
                );
            }
        }
        rows.sort_by_key(|(changed, row)| (std::cmp::Reverse(*changed), row.key, row.window));
        rows.into_iter().map(|(_, row)| row).collect()
    }

    /// Returns a counter that increases whenever a usage report changes, whether this replica's or a peer's.
    pub const fn changes(&self) -> u64 {
        self.outbox.changes.latest()
    }

    /// Returns this replica's whole member list as a gossip message.
    pub fn roster_message(&mut self) -> Arc<RosterMessage> {
        self.roster.message()
    }

    /// Returns the member list that the `chitchat` gossip library spreads to peers that direct datagrams do not reach.
    #[cfg(feature = "cluster")]
    pub(crate) fn gossiped_roster(&mut self) -> Arc<RosterMessage> {
        self.roster.message_for_all(MAX_GOSSIPED_MEMBERS)
    }

    /// Builds the usage report (row) of one replica, this one or a peer, for a window. It is split into several rows if
    /// its list of transfers does not fit in one.
    pub(crate) fn rows_of(&self, key: KeyNo, window: Window, actor: ReplicaIndex) -> Vec<Row> {
        let state = &self.limits.keys[key];
        let Some(account) = state.open.get(&window.number()) else { return Vec::new() };
        let given: Vec<_> = account.given_by(actor).map(|(to, total)| (self.actors.id_of(to), total)).collect();
        let row = if actor == ReplicaIndex::ME {
            own_row(self.roster.me(), state, account, Vec::new())
        } else {
            let Some(peer) = account.peers.get(&actor) else { return Vec::new() };
            let replica = self.actors.id_of(actor);
            // The peer may have a different quota configured for this limit. Its usage report, which we relay, must
            // state the peer's quota and not ours.
            let other = self.limits[state.limit].mismatches.get(&(replica, account.key.quota.unit()));
            let other = other.and_then(|other| Some(Key { quota: other.quota?, ..account.key }));
            Row {
                replica,
                key: other.filter(|other| Shape::of(other) == Shape::of(&account.key)).unwrap_or(account.key),
                window: window.id(),
                version: peer.version.into(),
                reserved: peer.reserved,
                refunded: peer.refunded,
                given: Vec::new(),
                spendable: peer.spendable,
                demand: peer.demand.into(),
                typical: peer.typical.into(),
            }
        };
        if given.is_empty() {
            return vec![row];
        }
        given.chunks(Row::MAX_GIVEN).map(|part| Row { given: part.to_vec(), ..row.clone() }).collect()
    }
}

fn own_row(me: ReplicaId, state: &KeyState, account: &Account, given: Vec<(ReplicaId, u64)>) -> Row {
    Row {
        replica: me,
        key: account.key,
        window: account.window.id(),
        version: account.version,
        reserved: account.published.reserved,
        refunded: account.published.refunded,
        given,
        spendable: account.published.owned,
        demand: state.demand,
        typical: state.typical,
    }
}
