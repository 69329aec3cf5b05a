//! The admin endpoints: is the pod alive, is it ready, what does it see.
//!
//! Knows how a pod's status is written as JSON and as metrics. Must not know what the pod serves. The invariant it keeps:
//! everybody who reaches the port may read, and only loopback and callers that the pod trusts may change something.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use axum::routing::{get, post};
use serde_json::{Value, json};

use crate::cluster::{Cluster, ClusterStats};
use crate::layer::parts::refusal;
use crate::telemetry::{self, Class, LearnedLimit, PodStatus, Telemetry, Traffic};
use crate::{Handle, Limiter, Status};

/// The largest body of a request to forget a replica.
const MAX_BODY: usize = 4 << 10;

/// The content types of the two formats of metrics.
pub(crate) const OPENMETRICS_TEXT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
pub(crate) const CLASSIC_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// How often it is noted how much is used.
const NOTE_USE: Duration = Duration::from_secs(5);

/// What the page may load: its own styles and scripts, and answers of this pod.
const PAGE_MAY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; \
                        base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A pod, as its admin endpoints see it.
pub trait Shown: Send + Sync {
    /// Returns the limiter with the deployments that are configured now.
    fn limiter(&self) -> Limiter;

    /// Returns the pod's part in a fleet; `None` if it is alone.
    fn cluster(&self) -> Option<Arc<Cluster>>;

    /// Returns what the pod measures itself.
    fn telemetry(&self) -> &Telemetry;

    /// Returns whether the pod ends and should get no more traffic.
    fn is_draining(&self) -> bool {
        false
    }

    /// Returns whether a request with these headers may change something even if it comes from another machine.
    fn trusts(&self, _headers: &HeaderMap) -> bool {
        false
    }

    /// Adds to the status what only this kind of pod knows.
    fn complete(&self, _status: &mut PodStatus) {}
}

/// Returns the endpoints of a pod.
pub fn router(pod: Arc<dyn Shown>) -> Router {
    Router::new()
        .route("/", get(page))
        .route("/history", get(history))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/metrics", get(show_metrics))
        .route("/status", get(show_status))
        .route("/forget", post(forget))
        .fallback(unknown)
        .with_state(pod)
}

/// Notes from time to time how much of each limit is used, for the page's chart of the last hour. Does not return.
pub async fn keep_history(pod: Arc<dyn Shown>) {
    let mut turns = tokio::time::interval(NOTE_USE);
    turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        turns.tick().await;
        let (usage, now) = pod.limiter().with_ledger(|ledger, now| (ledger.in_use(now), now));
        let usage = usage.into_iter();
        let usage = usage.map(|(limit, quota, used, most)| (limit.to_string(), quota.to_string(), used, most));
        pod.telemetry().history().note(now.unix_ms(), usage);
    }
}

/// Returns why the pod should get no traffic; `None` if it may.
pub fn unready(pod: &dyn Shown) -> Option<&'static str> {
    let status = health(pod);
    if pod.is_draining() || status.leaving {
        Some("shutting down")
    } else if !status.ready {
        Some("the first exchange with the other replicas is not done")
    } else {
        None
    }
}

/// Returns the pod's status, as `/status` shows it.
pub fn status(pod: &dyn Shown) -> PodStatus {
    let limiter = pod.limiter();
    let mut shown = PodStatus::from(&limiter.status());
    shown.ready &= !pod.is_draining();
    shown.leaving |= pod.is_draining();
    let pauses = pauses(&limiter);
    let sharers = sharers(&limiter);
    let mut learned = LearnedLimit::all(&limiter, sharers.keys().copied());
    for limit in &mut shown.limits {
        let all = sharers.get(limit.limit_id.as_str());
        limit.deployments = all.map(|all| all.iter().map(|handle| handle.deployment().to_owned()).collect());
        limit.upstream_paused_ms = pauses.get(&limit.limit_id).map(|left| telemetry::ms(*left));
        limit.underused_percent = limiter.with_ledger(|ledger, now| ledger.underused_percent(&limit.limit_id, now));
        limit.learned = learned.remove(&limit.limit_id).unwrap_or_default();
        limit.classes = all.map_or_else(Vec::new, |all| classes(&limiter, all[0]));
    }
    if let Some(cluster) = pod.cluster() {
        shown.discovery_fallback = cluster.fallback().map(Into::into);
        shown.gossip = Some(cluster.stats().into());
    }
    shown.config_refused = pod.telemetry().reload_states().summary();
    shown.credentials_failing = pod.telemetry().credential_states().summary();
    shown.upstreams = pod.telemetry().failing().list();
    shown.callers = pod.telemetry().callers().list();
    shown.decision_ns = Some(pod.telemetry().decisions());
    pod.complete(&mut shown);
    shown
}

/// Returns the pod's metrics as OpenMetrics text.
pub fn metrics(pod: &dyn Shown) -> String {
    let limiter = pod.limiter();
    let telemetry = pod.telemetry();
    let cluster = pod.cluster();
    if let Some(cluster) = &cluster {
        telemetry.fell_back(cluster.fallback().is_some());
    }
    telemetry.unplaced(limiter.unplaced());
    telemetry.learned(LearnedLimit::all(&limiter, sharers(&limiter).into_keys()));
    let shared = sharers(&limiter).into_iter().map(|(limit, all)| (limit.to_owned(), classes(&limiter, all[0])));
    telemetry.shared(shared.filter(|(_, classes)| !classes.is_empty()).collect());
    let stats = cluster.map(|cluster| cluster.stats());
    telemetry.carried(stats.as_ref().map(traffic).unwrap_or_default());
    let rejected = stats.map(|stats| stats.frames_rejected).unwrap_or_default();
    telemetry.render(&limiter.status(), &pauses(&limiter), &rejected)
}

/// Returns the part of the status that probes ask for. It takes no longer where there are many limits.
fn health(pod: &dyn Shown) -> Status {
    pod.limiter().with_ledger(|ledger, now| ledger.status_without_limits(now))
}

/// Returns for how long each limit's upstream still wants no requests; limits without such a pause are not in it.
fn pauses(limiter: &Limiter) -> BTreeMap<String, Duration> {
    let now = limiter.now();
    let paused = limiter.deployments().filter_map(|id| {
        let handle = limiter.get(id).ok()?;
        Some((limit_of(handle).to_owned(), handle.paused_until()?.since(now)))
    });
    paused.collect()
}

/// Returns which deployments share each limit, by its name.
fn sharers(limiter: &Limiter) -> BTreeMap<&str, Vec<&Handle>> {
    let mut sharers = BTreeMap::<&str, Vec<&Handle>>::new();
    for handle in limiter.deployments().filter_map(|id| limiter.get(id).ok()) {
        sharers.entry(limit_of(handle)).or_default().push(handle);
    }
    sharers
}

/// Returns the classes of callers that share the limit of a deployment, and what each has of it.
fn classes(limiter: &Limiter, deployment: &Handle) -> Vec<Class> {
    let mut classes: Vec<Class> = limiter.classes(deployment.deployment()).iter().map(Class::from).collect();
    for class in &mut classes {
        let guaranteed = limiter.guaranteed(deployment.deployment(), &class.name);
        class.quotas.iter_mut().zip(guaranteed).for_each(|(quota, guaranteed)| quota.guaranteed = guaranteed);
    }
    classes
}

fn limit_of(handle: &Handle) -> &str {
    handle.policy().limit_id.as_deref().unwrap_or(handle.deployment())
}

async fn livez(State(pod): State<Arc<dyn Shown>>) -> Response<Body> {
    match health(&*pod).stuck() {
        None => text(StatusCode::OK, "text/plain", "alive\n".into()),
        Some(why) => text(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{why}\n")),
    }
}

async fn readyz(State(pod): State<Arc<dyn Shown>>) -> Response<Body> {
    match unready(&*pod) {
        None => text(StatusCode::OK, "text/plain", "ready\n".into()),
        Some(why) => text(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("{why}\n")),
    }
}

async fn show_metrics(State(pod): State<Arc<dyn Shown>>, headers: HeaderMap) -> Response<Body> {
    let metrics = metrics(&*pod);
    if accepts_openmetrics(&headers) {
        return text(StatusCode::OK, OPENMETRICS_TEXT, metrics);
    }
    text(StatusCode::OK, CLASSIC_TEXT, telemetry::classic(&metrics))
}

/// Returns whether a scraper asks for OpenMetrics instead of Prometheus' older format.
pub(crate) fn accepts_openmetrics(headers: &HeaderMap) -> bool {
    let mut accept = headers.get_all(header::ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
    accept.any(|accept| accept.contains("application/openmetrics-text"))
}

/// Returns what gossip has carried, in each of its two ways.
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

async fn show_status(State(pod): State<Arc<dyn Shown>>, request: Request) -> Response<Body> {
    let mut status = status(&*pod);
    if !is_trusted(&*pod, &request) {
        // Everybody else sees what each kind of callers did, and not who.
        status.callers.iter_mut().for_each(|kind| kind.busiest.clear());
    }
    let status = serde_json::to_string_pretty(&status).expect("it has text keys alone");
    text(StatusCode::OK, "application/json", status + "\n")
}

/// Returns whether a request comes from this machine, or with a credential that the pod accepts.
fn is_trusted(pod: &dyn Shown, request: &Request) -> bool {
    let caller =
        request.extensions().get::<ConnectInfo<SocketAddr>>().map(|ConnectInfo(addr)| addr.ip().to_canonical());
    caller.is_some_and(|ip| ip.is_loopback()) || pod.trusts(request.headers())
}

async fn page() -> Response<Body> {
    let mut page = text(StatusCode::OK, "text/html; charset=utf-8", include_str!("page.html").to_owned());
    page.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(PAGE_MAY));
    page
}

async fn history(State(pod): State<Arc<dyn Shown>>) -> Response<Body> {
    let hours = pod.telemetry().history().hours(pod.limiter().now().unix_ms());
    text(StatusCode::OK, "application/json", serde_json::to_string(&hours).expect("it has text keys alone"))
}

async fn forget(State(pod): State<Arc<dyn Shown>>, request: Request) -> Response<Body> {
    if !is_trusted(&*pod, &request) {
        let message = "Forgetting a replica needs a connection from loopback, or a credential that this pod accepts.";
        return refusal::invalid(StatusCode::UNAUTHORIZED, message, None, Some("invalid_api_key"));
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
            tracing::info!(event = "forgotten", replica = %forgotten, "forgotten by an operator");
            text(StatusCode::OK, "application/json", json!({"forgotten": forgotten}).to_string())
        }
        Err(error) => refusal::invalid(StatusCode::NOT_FOUND, &error.to_string(), Some("replica"), None),
    }
}

async fn unknown() -> Response<Body> {
    text(
        StatusCode::NOT_FOUND,
        "text/plain",
        "there are /, /livez, /readyz, /metrics, /status, /history and POST /forget\n".into(),
    )
}

fn text(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
