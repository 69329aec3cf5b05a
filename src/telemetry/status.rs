//! A pod's status: `/status` writes this struct, and the commands read it again.
//!
//! Knows the names in `/status`. Must not know how it is asked for. The invariant it keeps: a reader of another release
//! reads every field that both releases have.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::callers::CallersStatus;
use super::classes::Class;
use super::learned::LearnedLimit;
use super::upstreams::FailingUpstream;
use crate::Mode;
use crate::Status;
use crate::ledger::{Blocked, Counters, LimitStatus, Overshoot, PeerStatus};

/// The cluster as one pod sees it. Times are in Unix milliseconds, lengths in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodStatus {
    /// The id of this process of the pod.
    pub replica: String,
    /// Its node name.
    pub node: String,
    /// Where peers send to; `None` if it is alone.
    pub addr: Option<String>,
    /// Whether it may take traffic.
    pub ready: bool,
    /// It has a share of windows that start from here on.
    pub joined_at_unix_ms: Option<u64>,
    /// Whether it owns a share of every window that runs now.
    pub has_share: bool,
    /// Whether it is leaving.
    pub leaving: bool,
    /// The replicas that keep it from its share, or from a part of it.
    pub blocked: Vec<Trouble>,
    /// Peers that do not answer, without a proof that they have ended.
    pub silent: Vec<Trouble>,
    /// Whether the fleet was told that it is dead.
    pub declared_gone: bool,
    /// How far its clock is behind the latest time that it has ever shown.
    pub clock_behind_ms: u64,
    /// Live peers at other addresses that have its node name.
    pub duplicate_node: Vec<String>,
    /// All other replicas that it knows.
    pub peers: Vec<Peer>,
    /// Its limits.
    pub limits: Vec<Limit>,
    /// How many quotas it keeps only for its peers, because its own configuration does not have them.
    pub held_for_peers: usize,
    /// Messages that changed nothing, by reason.
    pub ignored: Ignored,
    /// The configuration files that were rejected on reload, one line with file and cause for each problem.
    pub config_refused: Option<String>,
    /// The upstream identities whose latest credential refresh failed, one line with the cause for each.
    pub credentials_failing: Option<String>,
    /// How it finds its peers while the configured way does not work.
    pub discovery_fallback: Option<Fallback>,
    /// What gossip has carried since the start.
    pub gossip: Option<Gossip>,
    /// Upstreams whose last requests failed, and why.
    pub upstreams: Vec<FailingUpstream>,
    /// Callers with limits of their own: what they did here.
    pub callers: Vec<CallersStatus>,
    /// How long decisions take.
    pub decision_ns: Option<Decisions>,
    /// The processes that share this pod, where it is no `quotum serve`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<Workers>,
}

/// A problem, and what resolves it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trouble {
    /// A replica's id, or an address.
    pub who: String,
    /// What is wrong.
    pub why: String,
    /// The command or change that resolves it.
    pub resolve: String,
}

/// A peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// The id of its process.
    pub replica: String,
    /// Its node name.
    pub node: String,
    /// Where it listens.
    pub addr: String,
    /// Whether the two replicas hear each other.
    pub reachable: bool,
    /// How long ago it was last heard directly.
    pub staleness_ms: Option<u64>,
    /// Its clock minus this pod's.
    pub skew_ms: Option<i64>,
    /// It has no share of windows that start from here on, because it has ended.
    pub gone_from_unix_ms: Option<u64>,
}

/// A limit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limit {
    /// The deployment's id or the `limit_id`.
    pub limit_id: String,
    /// What it promises.
    pub mode: ShownMode,
    /// Each of its quotas.
    pub quotas: Vec<QuotaStatus>,
    /// Changes that take effect at a later window start.
    pub switches: Vec<Switch>,
    /// Requests that wait for rights now.
    pub parked: usize,
    /// Refused requests by reason.
    pub refused: BTreeMap<String, u64>,
    /// Requests that `observe` let through.
    pub observed: u64,
    /// Peers that enforce another quota.
    pub mismatches: Vec<Mismatch>,
    /// The deployments that share it; `None` if the limit is kept only for peers.
    pub deployments: Option<Vec<String>>,
    /// For how many milliseconds its upstream still wants no requests.
    pub upstream_paused_ms: Option<u64>,
    /// The percentage that was used of a recent window, if reservations filled that window and less than half was used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub underused_percent: Option<u8>,
    /// What its upstream lets through now, if that says so.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub learned: Vec<LearnedLimit>,
    /// The classes of callers that share it by weight.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<Class>,
}

/// A mode as the configuration writes it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ShownMode {
    /// Never over the limit.
    #[default]
    Strict,
    /// Never refuses.
    Observe,
    /// At most a part of the limit over it.
    Elastic {
        /// The part.
        beta: f64,
    },
    /// Admits against the known use of all replicas.
    Sum {
        /// `auto`, or a percentage.
        margin: String,
    },
    /// A mode of another release.
    #[serde(untagged)]
    Other(serde_json::Value),
}

/// The state of a quota in the running window, and its counters since the start. Amounts are in units.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuotaStatus {
    /// What is counted: `tokens`, `requests`, `input_tokens` or `output_tokens`.
    pub unit: String,
    /// What the window lets through, for all replicas together.
    pub limit: u64,
    /// The part of it that may be used by now.
    pub vested: u64,
    /// The quota in words.
    pub quota: String,
    /// How long its window is.
    pub window_ms: u64,
    /// Equal in pods that have the same quota.
    pub version: String,
    /// When the running window began.
    pub window_start_unix_ms: u64,
    /// Reserved and not refunded, for all replicas together, as far as this one knows.
    pub used: u64,
    /// The part of the limit that reachable peers may spend.
    pub margin_reachable: u64,
    /// The part of the limit that peers hold who do not answer.
    pub margin_unreachable: u64,
    /// What this replica may spend without asking a peer.
    pub spendable: u64,
    /// What it has used beyond its rights.
    pub debt: u64,
    /// The time until the window ends.
    pub resets_in_ms: u64,
    /// Reserved here.
    pub admitted_total: u64,
    /// Refunded here.
    pub refunded_total: u64,
    /// Spent here beyond the window's rights, as far as the mode allows it.
    pub overshoot_total: u64,
    /// Used beyond all rights, and beyond what the mode allows.
    pub uncovered_total: u64,
    /// The most that the running window can be over its limit; `None` if the mode promises nothing.
    pub overshoot_bound: Option<u64>,
    /// How far the running window is expected to be over its limit.
    pub overshoot_expected: Option<u64>,
}

/// A change of a limit that has not taken effect yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Switch {
    /// The old quota; `None` if there was none.
    pub from: Option<String>,
    /// The new quota.
    pub to: String,
    /// When it takes effect.
    pub at_unix_ms: u64,
}

/// A peer that has another quota for a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mismatch {
    /// The peer's id.
    pub peer: String,
    /// The quota that it has.
    pub theirs: String,
}

/// Messages that changed nothing, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "each is a reason of `ledger::Ignored`, and explained there")]
pub struct Ignored {
    pub closed_window: u64,
    pub future_window: u64,
    pub unknown_key: u64,
    pub stale_request: u64,
    pub too_many_replicas: u64,
    pub too_many_keys: u64,
    pub impossible_gift: u64,
}

/// How a pod finds its peers while the configured way does not work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Fallback {
    /// Since when.
    pub since_unix_ms: u64,
    /// What happened.
    pub why: String,
    /// How it finds its peers now, and what that costs.
    pub meanwhile: String,
    /// The command or change that resolves it.
    pub resolve: String,
}

/// What gossip has carried since the start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "each is a field of `cluster::ClusterStats`, and explained there")]
pub struct Gossip {
    pub healthy: bool,
    pub frames_sent: u64,
    pub frames_unsent: u64,
    pub frames_received: u64,
    pub frames_rejected: BTreeMap<String, u64>,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub chitchat_frames_sent: u64,
    pub chitchat_bytes_sent: u64,
    pub chitchat_frames_received: u64,
    pub chitchat_bytes_received: u64,
    pub messages_unsent: u64,
    pub membership_restarts: u64,
}

/// How long decisions take, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Decisions {
    /// Half of them take no longer.
    pub p50: u64,
    /// 99 of 100 take no longer.
    pub p99: u64,
    /// How many were timed.
    pub samples: usize,
}

/// The processes that share a pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Workers {
    /// The process that owns its rights.
    pub owner: u32,
    /// How many there are.
    pub workers: usize,
    /// Requests under way.
    pub open: usize,
    /// Requests that left later than their reservation covered.
    pub late: u64,
}

#[cfg(feature = "cluster")]
impl From<crate::cluster::Fallback> for Fallback {
    fn from(fallback: crate::cluster::Fallback) -> Self {
        let crate::cluster::Fallback { since, why, meanwhile, resolve } = fallback;
        Self { since_unix_ms: since.unix_ms(), why, meanwhile, resolve }
    }
}

#[cfg(feature = "cluster")]
impl From<crate::cluster::ClusterStats> for Gossip {
    fn from(stats: crate::cluster::ClusterStats) -> Self {
        let rejected = stats.frames_rejected.into_iter().map(|(reason, count)| (reason.to_owned(), count));
        Self {
            healthy: stats.healthy,
            frames_sent: stats.frames_sent,
            frames_unsent: stats.frames_unsent,
            frames_received: stats.frames_received,
            frames_rejected: rejected.collect(),
            bytes_sent: stats.bytes_sent,
            bytes_received: stats.bytes_received,
            chitchat_frames_sent: stats.chitchat_frames_sent,
            chitchat_bytes_sent: stats.chitchat_bytes_sent,
            chitchat_frames_received: stats.chitchat_frames_received,
            chitchat_bytes_received: stats.chitchat_bytes_received,
            messages_unsent: stats.messages_unsent,
            membership_restarts: stats.membership_restarts,
        }
    }
}

impl From<&Status> for PodStatus {
    /// Returns the part of a status that the limiter knows. The pod adds configuration, gossip and decisions.
    fn from(status: &Status) -> Self {
        let ignored = status.ignored;
        Self {
            replica: status.replica.to_string(),
            node: status.node.clone(),
            addr: status.addr.map(|addr| addr.to_string()),
            ready: status.ready,
            joined_at_unix_ms: status.joined.map(|at| at.unix_ms()),
            has_share: status.has_share,
            leaving: status.leaving,
            blocked: status.blocked.iter().map(Trouble::from).collect(),
            silent: status.silent.iter().map(Trouble::from).collect(),
            declared_gone: status.declared_gone,
            clock_behind_ms: ms(status.clock_behind),
            duplicate_node: duplicates(status),
            peers: status.peers.iter().map(Peer::from).collect(),
            limits: status.limits.iter().map(Limit::from).collect(),
            held_for_peers: status.held,
            ignored: Ignored {
                closed_window: ignored.closed_window,
                future_window: ignored.future_window,
                unknown_key: ignored.unknown_key,
                stale_request: ignored.stale_request,
                too_many_replicas: ignored.too_many_replicas,
                too_many_keys: ignored.too_many_keys,
                impossible_gift: ignored.impossible_gift,
            },
            config_refused: None,
            credentials_failing: None,
            discovery_fallback: None,
            gossip: None,
            upstreams: Vec::new(),
            callers: Vec::new(),
            decision_ns: None,
            pod: None,
        }
    }
}

impl From<&Blocked> for Trouble {
    fn from(block: &Blocked) -> Self {
        Self { who: block.who.clone(), why: block.why.clone(), resolve: block.resolve.clone() }
    }
}

impl From<&PeerStatus> for Peer {
    fn from(peer: &PeerStatus) -> Self {
        Self {
            replica: peer.id.to_string(),
            node: peer.node.clone(),
            addr: peer.addr.to_string(),
            reachable: peer.reachable,
            staleness_ms: peer.staleness.map(ms),
            skew_ms: peer.skew_ms,
            gone_from_unix_ms: peer.gone.map(|at| at.unix_ms()),
        }
    }
}

impl From<&LimitStatus> for Limit {
    fn from(limit: &LimitStatus) -> Self {
        let switches = limit.switches.iter().map(|switch| Switch {
            from: switch.from.map(|quota| quota.to_string()),
            to: switch.to.to_string(),
            at_unix_ms: switch.at.unix_ms(),
        });
        Self {
            limit_id: limit.name.clone(),
            mode: limit.mode.into(),
            quotas: limit.quotas.iter().map(QuotaStatus::from).collect(),
            switches: switches.collect(),
            parked: limit.parked,
            refused: limit.refused.iter().map(|(reason, count)| ((*reason).to_owned(), *count)).collect(),
            observed: limit.observed,
            mismatches: limit
                .mismatches
                .iter()
                .map(|other| Mismatch { peer: other.peer.to_string(), theirs: other.theirs.to_string() })
                .collect(),
            deployments: None,
            upstream_paused_ms: None,
            underused_percent: None,
            learned: Vec::new(),
            classes: Vec::new(),
        }
    }
}

impl From<Mode> for ShownMode {
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Strict => Self::Strict,
            Mode::Observe => Self::Observe,
            Mode::Elastic { beta } => Self::Elastic { beta: beta.as_part() },
            Mode::Sum { margin } => Self::Sum { margin: margin.to_string() },
        }
    }
}

impl From<&(crate::Standing, Counters, Option<Overshoot>)> for QuotaStatus {
    fn from((standing, counts, over): &(crate::Standing, Counters, Option<Overshoot>)) -> Self {
        Self {
            unit: standing.quota.unit().name().to_owned(),
            limit: standing.limit,
            vested: standing.vested,
            quota: standing.quota.to_string(),
            window_ms: standing.quota.window().ms().get(),
            version: format!("{:016x}", standing.quota.version()),
            window_start_unix_ms: standing.window_start.unix_ms(),
            used: standing.used,
            margin_reachable: standing.margin_reachable,
            margin_unreachable: standing.margin_unreachable,
            spendable: standing.spendable,
            debt: standing.debt,
            resets_in_ms: ms(standing.resets_in),
            admitted_total: counts.admitted,
            refunded_total: counts.refunded,
            overshoot_total: counts.overshoot,
            uncovered_total: counts.uncovered,
            overshoot_bound: over.map(|over| over.bound),
            overshoot_expected: over.map(|over| over.expected),
        }
    }
}

/// Returns the live peers at other addresses that have this replica's node name.
fn duplicates(status: &Status) -> Vec<String> {
    let Some(addr) = status.addr else { return Vec::new() };
    let live = status.peers.iter().filter(|peer| peer.reachable && peer.gone.is_none());
    live.filter(|peer| peer.node == status.node && peer.addr != addr).map(|peer| peer.id.to_string()).collect()
}

/// Returns a length in whole milliseconds.
pub(crate) fn ms(length: std::time::Duration) -> u64 {
    u64::try_from(length.as_millis()).unwrap_or(u64::MAX)
}
