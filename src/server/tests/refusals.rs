//! Error responses for invalid and rate-limited requests, none of which are charged.

use super::*;

/// Sends a request that must be rejected, and returns its error.
async fn refused(bench: &Bench, request: Request<Body>, status: StatusCode) -> Value {
    let response = TestResponse::of(bench.send(request).await).await;
    assert_eq!(response.status, status, "{}", response.text);
    let error = response.error();
    assert_eq!((bench.tokens(), bench.requests()), (0, 0), "a rejected request was charged");
    error
}

#[tokio::test]
async fn malformed_json_is_rejected_without_echoing_it() {
    let bench = Bench::new().await;
    for wrong in ["", "{", "null", "{\"model\":\"m\",\"messages\":\"my secret prompt\"", "\u{0}"] {
        let sent = request("POST", "/v1/chat/completions", &[], bytes(wrong));
        let error = refused(&bench, sent, StatusCode::BAD_REQUEST).await;
        assert_eq!(error["type"], "invalid_request_error");
        assert!(!error.to_string().contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn error_names_the_invalid_field() {
    let bench = Bench::new().await;
    for (field, value) in [
        ("max_tokens", json!(0)),
        ("max_tokens", json!(1.5)),
        ("max_completion_tokens", json!(99_999_999_999u64)),
        ("n", json!(0)),
        ("stream", json!("yes")),
        ("messages", json!("text")),
        ("messages", json!([])),
        ("model", json!(5)),
    ] {
        let mut body = hello();
        body[field] = value;
        let error = refused(&bench, chat(body, &[]), StatusCode::BAD_REQUEST).await;
        assert_eq!(error["param"], field);
    }
}

#[tokio::test]
async fn an_unknown_model_is_not_found() {
    let bench = Bench::new().await;
    let mut body = hello();
    body["model"] = json!("gpt-9");
    let error = refused(&bench, chat(body, &[]), StatusCode::NOT_FOUND).await;
    assert_eq!(error["code"], "model_not_found");
    assert!(error["message"].as_str().unwrap().contains("gpt-9"));
}

#[tokio::test]
async fn unknown_path_gets_404_and_wrong_method_405() {
    let bench = Bench::new().await;
    for path in ["/v1/fine_tuning/jobs", "/v1/nothing", "/"] {
        let error = refused(&bench, request("POST", path, &[], "{}"), StatusCode::NOT_FOUND).await;
        assert_eq!(error["code"], "unknown_url");
    }
    let wrong = request("GET", "/v1/chat/completions", &[], "");
    refused(&bench, wrong, StatusCode::METHOD_NOT_ALLOWED).await;
}

#[tokio::test]
async fn wrong_api_key_is_rejected_on_every_path() {
    let bench = Bench::with(Extra { credentials: &["right"], ..Extra::default() }).await;
    for headers in [&[][..], &[("authorization", "Bearer wrong")], &[("x-api-key", "righ")]] {
        for (method, path) in [
            ("POST", "/v1/chat/completions"),
            ("GET", "/v1/models"),
            ("GET", "/v1/nothing"),
            ("GET", "/v1/chat/completions"),
        ] {
            let sent = request(method, path, headers, hello().to_string());
            let error = refused(&bench, sent, StatusCode::UNAUTHORIZED).await;
            assert_eq!(error["code"], "invalid_api_key");
        }
    }
    for right in [("authorization", "Bearer right"), ("x-api-key", "right")] {
        assert_eq!(bench.chat(hello(), &[right]).await.status, StatusCode::OK);
    }
}

#[tokio::test]
async fn oversized_body_is_rejected_with_or_without_content_length() {
    let bench = Bench::with(Extra { proxy: "max_body: 1KiB", ..Extra::default() }).await;
    let large = "x".repeat(1_025);
    let announced = request("POST", "/v1/chat/completions", &[("content-length", "1025")], large.clone());
    refused(&bench, announced, StatusCode::PAYLOAD_TOO_LARGE).await;
    let unannounced = request(
        "POST",
        "/v1/chat/completions",
        &[],
        Body::from_stream(tokio_stream::iter([Ok::<_, std::io::Error>(large)])),
    );
    let error = refused(&bench, unannounced, StatusCode::PAYLOAD_TOO_LARGE).await;
    assert!(error["message"].as_str().unwrap().contains("1024"));
}

#[tokio::test]
async fn compressed_body_is_rejected() {
    let bench = Bench::new().await;
    let sent = chat(hello(), &[("content-encoding", "gzip")]);
    refused(&bench, sent, StatusCode::UNSUPPORTED_MEDIA_TYPE).await;
}

#[tokio::test]
async fn exhausted_limit_returns_retry_after() {
    let bench = Bench::new().await;
    let mut body = hello();
    body["max_tokens"] = json!(925 - PROMPT);
    bench.chat(body.clone(), &[("x-stub-fault", "no-usage")]).await;
    let before = (bench.tokens(), bench.requests());
    let response = bench.chat(body, &[]).await;
    assert_eq!(response.status, StatusCode::TOO_MANY_REQUESTS);
    let error = response.error();
    assert_eq!((&error["type"], &error["code"]), (&json!("tokens"), &json!("rate_limit_exceeded")));
    let message = error["message"].as_str().unwrap();
    assert!(
        message.starts_with("Rate limit reached for m ") && message.contains("Limit 1000, Used 925, Requested 925"),
        "{message}"
    );
    assert_eq!(response.header("x-quotum-refused-by"), Some("quotum"));
    assert_eq!(response.header("x-quotum-limit"), Some("tokens=1000;window=60s;deployment=a"));
    let seconds: u64 = response.header("retry-after").unwrap().parse().unwrap();
    let ms: u64 = response.header("retry-after-ms").unwrap().parse().unwrap();
    assert!(ms > 0 && seconds == ms.div_ceil(1_000), "{seconds} s, {ms} ms");
    assert_eq!(response.header("x-ratelimit-remaining-tokens"), Some("75"));
    assert_eq!((bench.tokens(), bench.requests()), before);
}

#[tokio::test]
async fn request_limit_error_has_type_requests() {
    let bench = Bench::new().await;
    for _ in 0..10 {
        assert_eq!(bench.chat(hello(), &[("x-stub-fault", "low-usage")]).await.status, StatusCode::OK);
    }
    let response = bench.chat(hello(), &[]).await;
    assert_eq!(response.status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(response.error()["type"], "requests");
}

#[tokio::test]
async fn request_that_can_never_fit_has_no_retry_after() {
    let bench = Bench::new().await;
    let mut body = hello();
    body["max_tokens"] = json!(5_000);
    let response = bench.chat(body, &[]).await;
    assert_eq!(response.status, StatusCode::TOO_MANY_REQUESTS);
    assert!(response.error()["message"].as_str().unwrap().starts_with("Request too large for m "));
    assert_eq!(response.header("retry-after"), None);
    assert_eq!(response.header("retry-after-ms"), None);
    assert_eq!(response.header("x-should-retry"), Some("false"));
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
}

#[tokio::test]
async fn request_without_max_tokens_is_not_too_large() {
    let bench = Bench::with(Extra { deployment: "reserve: auto", ..Extra::default() }).await;
    let mut body = hello();
    body.as_object_mut().unwrap().remove("max_tokens");
    assert_eq!(bench.chat(body, &[]).await.status, StatusCode::OK);
}
