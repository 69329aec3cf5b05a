//! Per-caller limits: how callers are identified, when they are rejected, and what the response contains.

use super::*;

use crate::Quota;
use crate::config;
use std::path::Path;

/// SHA-256 of `alice`, `bob` and `gateway`.
const ALICE: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90";
const BOB: &str = "81b637d8fcd2c6da6359e6963113a1170de795e4b725b84d1e0b4cfd9ec58ce9";
const GATEWAY: &str = "4ea5ee68fea05586106890ded5733820bb77d919cda27bc4b8139b7cd33b8889";

/// Returns a proxy whose deployment allows 10 requests and 1,000 tokens.
async fn bench(callers: &str) -> Bench {
    let keys = format!(
        "keys:\n  - {{ sha256: {ALICE}, user: alice, team: red }}\n  - {{ sha256: {BOB}, user: bob, team: red }}\n\
         \x20 - {{ sha256: {GATEWAY}, gateway: {{ user: x-user }} }}\n"
    );
    let bench = Bench::with(Extra { has_callers_file: true, ..Extra::default() }).await;
    let read = config::read_callers(Path::new("callers.yaml"), format!("{callers}\n{keys}").as_bytes()).unwrap();
    bench.proxy.callers.replace(&read).unwrap();
    bench
}

async fn status(bench: &Bench, headers: &[(&str, &str)]) -> u16 {
    bench.chat(hello(), headers).await.status.as_u16()
}

const AS_ALICE: (&str, &str) = ("authorization", "Bearer alice");
const AS_BOB: (&str, &str) = ("x-api-key", "bob");
const AS_GATEWAY: (&str, &str) = ("authorization", "Bearer gateway");

#[tokio::test]
async fn each_key_has_its_own_limit_and_a_missing_key_is_rejected() {
    let bench = bench("callers: [{ each: key, limits: [{ unit: requests, amount: 2, window: 60s }] }]").await;
    let mut statuses = Vec::new();
    for headers in [&[AS_ALICE][..], &[AS_ALICE], &[AS_ALICE], &[AS_BOB], &[]] {
        statuses.push(status(&bench, headers).await);
    }
    assert_eq!(statuses, [200, 200, 429, 200, 401]);
    // Rejected requests are not charged to the deployment.
    assert_eq!(bench.requests(), 3);
}

#[tokio::test]
async fn all_names_of_a_model_share_a_per_model_limit() {
    let litellm = "
model_list:
  - { model_name: large, litellm_params: { model: openai/large, api_base: 'STUB/v1' } }
  - { model_name: 'openai/*', litellm_params: { model: 'openai/*', api_base: 'STUB/v1' } }
  - { model_name: 'any-*', litellm_params: { model: openai/fixed, api_base: 'STUB/v1' } }
  - { model_name: 'x-*-mini', litellm_params: { model: 'openai/mini-*', api_base: 'STUB/v1' } }
router_settings: { model_group_alias: { best: large, omni: gpt-4o } }
litellm_settings: { model_alias_map: { finest: best } }
";
    let own = "deployments: [{ model: large, aliases: [best], upstream: 'STUB/v1', unlimited: true }]";
    let litellm_models = [
        &["large", "best", "finest"][..],
        &["openai/gpt-4o", "gpt-4o", "omni"],
        &["openai/o3", "o3"],
        &["any-1", "any-2"],
        &["x-a-mini", "x-a-mini-2"],
    ];
    let callers = format!(
        "callers: [{{ each: [key, model], limits: [{{ unit: requests, amount: 1, window: 60s }}] }}]\n\
         keys: [{{ sha256: {ALICE} }}]"
    );
    for (file, models) in [(litellm, &litellm_models[..]), (own, &[&["best", "large"][..]])] {
        let bench = Bench::with_stub(stub().await, file, Extra { has_callers_file: true, ..Extra::default() });
        let read = config::read_callers(Path::new("callers.yaml"), callers.as_bytes()).unwrap();
        bench.proxy.callers.replace(&read).unwrap();
        for (place, name) in models.iter().flat_map(|names| names.iter().enumerate()) {
            let body = json!({"model": name, "messages": [{"role": "user", "content": "x"}], "max_tokens": 5});
            assert_eq!(bench.chat(body, &[AS_ALICE]).await.status, if place == 0 { 200 } else { 429 }, "{name}");
        }
    }
}

#[tokio::test]
async fn per_key_limits_support_every_window_kind() {
    for limit in [
        "amount: 10, window: 60s, kind: sliding",
        "amount: 60, window: 60s, kind: bucket, burst: 4",
        "amount: 2, kind: day, time_zone: Europe/Berlin",
    ] {
        let bench = bench(&format!("callers: [{{ each: key, limits: [{{ unit: requests, {limit} }}] }}]")).await;
        for (status, left) in [(200, "1"), (200, "0"), (429, "0")] {
            let response = bench.chat(hello(), &[AS_ALICE]).await;
            assert_eq!(response.status, status, "{limit}");
            assert_eq!(response.headers["x-ratelimit-remaining-requests"], left, "{limit}");
        }
    }
}

#[tokio::test]
async fn busiest_callers_are_shown_only_on_loopback() {
    let bench = bench("callers: [{ each: key, limits: [{ unit: requests, amount: 1, window: 60s }] }]").await;
    bench.chat(hello(), &[AS_ALICE]).await;
    for (from, shown) in [("127.0.0.1:9", 1), ("192.0.2.1:9", 0)] {
        let mut request = super::request("GET", "/status", &[], "");
        let from: std::net::SocketAddr = from.parse().unwrap();
        request.extensions_mut().insert(axum::extract::ConnectInfo(from));
        let response = tower::ServiceExt::oneshot(bench.admin.clone(), request).await.unwrap();
        let keys = super::TestResponse::of(response).await.json()["callers"][0].take();
        assert_eq!((keys["busiest"].as_array().unwrap().len(), &keys["requests"]), (shown, &1.into()), "{from}");
    }
}

#[tokio::test]
async fn callers_of_a_dry_run_are_shown_only_on_loopback() {
    let bench = bench("callers: []").await;
    bench.telemetry.dry_run().count_caller("user", "alice", "tokens per day");
    for (from, is_shown) in [("127.0.0.1:9", true), ("192.0.2.1:9", false)] {
        let mut request = super::request("GET", "/status", &[], "");
        request.extensions_mut().insert(axum::extract::ConnectInfo(from.parse::<std::net::SocketAddr>().unwrap()));
        let response = tower::ServiceExt::oneshot(bench.admin.clone(), request).await.unwrap();
        let status = super::TestResponse::of(response).await;
        assert_eq!(status.json()["would_refuse"][0]["count"], 1);
        assert_eq!(status.text.contains("alice"), is_shown, "{from}");
    }
}

#[tokio::test]
async fn rejection_names_the_callers_limit_but_not_its_key() {
    let bench = bench("callers: [{ each: key, limits: [{ unit: requests, amount: 1, window: 60s }] }]").await;
    let admitted = bench.chat(hello(), &[AS_ALICE]).await;
    assert_eq!(admitted.header("x-ratelimit-limit-requests"), Some("1"), "the caller's limit is the tighter one");
    assert_eq!(admitted.header("x-ratelimit-remaining-requests"), Some("0"));
    assert_eq!(admitted.header("x-ratelimit-limit-tokens"), Some("1000"));
    let refused = bench.chat(hello(), &[AS_ALICE]).await;
    assert_eq!((refused.status.as_u16(), refused.header("x-ratelimit-limit-requests")), (429, Some("1")));
    assert_eq!(refused.header("x-quotum-limit"), Some("requests=1;window=60s;each=key"));
    let error = refused.error();
    assert!(
        error["message"].as_str().unwrap().contains("(limit for each key) on requests per 60s: Limit 1, Used 1"),
        "{error}"
    );
    assert!(!refused.text.contains("alice") && !refused.text.contains(ALICE));
    let [keys] = &bench.telemetry.callers().list()[..] else { panic!("expected exactly one per-caller limit") };
    assert_eq!((keys.each.as_str(), keys.busiest[0].who.as_str()), ("key", "2bd806c9 (alice)"));
    assert_eq!((keys.total.requests, keys.total.refused), (1, 1));
}

#[tokio::test]
async fn unused_tokens_are_refunded_to_the_caller() {
    let bench = bench("callers: [{ each: user, limits: [{ unit: tokens, amount: 900, window: 60s }] }]").await;
    let response = bench.chat(hello(), &[AS_ALICE]).await;
    let remaining =
        |response: &TestResponse| response.header("x-ratelimit-remaining-tokens").unwrap().parse::<u64>().unwrap();
    assert_eq!(response.status, 200);
    let used = bench.tokens();
    let next = bench.chat(hello(), &[AS_ALICE]).await;
    assert_eq!(remaining(&next), 900 - used - (PROMPT + 100), "it is still reserved when its headers are written");
    let users = bench.limiter.callers("user", [Quota::tokens(900).per_minute()]).unwrap();
    assert_eq!(users.caller(["alice"]).standings()[0].used, 2 * used);
}

#[tokio::test]
async fn user_header_is_trusted_only_from_a_gateway() {
    let bench = bench("callers: [{ each: user, limits: [{ unit: requests, amount: 1, window: 60s }] }]").await;
    let named = |user| ("x-user", user);
    let mut statuses = Vec::new();
    for headers in [
        [AS_GATEWAY, named("carol")],
        [AS_GATEWAY, named("carol")],
        [AS_GATEWAY, named("dave")],
        [AS_ALICE, named("erin")],
        [AS_ALICE, named("frank")],
    ] {
        statuses.push(status(&bench, &headers).await);
    }
    assert_eq!(statuses, [200, 429, 200, 200, 429]);
    assert!(bench.metrics().await.contains("\nquotum_caller_names_ignored_total 2\n"));
}

#[tokio::test]
async fn callers_limits_are_reserved_all_or_nothing() {
    let bench = bench(
        "callers:\n  - { each: user, limits: [{ unit: requests, amount: 9, window: 60s }] }\n\
         \x20 - { each: [team, model], limits: [{ unit: requests, amount: 2, window: 60s }] }",
    )
    .await;
    let mut statuses = Vec::new();
    for who in [AS_ALICE, AS_BOB, AS_BOB, AS_ALICE] {
        statuses.push(status(&bench, &[who]).await);
    }
    assert_eq!(statuses, [200, 200, 429, 429], "the team's limit is two requests");
    let read = config::callers::Callers::default();
    bench.proxy.callers.replace(&read).unwrap();
    assert_eq!(status(&bench, &[]).await, 401, "a callers file without keys rejects every request");
}

#[tokio::test]
async fn request_rejected_by_the_deployment_costs_the_caller_nothing() {
    let bench = bench("callers: [{ each: user, limits: [{ unit: requests, amount: 50, window: 60s }] }]").await;
    let mut refused = 0;
    for _ in 0..12 {
        refused += u32::from(status(&bench, &[AS_ALICE, ("x-stub-completion-tokens", "10")]).await == 429);
    }
    assert_eq!(refused, 2);
    let limits = bench.limiter.callers("user", [Quota::requests(50).per_minute()]).unwrap();
    assert_eq!(limits.caller(["alice"]).standings()[0].used, 10);
}

#[tokio::test]
async fn unknown_conversation_still_costs_the_caller_a_request() {
    let bench = bench("callers: [{ each: key, limits: [{ unit: requests, amount: 1, window: 60s }] }]").await;
    let mut body = hello();
    body["conversation"] = json!("conv_1");
    assert_eq!(bench.chat(body, &[AS_ALICE, ("x-stub-fault", "404")]).await.status, StatusCode::NOT_FOUND);
    assert_eq!(status(&bench, &[AS_ALICE]).await, 429);
}

#[tokio::test]
async fn key_that_changes_during_an_upload_gets_its_new_terms() {
    let chat = "/v1/chat/completions";
    for (path, fields, status) in [
        (chat, "name: renamed", 200),
        (chat, "expires: 2001-01-01", 401),
        (chat, "models: other", 403),
        (chat, "limits: [{ unit: tokens, amount: 1, window: 60s }]", 429),
        ("/v1/files", "expires: 2001-01-01", 401),
    ] {
        let bench = bench("").await;
        let (callers, text) = (Arc::clone(&bench.proxy.callers), format!("keys: [{{ sha256: {ALICE}, {fields} }}]"));
        // The proxy reads the body after it has accepted the key.
        let body = std::iter::once_with(move || {
            callers.replace(&config::read_callers(Path::new("callers.yaml"), text.as_bytes()).unwrap()).unwrap();
            Ok::<_, std::io::Error>(hello().to_string())
        });
        let response =
            bench.send(request("POST", path, &[AS_ALICE], Body::from_stream(tokio_stream::iter(body)))).await;
        assert_eq!(response.status(), status, "{path} {fields}");
    }
}

/// Returns how many of five requests are admitted.
async fn admitted(bench: &Bench, headers: &[(&str, &str)]) -> usize {
    let mut admitted = 0;
    for _ in 0..5 {
        admitted += usize::from(status(bench, headers).await == 200);
    }
    admitted
}

fn rule(selects: &str, amount: u64, window: &str) -> String {
    format!("{{ {selects}, limits: [{{ unit: requests, amount: {amount}, window: {window} }}] }}")
}

#[tokio::test]
async fn only_replaces_all_limits_of_the_general_rule() {
    let (general, listed) = (rule("each: user", 1, "60s"), rule("each: user, only: [alice, 7]", 3, "1h"));
    let bench = bench(&format!("callers: [{listed}, {general}]")).await;
    assert_eq!((admitted(&bench, &[AS_ALICE]).await, admitted(&bench, &[AS_BOB]).await), (3, 1));
    assert_eq!(admitted(&bench, &[AS_GATEWAY, ("x-user", "7")]).await, 3);
}

#[tokio::test]
async fn only_needs_no_general_rule() {
    for selects in [format!("each: key, only: {ALICE}"), "each: [user, team], only: { team: red, user: alice }".into()]
    {
        let bench = bench(&format!("callers: [{}]", rule(&selects, 2, "60s"))).await;
        assert_eq!((admitted(&bench, &[AS_ALICE]).await, admitted(&bench, &[AS_BOB]).await), (2, 5), "{selects}");
    }
}

#[tokio::test]
async fn moving_into_an_only_rule_keeps_the_usage() {
    let general = rule("each: user", 2, "1h");
    let bench = bench(&format!("callers: [{general}]")).await;
    assert_eq!(admitted(&bench, &[AS_ALICE]).await, 2);
    let listed = rule("each: user, only: alice", 3, "1h");
    let text = format!("callers: [{general}, {listed}]\nkeys: [{{ sha256: {ALICE}, user: alice }}]");
    bench.proxy.callers.replace(&config::read_callers(Path::new("callers.yaml"), text.as_bytes()).unwrap()).unwrap();
    assert_eq!(admitted(&bench, &[AS_ALICE]).await, 1);
}

#[tokio::test]
async fn budgets_show_and_adjust_callers_only_for_trusted_clients() {
    let extra = Extra { has_callers_file: true, credentials: &["operator"], ..Extra::default() };
    let bench = Bench::with(extra).await;
    let text = format!("callers: [{}]\nkeys: [{{ sha256: {ALICE}, user: alice }}]", rule("each: user", 2, "60s"));
    bench.proxy.callers.replace(&config::read_callers(Path::new("callers.yaml"), text.as_bytes()).unwrap()).unwrap();
    let (near, far) = ("127.0.0.1:9", "192.0.2.1:9");
    let operator = ("x-api-key", "operator");
    for (from, headers, is_trusted) in
        [(near, &[][..], true), (far, &[operator], true), (far, &[], false), (far, &[AS_ALICE], false)]
    {
        let send = async |method: &str, query: &str| {
            let mut request = super::request(method, &format!("/budgets{query}"), headers, r#"{"set": 1}"#);
            request.extensions_mut().insert(axum::extract::ConnectInfo(from.parse::<std::net::SocketAddr>().unwrap()));
            TestResponse::of(tower::ServiceExt::oneshot(bench.admin.clone(), request).await.unwrap()).await
        };
        let listed = send("GET", "").await.json();
        assert_eq!((listed.to_string().contains("alice"), listed["callers_hidden"] == false), (is_trusted, is_trusted));
        for (method, query, status) in [
            ("GET", "?each=user", 200),
            ("GET", "?each=user&value=alice", 200),
            ("GET", "?each=user&value=alcie", 404),
            ("POST", "?each=user&value=alice", 200),
            ("POST", "?deployment=x", 404),
        ] {
            assert_eq!(send(method, query).await.status, if is_trusted { status } else { 401 }, "{method} {query}");
        }
    }
    assert_eq!(admitted(&bench, &[AS_ALICE]).await, 1);
}
