//! The JSON schema of `/status`, which the admin endpoint serializes and the commands deserialize.
//!
//! Invariant: a reader from another release can parse every field that both releases have.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use super::budgets::AccountUsage;
use super::callers::CallersStatus;
use super::classes::Class;
use super::gossip::{Fallback, Gossip};
use super::issuers::IssuerStatus;
use super::learned::LearnedLimit;
use super::slots::{CallerSlotUsage, REASON, SlotUsage};
use super::upstreams::FailingUpstream;
use crate::ledger::{Blocked, BlockedKind, Counters, LimitStatus, Overshoot, PeerStatus};
use crate::{Mode, SlotStatus, Status};

/// The version. Optimised builds from a git checkout include the commit.
pub const VERSION: &str = match option_env!("QUOTUM_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

/// The state of the cluster as seen by one pod. Timestamps are Unix milliseconds, and durations are milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodStatus {
    /// The replica id, which changes whenever the process restarts.
    pub replica: String,
    /// The pod's node name.
    pub node: String,
    /// The version of quotum that the pod runs.
    pub version: String,
    /// The pod's clock when it produced this status.
    pub now_unix_ms: u64,
    /// When the process started.
    pub started_unix_ms: u64,
    /// The gossip address advertised to peers, or `None` if the pod runs alone.
    pub addr: Option<String>,
    /// Whether the pod is ready for traffic.
    pub ready: bool,
    /// The pod has a share of every window that starts at or after this time.
    pub joined_at_unix_ms: Option<u64>,
    /// Whether the pod has a share of every current window.
    pub has_share: bool,
    /// Whether the pod is shutting down.
    pub leaving: bool,
    /// Replicas that prevent this pod from getting all or part of its share.
    pub blocked: Vec<Trouble>,
    /// One entry for the limits that reject every request, because a window of over a minute began before the fleet did.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub closed: Vec<Trouble>,
    /// Other limits with such a window of which a part cannot be used, or whose changed amount has to wait. Where
    /// the pods take over, it also has long buckets and sliding windows whose usage may be missing. Each cause has one
    /// entry.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unusable: Vec<Trouble>,
    /// Settings that are valid, but probably not what was meant.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hints: Vec<Trouble>,
    /// One entry with the limits of which this pod has taken over quota, while the lost pod is in `reclaimed`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub taken_over: Vec<Trouble>,
    /// The ids of the peers that are silent to this pod, but that another pod hears.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub heard_by_peers: Vec<String>,
    /// Whether the fleet has two pods, but needs a majority to use a lost pod's share.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_third_pod: bool,
    /// Whether `QUOTUM_DRY_RUN` is set, so that no limit rejects a request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// The preset that the pod was started with.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub preset: String,
    /// The settings whose values differ from the preset's, such as `lost_pods: reclaim`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub preset_exceptions: Vec<String>,
    /// The value of `gossip.lost_pods` that is in effect.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lost_pods: String,
    /// The value of `gossip.first_window` that is in effect.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub first_window: String,
    /// The value of `gossip.on_silence` that is in effect.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub on_silence: String,
    /// Whether the settings let the pod take over quota that has no holder.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_over: bool,
    /// Peers that are unreachable but not confirmed dead.
    pub silent: Vec<Trouble>,
    /// The replica id or the address of each silent pod whose share this pod has reclaimed.
    pub reclaimed: Vec<String>,
    /// Whether this replica has been declared dead to the fleet.
    pub declared_gone: bool,
    /// How far the clock is behind its highest earlier reading, after stepping backwards.
    pub clock_behind_ms: u64,
    /// Ids of live peers at other addresses that have the same node name.
    pub duplicate_node: Vec<String>,
    /// All other known replicas.
    pub peers: Vec<Peer>,
    /// The DNS names and their pods, if there are several names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<super::sites::Site>,
    /// The state of each limit.
    pub limits: Vec<Limit>,
    /// Number of quotas that this pod tracks only because peers have them configured.
    pub held_for_peers: usize,
    /// Counts of ignored gossip messages, by reason.
    pub ignored: Ignored,
    /// The configuration files that were rejected on reload, one line with file and cause for each problem.
    pub config_refused: Option<String>,
    /// The upstream identities whose latest credential refresh failed, one line with the cause for each.
    pub credentials_failing: Option<String>,
    /// The JWT issuers of the callers file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub issuers: Vec<IssuerStatus>,
    /// The state of `usage.log`, or `None` without a state directory.
    pub usage_log: Option<crate::UsageLogStatus>,
    /// Set while the configured peer discovery is failing and a fallback is in use.
    pub discovery_fallback: Option<Fallback>,
    /// Gossip traffic counters since startup.
    pub gossip: Option<Gossip>,
    /// Upstreams whose most recent requests failed, with the cause.
    pub upstreams: Vec<FailingUpstream>,
    /// Upstreams that have rejected all their recent requests as invalid, for example with 404.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rejecting_upstreams: Vec<FailingUpstream>,
    /// The operations of limited deployments that had responses without usage in the last hour.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unmetered: Vec<super::notices::UnmeteredOperation>,
    /// The upstreams' hosts whose last addresses are in use, because DNS fails.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failing_lookups: Vec<super::notices::FailingLookup>,
    /// The callers that `overruns: repay` would have served sooner in the last hour.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub held_by_bounds: Vec<super::notices::HeldCaller>,
    /// This pod's requests in the last minutes, by deployment.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub traffic: Vec<super::recent::RecentTraffic>,
    /// Usage of per-caller limits on this pod.
    pub callers: Vec<CallersStatus>,
    /// The kinds of caller that `/budgets` can list, such as `team` or `model x team`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub caller_kinds: Vec<String>,
    /// Per-caller limits on requests in flight.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub caller_slots: Vec<CallerSlotUsage>,
    /// The requests that limits in `observe` mode would have rejected.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub would_refuse: Vec<super::dry_run::WouldRefuse>,
    /// Deployments' budgets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub budgets: Vec<AccountUsage>,
    /// Since when the fleet has counted usage of windows longer than a minute. Absent without such limits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counted_since_unix_ms: Option<u64>,
    /// Latency of admission decisions.
    pub decision_ns: Option<Decisions>,
    /// The Python worker processes that share this pod. Absent for `quotum serve`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<Workers>,
}

/// A problem with a peer or a limit, and how to fix it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trouble {
    /// The kind of problem. It is `None` for a hint, and if the pod sends no kind or one that this release lacks.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "known_kind")]
    pub kind: Option<BlockedKind>,
    /// A replica's id, an address, or a limit's id.
    pub who: String,
    /// A description of the problem.
    pub why: String,
    /// The command or change that resolves it.
    pub resolve: String,
}

fn known_kind<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<BlockedKind>, D::Error> {
    let kind = serde_json::Value::deserialize(deserializer)?;
    Ok(serde_json::from_value(kind).ok())
}

/// Another replica, as seen by this pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Peer {
    /// The peer's replica id.
    pub replica: String,
    /// The peer's node name.
    pub node: String,
    /// The peer's gossip address.
    pub addr: String,
    /// When the peer's process started, by its own clock.
    pub started_unix_ms: u64,
    /// Whether messages get through in both directions.
    pub reachable: bool,
    /// Time since the last message received directly from the peer.
    pub staleness_ms: Option<u64>,
    /// The peer's clock minus this pod's clock.
    pub skew_ms: Option<i64>,
    /// Set if the peer has left or died. It has no share of windows that start at or after this time.
    pub gone_from_unix_ms: Option<u64>,
    /// The name of a newer, reachable pod at the address of this silent one, which is not confirmed dead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
}

/// The state of one limit.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limit {
    /// The deployment's id or the `limit_id`.
    pub limit_id: String,
    /// The enforcement mode.
    pub mode: ShownMode,
    /// Each of its quotas.
    pub quotas: Vec<QuotaStatus>,
    /// Its limit on requests in flight, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slots: Option<SlotUsage>,
    /// Changes that take effect at a later window start.
    pub switches: Vec<Switch>,
    /// Requests currently queued for quota.
    pub parked: usize,
    /// Counts of rejected requests, by reason.
    pub refused: BTreeMap<String, u64>,
    /// Requests that exceeded the limit but were admitted in `observe` mode.
    pub observed: u64,
    /// Peers that have a different quota configured for this limit.
    pub mismatches: Vec<Mismatch>,
    /// The deployments that share this limit, or `None` if only peers have it configured.
    pub deployments: Option<Vec<String>>,
    /// The models of those deployments. Empty in a library's pod.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<String>,
    /// Remaining time of a pause that the upstream requested.
    pub upstream_paused_ms: Option<u64>,
    /// The percentage that was used of a recent window, if reservations filled that window and less than half was used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub underused_percent: Option<u8>,
    /// The number of recent 429s from the upstream, if they were frequent although the limit was far from used up.
    /// It stays set for ten minutes after the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unexpected_429s: Option<u64>,
    /// The largest usage above one of the quotas, in the current window or a recent one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub excess: Option<Excess>,
    /// The upstream's own limits, if its responses report them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub learned: Vec<LearnedLimit>,
    /// The classes of callers that share it by weight.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<Class>,
}

/// The fleet's usage above a quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Excess {
    /// A description of the quota, such as `100000 tokens per 60s`.
    pub quota: String,
    /// The quota's unit.
    pub unit: String,
    /// The usage above the quota.
    pub amount: u64,
    /// `amount` as a percentage of the quota's amount, rounded down.
    pub percent: u64,
    /// The start of the window or slice in which the excess was largest.
    pub at_unix_ms: u64,
    /// The settings that prevent it.
    pub resolve: String,
}

/// An enforcement mode, serialized as in the configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ShownMode {
    /// Never exceeds the limit.
    #[default]
    Strict,
    /// Counts usage but never rejects.
    Observe,
    /// May exceed the limit by a bounded fraction.
    Elastic {
        /// The fraction of the limit by which usage may exceed it.
        beta: f64,
    },
    /// Admits requests based on the last reported usage of all replicas.
    Sum {
        /// `auto`, or a percentage.
        margin: String,
    },
    /// A mode that this release does not recognize.
    #[serde(untagged)]
    Other(serde_json::Value),
}

/// The state of a quota in the current window, and its counters since startup. Amounts are in `unit`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QuotaStatus {
    /// The unit: `tokens`, `requests`, `input_tokens` or `output_tokens`.
    pub unit: String,
    /// The amount allowed per window, for all pods together.
    pub limit: u64,
    /// The part of the limit released so far. Less than `limit` while a long window is being released gradually.
    pub vested: u64,
    /// A description of the quota, such as `100000 tokens per 60s`.
    pub quota: String,
    /// For a bucket, the configured amount per window. `limit` is then its capacity, `remaining` what can be spent now,
    /// `used` what has yet to be refilled, and `resets_in_ms` the time until it is full.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refill: Option<u64>,
    /// The window length.
    pub window_ms: u64,
    /// A fingerprint of the quota's settings, equal on pods that have the same quota.
    pub version: String,
    /// The start of the current window.
    pub window_start_unix_ms: u64,
    /// The amount reserved and not refunded by all pods together, as far as this pod knows.
    pub used: u64,
    /// The part of `limit` that is not used.
    pub remaining: u64,
    /// In a window of over a minute, the part of `remaining` that no reachable pod has held for several seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unusable: Option<u64>,
    /// The part of the limit that reachable peers may spend.
    pub margin_reachable: u64,
    /// The part of the limit held by unreachable peers.
    pub margin_unreachable: u64,
    /// The amount that this pod can spend without requesting quota from a peer.
    pub spendable: u64,
    /// The amount that this pod has used beyond the quota it owns.
    pub debt: u64,
    /// The time until the window ends.
    pub resets_in_ms: u64,
    /// Total reserved by this pod.
    pub admitted_total: u64,
    /// Total refunded by this pod.
    pub refunded_total: u64,
    /// Total that this pod spent over the limit, within what the mode allows.
    pub overshoot_total: u64,
    /// Total usage that no pod had quota left to cover, beyond what the mode allows.
    pub uncovered_total: u64,
    /// The maximum by which the current window can exceed its limit, or `None` if the mode has no bound.
    pub overshoot_bound: Option<u64>,
    /// The amount by which the current window is expected to exceed its limit.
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

/// A peer that has a different quota configured for a limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mismatch {
    /// The peer's id.
    pub peer: String,
    /// The peer's quota.
    pub theirs: String,
}

/// Counts of ignored gossip messages, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "each field is documented in `ledger::Ignored`")]
pub struct Ignored {
    pub closed_window: u64,
    pub future_window: u64,
    pub unknown_key: u64,
    pub stale_request: u64,
    pub too_many_replicas: u64,
    pub too_many_keys: u64,
    pub impossible_gift: u64,
}

/// Latency of admission decisions, in nanoseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Decisions {
    /// The median.
    pub p50: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The number of sampled decisions.
    pub samples: usize,
}

/// The Python worker processes that share a pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Workers {
    /// The id of the process that owns the pod's quota.
    pub owner: u32,
    /// The number of workers.
    pub workers: usize,
    /// Requests in flight.
    pub open: usize,
    /// Requests that were sent after the window of their reservation had ended.
    pub late: u64,
}

impl PodStatus {
    /// Adds the limits on requests in flight.
    pub fn add_slots(&mut self, slots: &[SlotStatus]) {
        let (callers, deployments): (Vec<_>, Vec<_>) = slots.iter().partition(|status| status.is_per_caller);
        let callers = callers.into_iter().map(|status| CallerSlotUsage {
            each: status.name.to_string(),
            observed: false,
            usage: status.into(),
        });
        self.caller_slots = callers.collect();

        let deployments: BTreeMap<_, _> = deployments.into_iter().map(|status| (&*status.name, status)).collect();
        for limit in &mut self.limits {
            let Some(status) = deployments.get(limit.limit_id.as_str()).copied() else { continue };
            limit.slots = Some(status.into());
            if status.rejected > 0 {
                limit.refused.insert(REASON.to_owned(), status.rejected);
            }
        }
    }
}

impl From<&Status> for PodStatus {
    /// Converts the limiter's status. The caller fills in the fields for configuration, gossip and decision latency.
    fn from(status: &Status) -> Self {
        let ignored = status.ignored;
        Self {
            replica: status.replica.to_string(),
            node: status.node.clone(),
            version: VERSION.to_owned(),
            now_unix_ms: 0,
            started_unix_ms: status.replica.started().unix_ms(),
            addr: status.addr.map(|addr| addr.to_string()),
            ready: status.ready,
            joined_at_unix_ms: status.joined.map(|at| at.unix_ms()),
            has_share: status.has_share,
            leaving: status.leaving,
            closed: Vec::new(),
            heard_by_peers: Vec::new(),
            needs_third_pod: false,
            dry_run: false,
            preset: String::new(),
            preset_exceptions: Vec::new(),
            lost_pods: String::new(),
            first_window: String::new(),
            on_silence: String::new(),
            takes_over: false,
            unusable: Vec::new(),
            hints: Vec::new(),
            taken_over: Vec::new(),
            sites: Vec::new(),
            blocked: status.blocked.iter().map(Trouble::from).collect(),
            silent: status.silent.iter().map(Trouble::from).collect(),
            reclaimed: Vec::new(),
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
            issuers: Vec::new(),
            usage_log: None,
            discovery_fallback: None,
            gossip: None,
            upstreams: Vec::new(),
            rejecting_upstreams: Vec::new(),
            unmetered: Vec::new(),
            failing_lookups: Vec::new(),
            held_by_bounds: Vec::new(),
            traffic: Vec::new(),
            callers: Vec::new(),
            caller_kinds: Vec::new(),
            caller_slots: Vec::new(),
            would_refuse: Vec::new(),
            budgets: Vec::new(),
            counted_since_unix_ms: None,
            decision_ns: None,
            pod: None,
        }
    }
}

impl From<&Blocked> for Trouble {
    fn from(block: &Blocked) -> Self {
        Self { kind: Some(block.kind), who: block.who.clone(), why: block.why.clone(), resolve: block.resolve.clone() }
    }
}

impl From<&PeerStatus> for Peer {
    fn from(peer: &PeerStatus) -> Self {
        Self {
            replica: peer.id.to_string(),
            node: peer.node.clone(),
            addr: peer.addr.to_string(),
            started_unix_ms: peer.id.started().unix_ms(),
            reachable: peer.reachable,
            staleness_ms: peer.staleness.map(ms),
            skew_ms: peer.skew_ms,
            gone_from_unix_ms: peer.gone.map(|at| at.unix_ms()),
            replaced_by: None,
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
            slots: None,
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
            models: Vec::new(),
            upstream_paused_ms: None,
            underused_percent: None,
            unexpected_429s: None,
            excess: None,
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
            remaining: standing.available(),
            refill: standing.is_bucket().then(|| standing.quota.amount()),
            unusable: None,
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

/// Converts a duration to whole milliseconds.
pub(crate) fn ms(length: std::time::Duration) -> u64 {
    u64::try_from(length.as_millis()).unwrap_or(u64::MAX)
}
