//! Upstreams that refuse, fail, or cannot be asked: who is tried in their place, and what that costs.

use super::routing::{TEN_TOKENS, dead_upstream, more};
use super::*;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

/// Sends as many requests and returns how many were answered with each status.
async fn statuses(bench: &Bench, count: usize, headers: &[(&str, &str)]) -> Vec<u16> {
    let mut statuses = Vec::new();
    for _ in 0..count {
        statuses.push(bench.chat(hello(), &[&[TEN_TOKENS], headers].concat()).await.status.as_u16());
    }
    statuses
}

#[tokio::test]
async fn a_deployment_that_refuses_our_key_or_does_not_know_the_model_keeps_no_callers() {
    for fault in ["401", "403", "404", "429"] {
        let bench = Bench::with(Extra { more: &more(&[fault, ""]), ..Extra::default() }).await;
        assert_eq!(statuses(&bench, 9, &[]).await, [200; 9], "{fault}");
        let tokens = bench.limiter.handle("b").unwrap().standings();
        assert_eq!(tokens.iter().find(|standing| standing.quota.unit() == Unit::Tokens).unwrap().used, 0, "{fault}");
    }
}

#[tokio::test]
async fn a_dead_key_is_tried_now_and_then_and_is_said_with_its_status() {
    let bench = Bench::with(Extra { more: &more(&["401", ""]), ..Extra::default() }).await;
    statuses(&bench, 9, &[]).await;
    // Once, within the second after which it is tried again.
    assert_eq!(bench.sent().await, 10);
    let failing = bench.telemetry.failing().list();
    assert_eq!((&*failing[0].deployment, &*failing[0].outcome, failing[0].status), ("b", "denied", Some(401)));
}

#[tokio::test]
async fn who_has_nobody_beside_it_is_asked_whatever_it_answers() {
    let bench = Bench::new().await;
    assert_eq!(statuses(&bench, 4, &[("x-stub-fault", "401")]).await, [401; 4]);
    assert_eq!(statuses(&bench, 2, &[]).await, [200; 2]);
    let both = Bench::with(Extra { more: &more(&[""]), ..Extra::default() }).await;
    assert_eq!(statuses(&both, 4, &[("x-stub-fault", "401")]).await, [401; 4]);
    assert_eq!(statuses(&both, 2, &[]).await, [200; 2]);
}

#[tokio::test]
async fn one_caller_cannot_make_a_deployment_rest_and_several_can() {
    let callers = ["first", "second"].map(|key| ("x-api-key", key));
    let extra = Extra { more: &more(&["500"]), credentials: &["first", "second"], ..Extra::default() };
    let bench = Bench::with(extra).await;
    let first = statuses(&bench, 10, &callers[..1]).await;
    assert_eq!(first.iter().filter(|status| **status == 500).count(), 3, "{first:?}");
    let second = statuses(&bench, 4, &callers[1..]).await;
    assert_eq!(second.iter().filter(|status| **status == 500).count(), 1, "{second:?}");
    assert_eq!(second[2..], [200, 200]);
}

#[tokio::test]
async fn a_caller_hears_of_room_elsewhere_and_not_of_our_key() {
    let limits = "limits: [{ unit: requests, amount: 1, window: 60s }]";
    let more = format!("  - {{ id: b, model: m, order: 0, upstream: 'STUB/v1', {limits} }}\n");
    let bench = Bench::with(Extra { more: &more, ..Extra::default() }).await;
    assert_eq!(statuses(&bench, 1, &[]).await, [200]);
    let refused = bench.chat(hello(), &[("x-stub-fault", "401")]).await;
    assert_eq!((refused.status.as_u16(), refused.header("x-quotum-refused-by")), (429, Some("quotum")));
}

/// Says this to everybody who connects, once it has read something, and closes.
async fn saying(said: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut io, _)) = listener.accept().await {
            let _ = io.read(&mut [0; 1 << 12]).await;
            let _ = io.write_all(said).await;
        }
    });
    at.to_string()
}

#[tokio::test]
async fn why_an_upstream_cannot_be_asked_is_for_the_operator_alone() {
    let plain = format!("https://{}/v1", saying(b"HTTP/1.1 400 Bad Request\r\n\r\n").await);
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mute = format!("https://{}/v1", silent.local_addr().unwrap());
    for (upstream, why) in [
        (dead_upstream(), "connection refused"),
        (plain, "TLS: not a TLS server"),
        (mute, "timeout: no connection in time"),
        // No name is that long, so nobody is asked for it.
        (format!("http://{}/v1", "x".repeat(64)), "DNS: "),
    ] {
        let timeouts = "timeouts: { connect: 100ms }";
        let extra = Extra { upstream: Some(&upstream), deployment: timeouts, ..Extra::default() };
        let bench = Bench::with(extra).await;
        let answer = bench.chat(hello(), &[]).await;
        assert_eq!(answer.error()["message"], "The upstream cannot be reached.");
        let status = Answer::of(bench.admin.clone().oneshot(request("GET", "/status", &[], "")).await.unwrap()).await;
        let failing = status.json()["upstreams"][0].take();
        assert!(failing["why"].as_str().is_some_and(|said| said.starts_with(why)), "{why}: {failing}");
        assert_eq!(failing["outcome"], "unreachable");
        assert_eq!((bench.tokens(), bench.requests()), (0, 0), "{why}");
    }
}

/// LiteLLM's file, with these models and settings of its router.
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
async fn litellms_retries_are_made_and_each_reserves_anew() {
    let bench = Bench::of(&litellm(&[("m", "500")], "num_retries: 2")).await;
    assert_eq!(statuses(&bench, 1, &[]).await, [500]);
    assert_eq!(bench.sent().await, 3);
    let used = bench.limiter.status().limits[0].quotas[0].0.used;
    assert_eq!(used, 3, "a request for each");
    let other = Bench::of(&litellm(&[("m", "500"), ("m", "")], "num_retries: 1")).await;
    assert_eq!(statuses(&other, 6, &[]).await, [200; 6]);
    let none = Bench::of(&litellm(&[("m", "500")], "")).await;
    assert_eq!((statuses(&none, 1, &[]).await, none.sent().await), (vec![500], 1));
}

#[tokio::test(start_paused = true)]
async fn litellms_policy_says_how_often_after_which_failure() {
    let policy = "{ InternalServerErrorRetries: 1, RateLimitErrorRetries: 0, DefaultRetries: 3 }";
    let all = format!("num_retries: 5, retry_policy: {policy}");
    let own = format!("num_retries: 5, model_group_retry_policy: {{ m: {policy} }}");
    for (fault, settings, sent) in [("500", &all, 2), ("429", &all, 1), ("503", &all, 4), ("500", &own, 2)] {
        let bench = Bench::of(&litellm(&[("m", fault)], settings)).await;
        assert_eq!((statuses(&bench, 1, &[]).await, bench.sent().await), (vec![fault.parse().unwrap()], sent));
    }
}

#[tokio::test(start_paused = true)]
async fn litellms_fallbacks_are_asked_once_a_model_has_failed_or_is_spent() {
    let settings = "fallbacks: [{ m: [absent, second] }, { second: [third] }]";
    let bench = Bench::of(&litellm(&[("m", "500"), ("second", "400"), ("third", "")], settings)).await;
    let answer = bench.chat(hello(), &[TEN_TOKENS]).await;
    assert_eq!((answer.status.as_u16(), answer.json()["model"].as_str()), (200, Some("third")), "{}", answer.text);
    assert_eq!(bench.sent().await, 3);
}

#[tokio::test]
async fn litellms_allowed_fails_make_a_deployment_rest_for_its_cooldown() {
    let settings = "num_retries: 1, allowed_fails: 1, cooldown_time: 60";
    let bench = Bench::of(&litellm(&[("m", "500"), ("m", "")], settings)).await;
    assert_eq!(statuses(&bench, 12, &[]).await, [200; 12]);
    assert_eq!(bench.sent().await, 14, "two failures, and none after them");
}

#[tokio::test(start_paused = true)]
async fn a_whole_answer_may_take_ten_minutes() {
    let bench = Bench::new().await;
    for (ms, status) in [("590000", StatusCode::OK), ("601000", StatusCode::GATEWAY_TIMEOUT)] {
        let answer = bench.chat(hello(), &[TEN_TOKENS, ("x-stub-first-byte-ms", ms)]).await;
        assert_eq!(answer.status, status, "{ms}");
    }
}
