//! Tests of costs and of the prices file. `bindings/python/tests/test_costs.py` checks the same samples with LiteLLM.

use std::sync::Arc;

use serde_json::{Value, json};

use super::details::Details;
use super::file::{Listing, Prices, price_field};
use super::rates::{Part, Price, Rate};
use super::reported::Reported;
use super::tier::Tier;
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
        let asked = Details::of_request(&request.to_string().into(), Bulk::none(), true, true);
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

fn price_of(entry: &serde_json::Value) -> Option<std::sync::Arc<Price>> {
    let prices = Prices::parse(&serde_json::json!({ "m": entry }).to_string()).ok()?;
    if let Listing::Tokens(price) = prices.find(None, "m")? { Some(price.clone()) } else { None }
}

#[test]
fn scheduled_prices_apply_from_their_time_and_other_fields_are_named() {
    let change = |at, price| serde_json::json!({"effective_at": at, "input_cost_per_token": price});
    let mut entry = serde_json::json!({
        "input_cost_per_token": 0, "output_cost_per_token": 0, "off_peak_pricing": {}, "input_cost_per_image": 0,
        "scheduled_pricing": [change("2999-01-01T08:00:00+08:00", 3e-6), change("2020-01-01", 1e-6)],
    });
    let listed = price_of(&entry).unwrap();
    assert!(listed.to_string().ends_with("until 2999-01-01T00:00:00Z (not applied: off_peak_pricing)"), "{listed}");
    for price in [Price::default().over(&listed).into(), listed] {
        let cost = |at: &str| price.at(at.parse().unwrap()).cost(10, 0, &Default::default()).micros();
        assert_eq!(["2998-12-31T23:59:59Z", "2999-01-01T00:00:00Z"].map(cost), [10, 30]);
    }
    entry["scheduled_pricing"][0]["effective_at"] = "soon".into();
    assert_eq!(price_of(&entry), None);
    entry["input_cost_per_token"] = 1e-6.into();
    assert!(price_of(&entry).unwrap().to_string().contains("effective_at"));
}

#[test]
fn googles_media_have_their_prices_and_only_its_search_tokens_are_free() {
    let entry = serde_json::json!({
        "mode": "embedding", "input_cost_per_token": 1e-6, "input_cost_per_audio_token": 1e-5, "input_cost_per_video_token": 1e-4,
    });
    let usage = serde_json::json!({
        "promptTokenCount": 6, "toolUsePromptTokenCount": 4_000,
        "promptTokenDetails": [{"modality": "AUDIO", "tokenCount": 2}, {"modality": "VIDEO", "tokenCount": 3}],
    });
    let cost = |tools: &str| {
        let mut details = super::details::Details::default();
        details.searches.read_request(tools.as_bytes());
        details.read_gemini_usage(&usage);
        price_of(&entry).unwrap().cost(4_006, 0, &details).micros()
    };
    assert_eq!(
        [r#"{"googleSearch":{}}"#, r#"{"googleSearch":{},"urlContext":{}}"#, "{}"].map(cost),
        [321, 4_321, 4_321]
    );
}

#[test]
fn a_response_that_is_shortened_keeps_its_searches() {
    let call =
        |status, action| serde_json::json!({"type": "web_search_call", "status": status, "action": {"type": action}});
    let calls =
        vec![[call("completed", "search"), call("completed", "open_page"), call("failed", "search")]; 400].concat();
    let grounding =
        serde_json::json!({"groundingChunks": vec!["source"; 9_000], "webSearchQueries": ["a", "b", "a", ""]});
    let responses = [
        serde_json::json!({"response": {"output": calls}}),
        serde_json::json!({"candidates": [{"groundingMetadata": grounding}]}),
    ];
    let billed = responses.map(|response| {
        let (mut elider, mut searches) =
            (crate::layer::json_elide::JsonElider::default(), super::searches::Searches::default());
        format!("{response:#}").as_bytes().chunks(7).for_each(|chunk| elider.push(chunk));
        assert!(elider.text().len() < 200);
        searches.read_response(elider.text());
        searches.billed(true)
    });
    assert_eq!(billed, [400, 2]);
}

#[test]
fn a_response_that_is_shortened_keeps_its_tool_usage() {
    let output = vec![json!({"type": "image_generation_call", "result": "A".repeat(2_000)}); 2_000];
    let response = json!({"output": output, "tool_usage": {"image_gen": {"output_tokens": 7_000}}});
    for document in [json!({"response": response}), response] {
        let mut elider = crate::layer::json_elide::JsonElider::default();
        elider.push(document.to_string().as_bytes());

        let mut reported = Reported::default();
        reported.read(elider.text());
        assert_eq!(Vec::from_iter(reported.tool_uses.iter().map(|used| used.usage.completion)), [7_000]);
    }
}

#[test]
fn any_suffix_of_a_price_field_is_a_tier_unless_it_is_a_condition() {
    let long = price_field("cache_creation_input_token_cost_above_1hr_above_200k_tokens_warp_speed");
    assert_eq!(long, Some((Part::CacheWrite1h, 200_000, Tier::named("warp_speed"))));
    for end in ["s", "_", "_batches", "_cache_hit", "_above_24hr", "_above_many_tokens", "_default", "_auto"] {
        assert_eq!(price_field(&format!("input_cost_per_token{end}")), None, "{end}");
    }

    let entry = json!({"input_cost_per_token": 1e-6, "output_cost_per_token": 0, "input_cost_per_token_note": "new"});
    assert!(price_of(&entry).unwrap().to_string().ends_with("(not applied: input_cost_per_token_note)"));
}

#[test]
fn a_tier_is_stored_by_its_name() {
    for name in ["standard", "flex", "balanced", "priority", "ultrafast", "warp_speed"] {
        let tier: Tier = serde_json::from_value(name.into()).unwrap();
        assert_eq!((Some(tier), json!(tier)), (Tier::of(name), json!(name)));
    }
}
