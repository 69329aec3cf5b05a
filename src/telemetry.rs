//! A pod's Prometheus metrics and status.
//!
//! Invariant: labels contain only ids, addresses and reasons, never credentials or prompt text.

mod callers;
mod classes;
mod classic;
mod history;
mod learned;
mod reloads;
mod status;
mod upstreams;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

pub use self::callers::{BusyCallers, CallerStatus, CallerUsage, CallersStatus};
pub use self::classes::{Class, ClassQuota};
pub use self::classic::classic;
pub use self::history::{History, Hour};
pub use self::learned::LearnedLimit;
pub use self::reloads::{ReloadState, ReloadStates};
pub use self::status::*;
pub use self::upstreams::{FailingUpstream, FailingUpstreams};
use crate::layer::Observer;
use crate::layer::parts::is_paired_bucket;
use crate::{Claim, Status, Unit};

/// The latency of one in this many decisions is recorded.
const DECISION_SAMPLE: u64 = 4;

/// Number of latency samples retained.
const DECISIONS: usize = 4_096;

/// The metrics that a pod records itself. The others are read from the limiter at scrape time.
#[derive(Debug)]
pub struct Telemetry {
    waits: Histogram,
    estimate_errors: Family<Labels, Histogram, fn() -> Histogram>,
    /// The two series of `estimate_errors`, cached: reservations larger than the actual usage, and smaller.
    over: Histogram,
    under: Histogram,
    unreported: Family<Labels, Counter>,
    reloads: Family<Labels, Counter>,
    reload_states: ReloadStates,
    credential_states: ReloadStates,
    turned_away: Family<Labels, Counter>,
    ignored_names: Counter,
    late: Counter,
    answered: Family<ResponseLabels, Counter>,
    /// Requests rejected because the upstream is paused or unreachable, by deployment and reason.
    refused: Mutex<BTreeMap<(String, &'static str), u64>>,
    decisions: AtomicU64,
    decision_ns: Mutex<Vec<u64>>,
    traffic: Mutex<Vec<Traffic>>,
    fallback: Mutex<Option<bool>>,
    failing: FailingUpstreams,
    callers: BusyCallers,
    classes: Mutex<Vec<(String, Vec<Class>)>>,
    learned: Mutex<BTreeMap<String, Vec<LearnedLimit>>>,
    unplaced: AtomicU64,
    history: History,
}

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

impl Default for Telemetry {
    fn default() -> Self {
        let reloads = Family::<Labels, Counter>::default();
        let estimate_errors: Family<_, _, fn() -> Histogram> =
            Family::new_with_constructor(|| Histogram::new([0.0, 0.1, 0.25, 0.5, 0.75, 0.9, 1.0, 2.0, 10.0]));
        // Create these series at 0, because Prometheus detects no increase in a series that first appears with 1.
        for result in ["changed", "refused"] {
            drop(reloads.get_or_create(&labels(&[("result", result)])));
        }
        let [over, under] =
            ["over", "under"].map(|way| estimate_errors.get_or_create(&labels(&[("way", way)])).clone());
        Self {
            waits: Histogram::new([
                0.001, 0.002, 0.005, 0.010, 0.015, 0.020, 0.050, 0.100, 0.500, 1.0, 5.0, 10.0, 30.0, 60.0,
            ]),
            estimate_errors,
            over,
            under,
            unreported: Family::default(),
            reloads,
            reload_states: ReloadStates::default(),
            credential_states: ReloadStates::default(),
            turned_away: Family::default(),
            ignored_names: Counter::default(),
            late: Counter::default(),
            answered: Family::default(),
            refused: Mutex::default(),
            decisions: AtomicU64::new(0),
            decision_ns: Mutex::default(),
            traffic: Mutex::default(),
            fallback: Mutex::default(),
            failing: FailingUpstreams::default(),
            callers: BusyCallers::default(),
            classes: Mutex::default(),
            learned: Mutex::default(),
            unplaced: AtomicU64::new(0),
            history: History::default(),
        }
    }
}

impl Telemetry {
    /// Creates telemetry with all counters at zero.
    pub fn new() -> Self {
        Self::default()
    }

    /// Records how long a request was queued before it was admitted or rejected.
    pub fn waited(&self, wait: Duration) {
        self.waits.observe(wait.as_secs_f64());
    }

    /// Counts a request that was rejected for a reason other than a limit, such as a paused upstream.
    pub fn refused(&self, deployment: &str, why: &'static str) {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        *refused.entry((deployment.to_owned(), why)).or_default() += 1;
    }

    /// Counts a configuration reload. `result` is `changed` or `refused`.
    pub fn reloaded(&self, result: &'static str) {
        self.reloads.get_or_create(&labels(&[("result", result)])).inc();
    }

    /// Returns the results of the latest reloads of all files.
    pub fn reload_states(&self) -> &ReloadStates {
        &self.reload_states
    }

    /// Returns the results of the latest refreshes of upstream credentials that do not come from a file.
    pub fn credential_states(&self) -> &ReloadStates {
        &self.credential_states
    }

    /// Sets the gossip traffic totals. These metrics have no series until this is called.
    pub fn set_gossip_traffic(&self, traffic: Vec<Traffic>) {
        *self.traffic.lock().unwrap_or_else(PoisonError::into_inner) = traffic;
    }

    /// Sets the total number of hits that Envoy refunded but that matched no charge on any pod.
    pub fn unplaced(&self, hits: u64) {
        self.unplaced.store(hits, Ordering::Relaxed);
    }

    /// Sets whether peer discovery through the Kubernetes API is failing, so that a fallback is in use. The metric is
    /// absent until this is called, as in a pod that runs alone.
    pub fn set_discovery_fallback(&self, fallback: bool) {
        *self.fallback.lock().unwrap_or_else(PoisonError::into_inner) = Some(fallback);
    }

    /// Counts a request rejected before any limit was checked. `why` is `connections` (too many connections) or
    /// `headers` (headers too large).
    pub fn turned_away(&self, why: &'static str) {
        self.turned_away.get_or_create(&labels(&[("reason", why)])).inc();
    }

    /// Counts a request whose caller identity header was ignored, because only a gateway may set it.
    pub fn ignored_name(&self) {
        self.ignored_names.inc();
    }

    /// Counts a request that reserves again because its window ended before it could be sent.
    pub fn late(&self) {
        self.late.inc();
    }

    /// Counts a request sent to an upstream. docs/metrics.md lists the values of `outcome`.
    pub fn answered(&self, deployment: &str, outcome: &'static str) {
        self.response_counter(deployment, outcome).inc();
    }

    /// Returns the counter that [`Telemetry::answered`] increments, so that hot paths can cache it.
    pub(crate) fn response_counter(&self, deployment: &str, outcome: &'static str) -> Counter {
        self.answered.get_or_create(&ResponseLabels { deployment: deployment.to_owned(), outcome }).clone()
    }

    /// Returns the upstreams that are currently failing.
    pub fn failing(&self) -> &FailingUpstreams {
        &self.failing
    }

    /// Sets the state of each limit's caller classes, by limit id.
    pub fn set_classes(&self, classes: Vec<(String, Vec<Class>)>) {
        *self.classes.lock().unwrap_or_else(PoisonError::into_inner) = classes;
    }

    /// Sets the learned upstream limits, by limit id.
    pub fn learned(&self, learned: BTreeMap<String, Vec<LearnedLimit>>) {
        *self.learned.lock().unwrap_or_else(PoisonError::into_inner) = learned;
    }

    /// Returns the usage statistics for per-caller limits.
    pub fn callers(&self) -> &BusyCallers {
        &self.callers
    }

    /// Returns how much of each limit was used in the last hour.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Records the latency of an admission decision that did not have to wait.
    pub fn decided(&self, took: Duration) {
        let number = self.decisions.fetch_add(1, Ordering::Relaxed);
        if !number.is_multiple_of(DECISION_SAMPLE) {
            return;
        }
        let ns = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        let mut ring = self.decision_ns.lock().unwrap_or_else(PoisonError::into_inner);
        let index = usize::try_from(number / DECISION_SAMPLE).unwrap_or(0) % DECISIONS;
        match ring.get_mut(index) {
            Some(oldest) => *oldest = ns,
            None => ring.push(ns),
        }
    }

    /// Returns the p50 and p99 of decision latency in nanoseconds, and the number of samples.
    pub fn decisions(&self) -> Decisions {
        let mut ns = self.decision_ns.lock().unwrap_or_else(PoisonError::into_inner).clone();
        ns.sort_unstable();
        let [p50, p99] = [50, 99].map(|percent| ns.get(ns.len() * percent / 100).copied().unwrap_or(0));
        Decisions { p50, p99, samples: ns.len() }
    }

    /// Renders all metrics as OpenMetrics text, which Prometheus has accepted since 2.5. [`classic`] converts it to the
    /// older format.
    pub fn render(
        &self,
        status: &Status,
        pauses: &BTreeMap<String, Duration>,
        rejected: &BTreeMap<&'static str, u64>,
    ) -> String {
        let mut registry = Registry::with_prefix("quotum");
        registry.register(
            "wait_seconds",
            "Time that requests were queued for quota before being admitted or rejected",
            self.waits.clone(),
        );
        let help = "Relative error of token estimates, |reserved - used| / reserved, by whether the estimate was over \
             or under";
        registry.register("estimate_error", help, self.estimate_errors.clone());
        registry.register(
            "unreported",
            "Responses whose token usage was missing, implausible or unreadable",
            self.unreported.clone(),
        );
        registry.register("config_reloads", "Configuration reloads, by result", self.reloads.clone());
        rejected_files(&mut registry, &self.reload_states);
        failing_credentials(&mut registry, &self.credential_states);
        let help = "Connections over max_connections and requests with oversized headers, rejected before any limit was \
             checked";
        registry.register("callers_turned_away", help, self.turned_away.clone());
        let help = "Requests whose caller identity header was ignored because they lacked a gateway credential";
        registry.register("caller_names_ignored", help, self.ignored_names.clone());
        let help = "Times a request reserved again because its window ended before it could be sent";
        registry.register("late_requests", help, self.late.clone());
        let help = "Requests sent to an upstream, by outcome";
        registry.register("upstream_responses", help, self.answered.clone());
        let refused = limits(&mut registry, status);
        for ((deployment, reason), count) in self.refused.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            refused.get_or_create(&labels(&[("deployment", deployment), ("reason", reason)])).inc_by(*count);
        }
        let paused = Seconds::default();
        registry.register(
            "upstream_paused_seconds",
            "Time left in a pause that the upstream requested",
            paused.clone(),
        );
        for (limit, left) in pauses {
            paused.get_or_create(&labels(&[("deployment", limit)])).set(left.as_secs_f64());
        }
        upstream_limits(&mut registry, &self.learned.lock().unwrap_or_else(PoisonError::into_inner));
        callers(&mut registry, &self.callers.list());
        classes(&mut registry, &self.classes.lock().unwrap_or_else(PoisonError::into_inner));
        let unplaced: Counter = Counter::default();
        unplaced.inc_by(self.unplaced.load(Ordering::Relaxed));
        registry.register(
            "refunds_unplaced",
            "Hits that Envoy refunded but that matched no charge on any pod",
            unplaced,
        );
        peers(&mut registry, status);
        if let Some(fallback) = *self.fallback.lock().unwrap_or_else(PoisonError::into_inner) {
            let help = "1 while the Kubernetes API is unavailable and peers are discovered through DNS only";
            let gauge: Gauge = Gauge::default();
            gauge.set(i64::from(fallback));
            registry.register("discovery_fallback", help, gauge);
        }
        let frames =
            counters(&mut registry, "frames_rejected", "Gossip datagrams dropped without being processed, by reason");
        for (reason, count) in rejected {
            frames.get_or_create(&labels(&[("reason", reason)])).inc_by(*count);
        }
        traffic(&mut registry, &self.traffic.lock().unwrap_or_else(PoisonError::into_inner));
        let mut text = String::new();
        // Writing to a string fails only if a metric's own encoding does.
        let _ = encode(&mut text, &registry);
        text
    }
}

impl Observer for Telemetry {
    fn estimated(&self, reserved: u64, used: u64) {
        if reserved > 0 {
            // Use one histogram per direction, because OpenMetrics does not allow negative observations in a sum.
            let way = if reserved < used { &self.under } else { &self.over };
            way.observe(reserved.abs_diff(used) as f64 / reserved as f64);
        }
    }

    fn used_by(&self, each: &str, who: &str, used: Claim) {
        let requests = used.amount(Unit::Requests);
        let tokens = used.amount(Unit::Tokens);
        self.callers.record(each, who, CallerUsage { requests, tokens, refused: 0 });
    }

    fn refused_to(&self, each: &str, who: &str) {
        self.callers.record(each, who, CallerUsage { refused: 1, ..CallerUsage::default() });
    }

    fn unreported(&self, why: &'static str) {
        self.unreported.get_or_create(&labels(&[("reason", why)])).inc();
    }
}

/// The labels of `upstream_responses`. A struct is cheaper to build than `Labels`, and every response needs one.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResponseLabels {
    deployment: String,
    outcome: &'static str,
}

type Labels = Vec<(String, String)>;
type Seconds = Family<Labels, Gauge<f64, AtomicU64>>;

fn rejected_files(registry: &mut Registry, states: &ReloadStates) {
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

fn failing_credentials(registry: &mut Registry, states: &ReloadStates) {
    let failing: Gauge = Gauge::default();
    failing.set(states.rejections().len() as i64);
    registry.register("credentials_failing", "Upstream identities whose latest credential refresh failed", failing);
}

fn labels(pairs: &[(&str, &str)]) -> Labels {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn gauges(registry: &mut Registry, name: &str, help: &str) -> Family<Labels, Gauge> {
    let family = Family::<Labels, Gauge>::default();
    registry.register(name, help, family.clone());
    family
}

fn counters(registry: &mut Registry, name: &str, help: &str) -> Family<Labels, Counter> {
    let family = Family::<Labels, Counter>::default();
    registry.register(name, help, family.clone());
    family
}

fn gauge_value(units: u64) -> i64 {
    i64::try_from(units).unwrap_or(i64::MAX)
}

fn limits(registry: &mut Registry, status: &Status) -> Family<Labels, Counter> {
    let limit = gauges(
        registry,
        "limit",
        "Units (tokens or requests) allowed per window for all pods. For a sliding window, per slice. For a \
         bucket, the most available at once",
    );
    let used = gauges(
        registry,
        "used",
        "Units reserved and not refunded in the current window by all pods, as far as this pod knows",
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
            unreachable.get_or_create(&set).set(gauge_value(standing.margin_unreachable));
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

fn traffic(registry: &mut Registry, traffic: &[Traffic]) {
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
fn callers(registry: &mut Registry, callers: &[CallersStatus]) {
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
fn upstream_limits(registry: &mut Registry, learned: &BTreeMap<String, Vec<LearnedLimit>>) {
    let limit =
        gauges(registry, "upstream_limit", "Units per minute that the upstream allows, as reported in its responses");
    let others = gauges(
        registry,
        "upstream_used_by_others",
        "Units per minute of the upstream's limit used by clients outside this fleet",
    );
    for (name, learned) in learned.iter().flat_map(|(name, all)| all.iter().map(move |learned| (name, learned))) {
        let set = labels(&[("deployment", name), ("unit", &learned.unit)]);
        limit.get_or_create(&set).set(gauge_value(learned.limit));
        others.get_or_create(&set).set(gauge_value(learned.used_by_others));
    }
}

fn classes(registry: &mut Registry, limits: &[(String, Vec<Class>)]) {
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

fn peers(registry: &mut Registry, status: &Status) {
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
        count
            .get_or_create(&labels(&[("reachable", if reachable { "true" } else { "false" })]))
            .set(gauge_value(among as u64));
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
    for block in &status.blocked {
        blocked.get_or_create(&labels(&[("replica", &block.who)])).set(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_errors_are_split_by_direction() {
        let telemetry = Telemetry::new();
        telemetry.estimated(100, 75);
        telemetry.estimated(100, 100);
        telemetry.estimated(100, 400);
        telemetry.estimated(0, 5);
        let limiter = crate::Limiter::builder().build().unwrap();
        let text = telemetry.render(&limiter.status(), &BTreeMap::new(), &BTreeMap::new());
        for line in [
            r#"quotum_estimate_error_sum{way="over"} 0.25"#,
            r#"quotum_estimate_error_bucket{le="0.0",way="over"} 1"#,
            r#"quotum_estimate_error_count{way="over"} 2"#,
            r#"quotum_estimate_error_sum{way="under"} 3.0"#,
            r#"quotum_estimate_error_count{way="under"} 1"#,
        ] {
            assert!(text.contains(line), "{line} in {text}");
        }
        assert!(!text.contains(r#"le="-"#), "{text}");
    }
}
