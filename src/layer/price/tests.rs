//! Tests of costs and of the prices file. `bindings/python/tests/test_costs.py` checks the same samples with LiteLLM.

use std::sync::Arc;

use serde_json::{Value, json};

use super::details::Details;
use super::file::{Listing, Prices};
use super::rates::{Price, Rate};
use super::reported::Reported;
use crate::layer::dialect::Bulk;
use crate::layer::{AnthropicMessages, OpenAiChat, OpenAiEmbeddings, OpenAiResponses, ReadUsage, Report, Tally};

fn price(model: &str) -> Arc<Price> {
    match Prices::parse(include_str!("../../../tests/prices/prices.json")).unwrap().find(None, model) {
        Some(Listing::Tokens(price)) => Arc::clone(price),
        other => panic!("{model}: {other:?}"),
    }
}

/// Returns the events in which a provider streams this response's usage.
fn events(path: &str, response: &Value) -> Vec<Value> {
    match path {
        "/responses" => vec![
            json!({"type": "response.created", "response": {"service_tier": "auto", "usage": null}}),
            json!({"type": "response.completed", "response": response}),
        ],
        "/messages" => vec![
            json!({"type": "message_start", "message": response}),
            json!({"type": "message_delta", "usage": {"output_tokens": response["usage"]["output_tokens"]}}),
        ],
        _ => vec![response.clone()],
    }
}

#[test]
fn costs_equal_litellms_and_stay_within_the_reservation() {
    let samples: Vec<Value> = serde_json::from_str(include_str!("../../../tests/prices/responses.json")).unwrap();
    assert!(samples.len() > 20);
    for sample in samples {
        let (path, response) = (sample["path"].as_str().unwrap(), &sample["response"]);
        let dialect: &dyn ReadUsage = match path {
            "/responses" => &OpenAiResponses,
            "/messages" => &AnthropicMessages,
            "/embeddings" => &OpenAiEmbeddings,
            _ => &OpenAiChat,
        };
        let price = price(sample["model"].as_str().unwrap());
        for is_stream in [false, path != "/embeddings"] {
            let (mut tally, mut reported) = (Tally::default(), Reported::default());
            for json in if is_stream { events(path, response) } else { vec![response.clone()] } {
                let json = json.to_string().into_bytes();
                reported.read(&json);
                if let Report::Told(told) = if is_stream { dialect.event(&json).report } else { dialect.report(&json) }
                {
                    tally = tally.then(told);
                }
            }
            let (usage, details) = (tally.usage().unwrap(), reported.details);
            let cost = price.cost_of(usage, &details);
            let expected = (sample["dollars"].as_f64().unwrap() * 1e6 - 1e-6).ceil() as u64;
            assert_eq!(cost.micros(), expected, "{} (stream: {is_stream})", sample["name"]);
            let asked =
                Details { is_fast: details.is_fast, may_cache_long: true, may_have_audio: true, ..Details::default() };
            assert!(cost <= price.upper_bound(usage.prompt, usage.completion, &asked), "{}", sample["name"]);
        }
    }
}

#[test]
fn the_upper_bound_includes_only_rates_that_can_apply() {
    let bound = |model, prompt, request: Value| {
        let asked = Details::of_request(&request.to_string().into(), Bulk::none(), [true; 2]);
        price(model).upper_bound(prompt, 1_000, &asked).micros()
    };
    assert_eq!(bound("sample-gpt", 1_000, json!({})), 2_700 + 23_000);
    assert_eq!(bound("sample-gpt", 1_000, json!({"service_tier": "flex"})), 1_300 + 11_000);
    assert_eq!(bound("sample-gpt", 1_000_000, json!({"service_tier": "default"})), 3_100_000 + 17_000);
    assert_eq!(bound("sample-claude", 1_000, json!({"ttl": "1h"})), (6_100 + 15_700) * 11 / 10);
    assert!(bound("sample-claude", 1_000, json!({"text": r#""ttl": "1h""#})) < (6_100 + 15_700) * 11 / 10);
    assert_eq!(bound("sample-claude", 1_000, json!({"speed": "fast", "ttl": "1h"})), (6_100 + 15_700) * 22 / 10);
}

#[test]
fn models_are_found_as_in_litellm() {
    let entry = |provider: &str, micros: u32| {
        let rate = f64::from(micros) / 1e6;
        json!({"litellm_provider": provider, "input_cost_per_token": rate, "output_cost_per_token": "0"})
    };
    let file = json!({
        "gpt": entry("openai", 1), "azure/gpt": entry("azure", 2), "gpt-2024-05-13": entry("openai", 3),
        "ft:gpt": entry("openai", 4), "anthropic.claude": entry("bedrock_converse", 5), "o": entry("openai", 6),
        "gemini": entry("vertex_ai-language-models", 7), "groq/meta/Llama": entry("groq", 8),
        "gpt-latest": {"alias_of": "gpt"}, "azure/gpt-latest": {"alias_of": "azure/gpt"}, "loop": {"alias_of": "loop"},
    });
    let prices = Prices::parse(&file.to_string()).unwrap();
    for (provider, model, expected) in [
        (Some("openai"), "openai/gpt", Some(1)),
        (None, "GPT", Some(1)),
        (Some("openai"), "gpt-2024-08-06", Some(1)),
        (Some("openai"), "gpt-2024-05-13", Some(3)),
        (Some("azure"), "gpt-20240806", Some(2)),
        (None, "azure/gpt", Some(2)),
        (Some("azure"), "o", Some(6)),
        (Some("openai"), "ft:gpt:org::id", Some(4)),
        (Some("bedrock"), "eu.anthropic.claude", Some(5)),
        (Some("vertex_ai"), "gemini-002", Some(7)),
        (Some("groq"), "meta/Llama", Some(8)),
        (Some("vertex_ai"), "google/gemini", Some(7)),
        (Some("openai"), "gpt-latest", Some(1)),
        (Some("azure"), "gpt-latest", Some(2)),
        (None, "loop", None),
        (Some("groq"), "gpt", None),
        (Some("openai"), "gpt-pro", None),
        (Some("openai"), "é2024-08-06", None),
    ] {
        let found = prices.find(provider, model).map(|listing| match listing {
            Listing::Tokens(price) => price.cost(1, 0, &Details::default()).micros(),
            Listing::Other => 0,
        });
        assert_eq!(found, expected, "{provider:?} {model}");
    }
}

#[test]
fn an_entry_without_valid_token_prices_is_never_free() {
    let file = json!({
        "sample_spec": {"input_cost_per_token": 0, "output_cost_per_token": 0},
        "free": {"input_cost_per_token": 0, "output_cost_per_token": 0},
        "no output": {"mode": "chat", "input_cost_per_token": 1e-6},
        "negative": {"input_cost_per_token": -1, "output_cost_per_token": 0},
        "text": {"input_cost_per_token": "ask", "output_cost_per_token": 0},
        "a list": [],
        "by second": {"input_cost_per_token": 0, "output_cost_per_token": 0, "input_cost_per_second": 0.1},
        "images": {"mode": "image_generation", "input_cost_per_token": 1e-6, "output_cost_per_token": 0},
    });
    let prices = Prices::parse(&file.to_string()).unwrap();
    assert!(matches!(prices.find(None, "free"), Some(Listing::Tokens(price)) if price.is_free()));
    for model in ["sample_spec", "no output", "negative", "text", "a list"] {
        assert_eq!(prices.find(None, model), None, "{model}");
    }
    assert_eq!(["by second", "images"].map(|model| prices.find(None, model)), [Some(&Listing::Other); 2]);
    assert!(["", "[]", "{}", "{\"a\": 1"].iter().all(|text| Prices::parse(text).is_err()));
    assert_ne!(Rate::per_token(1e-30), Rate::per_token(0.0));
}
