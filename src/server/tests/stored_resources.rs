//! Stored resources: the proxy finds the account that has one, and never lists other callers' resources.

use super::clients::echo;
use super::routing::dead_upstream;
use super::*;

use axum::extract::{Path, Request as Sent};
use axum::routing::any;

const LIMITS: &str = "limits: [{ unit: requests, amount: 9, window: 60s }]";

/// Starts an upstream that has only the resource with this id.
async fn upstream_with_resource(id: &'static str) -> String {
    let one = async move |Path(path): Path<String>, sent: Sent| {
        let is_here = path.split('/').any(|part| part == id);
        let status = if is_here { StatusCode::OK } else { StatusCode::NOT_FOUND };
        (status, json!({"id": id, "asked": format!("{} {}", sent.method(), sent.uri())}).to_string())
    };
    upstream(Router::new().route("/v1/{*path}", any(one))).await
}

#[tokio::test]
async fn stored_response_is_found_and_costs_nothing() {
    let [first, second] = [upstream_with_resource("resp_1").await, upstream_with_resource("resp_2").await];
    let more = format!(
        "  - {{ id: b, model: m, upstream: '{second}/v1', {LIMITS} }}\n  - {{ id: c, model: n, upstream: '{}', {LIMITS} }}\n",
        dead_upstream()
    );
    let base = format!("{first}/v1");
    for _ in 0..2 {
        // A new proxy has no cached location for either response.
        let bench = Bench::with(Extra { upstream: Some(&base), more: &more, ..Extra::default() }).await;
        for id in ["resp_2", "resp_1", "resp_2"] {
            for (method, path) in [("GET", ""), ("GET", "/input_items?limit=5"), ("POST", "/cancel"), ("DELETE", "")] {
                let path = format!("/v1/responses/{id}{path}");
                let response = TestResponse::of(bench.send(request(method, &path, &[], "")).await).await;
                assert_eq!(response.json(), json!({"id": id, "asked": format!("{method} {path}")}), "{path}");
            }
        }
        assert_eq!((bench.tokens(), bench.requests()), (0, 0));
        // The resource may be at the unreachable upstream, so the error is not a 404.
        let unknown = TestResponse::of(bench.send(request("GET", "/v1/responses/resp_3", &[], "")).await).await;
        assert_eq!(unknown.error()["code"], "upstream_unreachable");
        let listed = TestResponse::of(bench.send(request("GET", "/v1/responses", &[], "")).await).await;
        assert_eq!(listed.status, StatusCode::METHOD_NOT_ALLOWED);
    }
    let alone = Bench::with(Extra { upstream: Some(&base), credentials: &["right"], ..Extra::default() }).await;
    let ask = async |headers: &[(&str, &str)]| {
        TestResponse::of(alone.send(request("GET", "/v1/responses/resp_3", headers, "")).await).await
    };
    assert_eq!(ask(&[]).await.status, StatusCode::UNAUTHORIZED);
    assert_eq!(ask(&[("x-api-key", "right")]).await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn stalled_resource_stream_is_aborted() {
    use tokio_stream::StreamExt as _;
    let stops = async || {
        Body::from_stream(tokio_stream::once(Ok::<_, std::io::Error>("data: 1\n\n")).chain(tokio_stream::pending()))
    };
    let base = format!("{}/v1", upstream(Router::new().fallback(stops)).await);
    let deployment = "timeouts: { idle: 50ms }";
    let bench = Bench::with(Extra { upstream: Some(&base), deployment, ..Extra::default() }).await;
    let response =
        TestResponse::of(bench.send(request("GET", "/v1/responses/resp_1?stream=true", &[], "")).await).await;
    assert_eq!((response.status, response.broke_off), (StatusCode::OK, true));
}

#[tokio::test]
async fn every_kind_of_stored_resource_is_found() {
    let [first, second] = [upstream_with_resource("x_1").await, upstream_with_resource("x_2").await];
    let more = format!("  - {{ id: b, model: m, upstream: '{second}/v1', {LIMITS} }}\n");
    let base = format!("{first}/v1");
    let bench = Bench::with(Extra { upstream: Some(&base), more: &more, ..Extra::default() }).await;
    for (method, path) in [
        ("GET", "/videos/x_2"),
        ("GET", "/videos/x_2/content?variant=video"),
        ("DELETE", "/files/x_2"),
        ("GET", "/files/x_2/content"),
        ("POST", "/chat/completions/x_2"),
        ("GET", "/chat/completions/x_2/messages"),
        ("POST", "/conversations/x_2/items"),
        ("POST", "/uploads/x_2/parts"),
        ("GET", "/containers/x_2/files/f/content"),
        ("POST", "/vector_stores/x_2/search"),
    ] {
        let response = TestResponse::of(bench.send(request(method, &format!("/v1{path}"), &[], "{}")).await).await;
        assert_eq!(response.json()["asked"], format!("{method} /v1{path}"), "{path}: {}", response.text);
    }
    let none = TestResponse::of(bench.send(request("GET", "/v1/files/x_3", &[], "")).await).await;
    assert_eq!(none.status, StatusCode::NOT_FOUND);
    // Without a valid id, the upstream would list all resources.
    for path in ["/v1/files/", "/v1/files/%20", "/v1/files/;x", "/v1/files//x_2", "/v1/conversations/?limit=5"] {
        let list = TestResponse::of(bench.send(request("GET", path, &[], "")).await).await;
        assert_eq!(list.error()["code"], "unknown_url", "{path}");
    }
    // A remix generates a new video, so it must name a model to charge.
    let remix =
        TestResponse::of(bench.send(request("POST", "/v1/videos/x_2/remix", &[], r#"{"prompt":"x"}"#)).await).await;
    assert_eq!(remix.error()["code"], "unknown_url");
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
}

const NEW: [&str; 5] = ["/v1/files", "/v1/conversations", "/v1/uploads", "/v1/vector_stores", "/v1/containers"];

#[tokio::test]
async fn new_resource_goes_to_the_only_account() {
    let base = format!("{}/v1", echo().await);
    let same = format!("  - {{ id: b, model: n, upstream: '{base}', {LIMITS} }}\n");
    let bench = Bench::with(Extra { upstream: Some(&base), more: &same, ..Extra::default() }).await;
    for path in NEW {
        let made = TestResponse::of(bench.send(request("POST", path, &[], "{}")).await).await;
        assert!(made.status == StatusCode::OK && made.text.contains(path), "{}", made.text);
        let listed = TestResponse::of(bench.send(request("GET", path, &[], "")).await).await;
        assert_eq!(listed.error()["code"], "unknown_url", "a list would show other callers' resources");
    }
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
}

#[tokio::test]
async fn new_resource_needs_a_model_if_there_are_several_accounts() {
    let base = format!("{}/v1", echo().await);
    let other = format!("  - {{ id: b, model: n, upstream: '{base}', api_key: another, {LIMITS} }}\n");
    let bench = Bench::with(Extra { upstream: Some(&base), more: &other, ..Extra::default() }).await;
    let ask = async |path: &str, body: &'static str| {
        TestResponse::of(bench.send(request("POST", path, &[], body)).await).await
    };
    for path in NEW {
        let refused = ask(path, "{}").await;
        assert_eq!((refused.status, &refused.error()["code"]), (StatusCode::BAD_REQUEST, &json!("several_accounts")));
    }
    for (path, body) in [("/v1/deployments/n/files", "{}"), ("/v1/files", r#"{"model":"n"}"#)] {
        let made = ask(path, body).await;
        assert!(made.text.contains("/v1/files") && made.text.contains("another"), "{path}: {}", made.text);
    }
    assert_eq!(ask("/v1/deployments/x/files", "{}").await.error()["code"], "model_not_found");
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
}

#[tokio::test]
async fn new_file_goes_to_the_account_of_the_callers_api() {
    let base = echo().await;
    let entry = |name: &str, base: &str| {
        format!(
            "  - {{ model_name: {name}, litellm_params: {{ model: {name}/m, api_base: '{base}', api_key: of-{name}, rpm: 9 }} }}\n"
        )
    };
    let text = format!("model_list:\n{}{}", entry("openai", &format!("{base}/v1")), entry("anthropic", &base));
    let bench = Bench::of(&text).await;
    for (headers, key) in [(&[][..], "of-openai"), (&[("anthropic-version", "2023-06-01")][..], "of-anthropic")] {
        let made = TestResponse::of(bench.send(request("POST", "/v1/files", headers, "{}")).await).await;
        assert!(made.text.contains("/v1/files") && made.text.contains(key), "{key}: {}", made.text);
    }
}

#[tokio::test]
async fn batches_require_proxy_uncharged() {
    let base = format!("{}/v1", echo().await);
    let [closed, open] =
        ["uncharged: false", "uncharged: true"].map(|proxy| Extra { upstream: Some(&base), proxy, ..Extra::default() });
    let (closed, open) = (Bench::with(closed).await, Bench::with(open).await);
    for (method, path) in [
        ("POST", "/v1/batches"),
        ("GET", "/v1/batches/batch_1"),
        ("POST", "/v1/batches/batch_1/cancel"),
        ("POST", "/v1/messages/batches"),
        ("GET", "/v1/messages/batches/msgbatch_1/results"),
    ] {
        let ask = async |bench: &Bench| TestResponse::of(bench.send(request(method, path, &[], "{}")).await).await;
        let refused = ask(&closed).await;
        assert!(refused.status == 404 && refused.text.contains("proxy.uncharged"), "{path}: {}", refused.text);
        let response = ask(&open).await;
        assert!(response.status == 200 && response.text.contains(path), "{path}: {}", response.text);
    }
    let listed = open.send(request("GET", "/v1/batches", &[], "")).await;
    assert_eq!((listed.status(), open.tokens(), open.requests()), (StatusCode::NOT_FOUND, 0, 0));
}

#[tokio::test]
async fn unmeterable_endpoints_require_proxy_uncharged() {
    let base = format!("{}/v1", echo().await);
    for (proxy, status) in [("", StatusCode::NOT_FOUND), ("uncharged: true", StatusCode::OK)] {
        let deployment = "default_max_tokens: 50";
        let bench = Bench::with(Extra { upstream: Some(&base), proxy, deployment, ..Extra::default() }).await;
        for path in [
            "/v1/realtime/sessions",
            "/v1/deployments/m/realtime/client_secrets",
            "/openai/realtimeapi/sessions",
            "/v1/fine_tuning/jobs",
            "/v1/deployments/m/evals/eval_1/runs",
        ] {
            let response = TestResponse::of(bench.send(request("POST", path, &[], r#"{"model":"m"}"#)).await).await;
            assert_eq!(response.status, status, "{path}: {}", response.text);
            assert!(status == StatusCode::OK || response.text.contains("proxy.uncharged"), "{}", response.text);
        }
    }
}

/// Returns a proxy with one LiteLLM model at both upstreams, and `allowed_fails: 1`.
async fn of_accounts(bases: [String; 2]) -> Bench {
    let entries = bases.map(|base| {
        format!("  - {{ model_name: m, litellm_params: {{ model: openai/m, api_base: '{base}/v1', api_key: k, rpm: 99 }} }}\n")
    });
    Bench::of(&format!(
        "router_settings: {{ allowed_fails: 1, cooldown_time: 600 }}\nmodel_list:\n{}",
        entries.concat()
    ))
    .await
}

#[tokio::test]
async fn follow_up_request_reaches_the_account_with_its_resource() {
    for (status, refusal, goes_on) in [
        (400, "previous_response_not_found", r#""previous_response_id":"resp_1""#),
        (400, "invalid_encrypted_content", r#""include":["resp_1"]"#),
        (404, "none", r#""conversation":"resp_1""#),
        (400, "Conversation with id 'resp_1' not found.", r#""conversation":"resp_1""#),
        (404, "Item with id 'resp_1' not found.", r#""include":["resp_1"]"#),
        (404, "Files [resp_1] were not found", r#""include":["resp_1"]"#),
    ] {
        let other = async move |body: String| match body.contains("resp_1") {
            true => (StatusCode::from_u16(status).unwrap(), json!({"error": {"code": refusal}}).to_string()),
            false => (StatusCode::OK, "other".to_owned()),
        };
        let holder = upstream(Router::new().fallback(async || "holder")).await;
        let bench = of_accounts([upstream(Router::new().fallback(other)).await, holder]).await;
        let ask = async |more: &str| {
            let body = format!(r#"{{"model":"m","input":"x",{more}}}"#);
            TestResponse::of(bench.send(request("POST", "/v1/responses", &[], body)).await).await.text
        };
        for _ in 0..6 {
            assert_eq!(ask(goes_on).await, "holder", "{refusal}");
        }
        assert_ne!(ask(r#""n":1"#).await, ask(r#""n":1"#).await, "neither deployment is in cooldown");
    }
}

#[tokio::test]
async fn conversation_is_created_in_an_account_of_its_model() {
    let bench = of_accounts([echo().await, echo().await]).await;
    assert_eq!(
        bench.send(request("POST", "/v1/deployments/m/conversations", &[], "{}")).await.status(),
        StatusCode::OK
    );
}

#[tokio::test]
async fn errors_from_other_accounts_do_not_hide_the_owners_response() {
    let holder = async |uri: axum::http::Uri| match uri.query() {
        Some(_) => (StatusCode::SERVICE_UNAVAILABLE, "busy"),
        None => (StatusCode::OK, "kept"),
    };
    for (status, text) in
        [(StatusCode::OK, r#"{"error":"Unexpected endpoint"}"#), (StatusCode::BAD_REQUEST, "no model")]
    {
        let other = upstream(Router::new().fallback(async move || (status, text))).await;
        let bench = of_accounts([other, upstream(Router::new().fallback(holder)).await]).await;
        for (path, expected) in [("/v1/responses/resp_1", "kept"), ("/v1/responses/resp_1?again", "busy")] {
            assert_eq!(
                TestResponse::of(bench.send(request("GET", path, &[], "")).await).await.text,
                expected,
                "{text}"
            );
        }
    }
}
