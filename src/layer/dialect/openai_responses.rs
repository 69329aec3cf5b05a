//! Dialect for OpenAI's Responses API.
//!
//! Invariant: streamed text is counted once, and not again when a later event repeats it.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::extras::Extras;
use super::fields::Fields;
use super::json::{self, Text};
use super::plain::Saving;
use super::prompt::Prompt;
use super::text::TextBytes;
use super::{BadRequest, Bulk, Call, Dialect, Estimate, Event, ReadUsage, Report, output_size, request};
use crate::layer::tokenizer::Tokenizer;

/// Upper bound on the tokens that the prompt template adds to each item: role, separators and a name.
const TOKENS_PER_ITEM: u64 = 8;

/// `POST /v1/responses`.
#[derive(Clone, Copy, Debug)]
pub struct OpenAiResponses;

impl Estimate for OpenAiResponses {
    fn call(&self, body: Bytes) -> Result<Call, BadRequest> {
        self.read(body).map(|(call, _)| call)
    }

    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        let fields = request::resolved(&body, bulk)?;
        let model = request::model(&fields)?;
        request::flag(fields.get("stream"), "stream")?;
        let output = output_size::parse(&fields, 1)?;

        let prompt = prompt(&fields)?
            .with_inputs(1)
            .noting_delivery(&fields)
            .noting_cache_markers(&fields)
            .noting_litellm_fields(&fields, self.path());

        let call = Call {
            prompt: prompt.bound(&model),
            model,
            cap: output.cap,
            choices: output.choices,
            body: body.clone(),
            hide_usage: false,
        };
        Ok((call, prompt))
    }

    fn prompt(&self, call: &Call, tokenizer: Tokenizer) -> u64 {
        self.outline_prompt(call, &Bulk::default(), tokenizer)
    }

    fn outline_prompt(&self, call: &Call, bulk: &Bulk, tokenizer: Tokenizer) -> u64 {
        let Ok(fields) = request::resolved(&call.body, bulk) else { return call.prompt };
        let mut saving = Saving::new(tokenizer);
        saving.texts(fields.get("instructions"));
        saving.texts(fields.get("input"));
        saving.messages(fields.get("input"));
        saving.of(call.prompt)
    }
}

impl ReadUsage for OpenAiResponses {
    fn event(&self, event: &[u8]) -> Event {
        #[derive(Deserialize)]
        struct StreamEvent<'a> {
            #[serde(rename = "type")]
            kind: String,
            #[serde(default)]
            delta: Option<TextBytes>,
            #[serde(default, borrow)]
            response: Option<&'a RawValue>,
        }

        if event == b"[DONE]" {
            return Event { last: true, ..Event::default() };
        }
        let Ok(sent) = serde_json::from_slice::<StreamEvent<'_>>(event) else { return Event::unread(event) };

        let last = matches!(&*sent.kind, "response.completed" | "response.incomplete" | "response.failed");
        let response = sent.response.map(|response| response.get().as_bytes());
        let report = if last { response.map_or(Report::None, Report::in_response) } else { Report::None };
        let is_zero = matches!(report, Report::Told(tally) if tally.usage().is_some_and(|usage| usage.total == 0));
        let failed = sent.kind == "error" || (sent.kind == "response.failed" && (report == Report::None || is_zero));

        // A size of `u64::MAX` marks a response that goes on in the background.
        let starts_in_background = sent.kind == "response.created" && response.is_some_and(is_in_background);
        let text_bytes = if starts_in_background { u64::MAX } else { sent.delta.map_or(0, |text| text.0) };
        Event { report, text_bytes, only_usage: false, last, failed }
    }

    fn text_bytes(&self, body: &[u8]) -> u64 {
        #[derive(Deserialize)]
        struct ResponseBody {
            output: TextBytes,
        }

        if is_in_background(body) {
            return u64::MAX;
        }
        serde_json::from_slice::<ResponseBody>(body).map_or(body.len() as u64, |body| body.output.0)
    }
}

impl Dialect for OpenAiResponses {
    fn path(&self) -> &str {
        "/responses"
    }

    fn cut(&self, why: &str) -> String {
        let event = serde_json::json!({"type": "error", "code": "upstream_cut", "message": why, "param": null});
        format!("event: error\ndata: {event}\n\n")
    }
}

/// Returns whether the response runs in background mode, in which the upstream continues after the caller disconnects.
fn is_in_background(response: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Response {
        #[serde(default)]
        background: Option<bool>,
    }
    serde_json::from_slice::<Response>(response).is_ok_and(|response| response.background == Some(true))
}

fn prompt(fields: &Fields<'_>) -> Result<Prompt, BadRequest> {
    let written = fields.get("input").map(|written| input(written.get())).transpose()?;
    // `prompt` names a template that the upstream stores.
    let template = Prompt { unseen: fields.get("prompt").is_some().into(), ..Prompt::text(TOKENS_PER_ITEM) };

    let conversation = written.unwrap_or_default().plus(variables(fields)?).plus(template);
    let prompt = Extras::of(fields, &["input", "prompt"]).beside_conversation(conversation);
    if written.is_none() && prompt.unseen == 0 {
        return Err(BadRequest::new("input", "'input' is required"));
    }
    Ok(prompt)
}

/// Parses the texts, images and files that the upstream inserts into a stored prompt.
fn variables(fields: &Fields<'_>) -> Result<Prompt, BadRequest> {
    let mut members = fields.get("prompt").into_iter().flat_map(|prompt| json::members(prompt.get()));
    let Some((_, variables)) = members.find(|(name, _)| name == "variables") else { return Ok(Prompt::default()) };

    let invalid = || BadRequest::new("prompt", "'prompt' is nested too deeply, or is not valid Unicode");
    // Each value is read alone, because a variable may have any name, such as `type`.
    let mut values = json::members(variables).map(|(_, value)| Prompt::parse(value));
    let sum = values.try_fold(Prompt::default(), |sum, value| Some(sum.plus(value?)));
    Ok(sum.ok_or_else(invalid)?.all_new())
}

/// Parses `input`, which is a string or an array of items.
fn input(input: &str) -> Result<Prompt, BadRequest> {
    if let Some(length) = Text::of(input).and_then(|text| text.length) {
        return Ok(Prompt::text(length as u64 + TOKENS_PER_ITEM).all_new());
    }

    let message = "'input' must be a string or an array of items, with valid Unicode and no excessive nesting";
    let (items, _) = Prompt::of_messages(input, TOKENS_PER_ITEM).ok_or_else(|| BadRequest::new("input", message))?;
    Ok(items)
}

#[cfg(test)]
mod tests {
    use super::super::prompt::UNSEEN_TOKENS;
    use super::*;

    fn call(body: &str) -> Result<Call, BadRequest> {
        super::super::call(&OpenAiResponses, body)
    }

    #[test]
    fn text_and_items_are_read() {
        let asked = call(r#"{"model":"m","input":"hello","max_output_tokens":50}"#).unwrap();
        assert_eq!((asked.prompt, asked.cap), (5 + 8 + 8, Some(50)));
        let items = r#"{"model":"m","input":[{"role":"user","content":[{"type":"input_text","text":"hello"}]}]}"#;
        assert_eq!(call(items).unwrap().prompt, 4 + 10 + 5 + 8 + 8);
        for wrong in [r#"{"model":"m"}"#, r#"{"model":"m","input":5}"#] {
            assert_eq!(call(wrong).unwrap_err().param, Some("input"));
        }
    }

    #[test]
    fn server_side_history_counts_as_the_default_size() {
        let asked = call(r#"{"model":"m","input":"","previous_response_id":"resp_1"}"#).unwrap();
        assert_eq!(asked.prompt, UNSEEN_TOKENS + 16 + r#""resp_1""#.len() as u64);
    }

    #[test]
    fn upstream_failure_is_detected() {
        for text in [r#"{"type":"error","message":"x"}"#, r#"{"type":"response.failed","response":{"usage":null}}"#] {
            assert!(OpenAiResponses.event(text.as_bytes()).failed, "{text}");
        }
    }

    #[test]
    fn text_is_counted_once_and_last_event_reports_usage() {
        let event = |text: &str| OpenAiResponses.event(text.as_bytes());
        assert_eq!(event(r#"{"type":"response.output_text.delta","delta":"abc"}"#).text_bytes, 3);
        assert_eq!(event(r#"{"type":"response.output_text.done","text":"abc"}"#), Event::default());
        let created = event(r#"{"type":"response.created","response":{"usage":null}}"#);
        assert_eq!(created, Event::default());
        for kind in ["completed", "incomplete", "failed"] {
            let end = event(&format!(
                r#"{{"type":"response.{kind}","response":{{"output":[{{"text":"abc"}}],"usage":{{"input_tokens":3,"output_tokens":4}}}}}}"#
            ));
            assert!(end.last && !end.failed && end.report.has_usage() && end.text_bytes == 0, "{kind}: {end:?}");
        }
    }
}
