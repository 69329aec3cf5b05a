//! Failover, cooldown and charging when upstreams reject requests, fail or are unreachable.

use super::routing::{TEN_TOKENS, dead_upstream, more};
use super::*;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// Sends `count` requests and returns their statuses.
async fn statuses(bench: &Bench, count: usize, headers: &[(&str, &str)]) -> Vec<u16> {
    let mut statuses = Vec::new();
    for _ in 0..count {
        statuses.push(bench.chat(hello(), &[&[TEN_TOKENS], headers].concat()).await.status.as_u16());
    }
    statuses
}

#[tokio::test]
async fn unexecuted_requests_fail_over_without_a_token_charge() {
    for fault in ["401", "403", "404", "429"] {
        let bench = Bench::with(Extra { more: &more(&[fault, ""]), ..Extra::default() }).await;
        assert_eq!(statuses(&bench, 9, &[]).await, [200; 9], "{fault}");
        let tokens = bench.limiter.handle("b").unwrap().standings();
        assert_eq!(tokens.iter().find(|standing| standing.quota.unit() == Unit::Tokens).unwrap().used, 0, "{fault}");
    }
}

#[tokio::test]
async fn rejected_api_key_starts_a_cooldown_and_is_reported() {
    let bench = Bench::with(Extra { more: &more(&["401", ""]), ..Extra::default() }).await;
    statuses(&bench, 9, &[]).await;
    // The failing deployment is tried only once, because its next probe is a second away.
    assert_eq!(bench.sent().await, 10);
    let failing = bench.telemetry.failing().list();
    assert_eq!((&*failing[0].deployment, &*failing[0].outcome, failing[0].status), ("b", "denied", Some(401)));
}

#[tokio::test]
async fn deployments_are_still_tried_when_there_is_no_alternative() {
    let bench = Bench::new().await;
    assert_eq!(statuses(&bench, 4, &[("x-stub-fault", "401")]).await, [401; 4]);
    assert_eq!(statuses(&bench, 2, &[]).await, [200; 2]);
    let both = Bench::with(Extra { more: &more(&[""]), ..Extra::default() }).await;
    assert_eq!(statuses(&both, 4, &[("x-stub-fault", "401")]).await, [401; 4]);
    assert_eq!(statuses(&both, 2, &[]).await, [200; 2]);
}

#[tokio::test]
async fn shared_cooldown_needs_failures_from_several_callers() {
    let callers = ["first", "second"].map(|key| ("x-api-key", key));
    // Each failure costs its prompt, which must not use up the failing deployment's limit.
    let failing = more(&["500"]).replace("amount: 1000,", "amount: 10000,");
    let extra = Extra { more: &failing, credentials: &["first", "second"], ..Extra::default() };
    let bench = Bench::with(extra).await;
    let first = statuses(&bench, 10, &callers[..1]).await;
    assert_eq!(first.iter().filter(|status| **status == 500).count(), 3, "{first:?}");
    let second = statuses(&bench, 4, &callers[1..]).await;
    assert_eq!(second.iter().filter(|status| **status == 500).count(), 1, "{second:?}");
    assert_eq!(second[2..], [200, 200]);
}

#[tokio::test]
async fn rate_limit_error_is_preferred_to_an_upstream_401() {
    let limits = "limits: [{ unit: requests, amount: 1, window: 60s }]";
    let more = format!("  - {{ id: b, model: m, order: 0, upstream: 'STUB/v1', {limits} }}\n");
    let bench = Bench::with(Extra { more: &more, ..Extra::default() }).await;
    assert_eq!(statuses(&bench, 1, &[]).await, [200]);
    let refused = bench.chat(hello(), &[("x-stub-fault", "401")]).await;
    assert_eq!((refused.status.as_u16(), refused.header("x-quotum-refused-by")), (429, Some("quotum")));
}

/// Starts a server that reads once from each connection, writes these bytes and closes.
async fn raw_server(reply: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut io, _)) = listener.accept().await {
            let _ = io.read(&mut [0; 1 << 12]).await;
            let _ = io.write_all(reply).await;
        }
    });
    at.to_string()
}

#[tokio::test]
async fn cause_of_unreachable_upstream_is_shown_only_to_operators() {
    let plain = format!("https://{}/v1", raw_server(b"HTTP/1.1 400 Bad Request\r\n\r\n").await);
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mute = format!("https://{}/v1", silent.local_addr().unwrap());
    for (upstream, why) in [
        (dead_upstream(), "connection refused"),
        (plain, "TLS: not a TLS server"),
        (mute, "timeout: could not connect in time"),
        // This label is too long for DNS, so the lookup fails without a query being sent.
        (format!("http://{}/v1", "x".repeat(64)), "DNS: "),
    ] {
        let timeouts = "timeouts: { connect: 100ms }";
        let extra = Extra { upstream: Some(&upstream), deployment: timeouts, ..Extra::default() };
        let bench = Bench::with(extra).await;
        let response = bench.chat(hello(), &[]).await;
        assert_eq!(response.error()["message"], "The upstream cannot be reached.");
        let status =
            TestResponse::of(bench.admin.clone().oneshot(request("GET", "/status", &[], "")).await.unwrap()).await;
        let failing = status.json()["upstreams"][0].take();
        assert!(failing["why"].as_str().is_some_and(|reply| reply.starts_with(why)), "{why}: {failing}");
        assert_eq!(failing["outcome"], "unreachable");
        assert_eq!((bench.tokens(), bench.requests()), (0, 0), "{why}");
    }
}

/// Returns a LiteLLM configuration with these models and router settings.
fn litellm(models: &[(&str, &str)], settings: &str) -> String {
    let entry = |(name, fault): &(&str, &str)| {
        format!(
            "  - {{ model_name: {name}, litellm_params: {{ model: openai/{name}, api_base: 'STUB/v1?fault={fault}', rpm: 100 }} }}\n"
        )
    };
    let entries: String = models.iter().map(entry).collect();
    format!("model_list:\n{entries}router_settings: {{ {settings} }}\n")
}

#[tokio::test(start_paused = true)]
async fn litellm_retries_each_make_a_new_reservation() {
    let bench = Bench::of(&litellm(&[("m", "500")], "num_retries: 2")).await;
    assert_eq!(statuses(&bench, 1, &[]).await, [500]);
    assert_eq!(bench.sent().await, 3);
    let used = bench.limiter.status().limits[0].quotas[0].0.used;
    assert_eq!(used, 3, "each attempt is charged one request");
    let other = Bench::of(&litellm(&[("m", "500"), ("m", "")], "num_retries: 1")).await;
    assert_eq!(statuses(&other, 6, &[]).await, [200; 6]);
    let none = Bench::of(&litellm(&[("m", "500")], "")).await;
    assert_eq!((statuses(&none, 1, &[]).await, none.sent().await), (vec![500], 1));
}

#[tokio::test(start_paused = true)]
async fn litellm_retry_policy_sets_retries_per_error_type() {
    let policy = "{ InternalServerErrorRetries: 1, RateLimitErrorRetries: 0, DefaultRetries: 3 }";
    let all = format!("num_retries: 5, retry_policy: {policy}");
    let own = format!("num_retries: 5, model_group_retry_policy: {{ m: {policy} }}");
    for (fault, settings, sent) in [("500", &all, 2), ("429", &all, 1), ("503", &all, 4), ("500", &own, 2)] {
        let bench = Bench::of(&litellm(&[("m", fault)], settings)).await;
        assert_eq!((statuses(&bench, 1, &[]).await, bench.sent().await), (vec![fault.parse().unwrap()], sent));
    }
}

#[tokio::test(start_paused = true)]
async fn litellm_fallbacks_are_tried_after_a_model_fails() {
    let settings = "fallbacks: [{ m: [absent, second] }, { second: [third] }]";
    let bench = Bench::of(&litellm(&[("m", "500"), ("second", "400"), ("third", "")], settings)).await;
    let response = bench.chat(hello(), &[TEN_TOKENS]).await;
    assert_eq!(
        (response.status.as_u16(), response.json()["model"].as_str()),
        (200, Some("third")),
        "{}",
        response.text
    );
    assert_eq!(bench.sent().await, 3);
}

#[tokio::test]
async fn litellm_allowed_fails_starts_the_cooldown() {
    let settings = "num_retries: 1, allowed_fails: 1, cooldown_time: 60";
    let bench = Bench::of(&litellm(&[("m", "500"), ("m", "")], settings)).await;
    assert_eq!(statuses(&bench, 12, &[]).await, [200; 12]);
    assert_eq!(bench.sent().await, 14, "two failures, and none after them");
}

#[tokio::test(start_paused = true)]
async fn non_streaming_response_may_take_ten_minutes() {
    let bench = Bench::new().await;
    for (ms, status) in [("590000", StatusCode::OK), ("601000", StatusCode::GATEWAY_TIMEOUT)] {
        let response = bench.chat(hello(), &[TEN_TOKENS, ("x-stub-first-byte-ms", ms)]).await;
        assert_eq!(response.status, status, "{ms}");
    }
}
