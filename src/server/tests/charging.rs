//! Charging of unusual requests and responses, such as token counting and very large bodies.

use super::forwarding::{ok_response, raw_upstream};
use super::routing::TEN_TOKENS;
use super::*;

const MB: usize = 1 << 20;

async fn bench_with_response(answer: String, deployment: &str) -> Bench {
    let (base, _) = raw_upstream(answer).await;
    Bench::with(Extra { upstream: Some(&base), deployment, ..Extra::default() }).await
}

#[tokio::test]
async fn counting_tokens_costs_nothing() {
    let bench = bench_with_response(ok_response("", r#"{"input_tokens":11}"#), "reserve: auto").await;
    let spend = json!({"model": "m", "max_tokens": 50, "messages": [{"role": "user", "content": "0123456789"}]});
    while bench.chat(spend.clone(), &[]).await.status == StatusCode::OK {}
    let (tokens, requests) = (bench.tokens(), bench.requests());
    for path in ["/v1/messages/count_tokens", "/v1/responses/input_tokens"] {
        let text = "x".repeat(5_000);
        let body = json!({"model": "m", "messages": [{"role": "user", "content": text}], "input": text});
        let response = TestResponse::of(bench.send(request("POST", path, &[], body.to_string())).await).await;
        assert_eq!((response.status, &*response.text), (StatusCode::OK, r#"{"input_tokens":11}"#), "{path}");
    }
    assert_eq!((bench.tokens(), bench.requests()), (tokens, requests));
}

#[tokio::test]
async fn usage_is_read_from_responses_of_any_size() {
    let picture = format!(r#"{{"b64_json":"{}"}}"#, "A".repeat(3 * MB));
    let usage = r#""usage":{"input_tokens":50,"output_tokens":248,"total_tokens":298}"#;
    let whole = format!(r#"{{"created":1,"data":[{}],{usage}}}"#, [&*picture; 4].join(","));
    let vectors = format!(r#"{{"data":[[{}1]],{usage}}}"#, "0.12345,".repeat(2 * MB));
    let event = format!("data: {{\"b64_json\":\"{}\",{usage}}}\n\n", "A".repeat(2 * MB));
    let response =
        format!("data: {{\"type\":\"response.completed\",\"response\":{{\"output\":[{picture}],{usage}}}}}\n\n");
    for (path, kind, body) in [
        ("/v1/images/generations", "application/json", whole),
        ("/v1/embeddings", "application/json", vectors),
        ("/v1/images/generations", "text/event-stream", event),
        ("/v1/responses", "text/event-stream", response),
    ] {
        let bench =
            bench_with_response(ok_response(&format!("content-type: {kind}\r\n"), &body), "reserve: auto").await;
        let asked = r#"{"model":"m","prompt":"x","input":"x","stream":true}"#;
        let answer = TestResponse::of(bench.send(request("POST", path, &[], asked)).await).await;
        assert!(answer.text == body, "{path}: {} bytes", answer.text.len());
        assert_eq!((bench.tokens(), bench.requests()), (298, 1), "{path}, {kind}");
    }
}

#[tokio::test]
async fn coding_agent_request_fits_the_readme_limit_and_a_small_output_limit() {
    for limit in ["tokens, amount: 100000", "output_tokens, amount: 8000"] {
        let limits = format!("limits: [{{ unit: {limit}, window: 60s }}]");
        let bench = Bench::of(&format!("deployments: [{{ id: a, model: m, upstream: STUB/v1, {limits} }}]")).await;
        for stream in [false, true] {
            let user = json!([{"role": "user", "content": "x".repeat(43_000)}]);
            let body = json!({"model": "m", "max_tokens": 32_000, "stream": stream, "messages": user});
            let response =
                TestResponse::of(bench.send(request("POST", "/v1/messages", &[TEN_TOKENS], body.to_string())).await);
            let response = response.await;
            assert_eq!(response.status, StatusCode::OK, "{limit}: {}", response.text);
        }
    }
}

#[tokio::test]
async fn small_limit_admits_many_concurrent_requests() {
    // All requests stay in flight, so none of their unused tokens have been refunded yet.
    let bench = Bench::with(Extra { deployment: "reserve: auto", ..Extra::default() }).await;
    let mut body = hello();
    body.as_object_mut().unwrap().remove("max_tokens");
    let mut open = Vec::new();
    for _ in 0..10 {
        let response = bench.send(chat(body.clone(), &[("x-stub-completion-tokens", "30")])).await;
        assert_eq!(response.status(), StatusCode::OK);
        open.push(response);
    }
    assert!(bench.tokens() <= 1_000);
    for response in open {
        TestResponse::of(response).await;
    }
    assert_eq!(bench.tokens(), 400);
}

#[tokio::test]
async fn background_response_is_charged_its_maximum_output() {
    let begun = r#"{"id":"resp_1","background":true,"status":"queued","output":[],"usage":null}"#;
    let event = format!("data: {{\"type\":\"response.created\",\"response\":{begun}}}\n\n");
    for (kind, answer) in [("application/json", begun), ("text/event-stream", &event)] {
        for unreported in ["reserved", "counted"] {
            for (asked, output) in [(r#","max_output_tokens":300"#, 300), ("", 200)] {
                let deployment = format!("reserve: auto, default_max_tokens: 200, unreported: {unreported}");
                let bench =
                    bench_with_response(ok_response(&format!("content-type: {kind}\r\n"), answer), &deployment).await;
                let body = format!(r#"{{"model":"m","input":"x"{asked}}}"#);
                TestResponse::of(bench.send(request("POST", "/v1/responses", &[], body)).await).await;
                assert!((output..output + 30).contains(&bench.tokens()), "{kind}, {unreported}: {}", bench.tokens());
            }
        }
    }
}

#[tokio::test]
async fn token_counting_ignores_exhausted_limits_and_pauses() {
    let response = async |uri: axum::http::Uri| {
        let status = if uri.query().is_some() { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK };
        (status, [("retry-after", "20")], r#"{"usage":{"total_tokens":2000}}"#)
    };
    let base = upstream(Router::new().fallback(response)).await;
    let bench = Bench::with(Extra { upstream: Some(&base), ..Extra::default() }).await;
    let count = async |query: &str| {
        let sent = request("POST", &format!("/v1/messages/count_tokens{query}"), &[], hello().to_string());
        bench.send(sent).await.status()
    };
    assert_eq!(count("?refused").await, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!((bench.chat(hello(), &[]).await.status, bench.tokens()), (StatusCode::OK, 2_000));
    bench.limiter.handle("a").unwrap().pause(FixedClock.now().plus(std::time::Duration::from_secs(10)));
    assert_eq!(count("").await, StatusCode::OK);
}

#[tokio::test]
async fn response_without_tokens_is_charged_only_its_prompt() {
    let bench = bench_with_response(ok_response("content-type: audio/mpeg\r\n", &"x".repeat(20_000)), "").await;
    for path in ["/v1/audio/speech", "/v1/moderations", "/v1/rerank"] {
        let response =
            TestResponse::of(bench.send(request("POST", path, &[], r#"{"model":"m","input":"hello"}"#)).await).await;
        assert_eq!(response.status, StatusCode::OK, "{path}");
    }
    assert_eq!(bench.tokens(), 3 * "mhello".len() as u64);
}

#[tokio::test]
async fn stream_is_metered_without_an_event_stream_content_type() {
    let events = "data: {\"choices\":[],\"usage\":{\"total_tokens\":20}}\n\ndata: [DONE]\n\n";
    for kind in ["", "content-type: text/plain\r\n"] {
        let bench = bench_with_response(ok_response(kind, events), "").await;
        assert_eq!((&*bench.chat(streaming(), &[]).await.text, bench.tokens()), ("data: [DONE]\n\n", 20), "{kind}");
    }
}
