//! `Pod`: waiting, admin endpoints and shutdown. `tests/embedding/` runs a fleet of processes.

use quotum::cluster::{ClusterConfig, Seeds};
use quotum::layer::{Deployment, Route};
use quotum::{Claim, Pod};

use super::routes::{app, ask, builder};
use crate::*;

async fn alone(limiter: &Limiter) -> Pod {
    Pod::start(limiter, ClusterConfig::new(Seeds::Alone)).await.unwrap()
}

async fn get(pod: &Pod, path: &str) -> String {
    let router = axum::Router::new().fallback("the host's own").merge(pod.router());
    let local = axum::extract::ConnectInfo(std::net::SocketAddr::from(([127, 0, 0, 1], 1)));
    let response = router.oneshot(Request::get(path).extension(local).body(Body::empty()).unwrap()).await.unwrap();
    String::from_utf8_lossy(&to_bytes(response.into_body(), 1 << 20).await.unwrap()).into()
}

#[tokio::test(start_paused = true)]
async fn request_waits_for_the_next_window_and_its_caller_is_charged_there() {
    let limiter = builder().deployment("a", [Quota::requests(1).per_minute()]).build().unwrap();
    let users = limiter.callers("user", [Quota::requests(9).per_minute()]).unwrap();
    let (pod, user, deployment) =
        (alone(&limiter).await, users.caller(["a"]), Deployment::new(limiter.handle("a").unwrap()));
    let plain = app(pod.layer(OpenAiChat, deployment.clone()));
    assert_eq!(ask(&plain, "a").await, "a");
    tokio::time::advance(Duration::from_secs(27)).await;
    let patient = pod.layer(OpenAiChat, deployment);
    assert_eq!(ask(&app(patient.route(move |_, _| Route::new().caller(&users, ["a"]))), "a").await, "a");
    assert_eq!(user.standings()[0].used, 1);
}

#[tokio::test(start_paused = true)]
async fn endpoints_show_the_layers_requests() {
    let limiter = builder().build().unwrap();
    let (teams, pod) = (limiter.callers("team", [Quota::requests(9).per_minute()]).unwrap(), alone(&limiter).await);
    let limiter = pod.reconfigure(builder().deployment("added", [Quota::requests(1).per_minute()])).unwrap();
    let limit = pod.layer(OpenAiChat, Deployment::new(limiter.handle("added").unwrap()).model("llama")).observer(());
    let app = app(limit.route(move |request, _| Route::new().caller(&teams, [&request.headers["user"]])));
    for _ in 0..2 {
        ask(&app, "search").await;
    }
    let metrics = get(&pod, "/metrics").await;
    for (name, labels, value) in [
        ("requests_total", r#"model="llama",deployment="added",status="200""#, 1),
        ("team_requests_total", r#"team="search",status="429""#, 1),
        ("tokens_total", r#""output""#, 4),
        ("refused_total", r#""exhausted""#, 1),
        ("upstream_responses_total", r#"outcome="ok""#, 1),
        ("request_duration_seconds_count", "added", 1),
        ("estimate_error_count", "over", 1),
        ("active_requests", "", 0),
        ("refused_below_limit_total", "added", 0),
        ("build_info", env!("CARGO_PKG_VERSION"), 1),
        ("ready", "", 1),
    ] {
        let mut lines = metrics.lines().filter(|it| it.starts_with(&format!("quotum_{name}")) && it.contains(labels));
        assert!(lines.any(|line| line.ends_with(&format!(" {value}"))), "{name} in {metrics}");
    }
    assert!(get(&pod, "/status").await.contains("\"added\"") && get(&pod, "/").await.contains("</html>"));
}

#[tokio::test(start_paused = true)]
async fn draining_pod_is_unready_but_serves_and_its_quota_survives_a_restart() {
    let dir = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("pod-{}", std::process::id()));
    let limiter = builder().state_dir(&dir).build().unwrap();
    let pod = alone(&limiter).await.linger(Duration::from_secs(5));
    pod.ready().await;
    assert_eq!(get(&pod, "/readyz").await, "ready\n");
    assert!(tokio::time::timeout(Duration::from_secs(1), pod.drain()).await.is_err());
    assert_eq!([get(&pod, "/readyz").await, get(&pod, "/livez").await], ["shutting down\n", "alive\n"]);
    assert_eq!(ask(&app(pod.layer(OpenAiChat, limiter.handle("d").unwrap())), "a").await, "d");
    pod.leave().await;

    let restarted = builder().state_dir(&dir).build().unwrap().handle("d").unwrap();
    tokio::time::advance(Duration::from_secs(2)).await;
    assert_eq!([99_990, 99_989].map(|tokens| restarted.try_acquire(Claim::tokens(tokens)).is_ok()), [false, true]);
    std::fs::remove_dir_all(dir).unwrap();
}

#[tokio::test(start_paused = true)]
async fn draining_pod_asks_http1_clients_to_reconnect() {
    let limiter = builder().build().unwrap();
    let pod = alone(&limiter).await.linger(Duration::from_secs(5));
    let app = axum::Router::new().fallback("served").layer(pod.layer(OpenAiChat, limiter.handle("d").unwrap()));
    let closes = async |version| {
        let request = Request::get("/").version(version).body(Body::empty()).unwrap();
        let response = app.clone().oneshot(request).await.unwrap();
        response.headers().get("connection").is_some_and(|value| value == "close")
    };
    assert!(!closes(axum::http::Version::HTTP_11).await);

    assert!(tokio::time::timeout(Duration::from_secs(1), pod.drain()).await.is_err());

    assert!(closes(axum::http::Version::HTTP_11).await);
    assert!(!closes(axum::http::Version::HTTP_2).await);
}

#[tokio::test(start_paused = true)]
async fn process_metrics_leave_the_plain_names_to_the_host() {
    let limiter = builder().build().unwrap();
    let metrics = get(&alone(&limiter).await, "/metrics").await;
    let value = |name| metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse::<f64>().unwrap();

    assert!(metrics.lines().all(|line| line.starts_with('#') || line.starts_with("quotum_")));
    assert_eq!(value("quotum_process_start_time_seconds ") as u64, limiter.now().unix_ms() / 1_000);
    assert_eq!(value("quotum_process_resident_memory_bytes ") > 1e6, cfg!(target_os = "linux"));
}

#[tokio::test(start_paused = true)]
async fn rejection_at_an_unused_limit_is_counted() {
    let limiter = builder().build().unwrap();
    let pod = alone(&limiter).await;
    let app = app(pod.layer(OpenAiChat, limiter.handle("d").unwrap()));
    limiter.with_ledger(|ledger, now| ledger.leave(now));

    assert_ne!(ask(&app, "a").await, "d");
    assert!(get(&pod, "/metrics").await.contains("quotum_refused_below_limit_total{deployment=\"d\"} 1\n"));
}

#[tokio::test(start_paused = true)]
async fn budget_needs_a_state_directory_before_and_after_the_start() {
    let budget = [quotum::Budget::usd(5).per_month(quotum::ledger::Zone::UTC)];

    let early = builder().build().unwrap();
    early.budgets("user", budget).unwrap();
    let error = Pod::start(&early, ClusterConfig::new(Seeds::Alone)).await.unwrap_err();
    assert!(error.to_string().contains("Set Builder::state_dir"), "{error}");

    let late = builder().build().unwrap();
    let _pod = alone(&late).await;
    assert!(matches!(late.budgets("user", budget), Err(quotum::BudgetError::Unstored(_))));
}
