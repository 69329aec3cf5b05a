//! The pods that count in a takeover, and what their rows show of one window.

use super::rule::{Holding, Holdings};
use crate::membership::Fleet;
use crate::membership::liveness::UNREACHABLE_AFTER;
use crate::message::ReplicaId;
use crate::protocols::deployments::peers::index::{ReplicaIndex, ReplicaIndices};
use crate::protocols::deployments::windows::peer_rows::PeerRow;
use crate::quota::Timestamp;

/// The other pods that may hold rights: those that are neither gone nor skipped, and those that are still leaving.
#[derive(Debug, Default)]
pub(crate) struct CountedPods {
    /// From the oldest.
    pub(crate) peers: Vec<CountedPeer>,
    /// The number of listed addresses that have not replied.
    addresses: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CountedPeer {
    pub(crate) id: ReplicaId,
    pub(crate) index: Option<ReplicaIndex>,
    pub(crate) is_reachable: bool,
    pub(crate) is_leaving: bool,
    /// Whether it started before this replica.
    pub(crate) is_older: bool,
    /// Whether it may still take a share that its row does not show.
    is_joining: bool,
}

impl CountedPods {
    pub(crate) fn of(fleet: &Fleet, indices: &ReplicaIndices, now: Timestamp) -> Self {
        let roster = &fleet.roster;
        let mut peers = Vec::new();
        for (id, _, gone) in roster.everybody() {
            let is_reachable = fleet.is_reachable(id, now);
            // A reachable pod counts even if it is leaving or was skipped, because it can still spend its rights.
            if is_reachable || (gone.is_none() && !roster.is_skipped(id)) {
                peers.push(CountedPeer {
                    id,
                    index: indices.known(id),
                    is_reachable,
                    is_leaving: gone.is_some(),
                    is_older: id < roster.me(),
                    is_joining: gone.is_none() && roster.may_join_running_windows(id, now),
                });
            }
        }
        Self { peers, addresses: roster.counted_addresses() }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.peers.is_empty() && self.addresses == 0
    }

    /// Adds the peers' rights to this replica's. A pod without a reliable row may hold an equal part of `capacity`.
    pub(crate) fn holdings<'a>(
        &self,
        mut holdings: Holdings,
        capacity: u64,
        row_of: impl Fn(&CountedPeer) -> Option<&'a PeerRow>,
    ) -> Holdings {
        let staying = self.peers.iter().filter(|peer| !peer.is_leaving).count() as u64;
        // The limit is divided among this replica, the peers that stay and the addresses that have not replied.
        let equal_part = capacity / (1 + staying + self.addresses);

        let mut unknown_pods = self.addresses;
        let mut published = 0;
        for peer in &self.peers {
            let row = row_of(peer);
            if let Some(row) = row {
                holdings.add_peer(Holding { balance: row.spendable, part: row.part() }, peer.is_older);
            }

            // An unreachable peer's row is stale, and a joining peer may still take a share that its row does not show.
            if row.is_none() || !peer.is_reachable || peer.is_joining {
                unknown_pods += 1;
                published += row.map_or(0, |row| row.spendable.clamp(0, equal_part as i64) as u64);
            }
        }

        // Either a leaving pod has a part, or the others have larger ones. This replica has one in both cases.
        let own_part = capacity / (1 + self.peers.len() as u64 + self.addresses);
        let assumed = (equal_part * unknown_pods).min(capacity - own_part);
        holdings.assumed = assumed.saturating_sub(published).into();
        holdings
    }
}

/// Returns whether a pod is silent but has not been skipped, so that nobody can use its rights.
pub(crate) fn counts_silent_pod(fleet: &Fleet, now: Timestamp) -> bool {
    fleet.has_silent_holder(UNREACHABLE_AFTER, now) || fleet.roster.counted_addresses() > 0
}
