//! The state of each site, for operators of a fleet with several DNS names.

use std::net::SocketAddr;
use std::time::Duration;

use super::Ledger;
use crate::membership::roster::{NameAnswer, Site};
use crate::quota::Timestamp;

pub(crate) struct SiteStatus {
    pub(crate) answer: NameAnswer,
    pub(crate) addresses: Vec<SocketAddr>,
    /// The names of the site's reachable pods, including this one.
    pub(crate) reachable: Vec<String>,
    /// The names of its other members.
    pub(crate) unreachable: Vec<String>,
    /// Whether this pod has taken over the rate limits and slots of all of those.
    pub(crate) is_taken_over: bool,
    /// Whether a peer still hears one of those.
    pub(crate) is_heard: bool,
    /// How many unreachable members no name has listed to this pod. They may belong to any site.
    pub(crate) unplaced: usize,
    /// The round trip to its nearest reachable peer.
    pub(crate) round_trip: Option<Duration>,
}

impl Ledger {
    /// Returns the sites, or nothing unless there are several names.
    pub(crate) fn sites(&self, now: Timestamp) -> Vec<SiteStatus> {
        let fleet = &self.fleet;
        let sharing = Vec::from_iter(fleet.roster.sharing_peers());

        // An unplaced peer is one that no name has listed to this pod, so it may belong to any site. It stands in for
        // the members of a site of which no silent member is known.
        let unplaced_peers = || fleet.roster.peers().filter(|(_, endpoint)| !fleet.roster.is_placed(endpoint.addr));
        let unplaced = unplaced_peers().filter(|(id, _)| !fleet.is_reachable(*id, now)).count();
        let hears_unplaced = unplaced_peers().any(|(id, _)| fleet.is_heard_by_peer(id, now));

        let status = |Site { answer, addresses }: &Site| {
            let members = fleet.roster.peers().filter(|(_, endpoint)| addresses.contains(&endpoint.addr));
            let (reached, silent): (Vec<_>, Vec<_>) = members.partition(|(id, _)| fleet.is_reachable(*id, now));
            let own = Some(fleet.roster.endpoint()).filter(|own| addresses.contains(&own.addr));
            let reachable = reached.iter().map(|(_, endpoint)| *endpoint).chain(own);

            SiteStatus {
                answer: answer.clone(),
                addresses: addresses.iter().copied().collect(),
                reachable: reachable.map(|endpoint| endpoint.node.to_string()).collect(),
                unreachable: silent.iter().map(|(_, endpoint)| endpoint.node.to_string()).collect(),
                is_taken_over: fleet.roster.allows_takeover() && silent.iter().all(|(id, _)| !sharing.contains(id)),
                is_heard: silent.iter().any(|(id, _)| fleet.is_heard_by_peer(*id, now))
                    || (silent.is_empty() && hears_unplaced),
                unplaced,
                round_trip: reached.iter().filter_map(|(id, _)| fleet.peers.get(*id)?.network_round_trip).min(),
            }
        };
        fleet.roster.sites().iter().map(status).collect()
    }
}
