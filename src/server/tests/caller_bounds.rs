//! Per-caller token limits, checked against the usage that the upstream counts.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::*;

/// The start of a minute.
const MINUTE: u64 = 1_700_000_040_000;

/// SHA-256 of `alice` and `bob`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const BOB: &str = "81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9";

const PLENTY: &str = "upstream: 'STUB/v1', wait: 0s, limits: [{ unit: tokens, amount: 100000000, window: 60s }]";
const LIMIT: &str = "unit: tokens, amount: 20000, window: 60s";

#[derive(Clone)]
struct Manual(Arc<AtomicU64>);

impl Clock for Manual {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.0.load(Ordering::Relaxed))
    }
}

struct Tenants {
    bench: Bench,
    clock: Manual,
}

impl Tenants {
    /// `fields` are added to model `m`'s deployment. Model `strict` has `reserve: bound`.
    async fn new(limit: &str, fields: &str) -> Self {
        let text = format!(
            "deployments:\n  - {{ id: a, model: m, {PLENTY}, {fields} }}\n\
             \x20 - {{ id: b, model: strict, {PLENTY}, reserve: bound }}\n"
        );
        Self::of(limit, &text).await
    }

    async fn of(limit: &str, text: &str) -> Self {
        let clock = Manual(Arc::new(AtomicU64::new(MINUTE + 1_000)));
        let extra = Extra { has_callers_file: true, ..Extra::default() };
        let this = Self { bench: Bench::with_clock(stub().await, text, extra, clock.clone()), clock };
        this.load(limit);
        this
    }

    fn load(&self, limit: &str) {
        self.load_with(limit, "prevent");
    }

    fn load_with(&self, limit: &str, overruns: &str) {
        let keys = format!("keys: [{{ sha256: {ALICE} }}, {{ sha256: {BOB} }}]");
        let text = format!("overruns: {overruns}\ncallers: [{{ each: key, limits: [{{ {limit} }}] }}]\n{keys}");
        let callers = crate::config::read_callers(Path::new("callers.yaml"), text.as_bytes()).unwrap();
        self.bench.proxy.callers.replace(&callers).unwrap();
    }

    /// Returns a response that stays in flight until its body is read or dropped.
    async fn start(&self, key: &str, body: &Value, (prompt, output): (u64, u64)) -> Response<Body> {
        let (prompt, output) = (prompt.to_string(), output.to_string());
        let headers = [("x-api-key", key), ("x-stub-prompt-tokens", &prompt), ("x-stub-completion-tokens", &output)];
        self.bench.send(chat(body.clone(), &headers)).await
    }

    /// Sends requests one at a time until one is rejected, and returns how many were admitted.
    async fn in_turn(&self, key: &str, body: &Value, usage: (u64, u64)) -> u64 {
        let mut admitted = 0;
        while TestResponse::of(self.start(key, body, usage).await).await.status == StatusCode::OK {
            admitted += 1;
        }
        admitted
    }

    /// Starts 30 requests before any ends, and returns how many were admitted.
    async fn at_once(&self, body: &Value, usage: (u64, u64)) -> u64 {
        let (mut responses, mut admitted) = (Vec::new(), 0);
        for _ in 0..30 {
            responses.push(self.start("alice", body, usage).await);
        }
        for response in responses {
            admitted += u64::from(TestResponse::of(response).await.status == StatusCode::OK);
        }
        admitted
    }

    /// Returns the tokens charged to Alice against [`LIMIT`].
    fn charged(&self) -> u64 {
        let keys = self.bench.limiter.callers("key", [crate::Quota::tokens(20_000).per_minute()]).unwrap();
        keys.caller([ring::digest::digest(&ring::digest::SHA256, b"alice")]).standings()[0].used
    }
}

/// Returns a request whose prompt has an upper bound of `bytes + 15` tokens, apart from the floor.
fn ask(bytes: usize, max_tokens: Option<u64>) -> Value {
    json!({"model": "m", "messages": [{"role": "user", "content": "x".repeat(bytes)}], "max_tokens": max_tokens})
}

#[tokio::test]
async fn burst_overshoots_by_at_most_one_request_and_never_with_reserve_bound() {
    for (fields, expected) in [("", 5), ("reserve: learned", 5), ("reserve: bound", 4), ("fallbacks: [strict]", 4)] {
        for unit in ["tokens", "output_tokens"] {
            let amount = if unit == "tokens" { 20_000 } else { 19_999 };
            let tenants = Tenants::new(&format!("unit: {unit}, amount: {amount}, window: 60s"), fields).await;
            assert_eq!(tenants.at_once(&ask(10, Some(4_000)), (10, 4_000)).await, expected, "{fields} {unit}");
        }
    }
}

#[tokio::test]
async fn caller_is_charged_max_tokens_if_the_provider_counts_it() {
    // Azure adds its estimate of the prompt, whose bound is 25.
    let cases = [("provider: openai", 9_000..=9_000), ("provider: azure", 9_001..=9_025), ("provider: groq", 15..=15)];
    for (fields, charged) in cases {
        let tenants = Tenants::new(LIMIT, fields).await;
        assert_eq!(TestResponse::of(tenants.start("alice", &ask(10, Some(9_000)), (10, 5)).await).await.status, 200);
        assert!(charged.contains(&tenants.charged()), "{fields}: {}", tenants.charged());
    }
}

#[tokio::test]
async fn the_bound_covers_all_choices_and_prompts_of_one_token_per_byte() {
    let mut body = ask(10, Some(1_000));
    body["n"] = json!(8);
    assert_eq!(Tenants::new(LIMIT, "").await.at_once(&body, (10, 1_000)).await, 3);
    let tenants = Tenants::new("unit: input_tokens, amount: 20000, window: 60s", "").await;
    assert_eq!(tenants.at_once(&ask(6_000, Some(10)), (6_000, 10)).await, 4);
}

#[tokio::test]
async fn one_request_at_a_time_uses_90_percent_and_stops_after_the_limit() {
    for (bytes, cap, usage) in [
        (200_000, Some(32_000), (50_000, 1_000)),
        (120_000, Some(32_000), (28_000, 300)),
        (10, Some(32_000), (10, 32_000)),
        (8_000, None, (2_000, 900)),
    ] {
        let tenants = Tenants::new("unit: tokens, amount: 100000, window: 60s", "").await;
        let each = usage.0 + usage.1;
        let used = each * tenants.in_turn("alice", &ask(bytes, cap), usage).await;
        assert!((90_000..100_000 + each).contains(&used), "{bytes}: {used}");
    }
}

#[tokio::test]
async fn second_oversized_request_is_told_to_retry_soon() {
    let (tenants, body) = (Tenants::new(LIMIT, "").await, ask(10, Some(32_000)));
    let first = tenants.start("alice", &body, (10, 100)).await;
    // The first request holds Alice's slot for oversized requests. A reload does not free it, and Bob has his own.
    tenants.load(LIMIT);
    assert_eq!(tenants.start("bob", &body, (10, 100)).await.status(), StatusCode::OK);
    let second = TestResponse::of(tenants.start("alice", &body, (10, 100)).await).await;
    assert_eq!((second.status.as_u16(), second.header("retry-after")), (429, Some("1")));
    assert!(second.text.contains("in flight") && !second.text.contains("too large"), "{}", second.text);
    assert_eq!(TestResponse::of(first).await.status, StatusCode::OK);
    let third = tenants.start("alice", &body, (10, 100)).await;
    assert_eq!(third.status(), StatusCode::OK);
    // A request from the previous window does not keep the slot.
    tenants.clock.0.fetch_add(60_000, Ordering::Relaxed);
    assert_eq!(tenants.start("alice", &body, (10, 100)).await.status(), StatusCode::OK);
    // That request disconnected and was charged in full, which exhausted the window.
    let last = TestResponse::of(tenants.start("alice", &body, (10, 100)).await).await;
    assert_eq!((last.status.as_u16(), last.header("retry-after")), (429, Some("59")));
}

#[tokio::test]
async fn a_request_is_too_large_only_if_it_cannot_fit_alone() {
    for (fields, body) in [("reserve: bound", ask(10, Some(32_000))), ("", ask(100_000, Some(10)))] {
        let response = TestResponse::of(Tenants::new(LIMIT, fields).await.start("alice", &body, (1, 1)).await).await;
        assert_eq!((response.status.as_u16(), response.header("retry-after")), (429, None));
        assert!(response.text.contains("too large"), "{}", response.text);
        assert_eq!(response.text.contains("reserve: bound"), !fields.is_empty());
    }
}

#[tokio::test]
async fn the_bound_is_counted_with_the_deployments_tokenizer() {
    let mut body = ask(0, Some(100));
    body["messages"][0]["content"] = json!("word ".repeat(6_000));
    for (tokenizer, status) in [("bytes", 429), ("o200k", 200)] {
        let tenants = Tenants::new(LIMIT, &format!("reserve: bound, tokenizer: {tokenizer}")).await;
        assert_eq!(tenants.start("alice", &body, (6_000, 10)).await.status(), status);
    }
}

#[tokio::test]
async fn another_callers_long_response_changes_no_reservation() {
    let (tenants, body) = (Tenants::new(LIMIT, "").await, ask(1_200, None));
    assert_eq!(tenants.in_turn("bob", &body, (10, 19_900)).await, 1);
    assert_eq!(tenants.in_turn("alice", &body, (300, 100)).await, 49);
}

#[tokio::test]
async fn concurrent_requests_without_max_tokens_fit_under_a_small_limit() {
    let limit = "unit: tokens, amount: 4000, window: 60s";
    // Each reserves 200 tokens for its output. Only `prevent` adds the floor of the prompt's bound.
    for (overruns, expected) in [("repay", 19), ("prevent", 9)] {
        let tenants = Tenants::new(limit, "").await;
        tenants.load_with(limit, overruns);
        assert_eq!(tenants.at_once(&ask(10, None), (10, 100)).await, expected, "{overruns}");
    }
}

#[tokio::test]
async fn sliding_windows_and_buckets_overshoot_by_one_request_in_total() {
    for (kind, allowed) in [("kind: sliding", 20_000), ("kind: bucket, burst: 4000", 24_000)] {
        let (tenants, mut used) = (Tenants::new(&format!("{LIMIT}, {kind}"), "").await, Vec::new());
        for _ in 0..100 {
            used.push(9_010 * tenants.in_turn("alice", &ask(10, Some(9_000)), (10, 9_000)).await);
            tenants.clock.0.fetch_add(3_000, Ordering::Relaxed);
        }
        let most = used.windows(20).map(|minute| minute.iter().sum::<u64>()).max().unwrap();
        assert!(most <= allowed + 9_025, "{kind}: {most}");
        assert!(used.iter().sum::<u64>() >= 5 * 15_000, "{kind}: {used:?}");
    }
}

#[tokio::test]
async fn unreported_output_is_charged_at_its_upper_bound() {
    for (fault, stream, expected) in [
        ("no-usage", false, 4_025),
        ("no-usage", true, 4_025),
        ("gzip", false, 4_025),
        ("cut", false, 4_025),
        ("cut", true, PROMPT + 4_000),
        ("error-event", true, PROMPT + 4_000),
        ("hang", false, 4_025),
        ("500", false, 25),
    ] {
        let fields = match (fault, stream) {
            ("hang", _) => "timeouts: { first_byte: 200ms }",
            ("cut" | "error-event", true) => "reserve: bound",
            _ => "",
        };
        let (tenants, mut body) = (Tenants::new(LIMIT, fields).await, ask(10, Some(4_000)));
        body["stream"] = json!(stream);
        tenants.bench.chat(body, &[("x-api-key", "alice"), ("x-stub-fault", fault)]).await;
        assert_eq!(tenants.charged(), expected, "{fault} {stream}");
    }
}

#[tokio::test]
async fn disconnect_charges_the_caller_the_upper_bound_unless_it_stops_a_stream() {
    let messages = json!([{"role": "user", "content": "hello"}]);
    for (path, mut body) in [
        ("/v1/chat/completions", json!({"messages": messages, "max_tokens": 4_000})),
        ("/v1/completions", json!({"prompt": "hello", "max_tokens": 4_000})),
        ("/v1/responses", json!({"input": "hello", "max_output_tokens": 4_000})),
        ("/v1/messages", json!({"messages": messages, "max_tokens": 4_000})),
    ] {
        // Plain completions have no chat template, and so no floor.
        let with_floor = if path == "/v1/completions" { 4_005..4_100 } else { PROMPT + 4_000..PROMPT + 4_001 };
        for (stream, fields, expected) in
            [(false, "", 4_005..4_100), (true, "reserve: bound", with_floor), (true, "upstream_model: gpt-4o", 1..100)]
        {
            (body["model"], body["stream"]) = (json!("m"), json!(stream));
            let tenants = Tenants::new(LIMIT, fields).await;
            let response = tenants.bench.send(request("POST", path, &[("x-api-key", "alice")], body.to_string())).await;
            assert_eq!(response.status(), StatusCode::OK);
            drop(response);
            assert!(expected.contains(&tenants.charged()), "{path} {stream}: {}", tenants.charged());
        }
    }
}

#[tokio::test]
async fn disconnect_charges_the_deployment_the_maximum_output() {
    for (cap, output) in [(2_000_000_000, 128_000), (32_000, 32_000)] {
        let tenants = Tenants::new(LIMIT, "reserve: learned").await;
        drop(tenants.start("alice", &ask(10, Some(cap)), (10, 10)).await);
        assert_eq!(tenants.bench.tokens(), PROMPT + output);
    }
}

#[tokio::test]
async fn key_revoked_during_upload_is_rejected() {
    let tenants = Tenants::new(LIMIT, "").await;
    let callers = Arc::clone(&tenants.bench.proxy.callers);
    // The proxy reads the body after it has accepted the key.
    let body = std::iter::once_with(move || {
        callers.replace(&crate::config::model::callers::Callers::default()).unwrap();
        Ok::<_, std::io::Error>(ask(10, Some(10)).to_string())
    });
    let body = Body::from_stream(tokio_stream::iter(body));
    let response = tenants.bench.send(request("POST", "/v1/chat/completions", &[("x-api-key", "alice")], body)).await;
    assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn status_500_charges_the_prompt_bound_and_503_the_estimate() {
    for (status, expected) in [("500", 6_015..=6_015), ("503", 1..=2_500)] {
        // With such a large `max_tokens`, the deployment reserves an estimate.
        let (tenants, body) = (Tenants::new(LIMIT, "").await, ask(6_000, Some(10_000_000)));
        tenants.bench.chat(body, &[("x-api-key", "alice"), ("x-stub-fault", status)]).await;
        let charged = tenants.charged();
        assert!(expected.contains(&charged), "{status}: {charged}");
    }
}

#[tokio::test]
async fn slow_start_lowers_reservations_only_in_short_windows_and_without_max_tokens() {
    let with_daily = format!("{LIMIT} }}, {{ unit: tokens, amount: 60000, window: 1d");
    // Without slow start, 15 requests of 1,256 tokens fit the minute. The day alone has room for 18 of 3,256.
    // One more may reserve an estimate, except with `reserve: bound`.
    for (limit, fields, max_tokens, expected) in [
        (LIMIT, "", None, 30..=30),
        (&with_daily, "", None, 19..=22),
        (LIMIT, "", Some(1_000), 16..=16),
        (LIMIT, "reserve: bound, default_max_tokens: 1000", None, 15..=15),
    ] {
        let tenants = Tenants::new(limit, fields).await;
        for _ in 0..15 {
            TestResponse::of(tenants.start("alice", &ask(10, None), (10, 10)).await).await;
        }
        let admitted = tenants.at_once(&ask(10, max_tokens), (10, 10)).await;
        assert!(expected.contains(&admitted), "{admitted}: {limit}, {fields}, {max_tokens:?}");
    }
}

#[tokio::test]
async fn a_raise_is_usable_at_once_and_forgives_no_debt() {
    let tenants = Tenants::new(LIMIT, "").await;
    for _ in 0..15 {
        TestResponse::of(tenants.start("alice", &ask(10, None), (10, 10)).await).await;
    }
    tenants.at_once(&ask(10, None), (10, 4_000)).await;
    for (amount, status) in [("20000", 429), ("40000", 200), ("10000", 429)] {
        tenants.load(&LIMIT.replace("20000", amount));
        tenants.clock.0.fetch_add(60_000, Ordering::Relaxed);
        let response = tenants.start("alice", &ask(10, Some(10)), (10, 10)).await;
        assert_eq!(response.status(), status, "{amount}");
        assert_eq!(TestResponse::of(response).await.text.contains("has a debt"), status == 429);
    }
}

#[tokio::test]
async fn a_sliding_budget_names_its_debt() {
    let limit = "unit: usd, amount: 1, window: 8m, kind: sliding";
    let tenants = Tenants::new(limit, "price: { input: 0, output: 100 }").await;
    // This costs $0.50, and each slice of two minutes has $0.20.
    TestResponse::of(tenants.start("alice", &ask(10, Some(5_000)), (10, 5_000)).await).await;
    let rejected = TestResponse::of(tenants.start("alice", &ask(10, Some(10)), (10, 10)).await).await;
    assert!(rejected.text.contains("has a debt") && rejected.text.contains("another 240s"), "{}", rejected.text);
}

#[tokio::test]
async fn a_debt_delays_only_its_caller_and_does_not_hide_a_spent_day() {
    for (daily, expected) in [(1_000_000, "is being repaid"), (50_000, "per day")] {
        let tenants = Tenants::new(&format!("{LIMIT} }}, {{ unit: tokens, amount: {daily}, window: 1d"), "").await;
        for _ in 0..15 {
            TestResponse::of(tenants.start("alice", &ask(10, None), (10, 10)).await).await;
        }
        tenants.at_once(&ask(10, None), (10, 4_000)).await;
        let rejected = TestResponse::of(tenants.start("alice", &ask(10, None), (10, 10)).await).await;
        assert!(rejected.text.contains(expected), "{}", rejected.text);
        assert!(rejected.header("retry-after").unwrap().parse::<u64>().unwrap() > 240, "{}", rejected.text);
        assert_eq!(tenants.start("bob", &ask(10, None), (10, 10)).await.status(), 200);
    }
}

#[tokio::test]
async fn repay_lowers_reservations_except_in_long_windows_and_with_reserve_bound() {
    let with_daily = format!("{LIMIT} }}, {{ unit: tokens, amount: 45000, window: 1d");
    for (overruns, limit, fields, expected) in [
        ("prevent", LIMIT, "", 3),
        ("repay", LIMIT, "", 20),
        ("repay", &with_daily, "", 6),
        ("repay", LIMIT, "reserve: bound", 2),
        ("repay", LIMIT, "provider: openai", 3),
    ] {
        let tenants = Tenants::new(limit, fields).await;
        tenants.load_with(limit, overruns);
        assert_eq!(tenants.at_once(&ask(10, Some(8_000)), (10, 10)).await, expected, "{overruns}, {limit}, {fields}");
        let named = tenants.bench.telemetry.held_by_bounds.list(|_, requests| requests);
        assert_eq!(named, Vec::from_iter((overruns == "prevent").then_some(27)));
    }
}

#[tokio::test]
async fn a_prompt_is_expected_to_be_cached_only_with_a_discount_and_by_its_own_callers_history() {
    let marker = json!({"type": "ephemeral"});
    for (fields, role, marker, misses_of, expected) in [
        ("", "system", &marker, "bob", 4),
        ("provider: anthropic", "system", &marker, "bob", 19),
        ("provider: anthropic", "system", &json!(null), "bob", 4),
        ("provider: groq", "system", &json!(null), "bob", 19),
        ("provider: anthropic", "user", &marker, "bob", 4),
        ("provider: anthropic", "system", &marker, "alice", 4),
    ] {
        let tenants = Tenants::new(LIMIT, fields).await;
        tenants.load_with(LIMIT, "repay");
        let mut body = ask(16_000, Some(10));
        body["messages"][0]["role"] = json!(role);
        body["cache_control"] = marker.clone();
        TestResponse::of(tenants.start(misses_of, &body, (4_800, 10)).await).await;
        tenants.clock.0.fetch_add(60_000, Ordering::Relaxed);
        assert_eq!(tenants.at_once(&body, (10, 10)).await, expected, "{fields}, {role}, {marker}, {misses_of}");
    }
}

#[tokio::test]
async fn a_reported_prompt_replaces_the_callers_reservation_at_once() {
    use http_body_util::BodyExt;

    for (overruns, fields, prompt, expected) in [
        ("prevent", "", 100, 100 + 200),
        ("prevent", "", 3_000, 3_000 + 200),
        ("repay", "", 100, 100 + 200),
        ("repay", "", 3_000, 3_000 + 200),
        ("prevent", "reserve: bound", 100, 4_012 + 200),
    ] {
        let tenants = Tenants::new(LIMIT, fields).await;
        tenants.load_with(LIMIT, overruns);
        let mut body = ask(4_000, Some(200));
        body["stream"] = json!(true);
        let reported = prompt.to_string();
        let headers = [("x-api-key", "alice"), ("x-stub-prompt-tokens", &reported), ("x-stub-completion-tokens", "5")];
        let mut response = tenants.bench.send(request("POST", "/v1/messages", &headers, body.to_string())).await;
        response.frame().await.unwrap().unwrap();
        assert_eq!(tenants.charged(), expected, "{overruns}, {fields}");
        TestResponse::of(response).await;
        assert_eq!(tenants.charged(), prompt + 5, "{overruns}, {fields}");
    }
}

#[tokio::test]
async fn inferred_counting_applies_to_the_deployment_and_not_to_callers() {
    let usage = [("x-stub-prompt-tokens", "50"), ("x-stub-cached-tokens", "40"), ("x-stub-completion-tokens", "30")];
    let headers = [&usage[..], &[("x-api-key", "alice")]].concat();
    for (host, fields, of_deployment, of_caller) in [
        ("bedrock-runtime.stub", "", 10 + 5 * 30, 80),
        ("bedrock-runtime.stub", "upstream_model: meta.llama3-70b", 10 + 30, 80),
        ("bedrock-runtime.stub", "weights: { output: 2 }", 10 + 2 * 30, 80),
        ("bedrock-runtime.stub", "weights: { cached_input: 1 }", 50 + 5 * 30, 80),
        ("bedrock-runtime.stub", "weights: { cached_input: 0.5 }", 30 + 5 * 30, 60),
        ("bedrock-runtime.stub", "provider: none", 80, 80),
        ("bedrock-runtime.stub", "provider: bedrock", 10 + 5 * 30, 40),
        ("stub.api.anthropic.com", "", 40, 80),
        ("stub.api.groq.com", "", 40, 80),
        ("stub.api.openai.com", "", 80, 80),
    ] {
        let limits = "limits: [{ unit: tokens, amount: 100000, window: 60s }]";
        let text = format!("deployments: [{{ id: a, model: m, upstream: 'https://{host}/v1', {limits}, {fields} }}]");
        for (path, is_stream) in
            [("/v1/chat/completions", false), ("/v1/chat/completions", true), ("/v1/messages", true)]
        {
            let tenants = Tenants::of(LIMIT, &text).await;
            let mut body = ask(200, Some(100));
            body["stream"] = json!(is_stream);
            TestResponse::of(tenants.bench.send(request("POST", path, &headers, body.to_string())).await).await;

            let case = format!("{host}, {fields}, {path}, {is_stream}");
            assert_eq!([tenants.bench.tokens(), tenants.charged()], [of_deployment, of_caller], "{case}");
        }
    }
}

#[tokio::test]
async fn guessed_usage_ends_with_its_window() {
    let tenants = Tenants::new(LIMIT, "").await;
    tenants.load_with(LIMIT, "repay");
    for _ in 0..2 {
        drop(tenants.start("alice", &ask(10, Some(100_000)), (10, 10)).await);
        assert_eq!(tenants.at_once(&ask(10, Some(100)), (10, 10)).await, 0);
        tenants.clock.0.fetch_add(60_000, Ordering::Relaxed);
    }
    assert_eq!(tenants.at_once(&ask(10, Some(100_000)), (10, 10)).await, 1, "two raise reservations");
    assert_eq!(tenants.at_once(&ask(10, Some(100)), (10, 10)).await, 30);
}
