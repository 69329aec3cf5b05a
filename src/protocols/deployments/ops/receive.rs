//! Handling of incoming usage reports (rows) and membership lists (roster messages).
//!
//! Both are merged by maximum, so duplicate, relayed and late messages are harmless.

use crate::ledger::Ledger;
use crate::message::{ReplicaId, RosterMessage, Row};
use crate::protocols::deployments::peers::change_log::RowId;
use crate::protocols::deployments::windows::account::Merged;
use crate::quota::{EPSILON, MAX_LEAD, Timestamp};

impl Ledger {
    /// Merges a replica's usage report (row) and credits any quota that it transfers to us. The row comes from that
    /// replica or from a relaying peer.
    pub(crate) fn handle_row(&mut self, from: ReplicaId, row: &Row, now: Timestamp) {
        if row.replica == self.roster.me() {
            return;
        }
        let Some((key, window)) = self.limits.find_or_hold(&row.key, row.window, now) else {
            self.notes.ignored.unknown_key += 1;
            self.record_mismatch(row, now);
            return;
        };
        if window.start() > now.plus(MAX_LEAD + EPSILON * 2) {
            self.notes.ignored.future_window += 1;
            return;
        }
        let Some(actor) = self.actor(row.replica) else { return };
        let mut given = Vec::with_capacity(row.given.len());
        for (to, total) in &row.given {
            if let Some(to) = self.actor(*to) {
                given.push((to, *total));
            }
        }
        if self.open(key, window, now).is_none() {
            if window.start() > now {
                self.notes.ignored.future_window += 1;
            } else {
                self.notes.ignored.closed_window += 1;
            }
            return;
        }
        let state = &mut self.limits.keys[key];
        let account = state.open.get_mut(&window.number()).expect("opened above");
        let Merged { credit, rejected: refused, changed: news, is_busy } =
            account.merge(actor, row, &given, &state.ring);
        if from == row.replica
            && let Some(exchange) = account.requests.get_mut(&actor)
        {
            exchange.close(); // Any usage report from the peer counts as its reply to our request for quota.
        }
        self.notes.ignored.impossible_gift += u64::from(refused > 0);
        let peer = account.peers.get_mut(&actor).expect("merged above");
        if news {
            peer.changed = self.outbox.changes.record(RowId { key, window: window.number(), actor });
            self.roster.record_activity(row.replica, now);
        }
        let limit = state.limit;
        let is_same = account.key == row.key;
        if is_busy {
            self.limits[limit].peers_busy = now;
        }
        if is_same {
            self.record_match(limit, row);
        } else {
            self.record_mismatch(row, now); // Only the amount differs, so the peer's transfers are still valid.
        }
        if credit > 0 {
            self.carry_over(key, now);
            self.serve(limit, now);
        }
        // A transfer, or our share of a window that this message opened, may have added quota. If there is a state
        // store, move all but a small buffer to it, because a crash loses whatever is only in memory.
        if window.end() > now {
            self.sync_wallet(key, window.number(), 0);
        }
        // A peer that transferred nothing may be keeping its quota for other classes or its own queue. In that case,
        // wait for the retry timer before asking again.
        let requests_again = credit > 0 || !(self.limits.keys[key].ring.has_classes() || row.spendable > 0);
        if from == row.replica && requests_again && self.queues.contains(limit) {
            self.request_for_queue(limit, now);
        }
    }

    /// Merges another replica's member list into ours, and replies with ours if that replica lacks something in it. A
    /// peer may have relayed the message.
    pub(crate) fn handle_roster(&mut self, message: &RosterMessage, now: Timestamp) {
        let known = self.roster.knows(message.from);
        let read = self.roster.received_revision_of(message.from);
        let revision = self.roster.revision();
        let owed = self.roster.handle_message(message, now);
        self.roster.record_activity(message.from, now);
        if !known && let Some(contact) = self.peers.get(message.from).and_then(|peer| peer.contact) {
            // Process the frame header again, because its sender was not on the roster when it arrived.
            self.roster.handle_contact(&contact, now);
        }
        self.on_roster_change(now);
        let has_read = self.roster.received_revision_of(message.from) > read;
        let me = self.roster.me();
        let is_asked = has_read || !message.members.iter().any(|member| member.id == me);
        if owed && (is_asked || self.has_roster_update_for(message.from, now)) {
            self.send_roster(message.from, now);
        }
        if self.roster.revision() != revision {
            self.update_views(now);
        }
    }
}
