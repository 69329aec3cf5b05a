//! Metrics that are computed from the pod's state each time it is scraped.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::callers::CallersStatus;
use super::classes::Class;
use super::learned::LearnedLimit;
use super::reloads::ReloadStates;
use crate::Status;
use crate::layer::parts::is_paired_bucket;
use crate::ledger::BlockedKind;
use crate::limiter::silent_peers::SilentPeer;

/// Gossip traffic since startup on one channel: direct messages or chitchat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The label: `"direct"` or `"chitchat"`.
    pub way: &'static str,
    /// Datagrams sent.
    pub sent: u64,
    /// Bytes sent, without IP and UDP headers.
    pub sent_bytes: u64,
    /// Datagrams received that passed authentication.
    pub received: u64,
    /// Bytes of those datagrams, without IP and UDP headers.
    pub received_bytes: u64,
}

pub(super) type Labels = Vec<(String, String)>;
pub(super) type Seconds = Family<Labels, Gauge<f64, AtomicU64>>;

pub(super) fn rejected_files(registry: &mut Registry, states: &ReloadStates) {
    let rejections = states.rejections();
    let any: Gauge = Gauge::default();
    any.set(i64::from(!rejections.is_empty()));
    registry.register("config_refused", "1 while a configuration file is rejected as invalid or unreadable", any);

    let rules: Gauge = Gauge::default();
    rules.set(rejections.iter().map(|rejection| rejection.rules as i64).sum());
    registry.register("rules_skipped", "Rate limit rules that were not applied because they are invalid", rules);

    let files = gauges(registry, "file_refused", "1 for each file that is rejected as invalid or unreadable");
    for rejection in &rejections {
        files.get_or_create(&labels(&[("file", &rejection.file)])).set(1);
    }
}

pub(super) fn failing_credentials(registry: &mut Registry, states: &ReloadStates) {
    let failing: Gauge = Gauge::default();
    failing.set(states.rejections().len() as i64);
    registry.register("credentials_failing", "Upstream identities whose latest credential refresh failed", failing);
}

pub(super) fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

pub(super) fn gauges(registry: &mut Registry, name: &str, help: &str) -> Family<Labels, Gauge> {
    let family = Family::<Labels, Gauge>::default();
    registry.register(name, help, family.clone());
    family
}

pub(super) fn counters(registry: &mut Registry, name: &str, help: &str) -> Family<Labels, Counter> {
    let family = Family::<Labels, Counter>::default();
    registry.register(name, help, family.clone());
    family
}

pub(super) fn gauge_value(units: u64) -> i64 {
    i64::try_from(units).unwrap_or(i64::MAX)
}

/// Registers the metrics of deployments' limits. Returns the family `refused`, to which other rejections are added.
pub(super) fn limits(registry: &mut Registry, status: &Status) -> Family<Labels, Counter> {
    let limit = gauges(
        registry,
        "limit",
        "Units (tokens or requests) allowed per window for all pods. For a sliding window, per slice. For a \
         bucket, the most available at once",
    );
    let used = gauges(
        registry,
        "used",
        "Units reserved and not refunded in the current window by all pods, as far as this pod knows. For a bucket, \
         the units that have yet to be refilled",
    );
    let margin = gauges(
        registry,
        "margin",
        "Units of the current window that this pod cannot spend right now, mostly because peers hold them",
    );
    let spendable = gauges(registry, "spendable", "Units that this pod can spend without requesting quota from a peer");
    let unreachable = gauges(registry, "rights_unreachable", "Units of the current window held by unreachable pods");
    let bound = gauges(
        registry,
        "overshoot_bound",
        "Maximum number of units by which reservations can exceed the limit in the current window",
    );
    let help = "Estimated number of units by which reservations exceed the limit in the current window (not a bound)";
    let expected = gauges(registry, "overshoot_expected", help);

    let admitted = counters(registry, "admitted", "Units reserved by this pod");
    let refunded = counters(registry, "refunded", "Units reserved and later refunded by this pod");
    let help = "Units that this pod spent over the limit, within what the mode allows";
    let overshoot = counters(registry, "overshoot", help);
    let help = "Units used that no pod had quota left to cover, beyond what the mode allows";
    let uncovered = counters(registry, "uncovered", help);
    let refused = counters(registry, "refused", "Requests rejected by this pod, by reason");
    let mismatch =
        gauges(registry, "config_mismatch", "1 for each peer that has a different limit configured for the deployment");

    for status in &status.limits {
        let name = status.name.as_str();
        for (standing, counts, over) in &status.quotas {
            // Skip a bucket that is paired with a fixed window. It has the same labels and would double the counters.
            if is_paired_bucket(standing.quota, status.quotas.iter().map(|(other, ..)| other.quota)) {
                continue;
            }

            let window = format!("{:?}", standing.quota.window());
            let unit = standing.quota.unit().name();
            let set = labels(&[("deployment", name), ("unit", unit), ("window", &window)]);
            limit.get_or_create(&set).set(gauge_value(standing.limit));
            used.get_or_create(&set).set(gauge_value(standing.used));
            spendable.get_or_create(&set).set(gauge_value(standing.spendable));

            // The margin includes what a long window has not released yet, which no pod holds.
            let held = standing.margin_unreachable.saturating_sub(standing.limit.saturating_sub(standing.vested));
            unreachable.get_or_create(&set).set(gauge_value(held));

            admitted.get_or_create(&set).inc_by(counts.admitted);
            refunded.get_or_create(&set).inc_by(counts.refunded);
            overshoot.get_or_create(&set).inc_by(counts.overshoot);
            uncovered.get_or_create(&set).inc_by(counts.uncovered);

            // `observe` mode has no overshoot bound.
            if let Some(over) = over {
                bound.get_or_create(&set).set(gauge_value(over.bound));
                expected.get_or_create(&set).set(gauge_value(over.expected));
            }

            for (reachable, units) in [("true", standing.margin_reachable), ("false", standing.margin_unreachable)] {
                let mut set = set.clone();
                set.push(("reachable".into(), reachable.into()));
                margin.get_or_create(&set).set(gauge_value(units));
            }
        }

        for (reason, count) in &status.refused {
            refused.get_or_create(&labels(&[("deployment", name), ("reason", reason)])).inc_by(*count);
        }
        for other in &status.mismatches {
            mismatch.get_or_create(&labels(&[("deployment", name), ("peer", &other.peer.to_string())])).set(1);
        }
    }

    refused
}

pub(super) fn traffic(registry: &mut Registry, traffic: &[Traffic]) {
    let sent = counters(registry, "gossip_sent", "Gossip datagrams sent");
    let sent_bytes = counters(registry, "gossip_sent_bytes", "Bytes of gossip sent, without IP and UDP headers");
    let received = counters(registry, "gossip_received", "Gossip datagrams received that passed authentication");
    let received_bytes = counters(
        registry,
        "gossip_received_bytes",
        "Bytes of authenticated gossip received, without IP and UDP headers",
    );

    for way in traffic {
        let set = labels(&[("way", way.way)]);
        sent.get_or_create(&set).inc_by(way.sent);
        sent_bytes.get_or_create(&set).inc_by(way.sent_bytes);
        received.get_or_create(&set).inc_by(way.received);
        received_bytes.get_or_create(&set).inc_by(way.received_bytes);
    }
}

/// Registers totals for each kind of caller. Individual callers get no series, because there may be a million.
pub(super) fn callers(registry: &mut Registry, callers: &[CallersStatus]) {
    let requests =
        counters(registry, "caller_requests", "Requests subject to per-caller limits, by kind of caller and outcome");
    let tokens = counters(registry, "caller_tokens", "Tokens charged to per-caller limits, by kind of caller");

    for kind in callers {
        for (outcome, count) in [("admitted", kind.total.requests), ("refused", kind.total.refused)] {
            requests.get_or_create(&labels(&[("each", &kind.each), ("outcome", outcome)])).inc_by(count);
        }
        tokens.get_or_create(&labels(&[("each", &kind.each)])).inc_by(kind.total.tokens);
    }
}

/// Registers the limits learned from upstream responses. `learned` is keyed by limit id.
pub(super) fn upstream_limits(registry: &mut Registry, learned: &BTreeMap<String, Vec<LearnedLimit>>) {
    let limit =
        gauges(registry, "upstream_limit", "Units per minute that the upstream allows, as reported in its responses");
    let others = gauges(
        registry,
        "upstream_used_by_others",
        "Units per minute of the upstream's limit used by clients outside this fleet",
    );

    for (name, all) in learned {
        for learned in all {
            let set = labels(&[("deployment", name), ("unit", &learned.unit)]);
            limit.get_or_create(&set).set(gauge_value(learned.limit));
            others.get_or_create(&set).set(gauge_value(learned.used_by_others));
        }
    }
}

pub(super) fn classes(registry: &mut Registry, limits: &[(String, Vec<Class>)]) {
    if limits.is_empty() {
        return;
    }

    let used = gauges(
        registry,
        "class_used",
        "Units used by a caller class in the current window on all pods, as far as this pod knows",
    );
    let help = "Units held for a caller class at the start of the window (its class share)";
    let stake = gauges(registry, "class_stake", help);
    let lent = gauges(
        registry,
        "class_lent_percent",
        "Percentage of a class's share that went unused and is lent to other classes",
    );
    let waiting = gauges(registry, "class_waiting", "Requests of a caller class currently queued on this pod");
    let refused = counters(registry, "class_refused", "Requests of a caller class rejected by this pod");

    for (limit, class) in limits.iter().flat_map(|(limit, classes)| classes.iter().map(move |class| (limit, class))) {
        let set = labels(&[("deployment", limit), ("class", &class.name)]);
        waiting.get_or_create(&set).set(gauge_value(class.waiting as u64));
        refused.get_or_create(&set).inc_by(class.refused_total);
        for quota in &class.quotas {
            let set = labels(&[("deployment", limit), ("class", &class.name), ("unit", &quota.unit)]);
            used.get_or_create(&set).set(gauge_value(quota.used));
            stake.get_or_create(&set).set(gauge_value(quota.stake));
            lent.get_or_create(&set).set(gauge_value(quota.lent_percent));
        }
    }
}

pub(super) fn peers(registry: &mut Registry, status: &Status) {
    let count = gauges(registry, "peers", "Number of peers, by whether they are reachable");
    let staleness = Seconds::default();
    registry.register("staleness_seconds", "Time since the last update from a peer", staleness.clone());
    let skew = Seconds::default();
    registry.register("clock_skew_seconds", "A peer's clock minus this pod's clock", skew.clone());
    let blocked = gauges(
        registry,
        "roster_blocked",
        "1 for each replica that keeps this pod from getting all or part of its share of the limits",
    );

    for reachable in [true, false] {
        let among = status.peers.iter().filter(|peer| peer.reachable == reachable && peer.gone.is_none()).count();
        let set = labels(&[("reachable", if reachable { "true" } else { "false" })]);
        count.get_or_create(&set).set(gauge_value(among as u64));
    }

    for peer in status.peers.iter().filter(|peer| peer.gone.is_none()) {
        let set = labels(&[("peer", &peer.id.to_string())]);
        if let Some(age) = peer.staleness {
            staleness.get_or_create(&set).set(age.as_secs_f64());
        }
        if let Some(ms) = peer.skew_ms {
            skew.get_or_create(&set).set(ms as f64 / 1_000.0);
        }
    }

    // Blocks that affect only long windows have their own metric, in `budget_share`.
    for block in status.blocked.iter().filter(|block| block.kind != BlockedKind::NoBudgetShare) {
        blocked.get_or_create(&labels(&[("replica", &block.who)])).set(1);
    }
}

/// Registers the rejections by silent peer. Members start at 0, so that Prometheus detects their first increase.
pub(super) fn silent_peers(registry: &mut Registry, status: &Status, silent: &[SilentPeer]) {
    let help =
        "Requests that a caller's limit, a budget or a limit on slots rejected because this peer did not respond";
    let refused = counters(registry, "silent_peer_refused", help);

    let members = status.peers.iter().filter(|peer| peer.gone.is_none()).map(|peer| (peer.id, &*peer.node, 0));
    for (id, name, count) in members.chain(silent.iter().map(|peer| (peer.id, &*peer.node, peer.rejected))) {
        refused.get_or_create(&labels(&[("peer", &id.to_string()), ("peer_name", name)])).inc_by(count);
    }
}

/// Registers the silent peers that keep this pod from a share of the long windows.
pub(super) fn budget_share(registry: &mut Registry, status: &Status) {
    let help = "1 for each silent peer because of which this pod can only borrow budgets and callers' longer windows";
    let blocked = gauges(registry, "budget_share_blocked", help);
    let members = status.peers.iter().filter(|peer| peer.gone.is_none());
    for peer in members.clone() {
        blocked.get_or_create(&labels(&[("peer_name", &peer.node)])).set(0);
    }

    for block in status.blocked.iter().filter(|block| block.kind == BlockedKind::NoBudgetShare) {
        // `who` may be a silent peer's address, which is shown by name. This replica's own id names no peer.
        let name = match members.clone().find(|peer| !peer.reachable && peer.addr.to_string() == block.who) {
            Some(peer) => peer.node.as_str(),
            None if block.who == status.replica.to_string() => "(unknown)",
            None => &block.who,
        };
        blocked.get_or_create(&labels(&[("peer_name", name)])).set(1);
    }
}

/// Registers the rejections below a limit. Every series starts at 0, so that Prometheus detects its first increase.
pub(super) fn below_limit(registry: &mut Registry, status: &Status, counts: &BTreeMap<String, u64>) {
    let help = "Requests rejected because much of a limit was unused but unavailable. `deployment` is empty for \
                callers' limits and budgets";
    let refused = counters(registry, "refused_below_limit", help);
    for name in status.limits.iter().map(|limit| limit.name.as_str()).chain([""]) {
        refused.get_or_create(&labels(&[("deployment", name)])).inc_by(counts.get(name).copied().unwrap_or(0));
    }
}
