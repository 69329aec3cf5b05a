//! Relaying of other replicas' usage reports (rows), so that a broken link delays updates but does not lose them.
//!
//! Each tick sends a bounded number of rows to one peer, because requests wait for the ledger's lock in the meantime.

use std::iter;

use crate::membership::Fleet;
use crate::message::{Message, ReplicaId, Target};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::limits::KeyState;
use crate::protocols::deployments::peers::change_log::RowId;
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::quota::Timestamp;

/// Maximum number of changed usage reports (rows) relayed per tick: about four datagrams.
const MAX_RELAYED_ROWS: usize = 64;

/// How many extra usage reports (rows) are sent each time that reports are relayed to a peer, to make up for lost
/// messages. They are picked round-robin, whether or not they have changed.
const RESENT_ROWS: usize = 4;

impl KeyState {
    /// Returns the sequence number, in the change log, of the latest change to a usage report (row).
    fn changed(&self, row: RowId) -> Option<u64> {
        let account = self.open.get(&row.window)?;
        match row.actor {
            ReplicaIndex::ME => (account.version > 0).then_some(account.changed),
            actor => account.peers.get(&actor).map(|row| row.changed),
        }
    }

    /// Returns the first stored usage report (row) at or after this position, ordered by window and then by replica.
    fn row_from(&self, row: RowId) -> Option<RowId> {
        self.open.values().filter(|account| account.window.number() >= row.window).find_map(|account| {
            let window = account.window.number();
            let first_actor = if window == row.window { row.actor } else { ReplicaIndex::ME };
            // This replica has the lowest index, so its row comes first. With version 0 it has published none.
            let own = (first_actor == ReplicaIndex::ME && account.version > 0).then_some(ReplicaIndex::ME);
            let actor =
                own.or_else(|| Some(account.peers.range(first_actor..=ReplicaIndex(u16::MAX)).first()?.peer))?;
            Some(RowId { window, actor, ..row })
        })
    }
}

impl Deployments {
    /// Sends one random peer the usage reports (rows) that it may have missed, including those of dead replicas.
    pub(crate) fn relay(&mut self, fleet: &mut Fleet, now: Timestamp) {
        let reachable: Vec<ReplicaId> =
            fleet.roster.peers().map(|(id, _)| id).filter(|id| fleet.is_reachable(*id, now)).collect();
        if reachable.is_empty() {
            return;
        }
        let to = reachable[self.random.below(reachable.len() as u64) as usize];
        let theirs = self.actors.known(to);
        // The position in the change log up to which this peer has been sent the changes.
        let since = fleet.peers.get(to).map_or(0, |peer| peer.relayed);

        // Skip the peer's own usage reports. Also skip a change log entry if the same report has changed again since,
        // because the later entry will send it.
        let changes = self.cursors.changes.after(since).filter(|(change, row)| {
            Some(row.actor) != theirs && self.limits.keys[row.key].changed(*row) == Some(*change)
        });
        let changes: Vec<(u64, RowId)> = changes.take(MAX_RELAYED_ROWS).collect();
        let Some((last, _)) = changes.last() else { return };
        if let Some(peer) = fleet.peers.get_mut(to) {
            peer.relayed = *last;
        }

        let mut chosen: Vec<RowId> = changes.into_iter().map(|(_, row)| row).collect();
        // Along with the changes, resend a few rows round-robin in case they were lost.
        for _ in 0..RESENT_ROWS {
            let Some(next) = self.next_resent() else { break };
            if Some(next.actor) != theirs && !chosen.contains(&next) {
                chosen.push(next);
            }
        }

        for RowId { key, window, actor } in chosen {
            let window = self.limits.keys[key].open[&window].window;
            for row in self.rows_of(fleet, key, window, actor) {
                fleet.send(Target::Replica(to), Message::Row(row));
            }
        }
    }

    /// Returns the next usage report (row) in the round-robin resend, wrapping around after the last one.
    fn next_resent(&mut self) -> Option<RowId> {
        let turn = self.cursors.next_resent;
        // Search from the cursor on, then the later quotas, and then from the first quota to the cursor's own again.
        let others = self.limits.active.range(turn.key.next()..).chain(self.limits.active.range(..=turn.key));
        let mut positions =
            iter::once(turn).chain(others.map(|key| RowId { key: *key, window: 0, actor: ReplicaIndex::ME }));
        let next = positions.find_map(|row| self.limits.keys.get(row.key)?.row_from(row))?;

        self.cursors.next_resent = RowId { actor: ReplicaIndex(next.actor.0 + 1), ..next };
        Some(next)
    }
}
