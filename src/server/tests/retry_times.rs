//! The retry time of a 429, beside other limits and other callers.

use std::path::Path;

use super::*;

/// Returns a proxy that does not wait, with these limits on its deployment and on the key `alice`.
async fn limited(deployment: &str, key: &str) -> Bench {
    let text = format!(
        "deployments: [{{ model: m, upstream: 'STUB/v1', wait: 0s, limits: [{{ unit: requests, {deployment} }}] }}]"
    );
    let extra = Extra { has_callers_file: true, credentials: &["job", "user"], ..Extra::default() };
    let bench = Bench::with_stub(stub().await, &text, extra);
    let alice = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
    let text = format!("keys: [{{ sha256: {alice}, limits: [{{ unit: requests, {key} }}] }}]");
    bench.proxy.callers.replace(&crate::config::read_callers(Path::new("c.yaml"), text.as_bytes()).unwrap()).unwrap();
    bench
}

/// Sends requests, and returns the last one's `retry-after` and whether it forbids a retry.
async fn last_of(count: usize, bench: &Bench, key: &str) -> (u64, bool) {
    for _ in 1..count {
        bench.chat(hello(), &[("x-api-key", key)]).await;
    }
    let last = bench.chat(hello(), &[("x-api-key", key)]).await;
    assert_eq!(last.status, 429, "{}", last.text);
    (last.header("retry-after").unwrap().parse().unwrap(), last.header("x-should-retry") == Some("false"))
}

#[tokio::test]
async fn a_callers_delay_covers_a_full_deployment() {
    for (deployment, expected) in [("amount: 1, window: 1m", 31), ("amount: 2, window: 1m", 5)] {
        assert_eq!(last_of(2, &limited(deployment, "amount: 1, window: 5s").await, "alice").await, (expected, false));
    }
}

#[tokio::test]
async fn a_key_does_not_inherit_the_backlog_of_another() {
    let bench = limited("amount: 2, window: 10s", "amount: 1, window: 5s").await;
    assert!(last_of(12, &bench, "job").await.0 > 40);
    assert!(last_of(1, &bench, "user").await.0 <= 12);
}

#[tokio::test]
async fn a_delay_of_hours_forbids_a_retry_whoever_asks_for_it() {
    let bench = limited("amount: 9, window: 1m", "amount: 1, window: 1d").await;
    assert_eq!(last_of(2, &bench, "alice").await, (6_390, true));
    for (seconds, is_forbidden) in [(600, false), (601, true)] {
        let rejects = move || async move { (StatusCode::TOO_MANY_REQUESTS, [("retry-after", seconds.to_string())]) };
        let upstream = upstream(Router::new().fallback(rejects)).await;
        let bench = Bench::with(Extra { upstream: Some(&upstream), ..Extra::default() }).await;
        assert_eq!(last_of(1, &bench, "any").await, (seconds, is_forbidden));
    }
}
