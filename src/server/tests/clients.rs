//! Compatibility with clients and upstreams: path prefixes, API key headers, forms, CORS and `stream_options`.

use super::routing::TEN_TOKENS;
use super::*;

use axum::extract::Request as Sent;
use axum::routing::post;

#[tokio::test]
async fn every_path_prefix_reaches_the_same_endpoint() {
    let bench = Bench::with(Extra { credentials: &["right"], token_limit: Some(10_000), ..Extra::default() }).await;
    for base in ["/v1", "", "/anthropic/v1", "/openai/v1", "/openai"] {
        let path = format!("{base}/chat/completions?api-version=2024-10-21");
        let sent = request("POST", &path, &[("api-key", "right"), TEN_TOKENS], hello().to_string());
        assert_eq!(bench.send(sent).await.status(), StatusCode::OK, "{path}");
        let listed = bench.send(request("GET", &format!("{base}/models"), &[("api-key", "right")], "")).await;
        assert_eq!(TestResponse::of(listed).await.json()["data"][0]["id"], "m", "{base}");
    }
    let slashed =
        request("POST", "/v1/chat/completions/", &[("api-key", "right"), TEN_TOKENS], streaming().to_string());
    TestResponse::of(bench.send(slashed).await).await;
    assert_eq!((bench.requests(), bench.tokens()), (6, 5 * (PROMPT + 100) + 20), "only the last response was read");
}

#[tokio::test]
async fn azures_clients_name_the_model_in_the_path() {
    let bench = Bench::new().await;
    for body in [json!({"max_tokens": 5, "messages": [{}]}), json!({"model": "x", "max_tokens": 5, "messages": [{}]})] {
        let path = "/openai/deployments/m/chat/completions?api-version=2024-10-21";
        let response = TestResponse::of(bench.send(request("POST", path, &[TEN_TOKENS], body.to_string())).await).await;
        assert_eq!((response.status, &response.json()["model"]), (StatusCode::OK, &json!("m")), "{}", response.text);
    }
    let marked = "\u{feff}".to_owned() + r#"{"max_tokens":5,"messages":[{}]}"#;
    assert_eq!(
        bench.send(request("POST", "/openai/deployments/m/chat/completions", &[], marked)).await.status(),
        StatusCode::OK
    );
    let none = request("POST", "/openai/deployments/x/chat/completions", &[], r#"{"messages":[{}]}"#);
    assert_eq!(TestResponse::of(bench.send(none).await).await.error()["code"], "model_not_found");
}

/// Starts an upstream that echoes the path, query and headers of each request.
pub(super) async fn echo() -> String {
    async fn answer(sent: Sent) -> String {
        json!({"seen": format!("{} {:?}", sent.uri(), sent.headers()), "usage": {"total_tokens": 1}}).to_string()
    }
    upstream(Router::new().fallback(answer)).await
}

#[tokio::test]
async fn upstream_gets_via_header_and_no_api_version() {
    let base = format!("{}/v1", echo().await);
    let bench = Bench::with(Extra { upstream: Some(&base), ..Extra::default() }).await;
    let sent = request("POST", "/v1/chat/completions?api-version=1&a=b", &[("via", "1.1 edge")], hello().to_string());
    let text = TestResponse::of(bench.send(sent).await).await.text;
    assert!(text.contains("/v1/chat/completions?a=b "), "{text}");
    assert!(text.contains("1.1 edge") && text.contains("1.1 quotum"), "{text}");
}

#[tokio::test]
async fn claude_on_vertex_uses_vertex_paths() {
    let base = format!("{}/v1/projects/p/locations/l/publishers/anthropic/models", echo().await);
    let deployment = "upstream_model: claude-x@1";
    let bench = Bench::with(Extra { upstream: Some(&base), deployment, ..Extra::default() }).await;
    let mut body =
        json!({"model": "m", "max_tokens": 5, "messages": [{"role": "user", "content": "hi"}], "stream": true});
    for verb in ["streamRawPredict", "rawPredict"] {
        let sent = request("POST", "/v1/messages?beta=true", &[], body.to_string());
        let text = TestResponse::of(bench.send(sent).await).await.text;
        assert!(text.contains(&format!("/anthropic/models/claude-x@1:{verb} ")), "{text}");
        body["stream"] = json!(false);
    }
}

#[tokio::test]
async fn dotnet_multipart_form_is_accepted() {
    let base = format!("{}/v1", echo().await);
    let deployment = "default_max_tokens: 50";
    let bench = Bench::with(Extra { upstream: Some(&base), deployment, ..Extra::default() }).await;
    let form = "--a-b\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Disposition: form-data; name=model\r\n\r\nm\r\n--a-b--\r\n";
    for kind in ["multipart/form-data; boundary=\"a-b\"", "multipart/form-data; Boundary=a-b"] {
        let sent = request("POST", "/v1/audio/transcriptions", &[("content-type", kind)], form);
        assert_eq!(bench.send(sent).await.status(), StatusCode::OK, "{kind}");
    }
}

#[tokio::test]
async fn missing_model_uses_the_default_or_names_it_in_the_error() {
    let upstream_model = "upstream_model: real";
    let base = format!("{}/v1", echo().await);
    let limits = "limits: [{ unit: requests, amount: 9, window: 60s }]";
    let more =
        format!("  - {{ id: b, model: omni-moderation-latest, upstream: '{base}', {limits}, {upstream_model} }}\n");
    let bench = Bench::with(Extra { more: &more, ..Extra::default() }).await;
    let ask =
        async |path: &str| TestResponse::of(bench.send(request("POST", path, &[], r#"{"input":"x"}"#)).await).await;
    assert_eq!(ask("/v1/moderations").await.status, StatusCode::OK);
    let images = ask("/v1/images/generations").await;
    assert!(
        images.status == 404 && images.error()["message"].as_str().unwrap().contains("dall-e-2"),
        "{}",
        images.text
    );
}

#[tokio::test]
async fn cors_allows_configured_origins_and_explains_rejections() {
    let origin = ("origin", "http://localhost:3000");
    let preflight =
        || request("OPTIONS", "/v1/chat/completions", &[origin, ("access-control-request-method", "POST")], "");
    let closed = Bench::with(Extra { credentials: &["right"], ..Extra::default() }).await;
    let refused = TestResponse::of(closed.send(preflight()).await).await;
    assert_eq!((refused.status, &refused.error()["code"]), (StatusCode::FORBIDDEN, &json!("cors_not_allowed")));
    assert!(refused.text.contains("proxy.cors_origins"), "{}", refused.text);
    for origins in ["['http://localhost:3000']", "['*']"] {
        let proxy = format!("cors_origins: {origins}");
        let open = Bench::with(Extra { credentials: &["right"], proxy: &proxy, ..Extra::default() }).await;
        let allowed = open.send(preflight()).await;
        assert_eq!(allowed.status(), StatusCode::OK, "{origins}");
        assert_eq!(allowed.headers()["access-control-allow-methods"], "POST");
        // Error responses need CORS headers too, so that scripts can read them.
        for key in [("x-api-key", "right"), ("x-api-key", "wrong")] {
            let response = open.chat(hello(), &[origin, key, TEN_TOKENS]).await;
            assert!(response.header("access-control-allow-origin").is_some(), "{origins}");
        }
    }
    let proxy = "cors_origins: ['http://localhost:3000']";
    let open = Bench::with(Extra { proxy, ..Extra::default() }).await;
    let other = open.chat(hello(), &[("origin", "http://evil.invalid"), TEN_TOKENS]).await;
    assert_eq!(other.header("access-control-allow-origin"), None);
    let asks = [("origin", "http://evil.invalid"), ("access-control-request-method", "POST")];
    let refused = TestResponse::of(open.send(request("OPTIONS", "/v1/chat/completions", &asks, "")).await).await;
    assert_eq!(refused.error()["code"], "cors_not_allowed");
}

#[tokio::test]
async fn cors_headers_are_not_forwarded_in_either_direction() {
    let response = async |headers: HeaderMap| ([("access-control-allow-origin", "*")], format!("{headers:?}"));
    let base = upstream(Router::new().fallback(response)).await;
    let bench = Bench::with(Extra { upstream: Some(&base), ..Extra::default() }).await;
    let response = bench.chat(hello(), &[("origin", "http://page.invalid"), ("x-other", "passes")]).await;
    assert!(response.text.contains("passes") && !response.text.contains("page.invalid"), "{}", response.text);
    assert_eq!(response.header("access-control-allow-origin"), None);
}

#[tokio::test]
async fn azure_responses_api_uses_the_account_level_url() {
    let echo =
        upstream(Router::new().fallback(async |uri: axum::http::Uri, body: String| format!("{uri} {body}"))).await;
    for (version, base) in
        [("2025-04-01-preview", "/openai/responses?api-version=2025-04"), ("2024-10-21", "/openai/v1/responses?")]
    {
        let upstream = format!("{echo}/openai/deployments/east?api-version={version}");
        let bench = Bench::with(Extra { upstream: Some(&upstream), ..Extra::default() }).await;
        let sent = request("POST", "/openai/responses", &[], r#"{"model":"m","input":"x","max_output_tokens":5}"#);
        let text = TestResponse::of(bench.send(sent).await).await.text;
        assert!(text.starts_with(base) && text.contains(r#""model":"east""#), "{text}");
        assert!(bench.chat(hello(), &[]).await.text.starts_with("/openai/deployments/east/chat/completions?"));
    }
}

#[tokio::test]
async fn json_with_a_byte_order_mark_or_half_of_an_emoji_is_served() {
    let bench = Bench::new().await;
    for body in [format!("\u{feff}{}", hello()), hello().to_string().replace("789", r"\ud83d")] {
        let response =
            TestResponse::of(bench.send(request("POST", "/v1/chat/completions", &[TEN_TOKENS], body)).await).await;
        assert_eq!(response.status, StatusCode::OK, "{}", response.text);
    }
}

#[tokio::test]
async fn upstream_413_for_a_rate_limit_becomes_429_or_fails_over() {
    let refusal = r#"{"error":{"type":"tokens","code":"rate_limit_exceeded"}}"#;
    let base = upstream(Router::new().fallback(async move || (StatusCode::PAYLOAD_TOO_LARGE, refusal))).await;
    let alone = Bench::with(Extra { upstream: Some(&base), ..Extra::default() }).await;
    let response = alone.chat(hello(), &[]).await;
    assert_eq!((response.status.as_u16(), response.header("x-should-retry"), alone.tokens()), (429, Some("false"), 0));
    let more =
        "  - { id: b, model: m, order: 2, upstream: STUB/v1, limits: [{ unit: requests, amount: 9, window: 60s }] }";
    let with_another = Bench::with(Extra { upstream: Some(&base), more, ..Extra::default() }).await;
    assert_eq!(with_another.chat(hello(), &[]).await.status, StatusCode::OK);
}

/// Starts an upstream that rejects `stream_options`: always, or only in requests that also have the field
/// `only_beside`.
async fn strict(only_beside: Option<&'static str>) -> String {
    let chat = async move |body: String| {
        let refuses = body.contains("stream_options") && only_beside.is_none_or(|field| body.contains(field));
        let head = |status: u16, kind: &str| Response::builder().status(status).header("content-type", kind);
        match refuses {
            true => head(422, "application/json").body(r#"{"detail":[{"loc":["body","stream_options"]}]}"#.to_owned()),
            false => head(200, "text/event-stream").body(format!(
                "data: {{\"choices\":[],\"usage\":{{\"total_tokens\":5}},\"asked\":{}}}\n\ndata: [DONE]\n\n",
                body.contains("stream_options")
            )),
        }
        .unwrap()
    };
    upstream(Router::new().route("/v1/chat/completions", post(chat))).await
}

#[tokio::test]
async fn stream_options_are_omitted_once_the_upstream_rejects_them() {
    let base = format!("{}/v1", strict(None).await);
    let bench = Bench::with(Extra { upstream: Some(&base), ..Extra::default() }).await;
    for requests in [2, 3, 4] {
        assert_eq!(bench.chat(streaming(), &[]).await.status, StatusCode::OK);
        assert_eq!(bench.requests(), requests, "only the first request is sent twice");
    }
    let never = "stream_options: never";
    let told = Bench::with(Extra { upstream: Some(&base), deployment: never, ..Extra::default() }).await;
    assert_eq!((told.chat(streaming(), &[]).await.status, told.requests()), (StatusCode::OK, 1));
}

#[tokio::test]
async fn one_callers_request_does_not_disable_stream_options_for_all() {
    let base = format!("{}/v1", strict(Some("data_sources")).await);
    let bench = Bench::with(Extra { upstream: Some(&base), ..Extra::default() }).await;
    let mut body = streaming();
    body["data_sources"] = json!([{}]);
    assert_eq!(bench.chat(body, &[]).await.status, StatusCode::OK);
    assert_eq!((bench.chat(streaming(), &[]).await.status, bench.requests()), (StatusCode::OK, 3));
    // If the caller sent invalid `stream_options` itself, the error is returned without a retry.
    let strict = format!("{}/v1", strict(None).await);
    let bench = Bench::with(Extra { upstream: Some(&strict), ..Extra::default() }).await;
    let mut body = streaming();
    body["stream_options"] = json!({"wrong": 1});
    assert_eq!(bench.chat(body, &[]).await.status, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(bench.requests(), 1);
}

#[tokio::test]
async fn unrelated_error_that_echoes_stream_options_does_not_disable_them() {
    // Like vLLM, this upstream echoes the request in every error.
    let response = async |body: String| match body.contains("mistake") || body.contains(r#""stream":false"#) {
        true => (StatusCode::BAD_REQUEST, body),
        false => (StatusCode::OK, format!("data: {body}\n\n")),
    };
    let base = upstream(Router::new().fallback(response)).await;
    let bench = Bench::with(Extra { upstream: Some(&base), token_limit: Some(10_000), ..Extra::default() }).await;
    let options = json!({"include_usage": true});
    for (path, field, value) in [
        ("/v1/chat/completions", "tool_choice", json!("mistake")),
        ("/v1/chat/completions", "stream", json!(false)),
        ("/v1/responses", "input", json!("mistake")),
    ] {
        let mut body = streaming();
        (body["stream_options"], body[field]) = (options.clone(), value);
        assert_eq!(bench.send(request("POST", path, &[], body.to_string())).await.status(), StatusCode::BAD_REQUEST);
        assert!(bench.chat(streaming(), &[]).await.text.contains("stream_options"), "{field}");
    }
}

#[tokio::test]
async fn caller_never_sees_an_error_about_a_field_the_proxy_added() {
    let base = format!("{}/v1", strict(None).await);
    let limits = "limits: [{ unit: requests, amount: 1, window: 60s }]";
    let bench = Bench::of(&format!("deployments: [{{ id: a, model: m, upstream: '{base}', {limits} }}]")).await;
    assert_eq!(bench.chat(streaming(), &[]).await.status, StatusCode::TOO_MANY_REQUESTS);
}
