//! Several deployments behind one model name.

use super::*;

/// Returns YAML for additional deployments of model `m`, named `b`, `c` and so on, each with the given stub fault.
pub(super) fn more(faults: &[&str]) -> String {
    let limits = "limits: [{ unit: tokens, amount: 1000, window: 60s }, { unit: requests, amount: 10, window: 60s }]";
    let one = |(i, fault): (usize, &&str)| {
        let id = char::from(b'b' + i as u8);
        format!("  - {{ id: {id}, model: m, upstream: 'STUB/v1?fault={fault}', reserve: bound, {limits} }}\n")
    };
    faults.iter().enumerate().map(one).collect()
}

impl Bench {
    pub(super) fn requests_of(&self, deployment: &str) -> u64 {
        let standings = self.limiter.handle(deployment).unwrap().standings();
        standings.iter().find(|standing| standing.quota.unit() == Unit::Requests).unwrap().used
    }

    /// Returns how many requests the stub has seen.
    pub(super) async fn sent(&self) -> usize {
        ledger(&self.stub).await.as_array().unwrap().len()
    }
}

/// Returns a response's `retry-after` in seconds.
fn left(refusal: &TestResponse) -> u64 {
    refusal.header("retry-after").unwrap().parse().unwrap()
}

pub(super) fn dead_upstream() -> String {
    // Bind a port and release it, so that connections to it are refused.
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    format!("http://{port}/v1")
}

#[tokio::test]
async fn deployments_are_used_round_robin() {
    let bench = Bench::with(Extra { more: &more(&["", ""]), ..Extra::default() }).await;
    for _ in 0..6 {
        assert_eq!(bench.chat(hello(), &[("x-stub-fault", "low-usage")]).await.status, StatusCode::OK);
    }
    assert_eq!(["a", "b", "c"].map(|id| bench.requests_of(id)), [2, 2, 2]);
}

#[tokio::test]
async fn upstream_retry_after_pauses_the_deployment() {
    let bench = Bench::new().await;
    let first = bench.chat(hello(), &[("x-stub-fault", "429")]).await;
    assert_eq!((first.status, first.header("retry-after")), (StatusCode::TOO_MANY_REQUESTS, Some("7")));
    let charged = (bench.tokens(), bench.requests());
    let second = bench.chat(hello(), &[]).await;
    assert_eq!(second.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(second.header("x-quotum-refused-by"), Some("upstream"));
    assert_eq!(second.error()["code"], "rate_limit_exceeded");
    assert!(left(&second) <= 7);
    // Nothing was sent and nothing charged.
    assert_eq!((bench.tokens(), bench.requests()), charged);
    assert_eq!(bench.sent().await, 1);
}

#[tokio::test]
async fn upstream_429_fails_over() {
    let bench = Bench::with(Extra { more: &more(&["429", ""]), ..Extra::default() }).await;
    for _ in 0..6 {
        assert_eq!(bench.chat(hello(), &[TEN_TOKENS]).await.status, StatusCode::OK);
    }
    // After one 429, `b` is skipped until its pause ends, and the others take its requests.
    assert_eq!(bench.requests_of("b"), 1);
    assert_eq!(bench.requests_of("a") + bench.requests_of("c"), 6);
    assert_eq!(bench.sent().await, 7);
}

pub(super) const TEN_TOKENS: (&str, &str) = ("x-stub-completion-tokens", "10");

#[tokio::test]
async fn upstream_429_is_forwarded_if_all_deployments_return_one() {
    let bench = Bench::with(Extra { more: &more(&["", ""]), ..Extra::default() }).await;
    let refused = [("x-stub-fault", "429")];
    let first = bench.chat(hello(), &refused).await;
    assert_eq!((first.status, first.header("x-quotum-refused-by")), (StatusCode::TOO_MANY_REQUESTS, Some("upstream")));
    assert!(first.text.contains("the stub was told"), "expected the upstream's own error: {}", first.text);
    assert_eq!(["a", "b", "c"].map(|id| bench.requests_of(id)), [1, 1, 1]);
    let second = bench.chat(hello(), &refused).await;
    assert_eq!(second.status, StatusCode::TOO_MANY_REQUESTS);
    assert!(left(&second) <= 7);
    assert_eq!(bench.sent().await, 3);
}

#[tokio::test]
async fn unsent_request_fails_over_without_charge() {
    let upstream = dead_upstream();
    let bench = Bench::with(Extra { upstream: Some(&upstream), more: &more(&[""]), ..Extra::default() }).await;
    for _ in 0..4 {
        assert_eq!(bench.chat(hello(), &[TEN_TOKENS]).await.status, StatusCode::OK);
    }
    assert_eq!((bench.requests_of("a"), bench.requests_of("b")), (0, 4));
    assert_eq!(bench.tokens(), 0);
}

#[tokio::test]
async fn possibly_executed_request_is_not_resent() {
    for fault in ["500", "503", "redirect"] {
        let bench = Bench::with(Extra { more: &more(&["", ""]), ..Extra::default() }).await;
        assert!(!bench.chat(hello(), &[("x-stub-fault", fault)]).await.status.is_success());
        assert_eq!(bench.sent().await, 1, "{fault}");
    }
    // Long enough for the request to be written even on a busy machine.
    let deployment = "timeouts: { first_byte: 1s }";
    let bench = Bench::with(Extra { deployment, more: &more(&[""]), ..Extra::default() }).await;
    let response = bench.chat(hello(), &[("x-stub-fault", "hang")]).await;
    assert_eq!(response.status, StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(bench.sent().await, 1);
}

#[tokio::test]
async fn a_request_that_only_one_deployment_can_take_is_not_too_large() {
    let more = "  - { id: b, model: m, upstream: 'STUB/v1', reserve: bound, limits: [{ unit: tokens, amount: 9000, window: 60s }] }\n";
    let bench = Bench::with(Extra { more, ..Extra::default() }).await;
    let mut body = hello();
    body["max_tokens"] = json!(5_000);
    for expected in [200, 429] {
        let response = bench.chat(body.clone(), &[("x-stub-fault", "no-usage")]).await;
        assert_eq!(response.status.as_u16(), expected);
        assert_eq!(response.header("x-should-retry"), None, "{}", response.text);
    }
}

/// A deployment of model `m` with its own limit of requests.
fn with_requests(id: &str, requests: u64, fields: &str) -> String {
    let limits = format!("limits: [{{ unit: requests, amount: {requests}, window: 60s }}]");
    format!("  - {{ id: {id}, model: m, upstream: 'STUB/v1', {limits}, {fields} }}\n")
}

#[tokio::test]
async fn lower_order_is_exhausted_before_a_higher_one_is_used() {
    let more = [with_requests("c", 4, "order: 3"), with_requests("b", 2, "order: 2")].concat();
    let bench = Bench::with(Extra { deployment: "order: 7", more: &more, ..Extra::default() }).await;
    let mut used = Vec::new();
    for _ in 0..7 {
        assert_eq!(bench.chat(hello(), &[("x-stub-fault", "low-usage")]).await.status, StatusCode::OK);
        used.push(["b", "c", "a"].map(|id| bench.requests_of(id)));
    }
    assert_eq!(used[1], [2, 0, 0]);
    assert_eq!(used[5], [2, 4, 0]);
    assert_eq!(used[6], [2, 4, 1]);
    // Skipping a full deployment does not count as a rejection.
    assert!(!bench.metrics().await.contains("quotum_refused_total{"), "{}", bench.metrics().await);
}

#[tokio::test]
async fn traffic_is_split_by_weight_or_else_by_limit() {
    let firsts = async |fields: [&str; 2]| {
        let more = [with_requests("b", 1_000, fields[0]), with_requests("c", 250, fields[1])].concat();
        let bench = Bench::with(Extra { deployment: "order: 2", more: &more, ..Extra::default() }).await;
        for _ in 0..20 {
            assert_eq!(bench.chat(hello(), &[("x-stub-fault", "low-usage")]).await.status, StatusCode::OK);
        }
        ["b", "c"].map(|id| bench.requests_of(id))
    };
    assert_eq!(firsts(["", ""]).await, [16, 4]);
    assert_eq!(firsts(["weight: 1", "weight: 3"]).await, [5, 15]);
    assert_eq!(firsts(["", "weight: 4"]).await, [4, 16]);
    assert_eq!(firsts(["weight: 0", "weight: 1"]).await, [0, 20]);
}

#[tokio::test]
async fn rejection_by_all_deployments_reports_the_earliest_retry() {
    let bench = Bench::with(Extra { more: &more(&["", ""]), ..Extra::default() }).await;
    // `b` is paused for 7 s. `a` and `c` are exhausted until the window ends.
    bench.limiter.get("b").unwrap().pause(bench.limiter.now().plus(std::time::Duration::from_secs(7)));
    let mut body = hello();
    body["max_tokens"] = json!(900);
    for _ in 0..2 {
        assert_eq!(bench.chat(body.clone(), &[("x-stub-fault", "no-usage")]).await.status, StatusCode::OK);
    }
    let response = bench.chat(body.clone(), &[]).await;
    assert_eq!(response.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!((response.header("x-quotum-refused-by"), left(&response)), (Some("upstream"), 7));
    let metrics = bench.metrics().await;
    let refused: Vec<&str> = metrics.lines().filter(|line| line.starts_with("quotum_refused_total{")).collect();
    assert_eq!(refused, ["quotum_refused_total{deployment=\"b\",reason=\"upstream_paused\"} 1"]);
    assert!(metrics.contains("quotum_upstream_paused_seconds{deployment=\"b\"} 7"), "{metrics}");
}

#[tokio::test]
async fn rejection_by_all_limits_is_counted_once() {
    let bench = Bench::with(Extra { more: &more(&["", ""]), ..Extra::default() }).await;
    let mut body = hello();
    body["max_tokens"] = json!(900);
    for _ in 0..3 {
        assert_eq!(bench.chat(body.clone(), &[("x-stub-fault", "no-usage")]).await.status, StatusCode::OK);
    }
    let response = bench.chat(body, &[]).await;
    assert_eq!(response.header("x-quotum-refused-by"), Some("quotum"));
    let metrics = bench.metrics().await;
    let refused = metrics.lines().filter(|line| line.starts_with("quotum_refused_total{"));
    let counts: Vec<&str> = refused.filter_map(|line| line.rsplit(' ').next()).collect();
    assert_eq!(counts, ["1"], "{metrics}");
}

#[tokio::test]
async fn unreachable_upstream_opens_the_circuit_breaker() {
    let upstream = dead_upstream();
    let bench = Bench::with(Extra { upstream: Some(&upstream), ..Extra::default() }).await;
    let first = bench.chat(hello(), &[]).await;
    assert_eq!((first.status, first.header("retry-after")), (StatusCode::BAD_GATEWAY, None));
    let second = bench.chat(hello(), &[]).await;
    assert_eq!((second.status, left(&second)), (StatusCode::BAD_GATEWAY, 1));
    assert_eq!(second.header("x-quotum-refused-by"), Some("upstream"));
    assert!(second.error()["message"].as_str().unwrap().contains("nothing was sent"), "{}", second.text);
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
    let metrics = bench.metrics().await;
    assert!(metrics.contains("{deployment=\"a\",reason=\"upstream_unreachable\"} 1"), "{metrics}");
}

#[tokio::test]
async fn overloaded_upstream_with_retry_after_is_paused() {
    let bench = Bench::with(Extra { more: &more(&[""]), ..Extra::default() }).await;
    let first = bench.chat(hello(), &[("x-stub-fault", "529")]).await;
    assert_eq!((first.status.as_u16(), bench.sent().await), (529, 1), "not resent, because it may have been executed");
    let paused = |id: &str| bench.limiter.get(id).unwrap().paused_until().is_some();
    assert_eq!((paused("a"), paused("b")), (true, false));
}

#[tokio::test]
async fn model_is_renamed_to_upstream_model() {
    let bench = Bench::with(Extra { deployment: "upstream_model: real", ..Extra::default() }).await;
    for body in [hello(), streaming()] {
        let response = bench.chat(body, &[TEN_TOKENS]).await;
        assert_eq!(response.status, StatusCode::OK);
        assert!(response.text.contains(r#""model":"real""#), "{}", response.text);
    }
}
