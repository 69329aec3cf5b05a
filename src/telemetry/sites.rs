//! The sites of a fleet with several DNS names, as `/status` shows them.

use serde::{Deserialize, Serialize};

/// One DNS name of `gossip.seeds`, and its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Site {
    /// The seed, as `host:port`.
    pub name: String,
    /// How many addresses the latest lookup returned.
    pub listed: usize,
    /// Those addresses, and those of members that the name listed earlier.
    pub addresses: Vec<String>,
    /// The round trip to the nearest reachable peer there.
    pub round_trip_ms: Option<u64>,
    /// The site's pods, and what the unreachable ones hold.
    pub summary: String,
    /// Set if the name lists no pod, or if none of its pods is reachable.
    pub problem: Option<SiteProblem>,
}

/// A problem with a site, and how to fix it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SiteProblem {
    /// The site's name.
    pub who: String,
    /// A description of the problem.
    pub why: String,
    /// The command or change that resolves it.
    pub resolve: String,
}
