//! Queued requests beside their callers' limits, and across reloads.

use std::path::Path;
use std::pin::Pin;

use futures_util::FutureExt;

use super::*;

/// SHA-256 of `alice` and `bob`.
const KEYS: [&str; 2] = [
    "{ sha256: 2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90 }",
    "{ sha256: 81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9 }",
];

/// A token costs a millionth of a dollar, so the two limits are equal.
const LIMITS: [&str; 2] =
    ["limits: [{ unit: tokens, amount: 10000, window: 60s }]", "limits: [{ unit: usd, amount: 0.01, window: 1d }]"];

type Pending<'a> = Pin<Box<dyn Future<Output = Response<Body>> + 'a>>;

/// Model `busy` has one slot, `free` has no limit, and `impatient` does not wait.
fn config(busy_upstream: &str) -> String {
    let rest = "reserve: bound, price: { input: 1, output: 1 }, limits: [{ unit: requests, amount: 99, window: 1m }]";
    format!(
        "deployments:\n- {{ id: a, model: busy, upstream: '{busy_upstream}/v1', max_parallel_requests: 1, wait: 9m, {rest} }}\n\
         - {{ model: free, upstream: 'STUB/v1', {rest} }}\n- {{ model: impatient, upstream: 'STUB/v1', wait: 0s, {rest} }}"
    )
}

/// Returns a proxy with this rule for each key, and the only slot of `busy`.
async fn start(rule: &str) -> (Bench, crate::Slot) {
    let bench = Bench::with_stub(stub().await, &config("STUB"), Extra { has_callers_file: true, ..Extra::default() });
    bench.limiter.with_ledger(|ledger, _| ledger.drive());
    load(&bench, rule, &KEYS);
    let slot = bench.limiter.slots("a").unwrap().try_acquire().unwrap();
    (bench, slot)
}

fn load(bench: &Bench, rule: &str, keys: &[&str]) {
    let text = format!("callers: [{{ each: key, {rule} }}]\nkeys: [{}]", keys.join(", "));
    let callers = crate::config::read_callers(Path::new("callers.yaml"), text.as_bytes()).unwrap();
    bench.proxy.callers.replace(&callers).unwrap();
}

/// Returns a request that uses 10 prompt tokens and this `output`.
fn send<'a>(bench: &'a Bench, key: &str, model: &str, [max_tokens, output]: [u64; 2]) -> Pending<'a> {
    let mut body = hello();
    (body["model"], body["max_tokens"]) = (json!(model), json!(max_tokens));
    let request = chat(body, &[("x-api-key", key), ("x-stub-completion-tokens", &output.to_string())]);
    Box::pin(tokio::task::unconstrained(bench.send(request)))
}

fn queue(mut request: Pending<'_>) -> Pending<'_> {
    assert_eq!((&mut request).now_or_never().map(|response| response.status()), None);
    request
}

async fn status(request: Pending<'_>) -> u16 {
    TestResponse::of(request.await).await.status.as_u16()
}

#[tokio::test]
async fn a_queued_request_holds_nothing_and_waits_for_its_callers_refunds_at_its_turn() {
    for limit in LIMITS {
        let (bench, slot) = start(limit).await;
        let queued = queue(send(&bench, "alice", "busy", [9_000, 10]));
        let running = send(&bench, "alice", "impatient", [9_000, 10]).await;
        assert_eq!(running.status(), 200, "{limit}");
        drop(slot);
        let queued = queue(queued);
        assert_eq!(bench.requests(), 0, "it holds none of the deployment's quota");
        assert_eq!(status(send(&bench, "bob", "busy", [9_000, 10])).await, 200);
        TestResponse::of(running).await;
        assert_eq!(status(queued).await, 200, "{limit}");
    }
}

#[tokio::test]
async fn a_caller_queues_no_more_than_its_limit_but_can_still_send() {
    for limit in LIMITS {
        let (bench, _slot) = start(limit).await;
        let mut queued = Vec::new();
        let rejection = loop {
            let mut request = send(&bench, "alice", "busy", [200, 200]);
            match (&mut request).now_or_never() {
                Some(response) => break TestResponse::of(response).await,
                None => queued.push(request),
            }
            assert!(queued.len() <= 10_000 / 200, "{limit}");
        };
        assert!(queued.len() as u64 >= 10_000 / (200 + PROMPT), "{limit}");
        assert!(rejection.status == 429 && rejection.text.contains("queued requests"), "{}", rejection.text);
        let _other_caller = queue(send(&bench, "bob", "busy", [200, 200]));
        queued.pop();
        let _in_its_place = queue(send(&bench, "alice", "busy", [200, 200]));
        assert_eq!(status(send(&bench, "alice", "free", [200, 200])).await, 200);
    }
}

#[tokio::test]
async fn a_new_request_waits_for_its_callers_refunds_until_the_limit_is_spent() {
    for (limit, (output, expected)) in LIMITS.into_iter().flat_map(|it| [(it, (10, 200)), (it, (9_000, 429))]) {
        let (bench, _slot) = start(limit).await;
        let running = send(&bench, "alice", "free", [9_000, output]).await;
        assert_eq!(status(send(&bench, "alice", "impatient", [9_000, 10])).await, 429);
        let queued = queue(send(&bench, "alice", "free", [9_000, 10]));
        TestResponse::of(running).await;
        assert_eq!(status(queued).await, expected, "{limit}");
    }
}

#[tokio::test]
async fn a_queued_request_is_sent_to_the_new_upstream_and_keeps_its_callers_slot() {
    let (bench, slot) = start("max_parallel_requests: 1").await;
    let queued = queue(send(&bench, "alice", "busy", [10, 10]));
    let new = upstream(Router::new().fallback(async || StatusCode::IM_A_TEAPOT)).await;
    let text = config(&new).replace("STUB", &bench.stub);
    let config = parse(&text, "test.yaml", &|_| None, &Flags::default()).unwrap();
    let client = crate::server::upstream::clients::factory(&config.proxy, &bench.telemetry).unwrap();
    bench.proxy.set_deployments(&config.deployments, &bench.limiter, client).unwrap();
    let queued = queue(queued);
    assert_eq!(status(send(&bench, "alice", "free", [10, 10])).await, 429);
    drop(slot);
    assert_eq!(status(queued).await, 418);
}

#[tokio::test]
async fn a_reload_applies_removed_keys_and_new_limits_to_queued_requests() {
    let (bench, _slot) = start("max_parallel_requests: 9").await;
    let [alice, bob] = ["alice", "bob"].map(|key| queue(send(&bench, key, "busy", [20_000, 10])));
    load(&bench, LIMITS[0], &KEYS[1..]);
    assert_eq!([status(alice).await, status(bob).await], [401, 429]);
}

#[tokio::test]
async fn a_refund_goes_to_the_oldest_request_that_can_use_it() {
    for limit in LIMITS {
        let (bench, _slot) = start(limit).await;
        let long = send(&bench, "alice", "free", [5_000, 10]).await;
        let short = send(&bench, "alice", "free", [3_000, 10]).await;
        let large = queue(send(&bench, "alice", "free", [8_000, 10]));
        let small = queue(send(&bench, "alice", "free", [3_000, 10]));
        TestResponse::of(short).await;
        assert_eq!(status(send(&bench, "alice", "impatient", [3_000, 10])).await, 429, "{limit}");
        assert_eq!(status(send(&bench, "alice", "impatient", [10, 10])).await, 200, "it fits beside the older one");
        assert_eq!(status(small).await, 200, "{limit}");
        TestResponse::of(long).await;
        assert_eq!(status(send(&bench, "alice", "impatient", [3_000, 10])).await, 429, "{limit}");
        assert_eq!(status(send(&bench, "bob", "impatient", [8_000, 10])).await, 200);
        assert_eq!(status(large).await, 200, "{limit}");
    }
}
