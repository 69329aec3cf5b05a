//! Reads from an API's requests and answers how many tokens they use. Each API has its own implementation.
//!
//! Knows how to read the most that a request may use, and what an answer has used. Must not know limits, permits or
//! sockets. The invariant it keeps: a request is either understood or refused with a sentence for the caller, and no
//! estimate is too low.

mod anthropic_messages;
mod bulk;
mod fields;
mod form;
mod image;
mod json;
mod litellm;
mod openai_chat;
mod openai_completions;
mod openai_embeddings;
mod openai_responses;
mod other;
mod plain;
mod prompt;
pub(super) mod prompt_size;
mod repair;
mod request;
mod split;
mod text;
mod usage;

use std::fmt;

use bytes::Bytes;

pub use self::repair::mend;
pub use anthropic_messages::AnthropicMessages;
pub use bulk::{Bulk, MAX_INLINE};
pub use form::boundary;
pub use openai_chat::OpenAiChat;
pub use openai_completions::OpenAiCompletions;
pub use openai_embeddings::OpenAiEmbeddings;
pub use openai_responses::OpenAiResponses;
pub use other::Other;
pub use prompt::Prompt;
pub use split::outline;
pub use usage::{Report, Tally, Usage};

pub(super) use self::image::{Images, Sight};
use super::refusal;
pub use super::refusal::Family;
use super::tokenizer::Tokenizer;

/// What one request asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The name the caller uses for the model.
    pub model: String,
    /// An upper bound of the prompt's tokens, in which text counts with its bytes.
    pub prompt: u64,
    /// The largest cap on the output of one choice, if the request names one; 0 if the API has no output.
    pub cap: Option<u64>,
    /// How many choices are asked for.
    pub choices: u64,
    /// The body for the upstream: the caller's, with a wish for usage if that is needed.
    pub body: Bytes,
    /// Whether only the proxy has asked for usage, so that the caller must not get the event with it.
    pub hide_usage: bool,
}

impl Call {
    /// Returns the body with the upstream's own name for the model, if it has one. All other values keep every byte.
    pub fn body_for(&self, upstream_model: Option<&str>) -> Bytes {
        let renamed = upstream_model.and_then(|model| with_model(&self.body, model));
        renamed.unwrap_or_else(|| self.body.clone())
    }

    /// Returns whether the request has a field.
    pub fn has(&self, field: &str) -> bool {
        request::fields(&self.body).is_ok_and(|fields| fields.get(field).is_some())
    }

    /// Returns whether the request asks LiteLLM for guardrails, in any of the ways that it reads.
    pub fn asks_for_guardrails(&self) -> bool {
        self.outline_asks_for_guardrails(&Bulk::default())
    }

    /// Returns the same for a call whose body is an outline.
    #[doc(hidden)]
    pub fn outline_asks_for_guardrails(&self, bulk: &Bulk) -> bool {
        let names = ["guardrails", "guardrail_config", "policies"];
        let Ok(fields) = request::resolved(&self.body, bulk) else {
            return names.iter().any(|name| form::has(&self.body, name));
        };
        let metadata = ["metadata", "litellm_metadata"].into_iter().filter_map(|name| fields.get(name));
        let inner: Vec<fields::Fields<'_>> =
            metadata.filter_map(|value| fields::Fields::parse(value.get()).ok()).collect();
        let all = std::iter::once(&fields).chain(&inner);
        let mut asked = all.flat_map(|fields| names.iter().filter_map(|name| fields.get(name)));
        asked.any(|value| !matches!(value.get(), "[]" | "{}" | "\"\""))
    }

    /// Returns whether the answer is asked for as a stream.
    pub fn streams(&self) -> bool {
        field(&self.body, "stream").as_deref() == Some("true")
    }

    /// Returns whether `stream_options` ask for usage and nothing else.
    pub fn asks_only_for_usage(&self) -> bool {
        let Ok(fields) = request::fields(&self.body) else { return false };
        let options = fields.get("stream_options").map(|options| options.get().replace(char::is_whitespace, ""));
        options.as_deref() == Some(r#"{"include_usage":true}"#)
    }

    /// Returns the call without `stream_options`, which some upstreams do not know; `None` if it has none.
    #[must_use]
    pub fn without_stream_options(&self) -> Option<Self> {
        let body = request::fields(&self.body).ok()?.without("stream_options")?;
        Some(Self { body, ..self.clone() })
    }
}

/// Reads a request. One that cannot be read as it is has its slips mended.
///
/// # Errors
/// Says what the caller has to correct.
pub fn read(dialect: &dyn Estimate, body: Bytes) -> Result<(Call, Prompt), BadRequest> {
    dialect.read(body.clone()).or_else(|bad| repair::mended(&body).map_or(Err(bad), |body| dialect.read(body)))
}

/// Returns a request's body with this model in the place of the one it names; `None` if it is neither JSON nor a form.
pub fn with_model(body: &Bytes, model: &str) -> Option<Bytes> {
    match request::fields(&body.slice_ref(repair::unmarked(body))) {
        Ok(fields) => Some(fields.with("model", &serde_json::Value::from(model).to_string())),
        Err(_) => form::with(body, "model", model),
    }
}

/// Returns a request's body with those of these fields that it does not set itself, each with its JSON. A body that is
/// no JSON object stays as it is.
#[must_use]
pub fn with_unset<'a>(body: &Bytes, fields: impl Iterator<Item = (&'a str, &'a str)>) -> Bytes {
    fields.fold(body.clone(), |body, (name, json)| match request::fields(&body) {
        Ok(written) if written.get(name).is_none() => written.with(name, json),
        _ => body,
    })
}

/// Returns the JSON of a field of a request's body, unless it is absent or `null`.
pub fn field(body: &Bytes, name: &str) -> Option<String> {
    request::fields(body).ok()?.get(name).map(|value| value.get().to_owned())
}

/// Returns a request's body without a field; `None` if it has none.
pub fn without(body: &Bytes, name: &str) -> Option<Bytes> {
    request::fields(body).ok()?.without(name)
}

/// A request that cannot be understood, and that its caller can correct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadRequest {
    /// What is wrong, for the caller.
    pub message: String,
    /// The field that is wrong.
    pub param: Option<&'static str>,
}

impl BadRequest {
    /// Returns what is wrong with a field, or with the whole request.
    pub fn new(param: impl Into<Option<&'static str>>, message: impl Into<String>) -> Self {
        Self { message: message.into(), param: param.into() }
    }
}

/// What one server-sent event tells about usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// The usage that it reports.
    pub report: Report,
    /// The bytes of generated text, which are at least as many as its tokens.
    pub text_bytes: u64,
    /// Whether it holds usage and nothing else.
    pub only_usage: bool,
    /// Whether no event after it adds usage.
    pub last: bool,
    /// Whether the upstream reports an error.
    pub failed: bool,
}

impl Event {
    /// Returns what an event counts that is not understood: all of it may be text.
    pub fn unread(event: &[u8]) -> Self {
        Self { text_bytes: event.len() as u64, ..Self::default() }
    }
}

/// Reads how much a request may use: its prompt and, if it names one, its cap.
pub trait Estimate: fmt::Debug + Send + Sync + 'static {
    /// Returns what the request asks for.
    ///
    /// # Errors
    /// Says what the caller has to correct. Nothing was charged or sent.
    fn call(&self, body: Bytes) -> Result<Call, BadRequest>;

    /// Returns the same, and what the prompt consists of: by default text alone.
    #[doc(hidden)]
    fn read(&self, body: Bytes) -> Result<(Call, Prompt), BadRequest> {
        self.read_outline(body, &Bulk::default())
    }

    /// Reads the outline of a body. The call's body is an outline too. By default the long values are copied back in.
    #[doc(hidden)]
    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        let call = self.call(if bulk.is_empty() { body } else { bulk.pieces(body).concat().into() })?;
        let prompt = Prompt::text(call.prompt);
        Ok((call, prompt))
    }

    /// Returns [`Estimate::prompt`] of a call from [`Estimate::read_outline`].
    #[doc(hidden)]
    fn outline_prompt(&self, call: &Call, bulk: &Bulk, tokenizer: Tokenizer) -> u64 {
        let _ = bulk;
        self.prompt(call, tokenizer)
    }

    /// Returns an upper bound of the prompt's tokens with text counted by a tokenizer. It is at most `call.prompt`,
    /// which is also the default.
    fn prompt(&self, call: &Call, tokenizer: Tokenizer) -> u64 {
        let _ = tokenizer;
        call.prompt
    }
}

/// Reads how much an answer used.
pub trait ReadUsage: Send + Sync + 'static {
    /// Returns what a whole answer says it used.
    fn report(&self, answer: &[u8]) -> Report {
        Report::in_answer(answer)
    }

    /// Returns what the data of one server-sent event means.
    fn event(&self, event: &[u8]) -> Event;

    /// Returns an upper bound of the tokens generated in a whole answer; `u64::MAX` if the upstream still works on it.
    fn text_bytes(&self, answer: &[u8]) -> u64;
}

/// One API: how it is metered, at which path it is, and how it reports errors.
pub trait Dialect: Estimate + ReadUsage {
    /// Returns the path below the API's base.
    fn path(&self) -> &str;

    /// Returns the provider whose forms of errors and credentials the API has.
    fn family(&self) -> Family {
        Family::OpenAi
    }

    /// Returns whether the path is known to be one of the API's. A request to an unknown path that names no model is
    /// answered with 404.
    fn is_known(&self) -> bool {
        true
    }

    /// Returns whether requests only count tokens. Those cost neither tokens nor a request.
    fn only_counts(&self) -> bool {
        false
    }

    /// Returns the error event that ends a stream which the upstream broke off.
    fn cut(&self, why: &str) -> String {
        format!("data: {}\n\n", refusal::openai_error(why, "server_error", None, Some("upstream_cut")))
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
use tests::call;
