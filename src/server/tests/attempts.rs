//! Charging of retries and failover: every attempt costs the caller the same as it costs the deployment.

use super::isolation::{ALICE, BOB, Rig};
use super::routing::dead_upstream;
use super::*;

const FIVE_REQUESTS: &str = "{ unit: requests, amount: 5, window: 60s }";
const PLENTY: &str = "{ unit: requests, amount: 999, window: 60s }, { unit: tokens, amount: 999999, window: 60s }";

/// Returns the requests and tokens charged to Alice, and those charged to all deployments together.
fn charged(rig: &Rig) -> [[u64; 2]; 2] {
    let quotas = [crate::Quota::requests(999).per_minute(), crate::Quota::tokens(999_999).per_minute()];
    let caller = rig.bench.limiter.callers("key", quotas).unwrap();
    let caller = caller.caller([ring::digest::digest(&ring::digest::SHA256, b"alice").as_ref()]).standings();
    let deployments = ["a", "b"].into_iter().flat_map(|id| rig.bench.limiter.handle(id).unwrap().standings()).collect();
    [caller, deployments].map(|standings: Vec<crate::Standing>| {
        let used = |unit| standings.iter().filter(|one| one.quota.unit() == unit).map(|one| one.used).sum();
        [Unit::Requests, Unit::Tokens].map(used)
    })
}

#[tokio::test]
async fn failover_never_exceeds_the_callers_limit() {
    for second in ["model: m, order: 2", "model: spare"] {
        let failover = if second.contains("spare") { "fallbacks: [spare]" } else { "retries: 1" };
        for status in ["400", "401", "402", "403", "404", "408", "409", "413", "422", "429", "500", "503", "307"] {
            let rig = Rig::with(failover, second, FIVE_REQUESTS).await;
            for _ in 0..12 {
                rig.send(&[ALICE, ("x-a", status), ("x-b", status)]).await;
            }
            assert_eq!(rig.take().len(), 5, "{status}, {failover}");
            assert_eq!(rig.send(&[BOB]).await, 200, "{status}, {failover}");
        }
    }
}

#[tokio::test]
async fn caller_out_of_quota_for_a_retry_gets_the_last_response() {
    // A 401 concerns the proxy's own API key, so the caller gets a 429 instead.
    for (status, expected) in [("500", 500), ("404", 404), ("401", 429)] {
        let rig = Rig::with("retries: 1", "model: m, order: 2", "{ unit: requests, amount: 1, window: 60s }").await;
        assert_eq!((rig.send(&[ALICE, ("x-a", status)]).await, rig.take()), (expected, "a".into()));
        assert_eq!(rig.bench.requests_of("b"), 0);
    }
}

#[tokio::test]
async fn callers_and_deployments_are_charged_alike() {
    for provider in ["none", "azure", "openai", "bedrock"] {
        for status in ["400", "404", "429", "500"] {
            let first = format!("provider: {provider}, fallbacks: [spare]");
            let rig = Rig::with(&first, "model: spare", PLENTY).await;
            assert_eq!((rig.send(&[ALICE, ("x-a", status)]).await, rig.take()), (200, "ab".into()));
            let [caller, deployments] = charged(&rig);
            // A 500 costs the caller at least the prompt's bound, even if the provider counts less on arrival.
            let tokens = if status == "500" { deployments[1].max(PROMPT + 10) } else { deployments[1] };
            assert_eq!((caller, deployments[0]), ([2, tokens], 2), "{provider}, {status}");
            if provider == "none" {
                assert_eq!(deployments[1], if status == "500" { PROMPT + 10 } else { 10 }, "{status}");
            }
        }
    }
}

#[tokio::test]
async fn other_routes_charge_both_or_neither() {
    for (method, path, requests) in [
        ("POST", "/v1/chat/completion", 2),
        ("POST", "/v1/moderations", 2),
        ("POST", "/v1/responses/resp_1/compact", 2),
        ("POST", "/v1/messages/count_tokens", 0),
        ("GET", "/v1/responses/resp_1", 0),
    ] {
        let rig = Rig::with("", "model: m, order: 2", PLENTY).await;
        let sent = request(method, path, &[ALICE, ("x-a", "404"), ("x-b", "404")], hello().to_string());
        assert_eq!(TestResponse::of(rig.bench.send(sent).await).await.status, 404, "{path}");
        assert_eq!(charged(&rig), [[requests, 0]; 2], "{path}");
    }
}

#[tokio::test]
async fn retry_without_stream_options_counts_as_an_attempt() {
    let rig = Rig::with("", "model: spare", FIVE_REQUESTS).await;
    let mut statuses = Vec::new();
    for _ in 0..4 {
        let headers = [ALICE, ("x-a", "400"), ("x-text", "unknown field stream_options")];
        statuses.push(rig.bench.chat(streaming(), &headers).await.status.as_u16());
    }
    assert_eq!((statuses, rig.take().len()), (vec![400, 400, 429, 429], 5));
}

#[tokio::test]
async fn attempt_that_reached_no_upstream_is_free() {
    for (model, status, expected) in [("m", 200, [1, 10]), ("spare", 502, [0, 0])] {
        let first = format!("upstream: '{}'", dead_upstream());
        let rig = Rig::with(&first, &format!("model: {model}, order: 2"), PLENTY).await;
        assert_eq!((rig.send(&[ALICE]).await, charged(&rig)), (status, [expected; 2]));
    }
}
