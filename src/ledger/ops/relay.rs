//! Relaying of other replicas' rows, so that a broken link delays updates but does not lose them.
//!
//! Each tick sends a bounded number of rows to one peer, because requests wait for the ledger's lock in the meantime.

use std::iter;

use crate::ledger::Ledger;
use crate::ledger::limits::KeyState;
use crate::ledger::message::{Message, ReplicaId, Target};
use crate::ledger::peers::change_log::RowAt;
use crate::ledger::peers::index::Actor;
use crate::quota::Timestamp;

/// Maximum number of changed rows relayed per tick: about four datagrams.
const ROWS: usize = 64;

/// Number of rows resent round-robin in each relay, whether or not they have changed.
const RESENT: usize = 4;

impl KeyState {
    /// Returns the change-log number of a row's latest change.
    fn changed(&self, row: RowAt) -> Option<u64> {
        let account = self.open.get(&row.window)?;
        match row.actor {
            Actor::ME => (account.version > 0).then_some(account.changed),
            actor => account.peers.get(&actor).map(|row| row.changed),
        }
    }

    /// Returns the first row at or after this position, ordered by window and then by replica.
    fn row_from(&self, row: RowAt) -> Option<RowAt> {
        self.open.values().filter(|account| account.window.number() >= row.window).find_map(|account| {
            let window = account.window.number();
            let least = if window == row.window { row.actor } else { Actor::ME };
            let own = (least == Actor::ME && account.version > 0).then_some(Actor::ME);
            let actor = own.or_else(|| Some(account.peers.range(least..=Actor(u16::MAX)).first()?.peer))?;
            Some(RowAt { window, actor, ..row })
        })
    }
}

impl Ledger {
    /// Sends one random peer the rows that it may have missed, including those of dead replicas.
    pub(in crate::ledger) fn relay(&mut self, now: Timestamp) {
        let reachable: Vec<ReplicaId> =
            self.roster.peers().map(|(id, _)| id).filter(|id| self.is_reachable(*id, now)).collect();
        if reachable.is_empty() {
            return;
        }
        let to = reachable[self.random.below(reachable.len() as u64) as usize];
        let theirs = self.actors.known(to);
        let since = self.peers.get(to).map_or(0, |peer| peer.relayed);
        // Skip superseded changes. Such a row is sent when its latest change comes up.
        let news = self.sending.changes.after(since).filter(|(change, row)| {
            Some(row.actor) != theirs && self.limits.keys[row.key].changed(*row) == Some(*change)
        });
        let news: Vec<(u64, RowAt)> = news.take(ROWS).collect();
        let Some((last, _)) = news.last() else { return };
        if let Some(peer) = self.peers.get_mut(to) {
            peer.relayed = *last;
        }
        let mut chosen: Vec<RowAt> = news.into_iter().map(|(_, row)| row).collect();
        // Along with the changes, resend a few rows round-robin in case they were lost.
        for _ in 0..RESENT {
            let Some(next) = self.next_resent() else { break };
            if Some(next.actor) != theirs && !chosen.contains(&next) {
                chosen.push(next);
            }
        }
        for RowAt { key, window, actor } in chosen {
            let window = self.limits.keys[key].open[&window].window;
            for row in self.rows_of(key, window, actor) {
                self.sending.send(Target::Replica(to), Message::Row(row));
            }
        }
    }

    /// Returns the next row to resend, wrapping around after the last one.
    fn next_resent(&mut self) -> Option<RowAt> {
        let turn = self.sending.next_resent;
        let others = self.limits.active.range(turn.key.next()..).chain(self.limits.active.range(..=turn.key));
        let mut places = iter::once(turn).chain(others.map(|key| RowAt { key: *key, window: 0, actor: Actor::ME }));
        let next = places.find_map(|row| self.limits.keys.get(row.key)?.row_from(row))?;
        self.sending.next_resent = RowAt { actor: Actor(next.actor.0 + 1), ..next };
        Some(next)
    }
}
