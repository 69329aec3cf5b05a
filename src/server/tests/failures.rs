//! Charging and error responses when an upstream fails.

use super::*;

use axum::routing::post;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

#[tokio::test]
async fn upstream_4xx_costs_a_request_but_no_tokens() {
    for fault in ["400", "401", "404", "429"] {
        let bench = Bench::new().await;
        let response = bench.chat(hello(), &[("x-stub-fault", fault)]).await;
        assert_eq!(response.status.as_str(), fault);
        assert_eq!(response.json()["error"]["code"], fault, "the upstream's error is forwarded unchanged");
        assert_eq!((bench.tokens(), bench.requests()), (0, 1));
        let is_429 = fault == "429";
        assert_eq!(response.header("x-quotum-refused-by"), is_429.then_some("upstream"));
        assert_eq!(response.header("retry-after"), is_429.then_some("7"));
    }
}

#[tokio::test]
async fn upstream_5xx_costs_the_prompt() {
    for fault in ["500", "503"] {
        let bench = Bench::new().await;
        let response = bench.chat(streaming(), &[("x-stub-fault", fault)]).await;
        assert_eq!(response.status.as_str(), fault);
        assert_eq!((bench.tokens(), bench.requests()), (PROMPT, 1), "{fault}");
        assert_eq!(response.header("x-quotum-refused-by"), None);
    }
}

#[tokio::test]
async fn request_that_was_never_written_costs_nothing() {
    // Bind a port and release it, so that connections to it are refused.
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let upstream = format!("http://{port}/v1");
    let bench = Bench::with(Extra { upstream: Some(&upstream), ..Extra::default() }).await;
    let response = bench.chat(hello(), &[]).await;
    assert_eq!(response.status, StatusCode::BAD_GATEWAY);
    assert_eq!(response.error()["code"], "upstream_unreachable");
    assert_eq!((bench.tokens(), bench.requests()), (0, 0));
}

#[tokio::test]
async fn upstream_timeout_costs_the_prompt() {
    let bench = Bench::with(Extra { deployment: "timeouts: { first_byte: 1s }", ..Extra::default() }).await;
    let response = bench.chat(hello(), &[("x-stub-fault", "hang")]).await;
    assert_eq!(response.status, StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(response.error()["code"], "upstream_timeout");
    assert_eq!((bench.tokens(), bench.requests()), (PROMPT, 1));
}

#[tokio::test]
async fn stalled_stream_is_charged_its_partial_output() {
    let bench = Bench::with(Extra { deployment: "timeouts: { idle: 50ms }", ..Extra::default() }).await;
    let slow = [("x-stub-completion-tokens", "30"), ("x-stub-body-ms", "600000")];
    let response = bench.chat(streaming(), &slow).await;
    assert!(response.broke_off);
    assert!(response.text.ends_with("\n\n") && response.text.contains(r#""code":"upstream_cut""#), "{}", response.text);
    assert!((PROMPT..PROMPT + 100).contains(&bench.tokens()), "{}", bench.tokens());
}

#[tokio::test]
async fn cut_stream_gets_an_error_event_and_is_charged_its_partial_output() {
    let bench = Bench::new().await;
    let cut = [("x-stub-completion-tokens", "16"), ("x-stub-fault", "cut"), ("x-stub-body-ms", "100")];
    let response = bench.chat(streaming(), &cut).await;
    assert_eq!(response.status, StatusCode::OK);
    assert!(response.broke_off, "{}", response.text);
    let last = response.text.trim_end().rsplit("data: ").next().unwrap();
    assert_eq!(serde_json::from_str::<Value>(last).unwrap()["error"]["type"], "server_error");
    let used = bench.tokens();
    assert!(used > PROMPT && used < PROMPT + 100, "{used}");
    assert_eq!(bench.requests(), 1);
}

#[tokio::test]
async fn cut_non_streaming_response_is_aborted() {
    let bench = Bench::new().await;
    let response = bench.chat(hello(), &[("x-stub-fault", "cut"), ("x-stub-body-ms", "100")]).await;
    assert!(response.broke_off);
    assert!(bench.tokens() > PROMPT);
    assert_eq!(bench.requests(), 1);
}

/// When a body fails, hyper discards everything that it has not written yet, including the headers.
#[tokio::test]
async fn headers_reach_the_caller_even_if_the_body_fails_immediately() {
    for head in ["200 OK\r\ncontent-length: 10", "500 Broken\r\ntransfer-encoding: chunked"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream = format!("http://{}/v1", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut io, _) = listener.accept().await.unwrap();
            let _ = io.read(&mut [0; 4_096]).await.unwrap();
            io.write_all(format!("HTTP/1.1 {head}\r\n\r\n").as_bytes()).await.unwrap();
        });
        let bench = Bench::with(Extra { upstream: Some(&upstream), ..Extra::default() }).await;
        let body = hello().to_string();
        let asked = format!(
            "POST /v1/chat/completions HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\
            content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        let response = bench.raw(asked).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {}", &head[..3])), "{head}: {response:?}");
        assert_eq!((bench.tokens(), bench.requests()), (PROMPT, 1), "{head}");
    }
}

#[tokio::test]
async fn disconnect_before_the_response_gets_no_refund() {
    let bench = Bench::new().await;
    let mut sending = Box::pin(bench.send(chat(hello(), &[("x-stub-fault", "hang")])));
    // Wait until the stub has recorded the request, which shows that it was written.
    loop {
        tokio::select! {
            biased;
            _ = &mut sending => panic!("the hanging upstream responded"),
            records = ledger(&bench.stub) => if records[0].is_object() { break },
        }
    }
    drop(sending);
    assert_eq!((bench.tokens(), bench.requests()), (PROMPT + 100, 1));
}

#[tokio::test]
async fn a_redirect_is_not_passed_on() {
    let bench = Bench::new().await;
    let response = bench.chat(hello(), &[("x-stub-fault", "redirect")]).await;
    assert_eq!(response.status, StatusCode::BAD_GATEWAY);
    assert_eq!(response.error()["code"], "upstream_redirect");
    assert_eq!(response.header("location"), None);
}

#[tokio::test]
async fn the_upstream_sees_its_own_key_and_never_the_callers() {
    let echo = |headers: HeaderMap| async move {
        let seen: Vec<String> =
            headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        json!({"seen": seen, "usage": {"total_tokens": 1}}).to_string()
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let upstream = format!("http://{}/base?key=of-the-base", listener.local_addr().unwrap());
    let router = Router::new().route("/base/chat/completions", post(echo));
    tokio::spawn(async move { axum::serve(listener, router).await });
    let extra = Extra {
        upstream: Some(&upstream),
        deployment: "api_key: sk-upstream",
        credentials: &["sk-caller"],
        ..Extra::default()
    };
    let bench = Bench::with(extra).await;
    let sent = [
        ("x-api-key", "sk-caller"),
        ("authorization", "Bearer sk-caller"),
        ("api-key", "sk-caller"),
        ("cookie", "sk-caller"),
        ("connection", "x-hop"),
        ("x-hop", "1"),
        ("accept-encoding", "gzip"),
        ("x-kept", "1"),
    ];
    let response = bench.chat(hello(), &sent).await;
    assert_eq!(response.status, StatusCode::OK, "{}", response.text);
    assert!(
        !response.text.contains("sk-caller") && !response.text.contains("x-hop") && !response.text.contains("gzip"),
        "{}",
        response.text
    );
    assert!(
        response.text.contains("authorization: Bearer sk-upstream") && response.text.contains("x-kept: 1"),
        "{}",
        response.text
    );
}

#[tokio::test]
async fn each_upstream_outcome_is_counted_once() {
    let extra = Extra { deployment: "timeouts: { first_byte: 1s }", token_limit: Some(10_000), ..Extra::default() };
    let bench = Bench::with(extra).await;
    let count = async |outcome: &str| {
        let line = format!(r#"quotum_upstream_responses_total{{deployment="a",outcome="{outcome}"}} "#);
        bench.metrics().await.lines().find_map(|text| text.strip_prefix(&line)?.parse::<u64>().ok())
    };
    for (fault, outcome) in [
        ("400", "client_error"),
        ("500", "server_error"),
        ("redirect", "unusable"),
        ("hang", "timeout"),
        ("cut", "cut"),
        ("", "ok"),
        ("429", "throttled"),
    ] {
        bench.chat(streaming(), &[("x-stub-fault", fault)]).await;
        assert_eq!(count(outcome).await, Some(1), "{fault}: {}", bench.metrics().await);
    }
    assert_eq!(count("ok").await, Some(1), "cut responses and redirects do not count as successes");
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let nobody = Bench::with(Extra { upstream: Some(&format!("http://{port}/v1")), ..Extra::default() }).await;
    nobody.chat(hello(), &[]).await;
    let line = r#"quotum_upstream_responses_total{deployment="a",outcome="unreachable"} 1"#;
    assert!(nobody.metrics().await.contains(line));
}
