//! Settlement of usage from streaming and non-streaming responses.

use super::*;

const THIRTY: (&str, &str) = ("x-stub-completion-tokens", "30");

#[tokio::test]
async fn response_is_settled_to_its_reported_usage() {
    let bench = Bench::new().await;
    let response = bench.chat(hello(), &[THIRTY]).await;
    assert_eq!(response.status, StatusCode::OK);
    assert_eq!(response.json()["usage"]["total_tokens"], 40);
    assert_eq!((bench.tokens(), bench.requests()), (40, 1));
    assert_eq!(response.header("x-ratelimit-limit-tokens"), Some("1000"));
    assert_eq!(response.header("x-ratelimit-limit-requests"), Some("10"));
    assert_eq!(response.header("x-ratelimit-remaining-requests"), Some("9"));
    assert_eq!(response.header("x-ratelimit-reset-tokens"), Some("30s"));
    assert_eq!(response.header("x-quotum-wait-ms"), None);
}

#[tokio::test]
async fn deployment_without_rate_limits_has_no_limit_headers() {
    let bench = budgets::serving(&[budgets::deployment("a", "m", "unlimited: true")]).await;
    let response = bench.chat(hello(), &[]).await;
    assert_eq!((response.status, response.header("x-ratelimit-limit-requests")), (StatusCode::OK, None));
}

#[tokio::test]
async fn stream_is_settled_and_unrequested_usage_is_hidden() {
    let bench = Bench::new().await;
    let response = bench.chat(streaming(), &[THIRTY]).await;
    assert_eq!(response.header("content-type"), Some("text/event-stream"));
    assert!(response.text.ends_with("data: [DONE]\n\n"), "{}", response.text);
    assert!(!response.text.contains("total_tokens") && !response.text.contains(r#""choices":[]"#), "{}", response.text);
    assert_eq!((bench.tokens(), bench.requests()), (40, 1));
}

#[tokio::test]
async fn stream_includes_usage_if_the_caller_requested_it() {
    let bench = Bench::new().await;
    let mut body = streaming();
    body["stream_options"] = json!({"include_usage": true});
    let response = bench.chat(body, &[THIRTY]).await;
    assert!(response.text.contains(r#""total_tokens":40"#), "{}", response.text);
    assert_eq!(bench.tokens(), 40);
}

#[tokio::test]
async fn response_without_usage_keeps_its_reservation() {
    for body in [hello(), streaming()] {
        let bench = Bench::new().await;
        bench.chat(body, &[THIRTY, ("x-stub-fault", "no-usage")]).await;
        assert_eq!((bench.tokens(), bench.requests()), (PROMPT + 100, 1));
    }
}

#[tokio::test]
async fn response_without_usage_is_counted_with_unreported_counted() {
    for (mut body, role) in [(hello(), "assistant".len() as u64), (streaming(), "assistant".len() as u64)] {
        body["max_tokens"] = json!(500);
        let bench = Bench::with(Extra { deployment: "unreported: counted", ..Extra::default() }).await;
        bench.chat(body, &[THIRTY, ("x-stub-fault", "no-usage")]).await;
        // Thirty words of five bytes give an upper bound that is far below the reservation.
        assert_eq!(bench.tokens(), PROMPT + 150 + role);
    }
}

#[tokio::test]
async fn zero_usage_beside_text_keeps_the_reservation() {
    for body in [hello(), streaming()] {
        let bench = Bench::new().await;
        bench.chat(body, &[("x-stub-fault", "zero-usage")]).await;
        assert_eq!((bench.tokens(), bench.requests()), (PROMPT + 100, 1));
    }
}

#[tokio::test]
async fn garbage_passes_and_keeps_its_reservation() {
    for body in [hello(), streaming()] {
        let bench = Bench::new().await;
        let response = bench.chat(body, &[("x-stub-fault", "garbage")]).await;
        assert!(response.text.contains("no JSON here"), "{}", response.text);
        assert_eq!(bench.tokens(), PROMPT + 100);
    }
}

#[tokio::test]
async fn usage_above_the_reservation_is_charged() {
    let bench = Bench::new().await;
    let used = [("x-stub-prompt-tokens", "500"), THIRTY];
    bench.chat(hello(), &used).await;
    assert_eq!(bench.tokens(), 530);
}

#[tokio::test]
async fn disconnect_is_charged_the_output_streamed_so_far() {
    let bench = Bench::new().await;
    // The stream takes ten minutes, so only the output sent before the disconnect can be charged.
    let slow = [THIRTY, ("x-stub-body-ms", "600000")];
    let response = bench.send(chat(streaming(), &slow)).await;
    let mut body = response.into_body();
    body.frame().await.unwrap().unwrap();
    assert_eq!(bench.tokens(), PROMPT + 100);
    drop(body);
    let used = bench.tokens();
    assert!((PROMPT..PROMPT + 100).contains(&used), "{used}");
    assert_eq!(bench.requests(), 1);
}

#[tokio::test]
async fn full_deployment_overflows_to_the_next() {
    let more = "  - { id: b, model: m, upstream: 'STUB/v1', reserve: bound, limits: [{ unit: tokens, amount: 1000, window: 60s }] }\n";
    let bench = Bench::with(Extra { more, ..Extra::default() }).await;
    let mut body = hello();
    body["max_tokens"] = json!(600);
    let keep = [("x-stub-fault", "no-usage")];
    for _ in 0..2 {
        assert_eq!(bench.chat(body.clone(), &keep).await.status, StatusCode::OK);
    }
    assert_eq!(bench.tokens(), PROMPT + 600);
    assert_eq!(bench.limiter.handle("b").unwrap().standings()[0].used, PROMPT + 600);
    assert_eq!(bench.chat(body, &keep).await.status, StatusCode::TOO_MANY_REQUESTS);
}

#[tokio::test]
async fn model_list_matches_the_configuration() {
    let bench = Bench::new().await;
    let response = TestResponse::of(bench.send(request("GET", "/v1/models", &[], "")).await).await;
    assert_eq!(response.json()["data"][0]["id"], "m");
    assert_eq!(response.json()["object"], "list");
}

#[tokio::test]
async fn stub_records_each_request() {
    let bench = Bench::new().await;
    bench.chat(hello(), &[THIRTY, ("x-stub-id", "one")]).await;
    let ledger = ledger(&bench.stub).await;
    let record = &ledger[0];
    assert_eq!(
        (&record["id"], &record["prompt_tokens"], &record["completion_tokens"]),
        (&json!("one"), &json!(10), &json!(30))
    );
    assert!(record["arrived_unix_ms"].is_u64() && record["service_us"].is_u64());
}

#[tokio::test]
async fn token_weights_and_provider_rules_apply() {
    let cached = [THIRTY, ("x-stub-prompt-tokens", "50"), ("x-stub-cached-tokens", "40")];
    for (weights, used) in [
        ("", 80),
        ("weights: { cached_input: 0.1 }", 44),
        ("weights: { cached_input: 0 }", 40),
        ("weights: { output: 3 }", 50 + 3 * 30),
        ("provider: groq", 10 + 30),
        ("provider: bedrock", 10 + 5 * 30),
        ("provider: bedrock, weights: { cached_input: 1, output: 1 }", 80),
        // Azure charges an estimate from the prompt's text, plus `max_tokens`.
        ("provider: azure", 8 + 100),
    ] {
        for body in [hello(), streaming()] {
            let bench = Bench::with(Extra { deployment: weights, ..Extra::default() }).await;
            bench.chat(body, &cached).await;
            assert_eq!(bench.tokens(), used, "{weights}");
        }
    }
}

#[tokio::test]
async fn litellm_itpm_leaves_out_cached_tokens() {
    let cached = [THIRTY, ("x-stub-prompt-tokens", "50"), ("x-stub-cached-tokens", "40")];
    for (terms, used) in [
        ("", [10, 80]),
        ("quotum: { reserve: bound }", [10, 80]),
        ("quotum: { provider: none }", [50, 80]),
        ("quotum: { provider: anthropic, kind: fixed }", [10, 40]),
        ("quotum: { weights: { cached_input: 1 } }", [50, 80]),
        ("quotum: { weights: { cached_input: 0.5 } }", [30, 60]),
        ("quotum: { weights: { output: 2 } }", [50, 110]),
    ] {
        let text = format!(
            "model_list:\n  - model_name: m\n    model_info: {{ id: a, {terms} }}\n    \
             litellm_params: {{ model: openai/m, api_base: 'STUB/v1', api_key: k, itpm: 9000, tpm: 9000 }}\n"
        );
        for body in [hello(), streaming()] {
            let bench = Bench::of(&text).await;
            bench.chat(body, &cached).await;
            assert_eq!([bench.used(Unit::InputTokens), bench.tokens()], used, "{terms}");
        }
    }
}
