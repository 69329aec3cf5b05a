//! Handling of incoming usage reports (rows). They are merged by maximum, so duplicate, relayed and late ones are
//! harmless.

use crate::membership::Fleet;
use crate::message::{ReplicaId, Row};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::history::is_long_fixed;
use crate::protocols::deployments::peers::change_log::RowId;
use crate::protocols::deployments::windows::account::Merged;
use crate::protocols::deployments::windows::peer_rows::MAX_COUNTER;
use crate::quota::{EPSILON, MAX_LEAD, Timestamp};

impl Deployments {
    /// Merges a replica's usage report (row) and credits any quota that it transfers to us. The row comes from that
    /// replica or from a relaying peer.
    pub(crate) fn handle_row(&mut self, fleet: &mut Fleet, from: ReplicaId, row: &Row, now: Timestamp) {
        if row.replica == fleet.roster.me() {
            return;
        }

        // A takeover needs this usage even if the quota is unknown here or the row is ignored below.
        self.record_history(fleet, row, now);
        let Some((key, window)) = self.limits.find_or_hold(&row.key, row.window, now) else {
            fleet.notes.ignored.unknown_key += 1;
            self.record_mismatch(fleet, row, now);
            return;
        };
        // No peer can have opened a window this early, even with the largest tolerated clock skew.
        if window.start() > now.plus(MAX_LEAD + EPSILON * 2) {
            fleet.notes.ignored.future_window += 1;
            return;
        }

        let Some(actor) = self.actor(fleet, row.replica) else { return };
        let mut given = Vec::with_capacity(row.given.len());
        for (to, total) in &row.given {
            if let Some(to) = self.actor(fleet, *to) {
                given.push((to, MAX_COUNTER.min(*total)));
            }
        }

        if self.open(fleet, key, window, now).is_none() {
            if window.start() > now {
                fleet.notes.ignored.future_window += 1;
            } else {
                fleet.notes.ignored.closed_window += 1;
            }
            return;
        }

        // This compares the row with the stored one, so it must come before the merge.
        self.record_balance(fleet, key, window, actor, row, now);
        let state = &mut self.limits.keys[key];
        let account = state.open.get_mut(&window.number()).expect("opened above");
        let Merged { credit, rejected, changed, is_busy } = account.merge(actor, row, &given, &state.ring);
        // A relayed row is no reply.
        if from == row.replica
            && let Some(exchange) = account.requests.get_mut(&actor)
        {
            exchange.close(); // Any usage report from the peer counts as its reply to our request for quota.
        }
        fleet.notes.ignored.impossible_gift += u64::from(rejected > 0);

        let peer = account.peers.get_mut(&actor).expect("merged above");
        if changed {
            // Logging the change makes this replica relay the row to other peers.
            peer.changed = self.cursors.changes.record(RowId { key, window: window.number(), actor });
            fleet.roster.record_activity(row.replica, now);
        }

        let limit = state.limit;
        // A takeover applies a new amount on one replica after the other. Their configurations show any real difference.
        let is_same = account.key == row.key || (fleet.roster.allows_takeover() && is_long_fixed(row.key.quota));
        if is_busy {
            self.limits[limit].peers_busy = now;
        }
        if is_same {
            self.record_match(limit, row);
        } else {
            self.record_mismatch(fleet, row, now); // Only the amount differs, so the peer's transfers are still valid.
        }

        if credit > 0 {
            // A transfer ends the pause between fetches. In a bucket, it may have arrived in an ended slice, and must
            // be carried over before queued requests can spend it.
            self.limits[limit].next_fetch = now;
            self.carry_over(fleet, key, now);
            self.serve(fleet, limit, now);
            self.report_large_surplus(fleet, key, window, now);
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
            self.request_for_queue(fleet, limit, now);
        }
    }
}
