//! A pod's Prometheus metrics and status.
//!
//! Invariant: labels contain only ids, addresses and reasons, never credentials or prompt text.

mod admission;
mod budgets;
mod callers;
mod classes;
mod classic;
mod dry_run;
mod gossip;
mod history;
mod issuers;
mod learned;
mod log_output;
mod notices;
mod process;
mod recent;
mod reloads;
mod requests;
mod scraped;
mod sites;
mod slots;
mod status;
pub(crate) mod takeovers;
mod upstreams;
mod usage_log;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

#[cfg(feature = "server")]
pub(crate) use self::budgets::length_name;
#[cfg(feature = "commands")]
pub(crate) use self::budgets::window_name;
pub use self::budgets::{AccountUsage, Adjusted, BudgetReport, CallerFill, LimitUsage};
pub use self::callers::{BusyCallers, CallerStatus, CallerUsage, CallersStatus};
pub use self::classes::{Class, ClassQuota};
pub use self::classic::classic;
pub use self::dry_run::{DryRun, WouldRefuse, WouldRefuseCaller};
pub use self::gossip::{Fallback, Gossip};
pub use self::history::{History, Hour};
pub use self::issuers::{IssuerState, IssuerStatus, Issuers};
pub use self::learned::LearnedLimit;
#[doc(hidden)]
pub use self::log_output::LogOutput;
pub(crate) use self::notices::Notices;
pub use self::notices::{FailingLookup, HeldCaller, UnmeteredOperation};
pub use self::recent::RecentTraffic;
pub use self::reloads::{ReloadState, ReloadStates};
pub use self::requests::{CLIENT_LEFT, RecordMetrics, RequestMetrics, Series};
pub use self::scraped::Traffic;
use self::scraped::{
    Labels, Seconds, below_limit, budget_share, callers, classes, counters, failing_credentials, gauges, labels,
    limits, peers, rejected_files, silent_peers, traffic, upstream_limits,
};
pub use self::sites::{Site, SiteProblem};
pub use self::slots::{CallerSlotUsage, SlotUsage};
pub use self::status::*;
pub use self::upstreams::{FailingUpstream, FailingUpstreams, UpstreamOutcome};
use crate::layer::Observer;
use crate::limiter::silent_peers::SilentPeer;
use crate::poison::IgnorePoison;
use crate::{Claim, SlotStatus, Status, Unit};

/// The start of the names of all metrics that have the label `team`.
pub(crate) const TEAM_METRICS: &str = "quotum_team_";

/// The latency of one in this many decisions is recorded.
const DECISION_SAMPLE: u64 = 4;

/// Number of latency samples retained.
const DECISIONS: usize = 4_096;

/// The metrics that a pod records itself. The others are read from the limiter at scrape time.
#[derive(Debug)]
pub struct Telemetry {
    requests: RequestMetrics,
    waits: Histogram,
    estimate_errors: Family<Labels, Histogram, fn() -> Histogram>,
    /// The two series of `estimate_errors`, cached: reservations larger than the actual usage, and smaller.
    over: Histogram,
    under: Histogram,
    unreported: Family<Labels, Counter>,
    nearly_spent: Family<Labels, Counter>,
    missing_labels: Family<Labels, Counter>,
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
    sites: Mutex<Vec<Site>>,
    failing: FailingUpstreams,
    rejecting: FailingUpstreams,
    pub(crate) unmetered: Notices,
    #[cfg_attr(not(feature = "pod"), allow(dead_code, reason = "only a pod serves its status"))]
    pub(crate) failing_lookups: std::sync::Arc<Notices>,
    pub(crate) held_by_bounds: Notices,
    callers: BusyCallers,
    issuers: Issuers,
    dry_run: DryRun,
    classes: Mutex<Vec<(String, Vec<Class>)>>,
    learned: Mutex<BTreeMap<String, Vec<LearnedLimit>>>,
    budgets: Mutex<(Vec<AccountUsage>, Vec<CallerFill>)>,
    slots: Mutex<Vec<SlotStatus>>,
    unplaced: AtomicU64,
    /// The number of silent pods whose share is reclaimed.
    pub(crate) reclaimed: Gauge,
    /// 1 while `QUOTUM_DRY_RUN` is set.
    pub(crate) is_dry_run: Gauge,
    pub(crate) takeovers: Mutex<takeovers::Takeovers>,
    pub(crate) usage_log: Mutex<crate::UsageLogStatus>,
    pub(crate) silent_peers: Mutex<Vec<SilentPeer>>,
    pub(crate) below_limit: Mutex<BTreeMap<String, u64>>,
    history: History,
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

        let series = |way| estimate_errors.get_or_create(&labels(&[("way", way)])).clone();
        let over = series("over");
        let under = series("under");

        Self {
            requests: RequestMetrics::default(),
            waits: Histogram::new([
                0.001, 0.002, 0.005, 0.010, 0.015, 0.020, 0.050, 0.100, 0.500, 1.0, 5.0, 10.0, 30.0, 60.0,
            ]),
            estimate_errors,
            over,
            under,
            unreported: Family::default(),
            nearly_spent: Family::default(),
            missing_labels: Family::default(),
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
            sites: Mutex::default(),
            failing: FailingUpstreams::default(),
            rejecting: FailingUpstreams::default(),
            unmetered: Notices::default(),
            failing_lookups: Default::default(),
            held_by_bounds: Notices::default(),
            callers: BusyCallers::default(),
            issuers: Issuers::default(),
            dry_run: DryRun::default(),
            classes: Mutex::default(),
            learned: Mutex::default(),
            budgets: Mutex::default(),
            slots: Mutex::default(),
            unplaced: AtomicU64::new(0),
            reclaimed: Gauge::default(),
            is_dry_run: Gauge::default(),
            takeovers: Mutex::default(),
            usage_log: Mutex::default(),
            silent_peers: Mutex::default(),
            below_limit: Mutex::default(),
            history: History::default(),
        }
    }
}

impl Telemetry {
    /// Creates telemetry with all counters at zero.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the metrics of client requests.
    pub fn requests(&self) -> &RequestMetrics {
        &self.requests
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
        *self.traffic.lock().ignore_poison() = traffic;
    }

    /// Sets the total number of hits that Envoy refunded but that matched no charge on any pod.
    pub fn unplaced(&self, hits: u64) {
        self.unplaced.store(hits, Ordering::Relaxed);
    }

    /// Sets whether peer discovery through the Kubernetes API is failing, so that a fallback is in use. The metric is
    /// absent until this is called, as in a pod that runs alone.
    pub fn set_discovery_fallback(&self, fallback: bool) {
        *self.fallback.lock().ignore_poison() = Some(fallback);
    }

    /// Sets the sites of a fleet with several DNS names.
    pub fn set_sites(&self, sites: Vec<Site>) {
        *self.sites.lock().ignore_poison() = sites;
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

    /// Counts a request sent to an upstream. docs/metrics.md lists the values of `outcome`.
    pub fn answered(&self, deployment: &str, outcome: &'static str) {
        self.response_counter(deployment, outcome).inc();
        if ![UpstreamOutcome::Ok.name(), UpstreamOutcome::ClientError.name()].contains(&outcome) {
            self.requests.count_upstream_error(deployment);
        }
    }

    /// Returns the counter that [`Telemetry::answered`] increments, so that hot paths can cache it.
    pub(crate) fn response_counter(&self, deployment: &str, outcome: &'static str) -> Counter {
        self.answered.get_or_create(&ResponseLabels { deployment: deployment.to_owned(), outcome }).clone()
    }

    /// Returns the upstreams that are currently failing.
    pub fn failing(&self) -> &FailingUpstreams {
        &self.failing
    }

    /// Returns the upstreams that have rejected all their recent requests as invalid.
    pub fn rejecting(&self) -> &FailingUpstreams {
        &self.rejecting
    }

    /// Sets the state of each limit's caller classes, by limit id.
    pub fn set_classes(&self, classes: Vec<(String, Vec<Class>)>) {
        *self.classes.lock().ignore_poison() = classes;
    }

    /// Sets the learned upstream limits, by limit id.
    pub fn learned(&self, learned: BTreeMap<String, Vec<LearnedLimit>>) {
        *self.learned.lock().ignore_poison() = learned;
    }

    /// Sets the usage of deployments' budgets, and how many callers each long limit tracks.
    pub fn set_budgets(&self, budgets: Vec<AccountUsage>, fills: Vec<CallerFill>) {
        *self.budgets.lock().ignore_poison() = (budgets, fills);
    }

    /// Sets the state of the limits on requests in flight.
    pub fn set_slots(&self, slots: Vec<SlotStatus>) {
        *self.slots.lock().ignore_poison() = slots;
    }

    /// Returns the usage statistics for per-caller limits.
    pub fn callers(&self) -> &BusyCallers {
        &self.callers
    }

    /// Returns the state of the JWT issuers.
    pub fn issuers(&self) -> &Issuers {
        &self.issuers
    }

    /// Returns the counts of requests that limits in `observe` mode would have rejected.
    pub fn dry_run(&self) -> &DryRun {
        &self.dry_run
    }

    /// Returns how much of each limit was used in the last hour.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Returns the p50 and p99 of decision latency in nanoseconds, and the number of samples.
    pub fn decisions(&self) -> Decisions {
        let mut ns = self.decision_ns.lock().ignore_poison().clone();
        ns.sort_unstable();

        let percentile = |percent: usize| ns.get(ns.len() * percent / 100).copied().unwrap_or(0);
        Decisions { p50: percentile(50), p99: percentile(99), samples: ns.len() }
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
        self.requests.register(&mut registry);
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
        registry.register("caller_budget_warnings", "Callers that passed 80% of a budget", self.nearly_spent.clone());
        registry.register("missing_labels", "Requests that lacked the label of a rule", self.missing_labels.clone());
        registry.register("config_reloads", "Configuration reloads, by result", self.reloads.clone());

        rejected_files(&mut registry, &self.reload_states);
        failing_credentials(&mut registry, &self.credential_states);
        self.issuers.register(&mut registry);

        let help = "Connections over max_connections and requests with oversized headers, rejected before any limit was \
             checked";
        registry.register("callers_turned_away", help, self.turned_away.clone());
        let help = "Requests whose caller identity header was ignored because they lacked a gateway credential";
        registry.register("caller_names_ignored", help, self.ignored_names.clone());
        let help =
            "Times a request missed the send deadline of its reservation, which then moved to the current window";
        registry.register("late_requests", help, self.late.clone());
        let help = "Requests sent to an upstream, by outcome";
        registry.register("upstream_responses", help, self.answered.clone());

        let refused = limits(&mut registry, status);
        for ((deployment, reason), count) in self.refused.lock().ignore_poison().iter() {
            refused.get_or_create(&labels(&[("deployment", deployment), ("reason", reason)])).inc_by(*count);
        }
        slots::register(&mut registry, &self.slots.lock().ignore_poison(), &refused);

        let paused = Seconds::default();
        registry.register(
            "upstream_paused_seconds",
            "Time left in a pause that the upstream requested",
            paused.clone(),
        );
        for (limit, left) in pauses {
            paused.get_or_create(&labels(&[("deployment", limit)])).set(left.as_secs_f64());
        }

        upstream_limits(&mut registry, &self.learned.lock().ignore_poison());
        callers(&mut registry, &self.callers.list());
        self.dry_run.register(&mut registry, status);
        registry.register(
            "dry_run",
            "1 while QUOTUM_DRY_RUN is set, so that no limit rejects a request",
            self.is_dry_run.clone(),
        );
        classes(&mut registry, &self.classes.lock().ignore_poison());
        let (budgets, fills) = self.budgets.lock().ignore_poison().clone();
        budgets::register(&mut registry, &budgets, &fills);

        let unplaced: Counter = Counter::default();
        unplaced.inc_by(self.unplaced.load(Ordering::Relaxed));
        registry.register(
            "refunds_unplaced",
            "Hits that Envoy refunded but that matched no charge on any pod",
            unplaced,
        );

        process::register(&mut registry, status);
        peers(&mut registry, status);
        budget_share(&mut registry, status);
        below_limit(&mut registry, status, &self.below_limit.lock().ignore_poison());
        silent_peers(&mut registry, status, &self.silent_peers.lock().ignore_poison());

        let dropped: Counter = Counter::default();
        dropped.inc_by(LogOutput::dropped());
        registry.register("log_lines_dropped", "Log lines lost because standard error could not be written", dropped);

        let help = "Silent pods whose share of the limits this pod has taken over";
        registry.register("pods_reclaimed", help, self.reclaimed.clone());
        self.takeovers.lock().ignore_poison().register(&mut registry, status);
        usage_log::register(&mut registry, &self.usage_log.lock().ignore_poison());

        if let Some(fallback) = *self.fallback.lock().ignore_poison() {
            let help = "1 while the Kubernetes API is unavailable and peers are discovered through DNS only";
            let gauge: Gauge = Gauge::default();
            gauge.set(i64::from(fallback));
            registry.register("discovery_fallback", help, gauge);
        }

        let listed = gauges(&mut registry, "discovery_name_pods", "Pods that each of several DNS names lists");
        for site in self.sites.lock().ignore_poison().iter() {
            listed.get_or_create(&labels(&[("name", &site.name)])).set(site.listed as i64);
        }

        let frames =
            counters(&mut registry, "frames_rejected", "Gossip datagrams dropped without being processed, by reason");
        for (reason, count) in rejected {
            frames.get_or_create(&labels(&[("reason", reason)])).inc_by(*count);
        }
        traffic(&mut registry, &self.traffic.lock().ignore_poison());

        let mut text = String::new();
        // Writing to a string fails only if a metric's own encoding does.
        let _ = encode(&mut text, &registry);
        text
    }
}

impl Telemetry {
    /// Counts a request that lacks a label of one of the callers file's rules.
    pub fn count_missing_label(&self, label: &str) {
        self.missing_labels.get_or_create(&labels(&[("label", label)])).inc();
    }

    /// Counts callers of one kind that have nearly spent a budget. Zero creates the series.
    pub(crate) fn count_nearly_spent(&self, each: &str, callers: u64) {
        self.nearly_spent.get_or_create(&labels(&[("each", each)])).inc_by(callers);
    }
}

impl Observer for Telemetry {
    fn unmetered(&self, deployment: &str, path: &str) {
        self.unmetered.record([deployment, path]);
    }

    fn held_by_bounds(&self, each: &str, who: &str) {
        self.held_by_bounds.record([each, who]);
    }

    fn would_wait_in_vain(&self, each: &str, who: &str, quota: crate::Quota) {
        self.dry_run.count_caller(each, who, &DryRun::of(Some(quota)));
    }

    fn nearly_spent(&self, each: &str, _: &str) {
        self.count_nearly_spent(each, 1);
    }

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
        self.callers.record(each, who, CallerUsage { requests, tokens, ..CallerUsage::default() });
    }

    fn refused_to(&self, each: &str, who: &str) {
        self.callers.record(each, who, CallerUsage { refused: 1, ..CallerUsage::default() });
    }

    fn refused_by_any(&self, each: &str, who: &str) {
        self.callers.record(each, who, CallerUsage { refused_any: 1, ..CallerUsage::default() });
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
