//! Dialect for Anthropic's Messages API.
//!
//! Invariant: tokens read from or written to the cache count as part of the prompt. Any discount for them is a setting
//! of the deployment.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::extras::Extras;
use super::fields::Fields;
use super::prompt::Prompt;
use super::text::TextBytes;
use super::{BadRequest, Bulk, Call, Dialect, Estimate, Event, ReadUsage, Report, Tally, json, output_size, request};
use crate::layer::refusal::{self, Family};

/// Upper bound on the tokens that the prompt template adds to each message.
pub(super) const TOKENS_PER_MESSAGE: u64 = 8;

/// Upper bound on the token overhead of tools: Anthropic's system prompt for tool use (up to 530), or the definition of
/// one small built-in tool (up to 735).
pub(super) const TOKENS_OF_TOOLS: u64 = 1_024;

/// `POST /v1/messages`.
#[derive(Clone, Copy, Debug)]
pub struct AnthropicMessages;

impl Estimate for AnthropicMessages {
    fn call(&self, body: Bytes) -> Result<Call, BadRequest> {
        self.read(body).map(|(call, _)| call)
    }

    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        let fields = request::resolved(&body, bulk)?;
        let model = request::model(&fields)?;
        let is_reported_early = request::flag(fields.get("stream"), "stream")?;
        // `max_tokens: 0` is allowed. Such a request only caches the prompt.
        let output = output_size::parse(&fields, 0)?;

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
        Ok((call, Prompt { is_reported_early, ..prompt }))
    }
}

impl ReadUsage for AnthropicMessages {
    fn event(&self, event: &[u8]) -> Event {
        #[derive(Deserialize)]
        struct StreamEvent<'a> {
            #[serde(rename = "type")]
            kind: String,
            #[serde(default, borrow)]
            message: Option<&'a RawValue>,
            #[serde(default, borrow)]
            usage: Option<&'a RawValue>,
            #[serde(default)]
            delta: Option<Generated>,
            #[serde(default)]
            content_block: Option<Generated>,
        }

        let Ok(sent) = serde_json::from_slice::<StreamEvent<'_>>(event) else { return Event::unread(event) };
        let report = match &*sent.kind {
            // Ignore the output count here, because it covers only the first token.
            "message_start" => sent
                .message
                .map_or(Report::None, |message| Report::in_response(message.get().as_bytes()))
                .map(Tally::without_output),
            "message_delta" => Report::of(sent.usage),
            // Bedrock may report the use of the cache only here.
            "message_stop" => Report::of(sent.usage).map(Tally::without_output),
            _ => Report::None,
        };

        let text_bytes = sent.delta.into_iter().chain(sent.content_block).map(|generated| generated.bytes()).sum();
        Event { report, text_bytes, only_usage: false, last: sent.kind == "message_stop", failed: sent.kind == "error" }
    }

    fn text_bytes(&self, body: &[u8]) -> u64 {
        #[derive(Deserialize)]
        struct ResponseBody {
            content: TextBytes,
        }
        serde_json::from_slice::<ResponseBody>(body).map_or(body.len() as u64, |body| body.content.0)
    }
}

impl Dialect for AnthropicMessages {
    fn path(&self) -> &str {
        "/messages"
    }

    fn family(&self) -> Family {
        Family::Anthropic
    }

    fn cut(&self, why: &str) -> String {
        format!("event: error\ndata: {}\n\n", refusal::anthropic_error(why, "api_error"))
    }
}

/// The generated text in a content block or a delta.
#[derive(Deserialize)]
struct Generated {
    #[serde(default)]
    text: Option<TextBytes>,
    #[serde(default)]
    partial_json: Option<TextBytes>,
    #[serde(default)]
    thinking: Option<TextBytes>,
    #[serde(default)]
    name: Option<TextBytes>,
    #[serde(default)]
    input: Option<TextBytes>,
}

impl Generated {
    fn bytes(&self) -> u64 {
        let parts = [self.text, self.partial_json, self.thinking, self.name, self.input];
        parts.into_iter().flatten().fold(0, |sum, part| sum.saturating_add(part.0))
    }
}

fn prompt(fields: &Fields<'_>) -> Result<Prompt, BadRequest> {
    let messages = fields.get("messages").ok_or_else(|| BadRequest::new("messages", "messages: Field required"))?;

    // The upstream ignores everything before the last compaction summary.
    let mut summed_up = Prompt::default();
    let mut read = Prompt::default();
    let found = Prompt::each_message(messages.get(), |message| {
        if message.is_compacted {
            summed_up = summed_up.plus(std::mem::take(&mut read));
        }
        read = read.plus(message).plus(Prompt::text(TOKENS_PER_MESSAGE));
    });
    let (count, new) = found.ok_or_else(|| {
        BadRequest::new("messages", "messages: Input should be an array with valid Unicode and no excessive nesting")
    })?;
    if count == 0 {
        return Err(BadRequest::new("messages", "messages: at least one message is required"));
    }

    let system = match fields.get("system").map(|system| Prompt::parse(system.get())) {
        None => Prompt::default(),
        Some(Some(system)) => system.plus(Prompt::text(TOKENS_PER_MESSAGE)),
        Some(None) => {
            let message = "system: Input should be a string or an array of blocks, with valid Unicode and no excessive \
                 nesting";
            return Err(BadRequest::new("system", message));
        }
    };

    let tools = fields.get("tools").map_or("[]", |tools| tools.get());
    if !json::elements(tools).is_some_and(|mut tools| tools.all(|tool| tool.starts_with('{'))) {
        return Err(BadRequest::new("tools", "tools: Input should be an array of objects"));
    }

    // Tool use adds one system prompt, and each built-in tool adds its definition.
    let extras = Extras::of(fields, &["messages", "system"]).with_tool_definitions();
    let added = if extras.tools.is_empty() { 0 } else { 1 + extras.tools.small };
    let template = Prompt { new, spare: extras.tools.own * TOKENS_OF_TOOLS, ..Prompt::text(added * TOKENS_OF_TOOLS) };

    Ok(extras.beside_conversation(summed_up.skipped().plus(read).plus(system).plus(template)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(body: &str) -> Result<Call, BadRequest> {
        super::super::call(&AnthropicMessages, body)
    }

    #[test]
    fn system_and_messages_count() {
        let asked = call(
            r#"{"model":"m","max_tokens":9,"system":[{"type":"text","text":"abc"}],"messages":[{"role":"user","content":"hello"}]}"#,
        )
        .unwrap();
        assert_eq!((asked.prompt, asked.cap, asked.choices), (4 + 3 + 8 + 4 + 5 + 8, Some(9), 1));
    }

    #[test]
    fn tools_count_with_their_overhead() {
        let asked = call(r#"{"model":"m","max_tokens":9,"tools":[{"name":"x"}],"messages":[{"content":""}]}"#).unwrap();
        assert_eq!(asked.prompt, 8 + r#"[{"name":"x"}]"#.len() as u64 + 2 * TOKENS_OF_TOOLS);
    }

    #[test]
    fn invalid_field_is_named() {
        for (body, param) in [
            (r#"{"model":"m"}"#, "messages"),
            (r#"{"model":"m","messages":[]}"#, "messages"),
            (r#"{"model":"m","messages":[{}],"tools":{}}"#, "tools"),
            (r#"{"model":"m","messages":[{}],"max_tokens":0.5}"#, "max_tokens"),
            (r#"{"model":"m","messages":[{}],"stream":1}"#, "stream"),
        ] {
            assert_eq!(call(body).unwrap_err().param, Some(param), "{body}");
        }
    }

    #[test]
    fn usage_is_reported_at_start_and_end_of_stream() {
        let tally_of = |text: &str| match AnthropicMessages.event(text.as_bytes()).report {
            Report::Told(tally) => tally,
            other => panic!("{other:?}"),
        };
        let start = tally_of(
            r#"{"type":"message_start","message":{"content":[],"usage":{"input_tokens":3,"cache_creation_input_tokens":10,"cache_read_input_tokens":100,"output_tokens":1}}}"#,
        );
        assert_eq!((start.prompt(), start.usage()), (Some(113), None));
        let end = start
            .then(tally_of(r#"{"type":"message_delta","delta":{"stop_reason":"x"},"usage":{"output_tokens":40}}"#));
        let usage = end.usage().unwrap();
        assert_eq!((usage.prompt, usage.completion, usage.total), (113, 40, 153));
        assert!(AnthropicMessages.event(br#"{"type":"message_stop"}"#).last);
        assert!(AnthropicMessages.event(br#"{"type":"error","error":{"type":"overloaded_error"}}"#).failed);
    }

    #[test]
    fn generated_text_is_counted() {
        let bytes = |text: &str| AnthropicMessages.event(text.as_bytes()).text_bytes;
        assert_eq!(bytes(r#"{"type":"content_block_delta","delta":{"type":"text_delta","text":"abc"}}"#), 3);
        assert_eq!(
            bytes(r#"{"type":"content_block_delta","delta":{"type":"input_json_delta","partial_json":"{\"a"}}"#),
            3
        );
        assert_eq!(
            bytes(
                r#"{"type":"content_block_start","content_block":{"type":"tool_use","id":"1","name":"ab","input":{}}}"#
            ),
            2
        );
        assert_eq!(bytes(r#"{"type":"ping"}"#), 0);
        assert_eq!(bytes("garbage"), 7);
    }
}
