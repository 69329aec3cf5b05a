//! Malformed and unusual requests, sent as raw bytes: the caller's response, what reaches the upstream, and the charge.

use super::*;

/// Returns a raw HTTP/1.1 POST request.
fn post(path: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!("POST {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n{body}")
}

/// Returns a response's status and error, and checks that the error has the format of `path`'s API.
fn parse_error(path: &str, answer: &str) -> (u16, Value) {
    let status = answer.split(' ').nth(1).and_then(|status| status.parse().ok()).expect(answer);
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    let body: Value = serde_json::from_str(body).unwrap_or_else(|error| panic!("{error} in {answer}"));
    let error = &body["error"];
    if path.starts_with("/v1/messages") {
        assert_eq!(body["type"], "error", "{answer}");
        assert!(error["type"].is_string() && error["message"].is_string(), "{answer}");
    } else {
        for field in ["message", "type", "param", "code"] {
            assert!(error.get(field).is_some(), "{field} in {answer}");
        }
    }
    (status, error.clone())
}

const CHAT: &str = "/v1/chat/completions";
const MESSAGES: &str = "/v1/messages";
const PATHS: [&str; 5] = [CHAT, "/v1/completions", "/v1/embeddings", "/v1/responses", MESSAGES];

#[tokio::test]
async fn invalid_body_is_rejected_by_every_api_without_charge() {
    let bench = Bench::new().await;
    for path in PATHS {
        for (headers, body, status) in [
            // Malformed and truncated.
            ("", "", 400),
            ("", "{", 400),
            ("", "[]", 400),
            ("", "\"m\"", 400),
            ("", "{\"model\":\"m\",\"messages\":[{\"role\":\"user\"", 400),
            ("", "{\"model\":\"m\"}{\"model\":\"m\"}", 400),
            ("", "{\"model\":\"m\\ud80\"}", 400),
            ("", "{}", 400),
            // A duplicate field, even with the same value.
            ("", "{\"model\":\"m\",\"model\":\"m\"}", 400),
            // Unsupported content types and encodings.
            ("content-type: text/plain\r\n", "{\"model\":\"m\"}", 415),
            ("content-type: application/x-www-form-urlencoded\r\n", "model=m", 415),
            ("content-type: multipart/form-data; boundary=b\r\n", "--b--", 415),
            ("content-encoding: gzip\r\n", "\u{1f}\u{8b}", 415),
            ("content-encoding: br\r\n", "{}", 415),
            ("content-encoding: deflate\r\n", "{}", 415),
            ("content-encoding: zstd\r\n", "{}", 415),
            ("content-encoding: identity, gzip\r\n", "{}", 415),
            ("content-encoding: identity\r\ncontent-encoding: gzip\r\n", "{}", 415),
        ] {
            let response = bench.raw(post(path, headers, body)).await;
            let (found, error) = parse_error(path, &response);
            assert_eq!(found, status, "{path} {headers}{body}: {response}");
            if let Some(encoding) = headers.strip_prefix("content-encoding: ") {
                let encoding = encoding.split(['\r']).next().unwrap().trim_start_matches("identity, ");
                let message = error["message"].as_str().unwrap();
                assert!(encoding == "identity" || message.contains(encoding), "{response}");
                assert!(response.contains("accept-encoding: identity"), "{response}");
            }
        }
    }
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
}

#[tokio::test]
async fn truncated_body_costs_nothing() {
    let bench = Bench::new().await;
    for body in ["content-length: 100\r\n\r\n{\"model\"", "transfer-encoding: chunked\r\n\r\n5\r\n{\"mo"] {
        let (mut io, _stop) = bench.connect(1 << 16);
        let sent = format!("POST {CHAT} HTTP/1.1\r\nhost: x\r\n{body}");
        tokio::io::AsyncWriteExt::write_all(&mut io, sent.as_bytes()).await.unwrap();
        tokio::io::AsyncWriteExt::shutdown(&mut io).await.unwrap();
        let response = callers::rest(&mut io).await;
        // A caller that has disconnected may get no response.
        assert!(response.is_empty() || parse_error(CHAT, &response).0 == 400, "{response}");
    }
    let response =
        bench.raw(format!("POST {CHAT} HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n")).await;
    assert_eq!(parse_error(CHAT, &response).0, 400, "{response}");
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
}

#[tokio::test]
async fn invalid_max_tokens_is_rejected_and_the_largest_of_several_applies() {
    let bench = Bench::new().await;
    let with = |cap: &str| format!(r#"{{"model":"m","messages":[{{"role":"user","content":"0123456789"}}],{cap}}}"#);
    for cap in [
        r#""max_tokens":1e3"#,
        r#""max_tokens":"100""#,
        r#""max_tokens":99999999999999999999"#,
        r#""max_tokens":5,"max_tokens":5000"#,
        r#""max_tokens":5,"max_completion_tokens":0.5"#,
        r#""max_tokens":5,"n":-1"#,
        r#""max_tokens":5,"n":1.5"#,
    ] {
        let response = bench.raw(post(CHAT, "", &with(cap))).await;
        let (status, error) = parse_error(CHAT, &response);
        assert_eq!(status, 400, "{cap}: {response}");
        // The error names the field, except for a duplicate one.
        assert!(error["param"].is_string() || cap.matches("max_tokens").count() == 2, "{cap}: {response}");
    }
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
    for cap in [r#""max_tokens":5,"max_completion_tokens":60"#, r#""max_completion_tokens":5,"max_tokens":60"#] {
        let bench = Bench::new().await;
        let response = bench.raw(post(CHAT, "x-stub-fault: no-usage\r\n", &with(cap))).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(bench.tokens(), PROMPT + 60, "{cap}");
    }
}

#[tokio::test]
async fn huge_prompts_exceed_the_limit_or_max_body() {
    let bench = Bench::with(Extra { proxy: "max_body: 64KiB", ..Extra::default() }).await;
    for (path, limit, pod) in [(CHAT, 429, 413), (MESSAGES, 429, 413)] {
        for (length, status) in [(5_000, limit), (70_000, pod)] {
            let text = "x".repeat(length);
            let body = json!({"model": "m", "max_tokens": 5, "messages": [{"role": "user", "content": text}]});
            let response = bench.raw(post(path, "", &body.to_string())).await;
            assert_eq!(parse_error(path, &response).0, status, "{path} {length}");
            assert!(!response.contains("xxx") && !response.contains("retry-after"), "{path} {length}");
        }
    }
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
}

#[tokio::test]
async fn too_many_headers_get_a_431() {
    let bench = Bench::with(Extra { proxy: "max_headers: 20, max_header_bytes: 8KiB", ..Extra::default() }).await;
    let many = |count: usize| (0..count).map(|i| format!("x-{i}: 1\r\n")).collect::<String>();
    let large = |bytes: usize| format!("x-large: {}\r\n", "x".repeat(bytes));
    for path in [CHAT, MESSAGES, "/v1/models", "/v1/anything", "/nothing"] {
        for headers in [many(21), large(9_000)] {
            let response = bench.raw(post(path, &headers, &hello().to_string())).await;
            assert_eq!(parse_error(path, &response).0, 431, "{path}: {response}");
        }
    }
    for headers in [many(100), large(40_000)] {
        let response = bench.raw(post(CHAT, &headers, &hello().to_string())).await;
        assert!(response.starts_with("HTTP/1.1 431 "), "{response}");
    }
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
    // Two for each of the five paths, plus the two that hyper rejected.
    assert!(bench.metrics().await.contains(r#"quotum_callers_turned_away_total{reason="headers"} 12"#));
    for headers in [many(15), large(7_000)] {
        let response = bench.raw(post(CHAT, &headers, &hello().to_string())).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}

#[tokio::test]
async fn request_is_parsed_however_its_first_bytes_are_split() {
    let bench = Bench::new().await;
    // `POST` starts with the same byte as the HTTP/2 preface.
    let sent = post(CHAT, "", &hello().to_string());
    for size in 1..6 {
        let (mut io, _stop) = bench.connect(1 << 16);
        for piece in sent.as_bytes().chunks(size) {
            tokio::io::AsyncWriteExt::write_all(&mut io, piece).await.unwrap();
            tokio::task::yield_now().await;
        }
        let response = super::callers::rest(&mut io).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{size}: {response}");
    }
}

#[tokio::test]
async fn invalid_http_is_rejected() {
    let bench = Bench::new().await;
    let chat = hello().to_string();
    let length = chat.len();
    for sent in [
        "hello\r\n\r\n".to_owned(),
        "POST /v1/chat/completions HTTP/9.9\r\n\r\n".to_owned(),
        format!("POST {CHAT} HTTP/1.1\r\nhost: x\r\nbad header: 1\r\n\r\n"),
        format!("POST {CHAT} HTTP/1.1\r\nhost: x\r\nx: a\u{0}b\r\n\r\n"),
        // Conflicting or invalid content lengths.
        format!("POST {CHAT} HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\ncontent-length: {length}\r\n\r\n{chat}"),
        format!("POST {CHAT} HTTP/1.1\r\nhost: x\r\ncontent-length: -5\r\n\r\n{chat}"),
        format!("POST {CHAT} HTTP/1.1\r\nhost: x\r\ncontent-length: five\r\n\r\n{chat}"),
    ] {
        let response = bench.raw(&sent).await;
        assert!(response.starts_with("HTTP/1.1 400 "), "{sent:?}: {response}");
    }
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
}

#[tokio::test]
async fn path_traversal_and_odd_methods_reach_no_upstream() {
    let bench = Bench::new().await;
    let body = r#"{"model":"m"}"#;
    let length = body.len();
    for (line, status) in [
        ("CONNECT example.invalid:443", 404),
        ("CONNECT x", 404),
        ("TRACE /v1/chat/completions", 405),
        ("OPTIONS *", 404),
        ("BREW /v1/anything", 404),
        ("GET /v1/chat/completions", 405),
        ("POST //v1/chat/completions", 404),
        ("POST /v1//../admin", 404),
        ("POST /v1/../status", 404),
        ("POST /v1/x/..;/admin", 404),
        ("POST /v1/%2e%2e/admin", 404),
        ("POST /v1/x/..%2fadmin", 404),
        ("POST /v1/x/%252e%252e/admin", 404),
        ("POST /v1/x/%252e%252e%252fadmin", 404),
        ("POST /v1/x/..%5cadmin", 404),
        ("POST /v1%2fchat/completions", 404),
        ("POST /v1%00/x", 404),
        ("POST /V1/chat/completions", 404),
        ("POST /v1", 404),
        ("POST http://example.invalid/status", 404),
        ("POST /metrics", 404),
    ] {
        let sent = format!("{line} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
        let response = bench.raw(sent).await;
        assert_eq!(parse_error("", &response).0, status, "{line}: {response}");
    }
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
    assert_eq!(bench.sent().await, 0);
}

#[tokio::test]
async fn unusual_but_valid_requests_are_served() {
    let chat = hello().to_string();
    let length = chat.len();
    let ten = "x-stub-completion-tokens: 10\r\n";
    for (sent, first) in [
        // An absolute target, as a client with a proxy setting sends it.
        (
            format!(
                "POST http://other{CHAT} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{ten}content-length: {length}\r\n\r\n{chat}"
            ),
            "HTTP/1.1 200",
        ),
        (format!("POST {CHAT} HTTP/1.0\r\n{ten}content-length: {length}\r\n\r\n{chat}"), "HTTP/1.0 200"),
        (
            format!(
                "POST {CHAT} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{ten}expect: 100-continue\r\ncontent-length: {length}\r\n\r\n{chat}"
            ),
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200",
        ),
        // Chunked encoding with an extension, and trailers that must not be treated as headers.
        (
            format!(
                "POST {CHAT} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{ten}trailer: x-stub-fault\r\ntransfer-encoding: chunked\r\n\r\n{length:x};a=b\r\n{chat}\r\n0\r\nx-stub-fault: 500\r\n\r\n"
            ),
            "HTTP/1.1 200",
        ),
        // A protocol upgrade offer is ignored.
        (
            format!(
                "POST {CHAT} HTTP/1.1\r\nhost: x\r\nconnection: close, upgrade, HTTP2-Settings\r\nupgrade: h2c\r\nhttp2-settings: AAMAAABkAAQAoAAAAAIAAAAA\r\n{ten}content-length: {length}\r\n\r\n{chat}"
            ),
            "HTTP/1.1 200",
        ),
        (
            format!(
                "POST {CHAT} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{ten}content-length: {length}\r\ncontent-length: {length}\r\n\r\n{chat}"
            ),
            "HTTP/1.1 200",
        ),
        (
            format!(
                "POST {CHAT} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{ten}content-encoding: identity\r\ncontent-type: Application/JSON; charset=utf-8\r\ncontent-length: {length}\r\n\r\n{chat}"
            ),
            "HTTP/1.1 200",
        ),
    ] {
        let bench = Bench::new().await;
        let response = bench.raw(&sent).await;
        assert!(response.starts_with(first), "{sent}: {response}");
        // The stub counts a prompt's bytes.
        assert_eq!((bench.tokens(), bench.requests()), (20, 1), "{sent}: {response}");
    }
}

#[tokio::test]
async fn a_stream_to_http_1_0_ends_with_its_connection() {
    let bench = Bench::new().await;
    let chat = streaming().to_string();
    let length = chat.len();
    let response = bench.raw(format!("POST {CHAT} HTTP/1.0\r\ncontent-length: {length}\r\n\r\n{chat}")).await;
    assert!(response.starts_with("HTTP/1.0 200") && !response.contains("transfer-encoding"), "{response}");
    assert!(response.ends_with("data: [DONE]\n\n"), "{response}");
}
