//! Dialect for OpenAI's Chat Completions API.
//!
//! Invariant: the prompt size and `max_tokens` are upper bounds, except for content stored at the upstream
//! (`prompt.rs`).

use std::fmt;

use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::extras::Extras;
use super::fields::Fields;
use super::plain::Saving;
use super::prompt::Prompt;
use super::text::TextBytes;
use super::{BadRequest, Bulk, Call, Dialect, Estimate, Event, ReadUsage, Report, output_size, request};
use crate::layer::tokenizer::Tokenizer;

/// Upper bound on the tokens that the chat template adds to each message: role, separators and a name.
const TOKENS_PER_MESSAGE: u64 = 8;

/// Tokens that the chat template adds once, to start the response.
const TOKENS_PER_PROMPT: u64 = 3;

/// `POST /v1/chat/completions`.
#[derive(Clone, Copy, Debug)]
pub struct OpenAiChat;

impl Estimate for OpenAiChat {
    fn call(&self, body: Bytes) -> Result<Call, BadRequest> {
        self.read(body).map(|(call, _)| call)
    }

    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        let fields = request::resolved(&body, bulk)?;
        let model = request::model(&fields)?;
        let stream = request::flag(fields.get("stream"), "stream")?;
        let output = output_size::parse(&fields, 1)?;

        let prompt = prompt(&fields)?
            .with_inputs(1)
            .noting_delivery(&fields)
            .noting_cache_markers(&fields)
            .noting_litellm_fields(&fields, self.path());

        let rewritten = if stream { request::ask_for_usage(&fields)? } else { None };
        let hide_usage = rewritten.is_some();
        let body = rewritten.unwrap_or_else(|| body.clone());
        let call =
            Call { prompt: prompt.bound(&model), model, cap: output.cap, choices: output.choices, body, hide_usage };
        Ok((call, prompt))
    }

    fn prompt(&self, call: &Call, tokenizer: Tokenizer) -> u64 {
        self.outline_prompt(call, &Bulk::default(), tokenizer)
    }

    fn outline_prompt(&self, call: &Call, bulk: &Bulk, tokenizer: Tokenizer) -> u64 {
        let Ok(fields) = request::resolved(&call.body, bulk) else { return call.prompt };
        let mut saving = Saving::new(tokenizer);
        saving.messages(fields.get("messages"));
        saving.of(call.prompt)
    }
}

impl ReadUsage for OpenAiChat {
    fn event(&self, event: &[u8]) -> Event {
        chunk(event)
    }

    fn text_bytes(&self, body: &[u8]) -> u64 {
        choices_bytes(body)
    }
}

impl Dialect for OpenAiChat {
    fn path(&self) -> &str {
        "/chat/completions"
    }
}

fn prompt(fields: &Fields<'_>) -> Result<Prompt, BadRequest> {
    let messages = fields.get("messages").ok_or_else(|| BadRequest::new("messages", "'messages' is required"))?;
    let (messages, count) = Prompt::of_messages(messages.get(), TOKENS_PER_MESSAGE).ok_or_else(|| {
        BadRequest::new("messages", "'messages' must be an array with valid Unicode and no excessive nesting")
    })?;
    if count == 0 {
        return Err(BadRequest::new("messages", "'messages' must contain at least one message"));
    }

    let extras = Extras::of(fields, &["messages"]).with_tool_definitions();
    Ok(extras.beside_conversation(messages.plus(Prompt::text(TOKENS_PER_PROMPT))))
}

/// Parses the usage information in a streamed chunk of a chat or text completion.
pub(super) fn chunk(event: &[u8]) -> Event {
    #[derive(Deserialize)]
    struct Chunk<'a> {
        #[serde(default)]
        choices: Option<Choices>,
        #[serde(default, borrow)]
        usage: Option<&'a RawValue>,
        #[serde(default)]
        error: Option<IgnoredAny>,
    }

    if event == b"[DONE]" {
        return Event { last: true, ..Event::default() };
    }
    let Ok(chunk) = serde_json::from_slice::<Chunk<'_>>(event) else { return Event::unread(event) };

    let report = Report::of(chunk.usage);
    let choices = chunk.choices.unwrap_or_default();
    let only_usage = report != Report::None && choices.count == 0;
    Event {
        report,
        text_bytes: choices.bytes,
        only_usage,
        // Some upstreams report running usage in every chunk. The final report is the one without text.
        last: only_usage,
        failed: chunk.error.is_some(),
    }
}

/// Returns an upper bound on the tokens generated in all choices of a response.
pub(super) fn choices_bytes(body: &[u8]) -> u64 {
    #[derive(Deserialize)]
    struct ResponseBody {
        choices: Choices,
    }
    serde_json::from_slice::<ResponseBody>(body).map_or(body.len() as u64, |body| body.choices.bytes)
}

/// How many choices there are, and an upper bound of the tokens generated in all of them.
#[derive(Clone, Copy, Default)]
struct Choices {
    count: usize,
    bytes: u64,
}

impl<'de> Deserialize<'de> for Choices {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Count;

        impl<'de> Visitor<'de> for Count {
            type Value = Choices;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array of choices")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Choices, A::Error> {
                let mut choices = Choices::default();
                while let Some(choice) = seq.next_element::<&'de RawValue>()? {
                    choices.count += 1;
                    choices.bytes = choices.bytes.saturating_add(generated(choice));
                }
                Ok(choices)
            }
        }

        deserializer.deserialize_seq(Count)
    }
}

/// Returns an upper bound of the tokens generated in one choice.
fn generated(choice: &RawValue) -> u64 {
    #[derive(Deserialize)]
    struct Choice {
        #[serde(default)]
        delta: Option<TextBytes>,
        #[serde(default)]
        message: Option<TextBytes>,
        #[serde(default)]
        text: Option<TextBytes>,
    }

    let Ok(read) = serde_json::from_str::<Choice>(choice.get()) else { return choice.get().len() as u64 };
    read.delta.or(read.message).or(read.text).map_or(0, |text| text.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(body: &str) -> Result<Call, BadRequest> {
        super::super::call(&OpenAiChat, body)
    }

    #[test]
    fn largest_max_tokens_applies() {
        let call = call(r#"{"model":"m","messages":[{"role":"user","content":"hello"}],"max_tokens":5,"max_completion_tokens":9,"n":2}"#).unwrap();
        assert_eq!((call.cap, call.choices), (Some(9), 2));
        assert_eq!(call.prompt, 4 + 5 + 8 + 3);
    }

    #[test]
    fn non_streaming_body_is_unchanged() {
        let body = r#"{ "model":"m" , "messages":[{"content":"x"}], "unknown": 1.0e5 }"#;
        let call = call(body).unwrap();
        assert_eq!(&call.body[..], body.as_bytes());
        assert!(!call.hide_usage);
    }

    #[test]
    fn a_stream_asks_for_usage_unless_the_caller_did() {
        let ours = call(r#"{"model":"m","messages":[{}],"stream":true}"#).unwrap();
        assert!(ours.hide_usage);
        assert!(ours.body.ends_with(br#""stream_options":{"include_usage":true}}"#));
        let options = r#"{"model":"m","messages":[{}],"stream":true,"stream_options":{"include_usage":false,"x":1}}"#;
        let ours = call(options).unwrap();
        assert!(ours.hide_usage);
        assert!(ours.body.ends_with(br#""stream_options":{"x":1,"include_usage":true}}"#));
        let theirs = r#"{"model":"m","messages":[{}],"stream":true,"stream_options":{"include_usage":true}}"#;
        let call = call(theirs).unwrap();
        assert!(!call.hide_usage);
        assert_eq!(&call.body[..], theirs.as_bytes());
    }

    #[test]
    fn invalid_json_is_rejected_without_quoting_it() {
        for wrong in ["", "{", "[]", "5", "{\"secret prompt", "{\"a\":1,\"a\":2}", "nul", "\u{feff}{}"] {
            let refusal = call(wrong).unwrap_err();
            assert!(!refusal.message.contains("secret"), "{wrong}");
        }
        let deep = format!(r#"{{"model":"m","messages":[{}{}]}}"#, "[".repeat(500), "]".repeat(500));
        assert!(call(&deep).is_err());
    }

    #[test]
    fn only_a_chunk_without_choices_is_usage_only() {
        let event = OpenAiChat.event(br#"{"choices":[],"usage":{"total_tokens":7}}"#);
        assert!(event.only_usage && event.last && event.report.has_usage());
        let event = OpenAiChat.event(br#"{"choices":[{"delta":{"content":"abc"}}],"usage":null}"#);
        assert_eq!((event.only_usage, event.report, event.text_bytes), (false, Report::None, 3));
        assert_eq!(OpenAiChat.event(b"[DONE]"), Event { last: true, ..Event::default() });
        assert!(OpenAiChat.event(br#"{"error":{"message":"overloaded"}}"#).failed);
        assert_eq!(OpenAiChat.event(b"{garbage"), Event { text_bytes: 8, ..Event::default() });
    }
}
