//! Detection of replicas whose limits are configured differently.
//!
//! Peers advertise their configuration, and their usage reports (rows) show which quotas they enforce. Differences are
//! shown to operators but change no decision, because replicas can still transfer quota if only the configured amount
//! differs (docs/decisions/0020).

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::membership::Fleet;
use crate::membership::liveness::UNREACHABLE_AFTER;
use crate::membership::note::Note;
use crate::membership::roster::MAX_MEMBERS;
use crate::message::{ReplicaId, Row};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::limits::PeerQuota;
use crate::protocols::deployments::peers::config::{Configuration, MAX_TOLD, ids_of};
use crate::quota::{Key, LimitId, LimitNo, Quota, Timestamp};

impl Deployments {
    /// Returns the configuration to advertise: a hash of each group of limits, and the quotas of the groups in which a
    /// live peer differs.
    pub(crate) fn configuration(&self, fleet: &Fleet, now: Timestamp) -> Configuration {
        let differing = self.configured.differing(|peer| self.is_alive(fleet, *peer, now));
        let quotas = differing.into_iter().flat_map(|part| self.limits.configured_keys(ids_of(part)));
        Configuration { parts: self.configured.own().clone(), quotas: quotas.take(MAX_TOLD).collect() }
    }

    /// Stores a peer's advertised configuration, and logs its newly listed quotas that differ from the local ones.
    pub(crate) fn handle_configured(&mut self, fleet: &mut Fleet, from: ReplicaId, theirs: Configuration) {
        let before = self.configured.by(from);
        if from == fleet.roster.me() || before == Some(&theirs) {
            return;
        }

        let added = theirs.quotas.iter().filter(|key| before.is_none_or(|before| !before.quotas.contains(key)));
        let added: Vec<Key> = added.copied().collect();
        for (limit, theirs) in self.limits.differing(&added) {
            let limit = Arc::clone(&self.limits[limit].name);
            fleet.notes.add(Note::Mismatch { limit, peer: from, theirs });
        }

        // Keep the summaries of peers that are not on the roster yet, since they may still join, unless too many are
        // stored already.
        let is_full = self.configured.is_full();
        self.configured
            .update(from, theirs, |peer| !fleet.roster.is_gone(peer) && (!is_full || fleet.roster.knows(peer)));
    }

    /// Returns whether a peer has sent something recently and is not known to be gone.
    fn is_alive(&self, fleet: &Fleet, peer: ReplicaId, now: Timestamp) -> bool {
        let is_recent = fleet.peers.get(peer).is_some_and(|peer| now.since(peer.last_seen) < UNREACHABLE_AFTER);
        is_recent && !fleet.roster.is_gone(peer)
    }

    /// Returns, for each limit, the live peers whose quotas differ from this replica's.
    pub(crate) fn mismatches(&self, fleet: &Fleet, now: Timestamp) -> BTreeMap<LimitNo, Vec<Mismatch>> {
        let mut found = BTreeMap::<LimitNo, Vec<Mismatch>>::new();
        for (theirs, peers) in self.configured.configs() {
            for (limit, theirs) in self.limits.differing(&theirs.quotas) {
                let peers = peers.iter().copied().filter(|peer| self.is_alive(fleet, *peer, now));
                found.entry(limit).or_default().extend(peers.map(|peer| Mismatch { peer, theirs }));
            }
        }

        // An advertised configuration lists only some quotas. For the other limits, use the peer's rows.
        for (number, limit) in self.limits.iter().filter(|(_, limit)| !limit.mismatches.is_empty()) {
            let id = LimitId::of(&limit.name);
            let is_known_from_rows =
                |peer: ReplicaId| self.is_alive(fleet, peer, now) && !self.configured.covers(peer, id);
            let seen = limit.mismatches.iter().filter(|((peer, _), _)| is_known_from_rows(*peer));
            let seen = seen.filter_map(|((peer, _), other)| Some(Mismatch { peer: *peer, theirs: other.quota? }));
            found.entry(number).or_default().extend(seen);
        }

        found
    }

    /// Records that a peer's usage report (row) shows it enforcing a different quota than this replica, unless the
    /// report is for a window that has ended.
    pub(crate) fn record_mismatch(&mut self, fleet: &mut Fleet, row: &Row, now: Timestamp) {
        let quota = row.key.quota;
        let since = row.window.start();
        if quota.grid().window_at(since).end() <= now {
            return;
        }
        let Some(number) = self.limits.number_of(row.key.limit) else { return };
        if !self.limits[number].configured || fleet.roster.is_gone(row.replica) {
            return;
        }

        let limit = &mut self.limits[number];
        let known = limit.mismatches.get(&(row.replica, quota.unit()));
        // A late row of an earlier window must not replace newer information.
        if known.is_some_and(|known| known.since > since) {
            return;
        }
        // Only a new entry grows the map, so that is when departed peers are dropped.
        if known.is_none() {
            limit.mismatches.retain(|(peer, _), _| !fleet.roster.is_gone(*peer));
        }
        if limit.mismatches.len() >= MAX_MEMBERS {
            return;
        }

        let other = PeerQuota { since, quota: Some(quota) };
        let known = limit.mismatches.insert((row.replica, quota.unit()), other);
        // Avoid logging twice. A mismatch is normally logged when the peer's configuration summary arrives, so log here
        // only if the summary has arrived and does not cover this limit.
        let is_new = known.and_then(|known| known.quota) != Some(quota);
        if is_new && self.configured.by(row.replica).is_some() && !self.configured.covers(row.replica, row.key.limit) {
            let limit = Arc::clone(&limit.name);
            fleet.notes.add(Note::Mismatch { limit, peer: row.replica, theirs: quota });
        }
    }

    /// Clears a recorded mismatch when a peer's usage report (row) shows it enforcing the same quota as this replica.
    pub(crate) fn record_match(&mut self, limit: LimitNo, row: &Row) {
        let unit = row.key.quota.unit();
        let since = row.window.start();
        let known = self.limits[limit].mismatches.get_mut(&(row.replica, unit));
        if let Some(known) = known.filter(|known| known.since <= since) {
            // Keep the entry, so that a late row of an earlier window cannot bring the mismatch back.
            *known = PeerQuota { since, quota: None };
        }
    }
}

/// A peer that enforces a different quota for a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The peer's id.
    pub peer: ReplicaId,
    /// The peer's quota.
    pub theirs: Quota,
}
