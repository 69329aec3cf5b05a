//! Dialects for the native APIs of Gemini and Bedrock, whose URLs name the model and the operation.
//!
//! Inside the proxy, such a request has its model in the body like any other, and `:OPERATION` as its path.

mod bedrock;
mod gemini;
mod parts;

use bytes::Bytes;
use http::StatusCode;

use super::{AnthropicMessages, BadRequest, Bulk, Call, Dialect, Estimate, Event, Prompt, ReadUsage, Report, request};
use crate::layer::refusal::{ErrorFormat, gemini_error};

/// A provider's own API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NativeApi {
    /// The Gemini API, and Gemini on Vertex AI.
    Gemini,
    /// Amazon Bedrock's runtime API.
    Bedrock,
}

/// An operation of a native API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the variants are the providers' names")]
pub enum Operation {
    GenerateContent,
    StreamGenerateContent,
    CountTokens,
    Converse,
    ConverseStream,
    InvokeModel,
    InvokeModelWithResponseStream,
}

use Operation::*;

impl Operation {
    /// Every operation.
    pub const ALL: [Self; 7] = [
        GenerateContent,
        StreamGenerateContent,
        CountTokens,
        Converse,
        ConverseStream,
        InvokeModel,
        InvokeModelWithResponseStream,
    ];

    /// Returns the operation with this [`Dialect::path`].
    pub(crate) fn of(path: &str) -> Option<Self> {
        path.strip_prefix(':').and_then(Self::named)
    }

    pub(crate) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|operation| operation.name() == name)
    }

    /// Returns the last part of the operation's URL.
    pub(crate) fn name(&self) -> &str {
        self.path().trim_start_matches(':')
    }

    pub(crate) fn api(self) -> NativeApi {
        match self {
            GenerateContent | StreamGenerateContent | CountTokens => NativeApi::Gemini,
            _ => NativeApi::Bedrock,
        }
    }

    /// Returns whether requests and responses have the bodies of Anthropic's Messages API.
    pub(crate) fn has_anthropic_bodies(self) -> bool {
        matches!(self, InvokeModel | InvokeModelWithResponseStream)
    }
}

impl Estimate for Operation {
    fn call(&self, body: Bytes) -> Result<Call, BadRequest> {
        self.read(body).map(|(call, _)| call)
    }

    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        let fields = request::resolved(&body, bulk)?;
        let (prompt, request::Output { cap, choices }) = match self.api() {
            NativeApi::Gemini => gemini::request(&fields)?,
            _ if !self.has_anthropic_bodies() => bedrock::request(&fields)?,
            _ if fields.get("anthropic_version").is_some() => {
                return AnthropicMessages.read_outline(body.clone(), bulk);
            }
            _ => {
                let message = "InvokeModel is served only for Claude, with `anthropic_version`. Use Converse instead.";
                return Err(BadRequest::new("anthropic_version", message));
            }
        };
        let model = request::model(&fields)?;
        Ok((Call { prompt: prompt.bound(&model), model, cap, choices, body: body.clone(), hide_usage: false }, prompt))
    }
}

impl ReadUsage for Operation {
    fn report(&self, response: &[u8]) -> Report {
        match self.api() {
            NativeApi::Gemini => gemini::response(response).report,
            NativeApi::Bedrock => Report::in_response(response),
        }
    }

    fn event(&self, event: &[u8]) -> Event {
        match self.api() {
            NativeApi::Gemini => gemini::event(event),
            _ if self.has_anthropic_bodies() => AnthropicMessages.event(event),
            _ => bedrock::event(event),
        }
    }

    fn text_bytes(&self, response: &[u8]) -> u64 {
        match self.api() {
            NativeApi::Gemini => gemini::response(response).text_bytes,
            _ if self.has_anthropic_bodies() => AnthropicMessages.text_bytes(response),
            _ => bedrock::event(response).text_bytes,
        }
    }
}

impl Dialect for Operation {
    fn path(&self) -> &str {
        match self {
            GenerateContent => ":generateContent",
            StreamGenerateContent => ":streamGenerateContent",
            CountTokens => ":countTokens",
            Converse => ":converse",
            ConverseStream => ":converse-stream",
            InvokeModel => ":invoke",
            InvokeModelWithResponseStream => ":invoke-with-response-stream",
        }
    }

    fn only_counts(&self) -> bool {
        *self == CountTokens
    }

    fn always_streams(&self) -> bool {
        matches!(self, StreamGenerateContent | ConverseStream | InvokeModelWithResponseStream)
    }

    fn error_format(&self) -> ErrorFormat {
        match self.api() {
            NativeApi::Gemini => ErrorFormat::Gemini,
            NativeApi::Bedrock => ErrorFormat::Bedrock,
        }
    }

    fn cut(&self, why: &str) -> String {
        format!("data: {}\n\n", gemini_error(StatusCode::BAD_GATEWAY, why, None))
    }
}
