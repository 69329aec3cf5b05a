//! Reservations for prompts with more than text: files, images, token arrays, and server-side context.

use super::*;

const KB: usize = 1_000;

/// Returns a proxy with a limit of 100,000 tokens a minute, whose upstream reports the `x-prompt` header as prompt
/// usage.
async fn bench(fields: &str) -> Bench {
    let response = async |headers: HeaderMap, body: Body| {
        body.collect().await.unwrap();
        let prompt: u64 = headers.get("x-prompt").map_or(1, |prompt| prompt.to_str().unwrap().parse().unwrap());
        json!({"usage": {"input_tokens": prompt, "output_tokens": 0}}).to_string()
    };
    let base = upstream(Router::new().fallback(response)).await;
    let limits = "limits: [{ unit: tokens, amount: 100000, window: 60s, kind: fixed }]";
    Bench::of(&format!("deployments: [{{ id: a, model: m, upstream: '{base}/v1', {limits}, {fields} }}]")).await
}

/// Sends a request whose actual usage is `used`, and returns its reservation in thousands of tokens. Slow start hides
/// estimates below 5,000.
async fn reserves(bench: &Bench, (path, mut body): (&str, Value), used: u64) -> u64 {
    (body["model"], body["max_tokens"]) = (json!("m"), json!(1));
    let before = bench.tokens();
    let response = bench.send(request("POST", path, &[("x-prompt", &used.to_string())], body.to_string())).await;
    let reserved = bench.tokens() - before;
    let response = TestResponse::of(response).await;
    assert_eq!(response.status, StatusCode::OK, "{path}: {}", response.text);
    (reserved + 500) / 1_000
}

fn parts(path: &'static str, parts: Vec<Value>) -> (&'static str, Value) {
    let messages = json!([{"role": "user", "content": parts}]);
    (path, if path == "/v1/responses" { json!({"input": messages}) } else { json!({"messages": messages}) })
}

fn text(kb: usize) -> (&'static str, Value) {
    parts("/v1/messages", vec![json!({"type": "text", "text": "x".repeat(kb * KB)})])
}

fn images(count: usize, detail: &str) -> (&'static str, Value) {
    parts("/v1/responses", vec![json!({"type": "input_image", "image_url": "u", "detail": detail}); count])
}

fn remembered() -> (&'static str, Value) {
    ("/v1/responses", json!({"input": "x".repeat(5 * KB), "previous_response_id": "resp_1"}))
}

#[tokio::test]
async fn files_and_encrypted_reasoning_reserve_far_fewer_tokens_than_bytes() {
    let data = "A".repeat(600 * KB);
    for (path, part) in [
        ("/v1/messages", json!({"type": "document", "source": {"type": "base64", "data": data}})),
        ("/v1/messages", json!({"type": "thinking", "thinking": "", "signature": data})),
        ("/v1/messages", json!({"type": "redacted_thinking", "data": data})),
        ("/v1/chat/completions", json!({"type": "file", "file": {"file_data": data}})),
        ("/v1/chat/completions", json!({"type": "audio_url", "audio_url": {"url": data}})),
        ("/v1/responses", json!({"type": "input_file", "file_data": data})),
        ("/v1/responses", json!({"type": "reasoning", "encrypted_content": data})),
        ("/v1/responses", json!({"type": "image_generation_call", "result": data})),
    ] {
        let (bench, asked) = (bench("").await, parts(path, vec![part]));
        assert_eq!(reserves(&bench, asked.clone(), 6_000).await, 33, "{path}");
        assert_eq!(reserves(&bench, asked, 6_000).await, 6, "{path}");
        assert_eq!(reserves(&bench, text(100), 0).await, 30, "the estimate for text is unchanged");
    }
}

#[tokio::test]
async fn only_text_makes_a_request_too_large() {
    let file = parts("/v1/responses", vec![json!({"type": "input_file", "file_data": "A".repeat(4_000 * KB)})]);
    assert_eq!(reserves(&bench("").await, file, 1).await, 33);
    for (fields, asked) in [("", images(40, "high")), ("weights: { cached_input: 0 }", text(600))] {
        assert_eq!(reserves(&bench(fields).await, asked, 1).await, 100, "{fields}");
    }
    let (path, mut body) = text(600);
    body["model"] = json!("m");
    let refused = bench("").await.send(request("POST", path, &[], body.to_string())).await;
    assert_eq!(refused.headers()["x-should-retry"], "false");
}

#[tokio::test]
async fn learning_from_other_content_does_not_change_text_estimates() {
    let (path, mut searches) = text(10);
    searches["tools"] = json!([{"type": "web_search_20250305", "name": "web_search"}]);
    for (asked, used, expected) in
        [((path, searches), 30_000, 30), (remembered(), 30_000, 29), (images(9, "auto"), 9_000, 9)]
    {
        let bench = bench("upstream_model: gpt-5.6").await;
        reserves(&bench, asked.clone(), used).await;
        assert_eq!(reserves(&bench, asked, 0).await, expected);
        assert_eq!(reserves(&bench, text(100), 0).await, 30);
    }
}

#[tokio::test]
async fn token_arrays_and_images_are_not_estimated_by_size() {
    let bench = bench("upstream_model: gpt-5.4").await;
    assert_eq!(reserves(&bench, ("/v1/embeddings", json!({"input": vec![7; 20_000]})), 0).await, 20);
    assert_eq!(reserves(&bench, images(6, "high"), 0).await, 18);
    assert_eq!(reserves(&bench, images(2, "original"), 0).await, 24);
}

#[tokio::test]
async fn image_upper_bound_depends_on_the_model() {
    for (model, detail, bound) in
        [("gpt-4o-mini", "high", 48), ("gpt-4.1-mini", "low", 7), ("gpt-5.7", "auto", 36), ("gpt-4o-prod", "high", 5)]
    {
        let bench = bench(&format!("reserve: bound, upstream_model: {model}")).await;
        assert_eq!(reserves(&bench, images(1, detail), 0).await, bound, "{model}");
    }
}

#[tokio::test]
async fn client_tools_and_compacted_history_do_not_inflate_the_estimate() {
    let (path, mut body) = text(10);
    body["tools"] = json!(vec![json!({"name": "x".repeat(388)}); 270]);
    assert_eq!(reserves(&bench("").await, (path, body), 0).await, 36);
    let (path, mut body) = text(600);
    let summary = json!({"role": "assistant", "content": [{"type": "compaction", "content": "x".repeat(20 * KB)}]});
    body["messages"].as_array_mut().unwrap().push(summary);
    assert_eq!(reserves(&bench("").await, (path, body), 0).await, 6);
}

#[tokio::test]
async fn uncertain_estimates_are_capped_lower_without_refunds() {
    let file = parts("/v1/responses", vec![json!({"type": "input_file", "file_data": "A".repeat(4_000 * KB)})]);
    let azure = bench("provider: azure").await;
    assert_eq!(reserves(&azure, file, 3_000).await, 33);
    assert_eq!(azure.tokens() / 1_000, 3, "a file is the exception, because it is charged as reported");
    for (fields, expected) in [("provider: azure", 6), ("", 35)] {
        let bench = bench(fields).await;
        reserves(&bench, remembered(), 60_000).await;
        assert_eq!(reserves(&bench, remembered(), 0).await, expected, "{fields}");
    }
}

#[tokio::test]
async fn lookalikes_of_compaction_and_web_search_count_as_text() {
    let (path, mut body) = text(100);
    let used = json!({"role": "assistant", "content": [{"type": "tool_use", "input": {"type": "compaction"}}]});
    body["messages"].as_array_mut().unwrap().push(used);
    assert_eq!(reserves(&bench("").await, (path, body), 0).await, 30);
    let body = json!({"input": "x".repeat(100 * KB), "tools": [{"type": "function", "name": "web_search"}]});
    assert_eq!(reserves(&bench("").await, ("/v1/responses", body), 0).await, 30);
}
