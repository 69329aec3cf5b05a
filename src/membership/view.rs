//! The peers as the history and the protocols for long windows and for slots see them.

use std::time::Duration;

use super::Fleet;
use super::liveness::MAX_ROUND_TRIP;
use crate::message::ReplicaId;
use crate::quota::{StableHash, Timestamp};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerView {
    pub(crate) id: u128,
    /// The peer is gone according to the roster, but still sends messages.
    pub(crate) is_leaving: bool,
    /// Messages pass in both directions. A leaving peer is reachable only if it knows that it is gone.
    pub(crate) is_reachable: bool,
}

impl Fleet {
    /// Returns the peers that may be running, sorted by id.
    pub(crate) fn peer_views(&self, now: Timestamp) -> Vec<PeerView> {
        // A replica that is gone may still be finishing requests, so it is included while its frames arrive.
        let all = self.roster.everybody();
        let running = all.filter(|(id, _, gone)| gone.is_none() || self.peers.was_seen_recently(*id, self.time));

        let views = running.map(|(id, _, gone)| PeerView {
            id: id.bits(),
            is_leaving: gone.is_some(),
            is_reachable: self.attached && self.is_reachable(id, now),
        });
        views.collect()
    }

    /// Returns the reachable members that were first heard only recently.
    pub(crate) fn new_peers(&self, now: Timestamp) -> impl Iterator<Item = ReplicaId> {
        let peers = self.roster.peers().map(|(id, _)| id);
        peers.filter(move |id| self.peers.is_new(*id, self.time) && self.is_reachable(*id, now))
    }

    /// Returns a nonzero hash of the members, unless this replica may not be one, or another may be spending quota.
    pub(crate) fn settled_members(&self, now: Timestamp) -> Option<u64> {
        let roster = &self.roster;
        // A replica that has an end, is fenced or has a wrong clock takes no further shares.
        let is_member = roster.end().is_none() && !roster.is_fenced(now) && !roster.is_clock_off();
        if !is_member || !roster.knows_all() || self.running_non_member().is_some() {
            return None;
        }

        let hashes = roster.peers().map(|(id, _)| id).chain([roster.me()]).map(|id| {
            let mut hash = StableHash::new();
            hash.write(&id.bits().to_le_bytes());
            hash.finish()
        });
        // A sum does not depend on the order. The lowest bit is set because 0 is sent for members that are not settled.
        Some(hashes.fold(0, u64::wrapping_add) | 1)
    }

    /// Returns whether a member is unreachable, but has not been silent for long enough to count as lost.
    #[cfg(feature = "tower")]
    pub(crate) fn has_stalled_peer(&self, now: Timestamp) -> bool {
        let last_seen = |id: ReplicaId| self.peers.get(id).map_or(id.started(), |peer| peer.last_seen);
        let is_recent = |id| now.since(last_seen(id)) < super::liveness::UNREACHABLE_AFTER;
        self.roster.peers().any(|(id, _)| is_recent(id) && !self.is_reachable(id, now))
    }

    /// Returns a replica that is still heard, although it is leaving, was declared dead or is not known yet.
    pub(crate) fn running_non_member(&self) -> Option<ReplicaId> {
        self.peers.ids().find(|id| self.peers.was_seen_recently(*id, self.time) && !self.roster.is_member(*id))
    }

    /// Returns how long the slowest reachable peer takes to reply: up to one gossip interval, unless the link is slower.
    pub(crate) fn round_trip(&self, peers: &[PeerView], now: Timestamp) -> Duration {
        let reachable = peers.iter().filter(|peer| peer.is_reachable);
        let round_trips = reachable.filter_map(|peer| Some(self.peers.get(ReplicaId::from_bits(peer.id))?.rtt_ms));
        Duration::from_millis(round_trips.max().unwrap_or(0)).min(self.time.interval).max(self.slowest_link(now))
    }

    /// Returns the longest network round trip to a reachable peer, up to [`MAX_ROUND_TRIP`].
    pub(crate) fn slowest_link(&self, now: Timestamp) -> Duration {
        let reachable = self.roster.peers().filter(|(id, _)| self.is_reachable(*id, now));
        let round_trips = reachable.filter_map(|(id, _)| self.peers.get(id)?.network_round_trip);
        round_trips.max().unwrap_or_default().min(MAX_ROUND_TRIP)
    }
}

/// Extends a wait for peers to four round trips: a request, a recall from a third pod, and one retry of each.
pub(crate) fn wait_for_peers(least: Duration, round_trip: Duration) -> Duration {
    least.max(4 * round_trip.min(MAX_ROUND_TRIP))
}
