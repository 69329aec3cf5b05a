//! The peers as the protocols for long windows and for slots see them.

use std::time::Duration;

use super::Fleet;
use crate::message::ReplicaId;
use crate::quota::Timestamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerView {
    pub(crate) id: u128,
    /// The peer is gone according to the roster, but still sends messages.
    pub(crate) is_leaving: bool,
    /// Messages pass in both directions. A leaving peer is reachable only if it knows that it is gone.
    pub(crate) is_reachable: bool,
}

impl Fleet {
    /// Returns the peers that may be running and may have those protocols, sorted by id. Without `takes_part`, this
    /// replica lacks the protocols itself, and has no such peers.
    pub(crate) fn peer_views(&self, takes_part: bool, now: Timestamp) -> Vec<PeerView> {
        let peers = self.roster.everybody().filter(|(id, _, gone)| {
            let runs = gone.is_none() || self.peers.was_seen_recently(*id, self.time);
            runs && takes_part && self.support.of(*id) != Some(false)
        });
        let peers = peers.map(|(id, _, gone)| PeerView {
            id: id.bits(),
            is_leaving: gone.is_some(),
            is_reachable: self.attached && self.support.of(id).is_some() && self.is_reachable(id, now),
        });
        peers.collect()
    }

    /// Returns the longest round trip to a reachable peer, up to one gossip interval.
    pub(crate) fn round_trip(&self, peers: &[PeerView]) -> Duration {
        let reachable = peers.iter().filter(|peer| peer.is_reachable);
        let round_trips = reachable.filter_map(|peer| Some(self.peers.get(ReplicaId::from_bits(peer.id))?.rtt_ms));
        Duration::from_millis(round_trips.max().unwrap_or(0)).min(self.time.interval)
    }
}
