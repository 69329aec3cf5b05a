//! API dialects, which parse each API's requests for an upper bound on their tokens, and its responses for usage.
//!
//! Invariants: a request is either parsed or rejected with a message for the caller, and no estimate is too low.

mod anthropic_messages;
mod bulk;
pub(super) mod conversation;
mod extras;
mod fields;
mod form;
mod image;
mod inline;
mod json;
mod litellm;
#[cfg(feature = "server")]
pub(super) mod native;
mod openai_chat;
mod openai_completions;
mod openai_embeddings;
mod openai_responses;
mod other;
mod output_size;
mod pdf;
mod plain;
mod prompt;
pub(super) mod prompt_size;
mod repair;
mod request;
mod split;
mod text;
pub(super) mod tools;
mod usage;

use std::fmt;

use bytes::Bytes;

pub use self::repair::repair_json_in_place;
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

pub use self::image::name_for_rules;
pub(super) use self::image::{ImageTokens, Images};
pub(super) use self::pdf::Pdfs;
pub(super) use self::usage::CacheUse;
use super::refusal;
pub use super::refusal::Family;
use super::tokenizer::Tokenizer;

/// A parsed request, with the values needed to meter it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The model name that the caller used.
    pub model: String,
    /// An upper bound on the prompt's tokens, counting one token per byte of text.
    pub prompt: u64,
    /// The request's `max_tokens` per choice, or the largest of its equivalents. 0 if the API has no output.
    pub cap: Option<u64>,
    /// The number of choices requested.
    pub choices: u64,
    /// The body to send upstream: the caller's, with `include_usage` added if necessary.
    pub body: Bytes,
    /// Whether the proxy added `include_usage`, so that the usage event must be hidden from the caller.
    pub hide_usage: bool,
}

impl Call {
    /// Returns the body with the model replaced by `upstream_model`, if given. All other values are preserved byte for
    /// byte.
    pub fn body_for(&self, upstream_model: Option<&str>) -> Bytes {
        let renamed = upstream_model.and_then(|model| with_model(&self.body, model));
        renamed.unwrap_or_else(|| self.body.clone())
    }

    /// Returns whether the request has a field.
    pub fn has(&self, field: &str) -> bool {
        request::fields(&self.body).is_ok_and(|fields| fields.get(field).is_some())
    }

    /// Returns a field from which an upstream could take another model than `self.model`: a list of alternatives, as
    /// OpenRouter and LiteLLM accept, or a second `model`. Servers written in Go ignore the case of a field's name.
    #[cfg(feature = "server")]
    pub(crate) fn other_model_field(&self) -> Option<&'static str> {
        const LISTS: [&str; 4] = ["models", "fallbacks", "context_window_fallbacks", "content_policy_fallbacks"];
        let Ok(fields) = request::fields(&self.body) else {
            return form::may_repeat(&self.body, "model").then_some("model");
        };

        let is_repeated = fields.iter().any(|(name, _)| name != "model" && name.eq_ignore_ascii_case("model"));
        let list = LISTS.into_iter().find(|name| fields.get(name).is_some_and(|list| list.get() != "[]"));
        list.or(is_repeated.then_some("model"))
    }

    /// Returns whether the request asks for LiteLLM guardrails, in any field that LiteLLM reads them from.
    pub fn asks_for_guardrails(&self) -> bool {
        self.outline_asks_for_guardrails(&Bulk::default())
    }

    /// Like [`Call::asks_for_guardrails`], for a call whose body is an outline.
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

    /// Returns whether the request asks for a streaming response.
    pub fn streams(&self) -> bool {
        field(&self.body, "stream").as_deref() == Some("true")
    }

    /// Returns whether `stream_options` ask for usage and nothing else.
    pub fn asks_only_for_usage(&self) -> bool {
        let Ok(fields) = request::fields(&self.body) else { return false };
        let options = fields.get("stream_options").map(|options| options.get().replace(char::is_whitespace, ""));
        options.as_deref() == Some(r#"{"include_usage":true}"#)
    }

    /// Returns the call without `stream_options`, which some upstreams do not support. Returns `None` if it has none.
    #[must_use]
    pub fn without_stream_options(&self) -> Option<Self> {
        let body = request::fields(&self.body).ok()?.without("stream_options")?;
        Some(Self { body, ..self.clone() })
    }
}

/// Parses a request. If that fails, repairs common encoding errors and tries again.
///
/// # Errors
/// If the request is invalid. The error describes what the caller has to correct.
pub fn read(dialect: &dyn Estimate, body: Bytes) -> Result<(Call, Prompt), BadRequest> {
    dialect.read(body.clone()).or_else(|bad| repair::repair_json(&body).map_or(Err(bad), |body| dialect.read(body)))
}

/// Returns a request body with its model replaced, or `None` if the body is neither JSON nor a form.
pub fn with_model(body: &Bytes, model: &str) -> Option<Bytes> {
    match request::fields(&body.slice_ref(repair::strip_bom(body))) {
        Ok(fields) => Some(fields.with("model", &serde_json::Value::from(model).to_string())),
        Err(_) => form::with(body, "model", model),
    }
}

/// Returns a request body with these defaults (name and JSON value) added for fields that it does not set. A body that
/// is not a JSON object is returned unchanged.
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

/// Returns a request body without a field, or `None` if it has no such field.
pub fn without(body: &Bytes, name: &str) -> Option<Bytes> {
    request::fields(body).ok()?.without(name)
}

/// An invalid request that the caller can correct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadRequest {
    /// The error message for the caller.
    pub message: String,
    /// The name of the invalid field.
    pub param: Option<&'static str>,
}

impl BadRequest {
    /// Creates an error for a field, or for the whole request if `param` is `None`.
    pub fn new(param: impl Into<Option<&'static str>>, message: impl Into<String>) -> Self {
        Self { message: message.into(), param: param.into() }
    }
}

/// The usage information in one server-sent event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Event {
    /// The usage that it reports.
    pub report: Report,
    /// Bytes of generated text, which are an upper bound on its tokens.
    pub text_bytes: u64,
    /// Whether it holds usage and nothing else.
    pub only_usage: bool,
    /// Whether this is the last event that can add usage.
    pub last: bool,
    /// Whether the upstream reports an error.
    pub failed: bool,
}

impl Event {
    /// Returns the result for an event that cannot be parsed. All of its bytes count as generated text.
    pub fn unread(event: &[u8]) -> Self {
        Self { text_bytes: event.len() as u64, ..Self::default() }
    }
}

/// Parses a request to find the most it can use: its prompt size and its `max_tokens`, if set.
pub trait Estimate: fmt::Debug + Send + Sync + 'static {
    /// Parses a request body.
    ///
    /// # Errors
    /// If the request is invalid. The error describes what the caller has to correct. Nothing was charged or sent.
    fn call(&self, body: Bytes) -> Result<Call, BadRequest>;

    /// Like [`Estimate::call`], and also returns the prompt's breakdown by content kind. By default it is all text.
    #[doc(hidden)]
    fn read(&self, body: Bytes) -> Result<(Call, Prompt), BadRequest> {
        self.read_outline(body, &Bulk::default())
    }

    /// Parses the outline of a body. The returned call's body is an outline too. The default implementation first
    /// copies the long values back in.
    #[doc(hidden)]
    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        let call = self.call(if bulk.is_empty() { body } else { bulk.chunks(body).concat().into() })?;
        let prompt = Prompt::text(call.prompt);
        Ok((call, prompt))
    }

    /// Like [`Estimate::prompt`], for a call from [`Estimate::read_outline`].
    #[doc(hidden)]
    fn outline_prompt(&self, call: &Call, bulk: &Bulk, tokenizer: Tokenizer) -> u64 {
        let _ = bulk;
        self.prompt(call, tokenizer)
    }

    /// Returns an upper bound on the prompt's tokens, counting text with a tokenizer. It is at most `call.prompt`,
    /// which is also the default.
    fn prompt(&self, call: &Call, tokenizer: Tokenizer) -> u64 {
        let _ = tokenizer;
        call.prompt
    }
}

/// Parses the token usage of a response.
pub trait ReadUsage: Send + Sync + 'static {
    /// Returns the usage reported in a non-streaming response.
    fn report(&self, response: &[u8]) -> Report {
        Report::in_response(response)
    }

    /// Parses the data of one server-sent event.
    fn event(&self, event: &[u8]) -> Event;

    /// Returns an upper bound on the tokens generated in a non-streaming response, or `u64::MAX` if the upstream is
    /// still generating in the background.
    fn text_bytes(&self, response: &[u8]) -> u64;
}

/// One API: its metering, its path and its error format.
pub trait Dialect: Estimate + ReadUsage {
    /// Returns the path relative to the API's base URL.
    fn path(&self) -> &str;

    /// Returns the provider whose error format and credentials the API uses.
    fn family(&self) -> Family {
        Family::OpenAi
    }

    /// Returns the form of the API's errors.
    #[doc(hidden)]
    fn error_format(&self) -> refusal::ErrorFormat {
        self.family().into()
    }

    /// Returns whether the path asks for a stream, whatever the body says.
    #[doc(hidden)]
    fn always_streams(&self) -> bool {
        false
    }

    /// Returns whether the path is a known endpoint. A request to an unknown path without a model gets a 404.
    fn is_known(&self) -> bool {
        true
    }

    /// Returns whether requests only count tokens. Those cost neither tokens nor a request.
    fn only_counts(&self) -> bool {
        false
    }

    /// Returns the error event that ends a stream after the upstream has cut it off.
    fn cut(&self, why: &str) -> String {
        format!("data: {}\n\n", refusal::openai_error(why, "server_error", None, Some("upstream_cut")))
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
use tests::call;
