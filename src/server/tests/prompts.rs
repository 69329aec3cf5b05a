//! The upper bound of a prompt: its size in bytes, or its token count if the model's tokenizer is known.

use super::*;

/// Returns a request with `count` words of 14 bytes, each of which is one token.
fn words(model: &str, count: usize) -> Value {
    json!({"model": model, "messages": [{"role": "user", "content": " international".repeat(count)}], "max_tokens": 10})
}

#[cfg(feature = "tokenizer")]
#[tokio::test]
async fn a_prompt_of_a_known_model_is_bounded_by_its_tokens() {
    // A prompt just above the floor, and one that is too long to be tokenized inline.
    for count in [280, 600] {
        for (deployment, status) in [
            ("tokenizer: o200k", StatusCode::OK),
            ("tokenizer: cl100k", StatusCode::OK),
            ("upstream_model: gpt-4o-mini", StatusCode::OK),
            ("tokenizer: bytes, upstream_model: gpt-4o-mini", StatusCode::TOO_MANY_REQUESTS),
            ("upstream_model: llama-3", StatusCode::TOO_MANY_REQUESTS),
        ] {
            let bench = Bench::with(Extra { deployment, ..Extra::default() }).await;
            let response = bench.chat(words("m", count), &[("x-stub-fault", "no-usage")]).await;
            assert_eq!(response.status, status, "{deployment}: {}", response.text);
            if status == StatusCode::OK {
                let bound = bench.tokens() - 10;
                assert!((count as u64..count as u64 * 11 / 10 + 20).contains(&bound), "{deployment}: {bound}");
            }
        }
    }
}

#[cfg(feature = "tokenizer")]
#[tokio::test]
async fn each_deployment_uses_its_own_tokenizer() {
    // The prompt exceeds the first deployment's limit when counted in bytes, but fits the second's in tokens.
    let more = "  - { id: b, model: m, upstream: 'STUB/v1', upstream_model: gpt-4o, order: 2, limits: [{ unit: tokens, \
                amount: 1000, window: 60s }] }\n";
    let bench = Bench::with(Extra { more, ..Extra::default() }).await;
    assert_eq!(bench.chat(words("m", 300), &[]).await.status, StatusCode::OK);
    assert_eq!(bench.tokens(), 0);
}

#[tokio::test]
async fn azure_deployment_name_does_not_select_a_tokenizer() {
    let text = |upstream: &str| {
        format!(
            "deployments: [{{ model: gpt-4o, upstream: '{upstream}', limits: [{{ unit: tokens, amount: 9, window: 60s }}] }}]"
        )
    };
    for (upstream, expected) in [
        ("https://api.openai.com/v1", Tokenizer::O200k),
        ("https://x.openai.azure.com/openai/deployments/gpt-4o?api-version=1", Tokenizer::Bytes),
        ("https://gateway.example/openai/deployments/gpt-4o?api-version=1", Tokenizer::Bytes),
    ] {
        let config = parse(&text(upstream), "test.yaml", &|_| None, &Flags::default()).unwrap();
        assert_eq!(config.deployments[0].tokenizer, expected, "{upstream}");
    }
}

#[test]
fn unknown_tokenizer_error_lists_the_valid_ones() {
    let text = "deployments: [{ model: m, upstream: 'https://h.example/v1', tokenizer: claude, limits: [{ unit: tokens, \
                amount: 9, window: 60s }] }]";
    let told = format!("{:?}", parse(text, "test.yaml", &|_| None, &Flags::default()).unwrap_err());
    assert!(told.contains("auto, o200k, cl100k, bytes"), "{told}");
}

#[tokio::test]
async fn a_spent_caller_is_rejected_without_tokenizing_unless_the_count_matters() {
    use super::budgets::{AS_ALICE, budget, deployment, serving};
    // The text has 4,000 bytes and 1,000 tokens.
    let body = json!({"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": " the".repeat(1_000)}]});
    let tokens = |amount| format!("limits: [{{ unit: tokens, amount: {amount}, window: 60s }}]");
    for (limits, used, expected) in [
        (tokens(10_000), "9900", "Requested 4016"),
        (tokens(10_000), "8800", "chat.completion"),
        (tokens(3_000), "3000", "Requested 1077. Please try again"),
        (budget(1.0), "9900", "$0.4016"),
        (budget(1.0), "8800", "chat.completion"),
    ] {
        let fields = "unlimited: true, reserve: bound, tokenizer: cl100k, price: { input: 100, output: 100 }";
        let bench = serving(&[deployment("a", "m", fields)]).await;
        bench.give_users(&limits);
        bench.chat(hello(), &[AS_ALICE, ("x-stub-prompt-tokens", used), ("x-stub-completion-tokens", "0")]).await;
        let response = bench.chat(body.clone(), &[AS_ALICE]).await;
        assert!(response.text.contains(expected), "{limits} {used}: {}", response.text);
    }
}
