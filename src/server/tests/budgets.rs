//! Limits in dollars: what is reserved and charged, failover, and the responses that clients get.

use std::path::Path;

use axum::routing::post;

use super::*;
use crate::config;

/// SHA-256 of `alice`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
pub(super) const AS_ALICE: (&str, &str) = ("authorization", "Bearer alice");

/// Prices at which [`hello`] reserves and costs $0.001, if it generates all of its 100 tokens.
pub(super) const OUTPUT_ONLY: &str = "price: { input: 0, output: 10 }";
pub(super) const ALL_OUTPUT: (&str, &str) = ("x-stub-completion-tokens", "100");

pub(super) fn budget(dollars: f64) -> String {
    format!("limits: [{{ unit: usd, amount: {dollars}, kind: month }}]")
}

pub(super) fn deployment(id: &str, model: &str, fields: &str) -> String {
    format!("  - {{ id: {id}, model: {model}, upstream: 'STUB/v1', {fields} }}\n")
}

pub(super) async fn serving(deployments: &[String]) -> Bench {
    Bench::of(&format!("deployments:\n{}", deployments.concat())).await
}

impl Bench {
    pub(super) fn give_users(&self, limits: &str) {
        let text = format!("callers: [{{ each: user, {limits} }}]\nkeys: [{{ sha256: {ALICE}, user: alice }}]");
        self.proxy.callers.replace(&config::read_callers(Path::new("callers.yaml"), text.as_bytes()).unwrap()).unwrap();
    }

    /// Returns the millionths of a dollar that a deployment's budget has used.
    pub(super) fn spent(&self, id: &str) -> u64 {
        self.proxy.deployment_budgets()[id].standings()[0].used.micros()
    }

    pub(super) async fn spent_by_alice(&self) -> u64 {
        let headers = request("GET", "/", &[AS_ALICE], "").into_parts().0.headers;
        let alice = self.proxy.callers.by_key(&headers);
        let held = self.proxy.callers.payers(alice.as_ref(), &headers, "m");
        held.budgets[0].account.standings()[0].used.micros()
    }

    /// Sends requests until one is rejected. Returns how many were admitted, and the rejection.
    pub(super) async fn drain(&self, body: Value, headers: &[(&str, &str)]) -> (usize, TestResponse) {
        for admitted in 0..1_000 {
            let response = self.chat(body.clone(), headers).await;
            if response.status != StatusCode::OK {
                return (admitted, response);
            }
        }
        panic!("no request was rejected");
    }
}

pub(super) fn assert_spent(response: &TestResponse, limit: &str) {
    assert_eq!((response.status.as_u16(), &response.error()["code"]), (429, &json!("insufficient_quota")));
    assert_eq!((response.header("x-should-retry"), response.header("retry-after")), (Some("false"), None));
    let named = response.header("x-quotum-limit").unwrap();
    assert!(named.starts_with("usd=") && named.ends_with(limit), "{named}");
}

#[tokio::test]
async fn status_counts_a_callers_requests_once_with_any_kind_of_limit() {
    let all = "max_parallel_requests: 9, limits: [{ unit: usd, amount: 9, kind: month }, { unit: requests, amount: 9, window: 60s }]";
    for limits in [&budget(9.0), "max_parallel_requests: 9", all] {
        let bench = serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, {}", budget(0.002)))]).await;
        bench.give_users(limits);
        bench.drain(hello(), &[AS_ALICE, ALL_OUTPUT]).await;
        let total = bench.telemetry.callers().list()[0].total;
        assert_eq!((total.requests, total.tokens, total.rejected()), (2, 220, 1), "{limits}");
    }
}

fn uncapped() -> Value {
    json!({"model": "m", "messages": hello()["messages"]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parallel_calls_against_a_budget_for_fifty_admit_at_most_fifty() {
    for (body, of_caller) in [(hello(), false), (hello(), true), (uncapped(), false), (uncapped(), true)] {
        let limits = if of_caller { "unlimited: true".to_owned() } else { budget(0.05) };
        let bench = Arc::new(serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, {limits}"))]).await);
        bench.give_users(&budget(if of_caller { 0.05 } else { 100.0 }));
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..200 {
            let (bench, body) = (bench.clone(), body.clone());
            calls.spawn(async move { bench.chat(body, &[AS_ALICE, ALL_OUTPUT]).await.status.as_u16() });
        }
        let statuses = calls.join_all().await;
        assert!(statuses.iter().all(|status| [200, 429].contains(status)), "{statuses:?}");
        let parallel = statuses.iter().filter(|status| **status == 200).count();
        let (later, rejection) = bench.drain(body, &[AS_ALICE, ALL_OUTPUT]).await;
        assert!(parallel > 0 && parallel + later == 50, "{parallel} + {later}");
        assert_spent(&rejection, if of_caller { "each=user" } else { "budget=a" });
        assert_eq!(bench.spent_by_alice().await, 50_000);
    }
}

#[tokio::test]
async fn requests_in_flight_cause_a_retryable_rejection() {
    let bench = serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, {}", budget(0.0015)))]).await;
    let open = bench.send(chat(streaming(), &[("x-stub-completion-tokens", "10")])).await;
    let blocked = bench.chat(hello(), &[]).await;
    assert_eq!((blocked.status.as_u16(), &blocked.error()["code"]), (429, &json!("rate_limit_exceeded")));
    assert_eq!((blocked.header("retry-after"), blocked.header("x-should-retry")), (Some("1"), None));
    TestResponse::of(open).await;
    assert_eq!(bench.spent("a"), 100);
    assert_eq!(bench.chat(hello(), &[]).await.status, StatusCode::OK);
}

#[tokio::test]
async fn a_spent_budget_fails_over_and_a_paid_fallback_is_checked() {
    let bench = serving(&[
        deployment("a", "m", &format!("{OUTPUT_ONLY}, {}, order: 1, fallbacks: [dear]", budget(0.002))),
        deployment("b", "m", &format!("{OUTPUT_ONLY}, {}, order: 2, fallbacks: [dear]", budget(0.001))),
        deployment("c", "dear", &format!("price: {{ input: 0, output: 100 }}, {}", budget(5.0))),
    ])
    .await;
    bench.give_users(&budget(0.025));
    let (admitted, rejection) = bench.drain(hello(), &[AS_ALICE, ALL_OUTPUT]).await;
    assert_eq!((admitted, ["a", "b", "c"].map(|id| bench.spent(id))), (5, [2_000, 1_000, 20_000]));
    assert_eq!(bench.spent_by_alice().await, 23_000);
    assert_spent(&rejection, "budget=a");
}

#[tokio::test]
async fn a_spent_budget_is_not_final_while_another_deployment_is_only_full() {
    let full = format!("{OUTPUT_ONLY}, wait: 0s, limits: [{{ unit: requests, amount: 1, window: 60s }}]");
    for (model, fallbacks) in [("m", "[]"), ("other", "[other]")] {
        let spent = format!("{OUTPUT_ONLY}, {}, fallbacks: {fallbacks}", budget(0.001));
        let bench = serving(&[deployment("a", "m", &spent), deployment("b", model, &full)]).await;
        let (admitted, rejection) = bench.drain(hello(), &[ALL_OUTPUT]).await;
        assert_eq!((admitted, &rejection.error()["code"]), (2, &json!("rate_limit_exceeded")), "{model}");
    }
}

#[tokio::test]
async fn all_limits_are_charged_or_none() {
    let limits = "limits: [{ unit: usd, amount: 1, kind: month }, { unit: requests, amount: 2, window: 60s }]";
    let bench = serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, wait: 0s, {limits}"))]).await;
    bench.give_users(&budget(0.001));
    let (_, rejection) = bench.drain(hello(), &[AS_ALICE, ALL_OUTPUT]).await;
    assert_spent(&rejection, "each=user");
    assert_eq!((bench.requests(), bench.spent("a")), (1, 1_000));
    assert_eq!(rejection.header("x-ratelimit-limit-tokens"), None);
    assert_eq!(bench.drain(hello(), &[ALL_OUTPUT]).await.0, 1);
    assert_eq!(bench.spent("a"), 2_000);
}

#[tokio::test]
async fn a_shared_budget_counts_an_observed_deployment_without_rejecting_there() {
    let shared = format!("{OUTPUT_ONLY}, {}, budget_id: all", budget(0.002));
    let bench =
        serving(&[deployment("a", "m", &format!("{shared}, mode: observe")), deployment("b", "n", &shared)]).await;
    for _ in 0..3 {
        assert_eq!(bench.chat(hello(), &[ALL_OUTPUT]).await.status, StatusCode::OK);
    }
    assert!(bench.spent("all") >= 2_000);
    let body = json!({"model": "n", "max_tokens": 1, "messages": hello()["messages"]}).to_string();
    let rejection = TestResponse::of(bench.send(request("POST", "/v1/messages", &[], body)).await).await;
    assert_eq!((&rejection.json()["type"], rejection.header("x-should-retry")), (&json!("error"), Some("false")));
}

#[tokio::test]
async fn streams_are_charged_by_their_cached_tokens_and_tier() {
    let sse = |events: Vec<Value>| {
        let text: String = events.iter().map(|event| format!("data: {event}\n\n")).collect();
        post(move || async move { ([("content-type", "text/event-stream")], text) })
    };
    let usage =
        json!({"prompt_tokens": 1000, "completion_tokens": 10, "prompt_tokens_details": {"cached_tokens": 800}});
    let chunks = vec![
        json!({"service_tier": "priority", "choices": [{"delta": {"content": "hi"}}]}),
        json!({"choices": [], "usage": usage}),
    ];
    let usage = json!({"input_tokens": 5, "cache_read_input_tokens": 800, "cache_creation_input_tokens": 300,
        "cache_creation": {"ephemeral_1h_input_tokens": 100}, "output_tokens": 1});
    let events = vec![
        json!({"type": "message_start", "message": {"usage": usage}}),
        json!({"type": "message_delta", "usage": {"output_tokens": 10}}),
        json!({"type": "message_stop"}),
    ];
    let base =
        upstream(Router::new().route("/v1/chat/completions", sse(chunks)).route("/v1/messages", sse(events))).await;
    let price = "price: { input: 3, cached_input: 0.5, cache_write: 4, cache_write_1h: 6, output: 10, \
                 priority: { input: 7, output: 20 } }";
    let bench = serving(&[deployment("a", "m", &format!("{price}, {}", budget(1.0))).replace("STUB", &base)]).await;
    bench.chat(streaming(), &[]).await;
    assert_eq!(bench.spent("a"), 200 * 7 + 400 + 10 * 20);
    TestResponse::of(bench.send(request("POST", "/v1/messages", &[], streaming().to_string())).await).await;
    assert_eq!(bench.spent("a"), 2_000 + 5 * 3 + 400 + 200 * 4 + 100 * 6 + 10 * 10);
}

#[tokio::test]
async fn with_reserve_bound_dollars_follow_tokens_unless_the_upstream_declined() {
    let limits = "limits: [{ unit: usd, amount: 1, kind: month }, { unit: tokens, amount: 10000, window: 60s }]";
    let mut charged = Vec::new();
    for fault in ["400", "429", "500", "503", "504", "disconnect", "unreachable"] {
        let fields = format!("price: {{ input: 1, output: 1 }}, reserve: bound, {limits}");
        let upstream = if fault == "unreachable" { "http://127.0.0.1:1" } else { "STUB" };
        let bench = serving(&[deployment("a", "m", &fields).replace("STUB", upstream)]).await;
        bench.give_users(limits);
        match fault {
            "disconnect" => drop(bench.send(chat(streaming(), &[AS_ALICE])).await),
            _ => drop(bench.chat(hello(), &[AS_ALICE, ("x-stub-fault", fault)]).await),
        }
        let users = bench.limiter.callers("user", [crate::Quota::tokens(10_000).per_minute()]).unwrap();
        let tokens = (bench.tokens(), users.caller(["alice"]).standings()[0].used);
        let billed = if ["500", "503"].contains(&fault) { (0, 0) } else { tokens };
        assert_eq!((bench.spent("a"), bench.spent_by_alice().await), billed, "{fault}");
        charged.push(tokens);
    }
    assert!(charged.contains(&(0, 0)) && charged.contains(&(PROMPT, PROMPT + 100)), "{charged:?}");
}

#[tokio::test]
async fn requests_without_a_price_are_rejected_only_under_a_budget() {
    let prices = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/prices/prices.json");
    let bench = Bench::of(&format!(
        "model_list: [{{ model_name: 'openai/*', litellm_params: {{ model: 'openai/*', api_base: 'STUB/v1' }} }}]\n\
         quotum: {{ prices_file: '{prices}' }}"
    ))
    .await;
    bench.give_users(&budget(1.0));
    let send = async |path: &str, model: &str, headers: &[(&str, &str)]| {
        let body = json!({"model": format!("openai/{model}"), "messages": hello()["messages"]}).to_string();
        TestResponse::of(bench.send(request("POST", path, headers, body)).await).await
    };
    let chat = "/v1/chat/completions";
    for (path, model) in [(chat, "new"), (chat, "sample-painter"), ("/v1/images/generations", "sample-gpt")] {
        let response = send(path, model, &[AS_ALICE]).await;
        assert_eq!((response.status.as_u16(), &response.error()["code"]), (400, &json!("model_not_priced")));
    }
    assert_eq!((send(chat, "new", &[]).await.status, bench.spent_by_alice().await), (StatusCode::OK, 0));
    assert_eq!(send(chat, "sample-gpt-2026-01-02", &[AS_ALICE, ALL_OUTPUT]).await.status, StatusCode::OK);
    assert_eq!(bench.spent_by_alice().await, 13 + 1_100);
}

#[tokio::test]
async fn a_free_model_stays_available_when_the_budget_is_spent() {
    let bench = serving(&[
        deployment("a", "m", &format!("{OUTPUT_ONLY}, unlimited: true, fallbacks: [local]")),
        deployment("b", "local", "price: { input: 0, output: 0 }, unlimited: true"),
    ])
    .await;
    bench.give_users(&budget(0.001));
    for _ in 0..3 {
        assert_eq!(bench.chat(hello(), &[AS_ALICE, ALL_OUTPUT]).await.status, StatusCode::OK);
    }
    assert_eq!(bench.spent_by_alice().await, 1_000);
}

#[tokio::test]
async fn a_response_without_usage_is_not_free() {
    let base = upstream(Router::new().route("/v1/chat/completions", post(async || r#"{"choices": []}"#))).await;
    let fields = format!("price: {{ input: 1, output: 10 }}, {}", budget(1.0));
    let bench = serving(&[deployment("a", "m", &fields).replace("STUB", &base)]).await;
    bench.give_users(&budget(1.0));
    bench.chat(hello(), &[AS_ALICE]).await;
    let bound = PROMPT_WITHOUT_FLOOR + 1_000;
    assert_eq!((bench.spent("a"), bench.spent_by_alice().await), (bound, bound));
}

#[tokio::test]
async fn batches_cannot_bypass_a_budget() {
    let base = upstream(Router::new().route("/v1/batches", post(async || "{}"))).await;
    for (limits, headers, status) in [
        (budget(1.0), &[][..], 400),
        ("unlimited: true".into(), &[AS_ALICE], 400),
        ("unlimited: true".into(), &[], 200),
    ] {
        let deployment = deployment("a", "m", &format!("{OUTPUT_ONLY}, {limits}")).replace("STUB", &base);
        let bench = Bench::of(&format!("proxy: {{ uncharged: true }}\ndeployments:\n{deployment}")).await;
        bench.give_users(&budget(1.0));
        assert_eq!(bench.send(request("POST", "/v1/batches", headers, "{}")).await.status(), status, "{limits}");
    }
}

impl Bench {
    fn give_callers(&self, text: &str) {
        let text = text.replace("ALICE", ALICE);
        self.proxy.callers.replace(&config::read_callers(Path::new("callers.yaml"), text.as_bytes()).unwrap()).unwrap();
    }
}

#[tokio::test]
async fn rule_or_key_without_a_dollar_limit_keeps_the_next_rules_budget() {
    let tokens = "limits: [{ unit: tokens, amount: 1000000, window: 60s }]";
    let [two, three, five] = [0.002, 0.003, 0.005].map(budget);
    let alice = "keys: [{ sha256: ALICE, user: alice }]";
    let general = format!("{{ each: user, {two} }}");

    for (file, expected) in [
        (format!("callers: [{general}, {{ each: user, only: alice, {tokens} }}]\n{alice}"), 2),
        (format!("callers: [{general}, {{ each: user, only: alice, mode: observe, {tokens} }}]\n{alice}"), 2),
        (format!("callers: [{general}, {{ each: user, only: alice, {five} }}]\n{alice}"), 5),
        (
            format!(
                "callers: [{general}, {{ each: user, only: alice, {tokens} }}, {{ each: user, only: a*, {three} }}]\n{alice}"
            ),
            3,
        ),
        (format!("callers: [{{ each: key, {two} }}]\nkeys: [{{ sha256: ALICE, {tokens} }}]"), 2),
    ] {
        let bench = serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, {}", budget(0.009)))]).await;
        bench.give_callers(&file);
        assert_eq!(bench.drain(hello(), &[AS_ALICE, ALL_OUTPUT]).await.0, expected, "{file}");
    }
}

#[tokio::test]
async fn gateways_requests_without_a_name_share_the_budget_of_the_empty_name() {
    let bench = serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, unlimited: true"))]).await;
    let rule = format!("callers: [{{ each: user, {} }}]", budget(0.002));
    bench.give_callers(&format!("{rule}\nkeys: [{{ sha256: ALICE, gateway: {{ user: x-user }} }}]"));

    assert_eq!(bench.drain(hello(), &[AS_ALICE, ALL_OUTPUT]).await.0, 2);
    assert_eq!(bench.drain(hello(), &[AS_ALICE, ALL_OUTPUT, ("x-user", "")]).await.0, 0);
    assert_eq!(bench.drain(hello(), &[AS_ALICE, ALL_OUTPUT, ("x-user", "bob")]).await.0, 2);
}

#[tokio::test]
async fn deployments_budget_lets_one_large_request_reserve_an_estimate_unless_it_reserves_bounds() {
    let mut large = streaming();
    large["max_tokens"] = json!(1_000_000);
    let short = [("x-stub-completion-tokens", "10")];

    let bench = serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, burst_wait: 0s, {}", budget(5.0)))]).await;
    let open = bench.send(chat(large.clone(), &short)).await;
    assert_eq!(open.status(), StatusCode::OK);
    assert_eq!(bench.chat(large.clone(), &short).await.error()["code"], "rate_limit_exceeded");
    assert_eq!(bench.chat(hello(), &short).await.status, StatusCode::OK);
    TestResponse::of(open).await;
    assert_eq!(bench.chat(large.clone(), &short).await.status, StatusCode::OK);

    let strict = serving(&[deployment("a", "m", &format!("{OUTPUT_ONLY}, reserve: bound, {}", budget(5.0)))]).await;
    assert_spent(&strict.chat(large, &short).await, "budget=a");
}
