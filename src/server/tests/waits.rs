//! Requests that find a limit full and wait for refunds from requests in flight.

use std::sync::atomic::{AtomicU64, Ordering};

use super::*;
use crate::Claim;

/// Returns a request whose bound is this many tokens.
fn reserving(tokens: u64) -> Request<Body> {
    let mut body = hello();
    body["max_tokens"] = json!(tokens - PROMPT);
    chat(body, &[("x-stub-completion-tokens", "10")])
}

/// Returns a proxy with waiting enabled, and an unread response that holds 925 of its 1,000 tokens.
async fn full(more: &str) -> (Bench, Response<Body>) {
    let bench = Bench::with(Extra { more, ..Extra::default() }).await;
    bench.limiter.with_ledger(|ledger, _| ledger.drive());
    let first = bench.send(reserving(925)).await;
    assert_eq!((first.status(), bench.tokens()), (StatusCode::OK, 925));
    (bench, first)
}

#[tokio::test]
async fn request_waits_for_a_sufficient_refund() {
    let (bench, first) = full("").await;
    // `biased` polls in order, so the second request starts waiting before the first response is read.
    let (second, first) = tokio::join!(biased; bench.send(reserving(300)), TestResponse::of(first));
    let second = TestResponse::of(second).await;
    assert_eq!([first.status, second.status], [StatusCode::OK; 2]);
    assert!(second.header("x-quotum-wait-ms").is_some(), "{:?}", second.headers);
    assert_eq!(bench.tokens(), 2 * 20, "each request uses 10 prompt and 10 output tokens");
}

#[tokio::test]
async fn request_that_refunds_cannot_satisfy_is_rejected_immediately() {
    let (bench, first) = full("").await;
    let refused = TestResponse::of(bench.send(reserving(995)).await).await;
    assert_eq!(refused.status, StatusCode::TOO_MANY_REQUESTS, "{}", refused.text);
    assert_eq!((refused.header("x-quotum-wait-ms"), TestResponse::of(first).await.status), (None, StatusCode::OK));
}

#[tokio::test]
async fn waiting_request_is_not_sent_if_a_pause_starts() {
    let (bench, first) = full("").await;
    let pauses = async {
        bench.limiter.handle("a").unwrap().pause(FixedClock.now().plus(std::time::Duration::from_secs(10)));
        TestResponse::of(first).await
    };
    let (second, _) = tokio::join!(biased; bench.send(reserving(725)), pauses);
    assert!(second.headers().contains_key("x-quotum-wait-ms"));
    assert_eq!((second.status(), bench.tokens()), (StatusCode::TOO_MANY_REQUESTS, 20));
}

#[tokio::test]
async fn token_counting_bypasses_the_wait_queue() {
    let (bench, first) = full("").await;
    let counts = async {
        assert!(bench.limiter.handle("a").unwrap().try_acquire(Claim::NOTHING).is_ok());
        TestResponse::of(first).await
    };
    let (second, _) = tokio::join!(biased; bench.send(reserving(725)), counts);
    assert_eq!(second.status(), StatusCode::OK);
}

#[tokio::test]
async fn request_waits_only_if_no_other_deployment_admits_it() {
    let other =
        "  - { id: b, model: m, order: 2, upstream: 'STUB/v1', limits: [{ unit: tokens, amount: 1000, window: 60s }] }";
    let (bench, _first) = full(other).await;
    let second = TestResponse::of(bench.send(reserving(300)).await).await;
    assert_eq!((second.status, second.header("x-quotum-wait-ms")), (StatusCode::OK, None));
    assert_eq!(bench.limiter.handle("b").unwrap().standings()[0].used, 20);
}

#[tokio::test]
async fn request_waits_at_the_deployment_that_will_have_capacity() {
    let other = "  - { id: b, model: m, upstream: 'STUB/v1', reserve: bound, limits: [{ unit: tokens, amount: 1000, window: 60s }] }";
    for used_up in ["a", "b"] {
        let bench = Bench::with(Extra { more: other, ..Extra::default() }).await;
        bench.limiter.with_ledger(|ledger, _| ledger.drive());
        bench.limiter.handle(used_up).unwrap().try_acquire(Claim::tokens(1_000)).unwrap().start();
        let first = bench.send(reserving(925)).await;
        let (second, _) = tokio::join!(biased; bench.send(reserving(725)), TestResponse::of(first));
        assert_eq!(second.status(), StatusCode::OK, "{used_up}");
    }
}

#[derive(Clone, Default)]
struct ManualClock(Arc<AtomicU64>);

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(FixedClock.now().unix_ms() + self.0.load(Ordering::Relaxed))
    }
}

/// By default, a request in the first moments of a minute must also fit in the previous minute, which is exhausted
/// here.
#[test]
fn small_clock_ahead_makes_a_new_window_usable_earlier() {
    let text = "deployments: [{ id: a, model: m, upstream: 'http://127.0.0.1:1', limits: [{ unit: tokens, amount: 100, window: 60s }] }]";
    for (variable, fits) in [(None, false), (Some("0s"), true), (Some("10ms"), true), (Some("20ms"), false)] {
        let env = |name: &str| (name == "QUOTUM_CLOCK_AHEAD").then(|| variable.map(str::to_owned)).flatten();
        let config = parse(text, "test.yaml", &env, &Flags::default()).unwrap();
        let clock = ManualClock::default();
        let limiter = crate::server::limits(&config).clock(clock.clone()).build().unwrap();
        let handle = limiter.handle("a").unwrap();
        handle.try_acquire(Claim::tokens(100)).unwrap().start();
        clock.0.store(30_000 + 15, Ordering::Relaxed);
        assert_eq!(handle.try_acquire(Claim::tokens(100)).is_ok(), fits, "{variable:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_standalone_pod_still_counts_uncovered_usage() {
    let clock = ManualClock::default();
    let limits = Limiter::builder().deployment("a", [crate::Quota::tokens(100).per_minute()]);
    let limiter = limits.clock(clock.clone()).build().unwrap();
    limiter.handle("a").unwrap().try_acquire(Claim::tokens(10)).unwrap().settle(130);
    clock.0.store(180_000, Ordering::Relaxed);
    let driven = tokio::time::timeout(std::time::Duration::from_secs(2), crate::pod::alone::drive(limiter.clone()));
    assert!(driven.await.is_err());
    assert_eq!(limiter.status().limits[0].quotas[0].1.uncovered, 30);
}
