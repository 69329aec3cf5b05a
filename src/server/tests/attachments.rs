//! Charges beside the provider's bill, for every kind of prompt, API and ending.

use super::budgets::{AS_ALICE, budget, deployment};
use super::*;

/// The kinds of prompt, each with its media type, its bytes in the request, and the tokens that are billed for it.
const KINDS: [(&str, &str, usize, u64); 6] = [
    ("Text", "", 4_000, 1_000),
    ("Image", "image/png", 200_000, 1_000),
    ("PDF", "application/pdf", 1_000_000, 3_000),
    ("Audio", "audio/mp3", 1_000_000, 1_500),
    ("Video", "video/mp4", 1_000_000, 3_000),
    ("Stored file", "reference", 10, 50_000),
];

/// Serves a model without reasoning, with a context window of 128,000 tokens, at $1 per million tokens.
async fn bench(dollars: f64) -> Bench {
    let prices = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/prices/models.json");
    let limits = "limits: [{ unit: tokens, amount: 1000000, window: 60s }, { unit: usd, amount: 100, kind: month }]";
    let deployment = deployment("a", "m", &format!("base_model: plain, {limits}"));
    let bench = Bench::of(&format!("prices_file: '{prices}'\ndeployments:\n{deployment}")).await;
    bench.give_users(&budget(dollars));
    bench
}

/// Returns the path and the body of a stream in each API that takes this media type.
fn requests(media: &str, bytes: usize, max_tokens: Option<u64>) -> Vec<(&'static str, String)> {
    let (url, source) = (format!("data:{media};base64,DATA"), json!({"type": "base64", "data": "DATA"}));
    let (inline, block) =
        (json!({"inlineData": {"mimeType": media, "data": "DATA"}}), json!({"source": {"bytes": "DATA"}}));
    let parts = match media {
        "" => json!(vec![json!({"type": "text", "text": "DATA"}); 5]),
        "image/png" => json!([
            {"type": "image_url", "image_url": {"url": url}}, {"type": "input_image", "image_url": url},
            {"type": "image", "source": source}, inline, {"image": block},
        ]),
        "application/pdf" => json!([
            {"type": "file", "file": {"file_data": url}}, {"type": "input_file", "file_data": url},
            {"type": "document", "source": source}, inline, {"document": block},
        ]),
        "reference" => json!([
            {"type": "file", "file": {"file_id": "DATA"}}, {"type": "input_file", "file_id": "DATA"},
            {"type": "document", "source": {"type": "file", "file_id": "DATA"}}, {"fileData": {"fileUri": "DATA"}},
            {"document": {"source": {"s3Location": {"uri": "DATA"}}}},
        ]),
        "audio/mp3" => {
            json!([{"type": "input_audio", "input_audio": {"data": "DATA"}}, null, null, inline, {"audio": block}])
        }
        _ => json!([{"type": "video_url", "video_url": {"url": url}}, null, null, inline, {"video": block}]),
    };
    let messages = |at: usize| json!([{"role": "user", "content": [parts[at]]}]);
    let chat = |at| json!({"model": "m", "stream": true, "messages": messages(at), "max_tokens": max_tokens});
    let gemini = json!({"contents": [{"parts": [parts[3]]}], "generationConfig": {"maxOutputTokens": max_tokens}});
    let all = [
        ("/v1/chat/completions", chat(0)),
        ("/v1/responses", json!({"model": "m", "stream": true, "input": messages(1), "max_output_tokens": max_tokens})),
        ("/v1/messages", chat(2)),
        ("/v1beta/models/m:streamGenerateContent?alt=sse", gemini),
        ("/model/m/converse-stream", json!({"messages": messages(4), "inferenceConfig": {"maxTokens": max_tokens}})),
    ];
    let all = all.into_iter().map(|(path, body)| (path, body.to_string())).filter(|(_, body)| body.contains("DATA"));
    all.map(|(path, body)| (path, body.replace("DATA", &"A".repeat(bytes)))).collect()
}

/// Returns the charges of the deployment and of the caller, as multiples of the tokens that the stub processed.
async fn ratios((path, body): (&str, String), prompt: u64, fault: &str) -> [f64; 2] {
    let (bench, tokens) = (bench(100.0).await, prompt.to_string());
    let usage =
        [AS_ALICE, ("x-stub-prompt-tokens", &tokens), ("x-stub-completion-tokens", "200"), ("x-stub-fault", fault)];
    let sending = async { TestResponse::of(bench.send(request("POST", path, &usage, body)).await).await };
    let output = match fault {
        // The client leaves, and the provider finishes the response.
        "hang" => tokio::select! {
            _ = sending => panic!("the stub responded"),
            () = async { while ledger(&bench.stub).await == json!([]) {} } => 200,
        },
        _ => {
            sending.await;
            ledger(&bench.stub).await[0]["completion_tokens"].as_u64().unwrap()
        }
    };
    [bench.spent("a"), bench.spent_by_alice().await].map(|micros| micros as f64 / (prompt + output) as f64)
}

#[tokio::test]
async fn reported_usage_is_charged_exactly_and_the_docs_have_the_other_ratios() {
    let mut table = String::new();
    for (kind, media, bytes, tokens) in KINDS {
        table += &format!("| {kind} | {} kB | {tokens} |", bytes / 1_000);
        for fault in ["none", "503", "cut", "no-usage", "hang"] {
            let mut all = Vec::new();
            for request in requests(media, bytes, Some(1_000)) {
                all.extend(ratios(request, tokens, fault).await);
            }
            let [min, max] = [f64::min, f64::max].map(|pick| all.iter().copied().reduce(pick).unwrap());
            assert!(max * tokens as f64 <= 129_000.0, "{kind} {fault}: {all:?}");
            match fault {
                "none" => assert_eq!([min, max], [1.0; 2], "{kind}"),
                "503" => assert_eq!(max, 0.0, "{kind}"),
                _ => table += &format!(" {min:.1} to {max:.1} |"),
            }
        }
        table += "\n";
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/internals/reservations.md");
    let page = std::fs::read_to_string(path).unwrap();
    assert!(page.contains(&table), "{path} should have:\n{table}");
}

#[tokio::test]
async fn one_attachment_at_a_time_fits_a_budget_below_its_bound() {
    for (path, body) in [None, Some(300), Some(4_096)].into_iter().flat_map(|max| requests(KINDS[2].1, 500_000, max)) {
        let bench = bench(0.02).await;
        let send = || bench.send(request("POST", path, &[AS_ALICE, ("x-stub-prompt-tokens", "9")], body.clone()));
        let (first, second) = (send().await, send().await);
        assert_eq!([first.status(), second.status()], [200, 429], "{path}");
        TestResponse::of(first).await;
        assert_eq!(send().await.status(), 200, "{path}");
    }
}

#[tokio::test]
async fn a_rejection_advises_a_lower_max_tokens_only_if_that_helps() {
    for (bytes, helps) in [(800, true), (1_200, false)] {
        let bench = bench(0.001).await;
        let send = async |max| bench.chat(requests("", bytes, Some(max))[0].1.parse().unwrap(), &[AS_ALICE]).await;
        assert_eq!([send(400).await.text.contains("lower max_tokens"), send(1).await.status == 200], [helps; 2]);
    }
}

#[tokio::test]
async fn the_context_window_caps_neither_a_batch_nor_reported_usage() {
    let bench = bench(0.2).await;
    for (inputs, bytes, status) in [(3, 100_000, 429), (1, 300_000, 200)] {
        let body = json!({"model": "m", "input": vec!["a".repeat(bytes); inputs]}).to_string();
        let response = bench.send(request("POST", "/v1/embeddings", &[AS_ALICE], body)).await;
        assert_eq!(TestResponse::of(response).await.status, status);
    }
    assert_eq!(bench.spent("a"), 300_000);
}

#[tokio::test]
async fn a_request_that_enables_a_longer_context_reserves_for_it() {
    let (bench, (path, body)) = (bench(0.2).await, requests("", 300_000, Some(1)).remove(2));
    for (beta, status) in [("context-1m-2025-08-07", 429), ("other", 200)] {
        assert_eq!(
            bench.send(request("POST", path, &[AS_ALICE, ("anthropic-beta", beta)], body.clone())).await.status(),
            status
        );
    }
}

/// Returns a streamed request with this many images.
fn with_images(images: usize) -> Value {
    let image = json!({"type": "image_url", "image_url": {"url": "https://example.invalid/photo.png"}});
    json!({"model": "m", "stream": true, "max_tokens": 100, "messages": [{"role": "user", "content": vec![image; images]}]})
}

#[tokio::test]
async fn an_images_bound_follows_base_model_and_the_provider() {
    let limits =
        "reserve: bound, wait: 0s, burst_wait: 0s, limits: [{ unit: input_tokens, amount: 100000, window: 60s }]";
    for (fields, expected) in [
        ("base_model: gpt-6-astra", 2),
        ("provider: azure", 2),
        ("provider: azure, base_model: azure/gpt-4o", 4),
        ("provider: groq", 4),
    ] {
        let bench = Bench::of(&format!("deployments:\n{}", deployment("a", "m", &format!("{fields}, {limits}")))).await;
        let mut open = Vec::new();
        for _ in 0..4 {
            open.push(bench.send(chat(with_images(1), &[])).await);
        }
        assert_eq!(open.iter().filter(|response| response.status() == 200).count(), expected, "{fields}");
    }
}

#[tokio::test]
async fn images_for_an_unknown_model_are_not_too_large_by_default() {
    let limits = "limits: [{ unit: tokens, amount: 30000, window: 60s }]";
    for (provider, images) in [("azure", 1), ("azure", 5), ("openai", 1), ("openai", 5)] {
        let deployment = deployment("a", "m", &format!("provider: {provider}, {limits}"));
        let bench = Bench::of(&format!("deployments:\n{deployment}")).await;
        bench.give_users(limits);
        assert_eq!(bench.chat(with_images(images), &[AS_ALICE]).await.status, 200, "{images} at {provider}");
    }
}
