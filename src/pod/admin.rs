//! The admin endpoints: health probes, status, metrics, the admin page and `POST /forget`.
//!
//! Invariant: any client that reaches the port may read, but only operators may change state or see callers.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use axum::routing::{get, post};
use serde_json::{Value, json};

use super::operator;
use super::preset::Choices;
use super::replaced;
use super::settings;
use super::sites::sites;
use crate::cluster::{Cluster, ClusterStats};
use crate::layer::parts::refusal;
use crate::ledger::BlockedKind;
use crate::membership::listing::by_cause;
use crate::membership::unusable::{Kind, Reason};
use crate::poison::IgnorePoison;
use crate::quota::{Timestamp, split_name};
use crate::telemetry::{
    self, AccountUsage, Class, DryRun, FailingUpstream, FailingUpstreams, HeldCaller, History, LearnedLimit, PodStatus,
    Telemetry, Traffic, UnmeteredOperation,
};
use crate::{Handle, Limiter, Status};

/// Maximum body size of `POST /forget`.
const MAX_BODY: usize = 4 << 10;

/// Content types of the two metrics formats.
pub(crate) const OPENMETRICS_TEXT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
pub(crate) const CLASSIC_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Interval at which usage is sampled for the admin page's chart.
const HISTORY_INTERVAL: Duration = Duration::from_secs(5);

/// The admin page. Its styles and scripts are inlined, so that it is a single response.
const PAGE: &str = concat!(
    include_str!("page/head.html"),
    "<style>\n",
    include_str!("page/style.css"),
    "</style>\n",
    include_str!("page/body.html"),
    "<script>\n\"use strict\";\n",
    include_str!("page/format.js"),
    include_str!("page/elements.js"),
    include_str!("page/names.js"),
    include_str!("page/usage.js"),
    include_str!("page/problems.js"),
    include_str!("page/pods.js"),
    include_str!("page/traffic.js"),
    include_str!("page/chart.js"),
    include_str!("page/limits.js"),
    include_str!("page/callers.js"),
    include_str!("page/lookup.js"),
    include_str!("page/main.js"),
    "</script>\n</html>\n",
);

/// The admin page's Content Security Policy: inline styles, scripts and icon, and requests to this pod only.
const PAGE_CSP: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; \
                        img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The interface through which the admin endpoints access a pod.
pub trait AdminPod: Send + Sync {
    /// Returns the limiter for the current configuration.
    fn limiter(&self) -> Limiter;

    /// Returns the pod's cluster membership, or `None` if it runs without peers.
    fn cluster(&self) -> Option<Arc<Cluster>>;

    /// Returns the pod's metrics.
    fn telemetry(&self) -> &Telemetry;

    /// Returns whether the pod is shutting down and should get no more traffic.
    fn is_draining(&self) -> bool {
        false
    }

    /// Returns whether these headers authorize a request that does not come from loopback.
    fn trusts(&self, _headers: &HeaderMap) -> bool {
        false
    }

    /// Returns the file of operators' credentials. If there is one, nothing else authorizes a request.
    fn credentials_file(&self) -> Option<&Path> {
        None
    }

    /// Returns the file of keys that can read the metrics of teams, and do nothing else.
    fn metrics_credentials_file(&self) -> Option<&Path> {
        None
    }

    /// Returns the usage of the deployments' budgets.
    fn budgets(&self) -> Vec<AccountUsage> {
        Vec::new()
    }

    /// Returns whether a deployment is known to have `reserve: bound`.
    fn reserves_bound(&self, _deployment: &str) -> bool {
        false
    }

    /// Returns the values of the settings that a preset covers. The status takes `lost_pods` from the limiter.
    fn choices(&self) -> Choices {
        Choices::default()
    }

    /// Adds the status fields that are specific to this kind of pod.
    fn complete(&self, _status: &mut PodStatus) {}
}

/// Returns the router for a pod's admin endpoints.
pub fn router(pod: Arc<dyn AdminPod>) -> Router {
    routes(pod).fallback(unknown)
}

/// Like [`router`], without a fallback, so that it can be merged with another router.
pub(super) fn routes(pod: Arc<dyn AdminPod>) -> Router {
    Router::new()
        .route("/", get(page))
        .route("/history", get(history))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(show_metrics))
        .route("/status", get(show_status))
        .route("/forget", post(forget))
        .with_state(pod)
}

/// Periodically samples the usage of each limit, for the admin page's chart of the last hour. Never returns.
pub async fn keep_history(pod: Arc<dyn AdminPod>) {
    let mut turns = tokio::time::interval(HISTORY_INTERVAL);
    turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    let mut sampled = Timestamp::ZERO;
    loop {
        turns.tick().await;
        sampled = sample_usage(&pod.limiter(), pod.telemetry().history(), sampled);
    }
}

/// Records the usage that can have changed since the previous call, and returns the time of this one.
fn sample_usage(limiter: &Limiter, history: &History, since: Timestamp) -> Timestamp {
    let (samples, now) = limiter.with_ledger(|ledger, now| (ledger.usage_samples(since, now), now));
    for sample in samples {
        let allowed = sample.quota.slices().max_spendable();
        history.record(sample.at.unix_ms(), &sample.limit, sample.quota.to_string(), sample.used, allowed);
    }
    now
}

/// Returns why the pod is not ready for traffic, or `None` if it is ready.
pub fn unready(pod: &dyn AdminPod) -> Option<&'static str> {
    let status = health(pod);
    if pod.is_draining() || status.leaving {
        Some("shutting down")
    } else if !status.ready && pod.limiter().with_ledger(|ledger, _| ledger.fleet().clocks.is_outvoted) {
        Some("its clock differs from those of most other pods")
    } else if !status.ready {
        Some("waiting for the first exchange with the other pods")
    } else {
        None
    }
}

/// Adds the long windows that are closed or cannot be spent in full, with one problem for each cause. An amount that no
/// reachable pod holds is also shown at its quota.
fn add_unusable(shown: &mut PodStatus, limiter: &Limiter) {
    let now = limiter.now();
    let closed = limiter.with_ledger(|ledger, now| ledger.closed_limits(now));
    if let Some((first, others)) = closed.split_first() {
        shown.closed.push((&first.describe_with(others)).into());
    }

    // No link to a replaced pod can be restored, so its part is lost like that of a pod that has restarted.
    let mut unusable = limiter.with_ledger(|ledger, now| ledger.unusable(now));
    let is_replaced = |name: &str| shown.peers.iter().any(|peer| peer.node == name && peer.replaced_by.is_some());
    for found in &mut unusable {
        if matches!(&found.cause, Reason::Unreachable { pod, takes_over: false } if is_replaced(pod)) {
            found.cause = Reason::Keep;
        }
    }

    let open = unusable.iter().filter(|found| !closed.iter().any(|closed| closed.limit == found.limit));
    for group in by_cause(open.cloned(), |found| (found.kind, found.cause.clone())) {
        shown.unusable.push((&group[0].describe_with(&group[1..], now)).into());
    }

    for found in unusable.iter().filter(|found| found.kind == Kind::Missing) {
        let limits = shown.limits.iter_mut().filter(|limit| *limit.limit_id == *found.limit);
        for quota in limits.flat_map(|limit| &mut limit.quotas) {
            if quota.quota == found.quota.to_string() {
                quota.unusable = Some(found.amount.min(quota.remaining));
            }
        }
    }
}

/// Returns the pod's status, as `/status` shows it.
pub fn status(pod: &dyn AdminPod) -> PodStatus {
    let limiter = pod.limiter();
    let mut status = limiter.status();
    let mut reclaimed = limiter.with_ledger(|ledger, _| ledger.reclaimed());
    let replaced = replaced::explain(&limiter, &mut status, &mut reclaimed);

    let mut shown = PodStatus::from(&status);
    for peer in &mut shown.peers {
        peer.replaced_by = replaced.iter().find(|old| old.replica == peer.replica).map(|old| old.successor.clone());
    }

    update_dry_run(pod.telemetry(), &limiter);
    shown.dry_run = limiter.is_dry_run();
    shown.would_refuse = pod.telemetry().dry_run().list(&status);
    shown.now_unix_ms = limiter.now().unix_ms();
    shown.reclaimed = reclaimed;

    limiter.with_ledger(|ledger, now| {
        let fleet = ledger.fleet();
        let heard = fleet.roster.peers().filter(|(id, _)| fleet.is_heard_by_peer(*id, now));
        shown.heard_by_peers = heard.map(|(id, _)| id.to_string()).collect();
        let skipped = fleet.roster.skipped().zip(fleet.roster.skipped_names());
        let lost_pods = Vec::from_iter(skipped.filter(|(id, _)| shown.reclaimed.contains(id)).map(|(_, name)| name));
        shown.taken_over = fleet.taken_over.of_lost_pods(&lost_pods).iter().map(Into::into).collect();
        shown.needs_third_pod = fleet.roster.needs_third_pod();
        shown.lost_pods = settings::name_of(&fleet.roster.lost_pods(), &settings::LOST_PODS);
        shown.first_window = settings::name_of(&fleet.roster.first_window(), &settings::FIRST_WINDOW);
        shown.on_silence = settings::name_of(&fleet.roster.on_silence(), &settings::ON_SILENCE);
        shown.takes_over = fleet.roster.allows_takeover();
    });

    let preset = limiter.preset().unwrap_or_default();
    let lost_pods = Some(limiter.with_ledger(|ledger, _| ledger.fleet().roster.lost_pods()));
    shown.preset = preset.name().to_owned();
    shown.preset_exceptions = Choices { lost_pods, ..pod.choices() }.exceptions(preset);

    add_unusable(&mut shown, &limiter);
    shown.sites = sites(&limiter, &status);
    shown.ready &= !pod.is_draining();
    shown.leaving |= pod.is_draining();
    shown.add_slots(&limiter.slot_limits());
    complete_limits(&mut shown.limits, &limiter, pod);

    if let Some(cluster) = pod.cluster() {
        shown.discovery_fallback = cluster.fallback().map(Into::into);
        shown.gossip = Some(cluster.stats().into());
    }

    shown.config_refused = pod.telemetry().reload_states().summary();
    shown.credentials_failing = pod.telemetry().credential_states().summary();
    shown.issuers = pod.telemetry().issuers().list();
    shown.usage_log = limiter.usage_log();
    shown.upstreams = of_configured_deployments(pod.telemetry().failing(), &limiter);
    shown.rejecting_upstreams = of_configured_deployments(pod.telemetry().rejecting(), &limiter);
    shown.failing_lookups =
        pod.telemetry().failing_lookups.list(|[host, why], _| telemetry::FailingLookup { host, why });
    shown.unmetered = pod.telemetry().unmetered.list(|[deployment, path], responses| UnmeteredOperation {
        deployment,
        path,
        responses,
    });
    shown.held_by_bounds =
        pod.telemetry().held_by_bounds.list(|[each, who], requests| HeldCaller { each, who, requests });

    shown.traffic = pod.telemetry().requests().recent();
    shown.callers = pod.telemetry().callers().list();
    shown.budgets = pod.budgets();
    let long = limiter.long_windows().filter(|long| !long.limits.is_empty());
    shown.counted_since_unix_ms = long.map(|long| long.counted_since.unix_ms());
    shown.decision_ns = Some(pod.telemetry().decisions());

    pod.complete(&mut shown);

    for kind in &mut shown.caller_slots {
        kind.observed |= shown.dry_run;
    }
    shown
}

/// Records whether this is a dry run, and the rejections that the limiter has overridden in it.
fn update_dry_run(telemetry: &Telemetry, limiter: &Limiter) {
    telemetry.is_dry_run.set(limiter.is_dry_run().into());

    for ((name, quota), requests) in limiter.take_overridden() {
        let (each, is_budget) = split_name(&name);
        let unit = if is_budget { "usd" } else { quota.unit().name() };
        telemetry.dry_run().count_unnamed(each, &DryRun::name(unit, quota), requests);
    }
}

/// Returns the upstreams whose deployments still exist. Correcting a URL replaces a deployment that has no `id`, so no
/// success would ever end the report of the old one.
fn of_configured_deployments(upstreams: &FailingUpstreams, limiter: &Limiter) -> Vec<FailingUpstream> {
    let mut upstreams = upstreams.list();
    upstreams.retain(|upstream| limiter.handle(&upstream.deployment).is_ok());
    upstreams
}

/// Adds the fields of each limit that the ledger's status does not have.
fn complete_limits(limits: &mut [telemetry::Limit], limiter: &Limiter, pod: &dyn AdminPod) {
    let pauses = pauses(limiter);
    let deployments_by_limit = deployments_by_limit(limiter);
    let mut learned = LearnedLimit::all(limiter, deployments_by_limit.keys().copied());

    for limit in limits {
        let all = deployments_by_limit.get(limit.limit_id.as_str());
        limit.deployments = all.map(|all| all.iter().map(|handle| handle.deployment().to_owned()).collect());
        limit.upstream_paused_ms = pauses.get(&limit.limit_id).map(|left| telemetry::ms(*left));
        limit.underused_percent = limiter.with_ledger(|ledger, now| ledger.underused_percent(&limit.limit_id, now));
        limit.excess = super::excess::of(limiter, limit, |id| pod.reserves_bound(id));
        // A list in `deployments_by_limit` is never empty.
        limit.unexpected_429s = all.and_then(|all| all[0].rejections().unexpected(limiter.now()));
        limit.learned = learned.remove(&limit.limit_id).unwrap_or_default();
        limit.classes = all.map_or_else(Vec::new, |all| classes(limiter, all[0]));
    }
}

/// Returns the pod's metrics as OpenMetrics text.
pub fn metrics(pod: &dyn AdminPod) -> String {
    let limiter = pod.limiter();
    let telemetry = pod.telemetry();
    let cluster = pod.cluster();

    if let Some(cluster) = &cluster {
        telemetry.set_discovery_fallback(cluster.fallback().is_some());
    }
    let long_limits = limiter.long_windows().map(|long| long.limits).unwrap_or_default();
    telemetry.set_budgets(pod.budgets(), long_limits.iter().map(Into::into).collect());
    *telemetry.usage_log.lock().ignore_poison() = limiter.usage_log().unwrap_or_default();
    *telemetry.silent_peers.lock().ignore_poison() = limiter.silent_peers();
    *telemetry.below_limit.lock().ignore_poison() = limiter.rejected_below_limit();

    update_dry_run(telemetry, &limiter);
    telemetry.set_slots(limiter.slot_limits());
    telemetry.unplaced(limiter.unplaced());
    telemetry.learned(LearnedLimit::all(&limiter, deployments_by_limit(&limiter).into_keys()));
    let shared =
        deployments_by_limit(&limiter).into_iter().map(|(limit, all)| (limit.to_owned(), classes(&limiter, all[0])));
    telemetry.set_classes(shared.filter(|(_, classes)| !classes.is_empty()).collect());

    let stats = cluster.map(|cluster| cluster.stats());
    telemetry.set_gossip_traffic(stats.as_ref().map(traffic).unwrap_or_default());
    let rejected = stats.map(|stats| stats.frames_rejected).unwrap_or_default();

    let mut status = limiter.status();
    let mut reclaimed = limiter.with_ledger(|ledger, _| ledger.reclaimed());
    // The status reports no problem for a replaced pod that holds nothing, so it must not raise an alert either.
    for old in replaced::explain(&limiter, &mut status, &mut reclaimed).iter().filter(|old| !old.holds_quota) {
        status.peers.retain(|peer| peer.id.to_string() != old.replica);
    }
    // A pod whose share is reclaimed must not raise the alert that it blocks the others.
    status.blocked.retain(|block| !reclaimed.contains(&block.who) || block.kind == BlockedKind::NoBudgetShare);
    telemetry.reclaimed.set(reclaimed.len() as i64);
    *telemetry.takeovers.lock().ignore_poison() = takeovers(&limiter);
    telemetry.set_sites(sites(&limiter, &status));

    telemetry.render(&status, &pauses(&limiter), &rejected)
}

fn takeovers(limiter: &Limiter) -> telemetry::takeovers::Takeovers {
    limiter.with_ledger(|ledger, _| {
        let fleet = ledger.fleet();
        let totals = fleet.taken_over.all().map(|(subject, amounts)| (subject.clone(), amounts.total));
        telemetry::takeovers::Takeovers { totals: totals.collect(), mutual: fleet.roster.mutual_takeovers() }
    })
}

/// Returns the status without its limits, so that the cost of a health probe does not grow with their number.
fn health(pod: &dyn AdminPod) -> Status {
    pod.limiter().with_ledger(|ledger, now| ledger.status_without_limits(now))
}

/// Returns the remaining upstream pause of each limit that has one, by limit id.
fn pauses(limiter: &Limiter) -> BTreeMap<String, Duration> {
    let now = limiter.now();
    let paused = limiter.deployments().filter_map(|id| {
        let handle = limiter.get(id).ok()?;
        Some((limit_of(handle).to_owned(), handle.paused_until()?.since(now)))
    });
    paused.collect()
}

/// Returns the deployments that share each limit, by limit id.
fn deployments_by_limit(limiter: &Limiter) -> BTreeMap<&str, Vec<&Handle>> {
    let mut deployments_by_limit = BTreeMap::<&str, Vec<&Handle>>::new();
    for handle in limiter.deployments().filter_map(|id| limiter.get(id).ok()) {
        deployments_by_limit.entry(limit_of(handle)).or_default().push(handle);
    }
    deployments_by_limit
}

/// Returns the caller classes of a deployment's limit, with their usage and shares.
fn classes(limiter: &Limiter, deployment: &Handle) -> Vec<Class> {
    let mut classes: Vec<Class> = limiter.classes(deployment.deployment()).iter().map(Class::from).collect();
    for class in &mut classes {
        let guaranteed = limiter.guaranteed(deployment.deployment(), &class.name);
        for (quota, guaranteed) in class.quotas.iter_mut().zip(guaranteed) {
            quota.guaranteed = guaranteed;
        }
    }
    classes
}

fn limit_of(handle: &Handle) -> &str {
    handle.policy().limit_id.as_deref().unwrap_or(handle.deployment())
}

async fn livez(State(pod): State<Arc<dyn AdminPod>>) -> Response<Body> {
    match health(&*pod).stuck() {
        None => text(StatusCode::OK, "text/plain", "alive\n".into()),
        Some(why) => text(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{why}\n")),
    }
}

async fn readyz(State(pod): State<Arc<dyn AdminPod>>) -> Response<Body> {
    match unready(&*pod) {
        None => text(StatusCode::OK, "text/plain", "ready\n".into()),
        Some(why) => text(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{why}\n")),
    }
}

async fn show_metrics(State(pod): State<Arc<dyn AdminPod>>, request: Request) -> Response<Body> {
    let metrics = metrics_for(&*pod, &request);
    if accepts_openmetrics(request.headers()) {
        return text(StatusCode::OK, OPENMETRICS_TEXT, metrics);
    }
    text(StatusCode::OK, CLASSIC_TEXT, telemetry::classic(&metrics))
}

/// Returns the metrics that a scraper may see. Those of teams need an operator, or a key for metrics.
pub(crate) fn metrics_for(pod: &dyn AdminPod, request: &Request) -> String {
    let all = metrics(pod);
    let has_key = pod.metrics_credentials_file().is_some_and(|path| operator::has_credential(path, request.headers()));
    if has_key || is_trusted(pod, request) {
        return all;
    }

    let public: String = all.split_inclusive('\n').filter(|line| !line.starts_with(telemetry::TEAM_METRICS)).collect();
    if public.len() < all.len() {
        operator::log_withheld_metrics(pod.metrics_credentials_file());
    }
    public
}

/// Returns whether a scraper accepts OpenMetrics instead of Prometheus' classic text format.
pub(crate) fn accepts_openmetrics(headers: &HeaderMap) -> bool {
    let mut accept = headers.get_all(header::ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
    accept.any(|accept| accept.contains("application/openmetrics-text"))
}

/// Returns the gossip traffic counters, split into direct messages and chitchat (membership) messages.
fn traffic(stats: &ClusterStats) -> Vec<Traffic> {
    let chitchat = Traffic {
        way: "chitchat",
        sent: stats.chitchat_frames_sent,
        sent_bytes: stats.chitchat_bytes_sent,
        received: stats.chitchat_frames_received,
        received_bytes: stats.chitchat_bytes_received,
    };
    let direct = Traffic {
        way: "direct",
        sent: stats.frames_sent - chitchat.sent,
        sent_bytes: stats.bytes_sent - chitchat.sent_bytes,
        received: stats.frames_received - chitchat.received,
        received_bytes: stats.bytes_received - chitchat.received_bytes,
    };
    vec![direct, chitchat]
}

async fn show_status(State(pod): State<Arc<dyn AdminPod>>, request: Request) -> Response<Body> {
    let mut status = status(&*pod);
    if !is_trusted(&*pod, &request) {
        // Untrusted clients see the totals for each kind of caller, but not the names of individual callers.
        for kind in &mut status.callers {
            kind.busiest.clear();
        }
        for limit in &mut status.would_refuse {
            limit.callers.clear();
        }
        for caller in &mut status.held_by_bounds {
            caller.who = "(hidden)".into();
        }
    }

    let status = serde_json::to_string_pretty(&status).expect("all map keys are strings");
    text(StatusCode::OK, "application/json", status + "\n")
}

/// Returns whether a request is an operator's.
pub(crate) fn is_trusted(pod: &dyn AdminPod, request: &Request) -> bool {
    match pod.credentials_file() {
        Some(path) => operator::has_credential(path, request.headers()),
        None => operator::is_local(request) || pod.trusts(request.headers()),
    }
}

/// Returns the response to a request that is not an operator's.
pub(crate) fn unauthorized(pod: &dyn AdminPod, action: &str) -> Response<Body> {
    let advice = match pod.credentials_file() {
        Some(_) => "Send a credential from this pod's admin credentials file. Commands read it from QUOTUM_ADMIN_KEY",
        None => {
            "Connect from loopback without a proxy in between, or give the pod a file of operators' keys in \
                 QUOTUM_ADMIN_CREDENTIALS_FILE and send one of them"
        }
    };
    refusal::invalid(
        StatusCode::UNAUTHORIZED,
        &format!("Not authorized to {action}. {advice}."),
        None,
        Some("invalid_api_key"),
    )
}

async fn page() -> Response<Body> {
    let mut page = text(StatusCode::OK, "text/html; charset=utf-8", PAGE.to_owned());
    page.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(PAGE_CSP));
    page
}

async fn history(State(pod): State<Arc<dyn AdminPod>>) -> Response<Body> {
    let hours = pod.telemetry().history().hours(pod.limiter().now().unix_ms());
    text(StatusCode::OK, "application/json", serde_json::to_string(&hours).expect("all map keys are strings"))
}

async fn forget(State(pod): State<Arc<dyn AdminPod>>, request: Request) -> Response<Body> {
    if !is_trusted(&*pod, &request) {
        return unauthorized(&*pod, "forget a replica");
    }

    let wrong = || {
        let message = "Send {\"replica\": \"<id or address>\"} as JSON.";
        refusal::invalid(StatusCode::BAD_REQUEST, message, Some("replica"), None)
    };
    let Ok(body) = axum::body::to_bytes(request.into_body(), MAX_BODY).await else { return wrong() };
    let Ok(body) = serde_json::from_slice::<Value>(&body) else { return wrong() };
    let Some(replica) = body["replica"].as_str() else { return wrong() };

    match pod.limiter().forget(replica) {
        Ok(forgotten) => {
            tracing::info!(event = "forgotten", replica = %forgotten, "an operator declared the replica dead");
            text(StatusCode::OK, "application/json", json!({"forgotten": forgotten}).to_string())
        }
        Err(error) => refusal::invalid(StatusCode::NOT_FOUND, &error.to_string(), Some("replica"), None),
    }
}

async fn unknown() -> Response<Body> {
    text(
        StatusCode::NOT_FOUND,
        "text/plain",
        "Not found. The admin endpoints are /, /livez, /readyz, /metrics, /status, /history and POST /forget. \
         `quotum serve` also has /budgets.\n"
            .into(),
    )
}

pub(crate) fn text(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::{Claim, Clock, Quota};

    struct ManualClock(Arc<AtomicU64>);

    impl Clock for ManualClock {
        fn now(&self) -> Timestamp {
            Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
        }
    }

    #[test]
    fn history_has_the_usage_between_a_windows_last_sample_and_its_end() {
        const START: u64 = 1_000 * 60_000;
        // By the second sample, the minute has ended but is still open, and the second has closed.
        for quota in [Quota::tokens(100).per_minute(), Quota::tokens(100).per_second()] {
            let time = Arc::new(AtomicU64::new(START + 55_500));
            let limiter = Limiter::builder().deployment("a", [quota]).clock(ManualClock(time.clone())).build().unwrap();
            let history = History::default();
            let sampled = sample_usage(&limiter, &history, Timestamp::ZERO);

            time.store(START + 56_500, Ordering::Relaxed);
            limiter.handle("a").unwrap().try_acquire(Claim::tokens(98)).unwrap().settle(98);
            time.store(START + 60_500, Ordering::Relaxed);
            limiter.with_ledger(|ledger, now| ledger.close_all_old(now));
            sample_usage(&limiter, &history, sampled);

            assert_eq!(history.hours(START + 60_500)[0].permille[58..], [980, 0], "{quota}");
        }
    }
}
