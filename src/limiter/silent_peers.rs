//! Counts of rejected requests, by the peer whose silence caused them.
//!
//! Invariant: there is at most one entry for each replica on the roster.
#![cfg_attr(not(feature = "pod"), allow(dead_code, reason = "only a pod reports all of this"))]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::ledger::{ReplicaId, Timestamp};
use crate::membership::Fleet;

/// The minimum interval between log lines about one peer.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How long after its last log line a peer that is gone keeps its count, so that Prometheus still scrapes it.
const KEPT_FOR: Duration = Duration::from_secs(600);

/// How long callers can miss the quota of a crashed peer: their longest short window, and the next, which it may hold.
const MISSED_FOR: Duration = Duration::from_secs(120);

/// A peer whose silence has caused rejections.
#[derive(Clone, Debug)]
pub(crate) struct SilentPeer {
    pub(crate) id: ReplicaId,
    pub(crate) node: String,
    pub(crate) addr: SocketAddr,
    pub(crate) rejected: u64,
    /// The part of `rejected` that no log line has reported.
    pub(crate) unlogged: u64,
    logged_at: Timestamp,
}

#[derive(Debug, Default)]
pub(super) struct SilentPeers(BTreeMap<ReplicaId, SilentPeer>);

impl SilentPeers {
    /// Counts a rejection for every member that is silent now. If none is, it counts for those that have just crashed.
    pub(super) fn count(&mut self, fleet: &Fleet, now: Timestamp) {
        let silence = |id| fleet.peers.get(id).map_or(Duration::MAX, |peer| now.since(peer.last_seen));
        // A peer sends at least every second tick. Requests that cannot wait fail before it counts as unreachable.
        let is_silent = |id| silence(id) >= fleet.time.interval * 5 / 2 || !fleet.is_reachable(id, now);

        let mut causes = Vec::from_iter(fleet.roster.peers().filter(|(id, _)| is_silent(*id)));
        if causes.is_empty() {
            let all = fleet.roster.everybody().map(|(id, endpoint, _)| (id, endpoint));
            causes.extend(all.filter(|(id, _)| fleet.roster.is_unaware(*id) && silence(*id) < MISSED_FOR));
        }

        for (id, endpoint) in causes {
            let peer = self.0.entry(id).or_insert_with(|| SilentPeer {
                id,
                node: endpoint.node.to_string(),
                addr: endpoint.addr,
                rejected: 0,
                unlogged: 0,
                logged_at: Timestamp::ZERO,
            });
            peer.rejected += 1;
            peer.unlogged += 1;
        }
    }

    pub(super) fn all(&self) -> Vec<SilentPeer> {
        self.0.values().cloned().collect()
    }

    /// Returns the peers that are due for a log line, and forgets those that are long gone.
    pub(super) fn take_unlogged(&mut self, fleet: &Fleet, now: Timestamp) -> Vec<SilentPeer> {
        let mut due = Vec::new();
        self.0.retain(|id, peer| {
            peer.logged_at = peer.logged_at.min(now); // The clock may have stepped back.
            if peer.unlogged > 0 && now.since(peer.logged_at) >= LOG_INTERVAL {
                due.push(peer.clone());
                peer.unlogged = 0;
                peer.logged_at = now;
            }
            fleet.roster.is_member(*id) || now.since(peer.logged_at) < KEPT_FOR
        });
        due
    }
}
