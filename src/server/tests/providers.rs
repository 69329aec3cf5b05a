//! Provider profiles, tested through the behaviour that callers and upstreams observe.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::*;

const MINUTE: &str = "limits: [{ unit: tokens, amount: 1000000, window: 60s }]";

/// Returns a proxy whose upstream responds to the nth request (starting at 1) with `status(n)` and these headers.
async fn scripted(fields: &str, status: fn(u64) -> u16, headers: &'static [(&str, &str)]) -> Bench {
    let count = Arc::new(AtomicU64::new(0));
    let respond = move || {
        let status = status(count.fetch_add(1, Ordering::Relaxed) + 1);
        let response = Response::builder().status(status).header("content-type", "application/json");
        let response = headers.iter().fold(response, |response, (name, value)| response.header(*name, *value));
        let usage = json!({"usage": {"prompt_tokens": 10, "completion_tokens": 1_000, "total_tokens": 1_010}});
        std::future::ready(response.body(Body::from(usage.to_string())).unwrap())
    };
    let at = upstream(Router::new().fallback(respond)).await;
    Bench::of(&format!("deployments: [{{ id: a, model: m, upstream: '{at}/v1', wait: 0s, {fields} }}]")).await
}

/// Sends requests one at a time, and returns how many succeed.
async fn successes(bench: &Bench, requests: u64) -> u64 {
    let mut successes = 0;
    for _ in 0..requests {
        successes += u64::from(bench.chat(hello(), &[]).await.status == StatusCode::OK);
    }
    successes
}

fn pause(bench: &Bench) -> Option<Duration> {
    bench.limiter.handle("a").unwrap().paused_until().map(|until| until.since(FixedClock.now()))
}

#[tokio::test]
async fn bedrock_charges_output_by_the_model() {
    for (fields, weight) in [
        ("upstream_model: anthropic.claude-sonnet-5", 10),
        ("upstream_model: us.anthropic.claude-opus-4-8", 15),
        ("upstream_model: openai.gpt-5.6-sol", 10),
        ("upstream_model: 'openai.gpt-oss-120b-1:0'", 1),
        ("upstream_model: anthropic.claude-opus-4-8, weights: { output: 7 }", 7),
    ] {
        let bench = scripted(&format!("provider: bedrock, {MINUTE}, {fields}"), |_| 200, &[]).await;
        assert_eq!(successes(&bench, 1).await, 1);
        assert_eq!(bench.tokens(), 10 + weight * 1_000, "{fields}");
    }
}

#[tokio::test]
async fn occasional_429_without_limit_headers_changes_nothing() {
    for provider in ["vertex", "bedrock", "azure", "openai"] {
        let status = |number: u64| if number.is_multiple_of(10) { 429 } else { 200 };
        let bench = scripted(&format!("provider: {provider}, {MINUTE}"), status, &[]).await;
        assert_eq!(successes(&bench, 100).await, 90, "{provider}");
        assert_eq!((pause(&bench), bench.limiter.learned().len()), (None, 0), "{provider}");
    }
}

#[tokio::test]
async fn repeated_429s_without_limit_headers_pause_and_lower_the_limit() {
    // The sixth request would succeed, so it must not be sent.
    let status = |number: u64| if number <= 5 { 429 } else { 200 };
    let bench = scripted(&format!("provider: vertex, {MINUTE}"), status, &[]).await;
    assert_eq!(successes(&bench, 10).await, 0);
    assert_eq!((pause(&bench), bench.limiter.learned().len()), (Some(Duration::from_secs(10)), 1));
}

#[tokio::test]
async fn retry_after_decides_how_long_the_pause_is() {
    const LIMIT: (&str, &str) = ("x-ratelimit-limit-tokens", "1000000");
    const EMPTY: (&str, &str) = ("x-ratelimit-remaining-tokens", "0");
    type Headers = &'static [(&'static str, &'static str)];
    let cases: [(Headers, u64, u64, usize); 6] = [
        (
            &[("retry-after", "1"), ("x-ratelimit-limit-tokens", "-1"), ("x-ratelimit-remaining-tokens", "-1")],
            0,
            1_000,
            0,
        ),
        (&[("retry-after", "1"), LIMIT, EMPTY], 0, 1_000, 1),
        (&[("retry-after-ms", "250")], 810_000, 250, 1),
        (&[("retry-after", "45")], 810_000, 45_000, 1),
        (&[("retry-after", "soon")], 810_000, 30_000, 1),
        (&[LIMIT, EMPTY], 0, 10_000, 1),
    ];
    for (headers, used, pause_ms, learned) in cases {
        let bench = scripted(&format!("provider: azure, {MINUTE}"), |_| 429, headers).await;
        bench.limiter.handle("a").unwrap().try_acquire(crate::Claim::tokens(used)).unwrap().start();
        assert_eq!(successes(&bench, 1).await, 0);
        let expected = (Some(Duration::from_millis(pause_ms)), learned);
        assert_eq!((pause(&bench), bench.limiter.learned().len()), expected, "{headers:?}");
    }
}

#[tokio::test]
async fn azures_reset_time_decides_whether_missing_tokens_were_used_by_others() {
    const LIMIT: (&str, &str) = ("x-ratelimit-limit-tokens", "1000000");
    const LEFT: (&str, &str) = ("x-ratelimit-remaining-tokens", "800000");
    // The minute ends in 30 s. A bucket may still be refilling from the fleet's own use in the previous one.
    let cases: [(&'static [(&str, &str)], u64); 3] = [
        (&[LIMIT, LEFT, ("x-ratelimit-reset-tokens", "12")], 0),
        (&[LIMIT, LEFT, ("x-ratelimit-reset-tokens", "31")], 400_000),
        (&[LIMIT, LEFT], 400_000),
    ];
    for (headers, others) in cases {
        let bench = scripted(&format!("provider: azure, {MINUTE}"), |_| 200, headers).await;
        assert_eq!(successes(&bench, 1).await, 1);
        let learned = bench.limiter.learned()[0].2;
        assert!(learned.others.abs_diff(others) < 1_000, "{headers:?}: {learned:?}");
    }
}

#[tokio::test]
async fn a_limit_per_ten_seconds_is_not_learned_as_one_per_minute() {
    let headers = &[
        ("x-ratelimit-limit-requests", "100"),
        ("x-ratelimit-remaining-requests", "1"),
        ("x-ratelimit-renewalperiod-requests", "10"),
    ];
    let bench = scripted("provider: azure, limits: [{ unit: requests, amount: 600, window: 60s }]", |_| 200, headers);
    let bench = bench.await;
    assert_eq!((successes(&bench, 3).await, bench.limiter.learned().len()), (3, 0));
}

#[tokio::test]
async fn only_a_per_minute_limit_is_learned_from_another_quotum() {
    for (window, period) in [
        ("window: 60s", None),
        ("window: 10s", Some("10")),
        ("window: 1h", Some("3600")),
        ("window: 60s, kind: sliding", Some("15")),
        ("window: 60s, kind: bucket, burst: 100000", Some("6")),
    ] {
        let limits = format!("limits: [{{ unit: tokens, amount: 1000000, {window} }}]");
        let behind = scripted(&limits, |_| 200, &[]).await;
        assert_eq!(behind.chat(hello(), &[]).await.header("x-ratelimit-renewalperiod-tokens"), period, "{window}");
        let inner = behind.router.clone();
        let at = upstream(Router::new().fallback_service(inner)).await;
        let text = format!("deployments: [{{ id: a, model: m, upstream: '{at}/v1', provider: openai, {MINUTE} }}]");
        let bench = Bench::of(&text).await;
        assert_eq!(successes(&bench, 1).await, 1, "{window}");
        assert_eq!(bench.limiter.learned().len(), usize::from(period.is_none()), "{window}");
    }
}

#[tokio::test]
async fn groq_reserves_max_tokens_until_the_response_has_ended() {
    let limits = "limits: [{ unit: tokens, amount: 8000, window: 60s }]";
    let text = format!("deployments: [{{ id: a, model: m, upstream: 'STUB/v1', provider: groq, wait: 0s, {limits} }}]");
    let bench = Bench::of(&text).await;
    let mut body = streaming();
    body["max_tokens"] = json!(3_900);
    let short = [("x-stub-completion-tokens", "5")];
    for _ in 0..30 {
        assert_eq!(bench.chat(body.clone(), &short).await.status, StatusCode::OK);
    }
    let unread = bench.send(chat(body.clone(), &short)).await;
    assert_eq!(bench.chat(body.clone(), &short).await.header("x-quotum-refused-by"), Some("quotum"));
    assert_eq!(TestResponse::of(unread).await.status, StatusCode::OK);
    assert_eq!(bench.chat(body, &short).await.status, StatusCode::OK);
}

#[tokio::test]
async fn azures_bucket_does_not_change_the_metrics_of_its_limit() {
    let mut samples = Vec::new();
    for limit in ["window: 60s", "window: 60s, kind: fixed"] {
        let fields = format!("provider: azure, limits: [{{ unit: tokens, amount: 1000, {limit} }}]");
        let bench = scripted(&fields, |_| 200, &[]).await;
        assert_eq!(successes(&bench, 1).await, 1);
        let metrics = bench.metrics().await;
        samples.push(metrics.lines().filter(|line| line.contains("window=")).map(str::to_owned).collect::<Vec<_>>());
    }
    samples.iter_mut().for_each(|lines| lines.sort());
    assert!(samples[0].iter().any(|line| line.starts_with("quotum_admitted_total")), "{samples:?}");
    assert_eq!(samples[0], samples[1]);
}
