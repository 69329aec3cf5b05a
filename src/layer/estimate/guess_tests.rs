//! Tests of what is reserved for input that is unknown, or that a request does not show.

use serde_json::{Value, json};

use super::caller_history::{Forecast, Overruns};
use super::demand::{Capacity, Demand};
use super::history::Used;
use super::meter::{Meter, Metering, Reserve};
use super::prompt_bound::Prompts;
use crate::layer::dialect::{AnthropicMessages, Call, Dialect, OpenAiChat, OpenAiEmbeddings, OpenAiResponses};
use crate::{Mode, Quota, Unit};

struct Request {
    call: Call,
    prompts: Prompts,
}

impl Request {
    /// A short request that allows 10 tokens of output, with these further fields.
    fn new(dialect: &dyn Dialect, mut fields: Value) -> Self {
        let content = if matches!(dialect.path(), "/responses" | "/embeddings") { "input" } else { "messages" };
        if fields.get(content).is_none() {
            fields[content] = json!([{"role": "user", "content": "Hello."}]);
        }
        fields["model"] = json!("m");
        fields["max_tokens"] = json!(10);

        let (call, prompt) = dialect.read(fields.to_string().into()).unwrap();
        Self { prompts: Prompts::uncounted(dialect, &call, prompt), call }
    }

    fn chat(fields: Value) -> Self {
        Self::new(&OpenAiChat, fields)
    }

    fn at(&self, meter: &Meter) -> u64 {
        meter.estimate(&self.call, &self.prompts).amount(Unit::Tokens)
    }

    /// Returns what it reserves at a new deployment and in its caller's limit, both of this size.
    fn reserves(&self, reserve: Reserve, limit: u64) -> [u64; 2] {
        let meter = meter(reserve, limit);
        let mut demand = Demand::new((&self.call, &self.prompts), [&meter]);
        if reserve == Reserve::Auto {
            demand = demand.expected(capacity(limit), Overruns::Repay, Forecast::default());
        }
        [self.at(&meter), demand.alone(capacity(limit)).amount(Unit::Tokens)]
    }

    fn report(&self, meter: &Meter, prompt: u64) {
        let used = Used { bound: self.call.prompt, prompt, cached: 0, output: Some(10), windows: 0.0 };
        meter.learn(used, &meter.sizes(&self.prompts), meter.parts(&self.prompts));
    }
}

fn meter(reserve: Reserve, limit: u64) -> Meter {
    Meter::new(Metering { reserve, ..Metering::default() }, Mode::Strict, vec![Quota::tokens(limit).per_minute()])
}

fn capacity(limit: u64) -> Capacity {
    Capacity::of([Quota::tokens(limit).per_minute()].into_iter())
}

#[test]
fn an_unknown_field_counts_as_text_and_an_option_does_not() {
    let long = "word ".repeat(4_000);
    for dialect in [&OpenAiChat as &dyn Dialect, &AnthropicMessages, &OpenAiResponses, &OpenAiEmbeddings] {
        let bound = |fields| Request::new(dialect, fields).call.prompt;
        assert_eq!(bound(json!({"briefing": long})), bound(json!({})) + 20_002, "{}", dialect.path());
        assert_eq!(bound(json!({"metadata": {"note": long}, "temperature": 0.5, "new": null})), bound(json!({})));
    }
}

#[test]
fn a_guess_never_makes_a_request_too_large() {
    for fields in [
        json!({"briefing": "word ".repeat(100_000)}),
        json!({"tools": [{"type": "browser_toolset_20260801"}]}),
        json!({"thread": {"previous_message_id": "a"}}),
    ] {
        let request = Request::new(&AnthropicMessages, fields);
        assert_eq!(request.reserves(Reserve::Bound, 3_000), [3_000; 2]);
        assert!(request.reserves(Reserve::Auto, 3_000).iter().all(|tokens| (1_000..=3_000).contains(tokens)));
    }

    // By default, a large guess also leaves room for other requests.
    let unknown = Request::chat(json!({"briefing": "word ".repeat(100_000)}));
    assert!(unknown.reserves(Reserve::Auto, 60_000).iter().all(|tokens| (20_000..20_100).contains(tokens)));
}

#[test]
fn the_guess_for_an_unknown_models_image_makes_no_request_too_large() {
    let request = Request::chat(json!({"messages": [{"content": [{"type": "image_url", "image_url": {"url": "u"}}]}]}));
    let meter = meter(Reserve::Bound, 20_000).of_model(&crate::layer::parts::name_for_rules("prod", true));
    let for_caller = Demand::new((&request.call, &request.prompts), [&meter]).alone(capacity(20_000));
    assert_eq!([request.at(&meter), for_caller.amount(Unit::Tokens)], [20_000; 2]);
}

#[test]
fn what_the_model_is_known_to_read_can_be_too_large() {
    let tools = Request::chat(json!({"tools": [{"type": "function", "function": {"name": "word ".repeat(9_000)}}]}));
    for reserve in [Reserve::Auto, Reserve::Bound] {
        assert!(tools.reserves(reserve, 3_000).iter().all(|tokens| *tokens > 3_000), "{reserve:?}");
    }
}

#[test]
fn an_unknown_tool_has_room_for_its_definition_and_its_results() {
    let bound = |kind| Request::new(&AnthropicMessages, json!({"tools": [{"type": kind}]})).call.prompt;
    assert!(bound("browser_toolset_20260801") > 8_192 + 4_096);
    assert!(bound("text_editor_20250728") < 2_200);
}

#[test]
fn a_short_prompts_bound_has_room_for_a_template() {
    let cited = json!([{"role": "user", "content": [{"type": "document", "citations": {"enabled": true}}]}]);
    for (fields, floor) in [
        (json!({}), 256),
        (json!({"tools": [], "response_format": {"type": "text"}}), 256),
        (json!({"tools": [{"type": "function"}]}), 1_024),
        (json!({"response_format": {"type": "json_schema", "json_schema": {}}}), 1_024),
        (json!({"messages": cited}), 1_024),
    ] {
        let request = Request::chat(fields);
        assert_eq!(request.reserves(Reserve::Bound, 100_000), [floor + 10; 2]);
        assert_eq!(request.reserves(Reserve::Bound, 200), [200; 2]);

        // By default, only a request that slow start has not proven reserves it.
        assert!(request.reserves(Reserve::Auto, 100_000).iter().all(|tokens| *tokens < 150));
        let meter = meter(Reserve::Auto, 100_000);
        let _other = super::meter::sizing::Sizing::new(&meter, &request.call, &request.prompts, 0);
        assert_eq!(meter.claim(&request.call, &request.prompts).amount(Unit::Tokens), floor + 10);
    }

    let embedding = Request::new(&OpenAiEmbeddings, json!({"input": "Hello."}));
    assert_eq!(embedding.reserves(Reserve::Bound, 100_000), [8; 2]);
}

#[test]
fn input_that_a_field_hides_is_learned_for_requests_with_that_field() {
    let resumed = Request::chat(json!({"resume": "a"}));
    let others = [Request::chat(json!({})), Request::chat(json!({"min_p": 0.1}))];
    let meter = meter(Reserve::Auto, 100_000);
    let before = others.each_ref().map(|request| request.at(&meter));

    let mut forecast = Forecast::default();
    for _ in 0..10 {
        resumed.report(&meter, 8_000);
        forecast.prompts.record(meter.parts(&resumed.prompts), 8_000);
    }
    let for_caller = |request: &Request| {
        let demand = Demand::new((&request.call, &request.prompts), [&meter]);
        demand.expected(capacity(100_000), Overruns::Repay, forecast).alone(capacity(100_000)).amount(Unit::Tokens)
    };

    assert!([resumed.at(&meter), for_caller(&resumed)].iter().all(|tokens| (8_000..8_100).contains(tokens)));
    assert_eq!(others.each_ref().map(|request| request.at(&meter)), before);
    assert!(others.iter().all(|request| for_caller(request) < 50));
}

#[test]
fn the_learned_results_of_a_search_are_reserved_whole() {
    let search = Request::new(&OpenAiResponses, json!({"tools": [{"type": "web_search"}]}));
    let meter = meter(Reserve::Auto, 100_000);
    (0..10).for_each(|_| search.report(&meter, 8_000));
    assert!((7_500..8_500).contains(&search.at(&meter)), "{}", search.at(&meter));
}

#[test]
fn media_are_sized_as_such_under_any_name_except_where_the_model_reads_text() {
    let bound = |part: Value| Request::chat(json!({"messages": [{"content": [part]}]})).call.prompt;
    let audio = format!("data:audio/wav;base64,{}", "A".repeat(200_000));
    for part in [
        json!({"type": "audio_url", "audio_url": {"url": audio}}),
        json!({"type": "input_audio", "input_audio": {"data": audio}}),
        json!({"type": "file", "file": {"file_data": audio}}),
        json!({"type": "speech", "clip": audio}),
        json!({"type": "speech", "source": {"type": "base64", "media_type": "audio/wav", "data": &audio[22..]}}),
    ] {
        assert!((10_000..10_100).contains(&bound(part)));
    }

    let image = format!("/9j/{}", "A".repeat(200_000));
    for part in [
        json!({"type": "text", "text": audio}),
        json!({"type": "tool_use", "input": {"clip": audio}}),
        json!({"functionResponse": {"response": {"image": image}}}),
    ] {
        assert!(bound(part) > 200_000);
    }

    let url = format!("data:image/jpeg;base64,{image}");
    for input in [json!([{"image": image}]), json!([{"image": url}]), json!(url), json!([url, {"text": "a"}])] {
        assert!((1_000..6_000).contains(&Request::new(&OpenAiEmbeddings, json!({"input": input})).call.prompt));
    }
}
