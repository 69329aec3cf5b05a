//! Dialects for the native APIs of Google and Bedrock, whose URLs name the operation and usually the model.
//!
//! Inside the proxy, such a request has its model in the body like any other, and `:OPERATION` as its path.

mod bedrock;
pub(in crate::layer) mod embeddings;
mod gemini;
mod interactions;
mod parts;

use bytes::Bytes;
use http::StatusCode;

use super::{AnthropicMessages, BadRequest, Bulk, Call, Dialect, Estimate, Event, Prompt, ReadUsage, Report, request};
use crate::layer::refusal::{ErrorFormat, Family, gemini_error};

/// A provider's own API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NativeApi {
    /// The Gemini API, and Gemini on Vertex AI.
    Gemini,
    /// Amazon Bedrock's runtime API.
    Bedrock,
    /// Anthropic's models on Vertex AI.
    ClaudeOnVertex,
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
    CountBedrockTokens,
    EmbedContent,
    BatchEmbedContents,
    Predict,
    CreateInteraction,
    RawPredict,
    StreamRawPredict,
    CountClaudeTokens,
}

use Operation::*;

impl Operation {
    /// Every operation.
    pub const ALL: [Self; 15] = [
        GenerateContent,
        StreamGenerateContent,
        CountTokens,
        Converse,
        ConverseStream,
        InvokeModel,
        InvokeModelWithResponseStream,
        CountBedrockTokens,
        EmbedContent,
        BatchEmbedContents,
        Predict,
        CreateInteraction,
        RawPredict,
        StreamRawPredict,
        CountClaudeTokens,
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
            Converse | ConverseStream | InvokeModel | InvokeModelWithResponseStream | CountBedrockTokens => {
                NativeApi::Bedrock
            }
            RawPredict | StreamRawPredict | CountClaudeTokens => NativeApi::ClaudeOnVertex,
            _ => NativeApi::Gemini,
        }
    }

    /// Returns whether requests and responses have the bodies of Anthropic's Messages API, unless they are embeddings.
    pub(crate) fn has_anthropic_bodies(self) -> bool {
        matches!(self, InvokeModel | InvokeModelWithResponseStream | RawPredict | StreamRawPredict)
    }

    fn embeds(self) -> bool {
        matches!(self, EmbedContent | BatchEmbedContents | Predict)
    }
}

impl Estimate for Operation {
    fn call(&self, body: Bytes) -> Result<Call, BadRequest> {
        self.read(body).map(|(call, _)| call)
    }

    fn read_outline(&self, body: Bytes, bulk: &Bulk) -> Result<(Call, Prompt), BadRequest> {
        let fields = request::resolved(&body, bulk)?;
        let (prompt, request::Output { cap, choices }) = match self {
            GenerateContent | StreamGenerateContent | CountTokens => gemini::request(&fields)?,
            Converse | ConverseStream => bedrock::request(&fields)?,
            CreateInteraction => interactions::request(&fields)?,
            EmbedContent | BatchEmbedContents | Predict => embeddings::request(&fields)?,
            CountBedrockTokens | CountClaudeTokens => (Prompt::default(), request::Output { cap: Some(0), choices: 1 }),
            _ if fields.get("anthropic_version").is_some() => {
                let (call, mut prompt) = AnthropicMessages.read_outline(body.clone(), bulk)?;
                prompt.is_reported_early |= self.always_streams();
                return Ok((call, prompt));
            }
            InvokeModel if embeddings::is_request(&fields) => embeddings::request(&fields)?,
            RawPredict | StreamRawPredict => {
                let message = "rawPredict is served only for Claude, with `anthropic_version`.";
                return Err(BadRequest::new("anthropic_version", message));
            }
            InvokeModel | InvokeModelWithResponseStream => {
                let message = "InvokeModel is served only for embeddings, and for Claude with `anthropic_version`. Use \
                               Converse instead.";
                return Err(BadRequest::new("anthropic_version", message));
            }
        };

        let prompt = prompt.with_inputs(prompt.inputs.max(1).into()).noting_delivery(&fields);
        let model = if *self == CreateInteraction { interactions::model(&fields) } else { request::model(&fields) }?;
        Ok((Call { prompt: prompt.bound(&model), model, cap, choices, body: body.clone(), hide_usage: false }, prompt))
    }
}

impl ReadUsage for Operation {
    fn report(&self, response: &[u8]) -> Report {
        if self.embeds() {
            embeddings::report(response)
        } else if *self == CreateInteraction {
            interactions::response(response).report
        } else if self.api() == NativeApi::Gemini {
            gemini::response(response).report
        } else {
            match Report::in_response(response) {
                Report::None if *self == InvokeModel => embeddings::report(response),
                report => report,
            }
        }
    }

    fn event(&self, event: &[u8]) -> Event {
        if *self == CreateInteraction {
            interactions::event(event)
        } else if self.api() == NativeApi::Gemini {
            gemini::event(event)
        } else if self.has_anthropic_bodies() {
            AnthropicMessages.event(event)
        } else {
            bedrock::event(event)
        }
    }

    fn text_bytes(&self, response: &[u8]) -> u64 {
        if self.embeds() {
            0
        } else if *self == CreateInteraction {
            interactions::response(response).text_bytes
        } else if self.api() == NativeApi::Gemini {
            gemini::response(response).text_bytes
        } else if self.has_anthropic_bodies() {
            AnthropicMessages.text_bytes(response)
        } else {
            bedrock::event(response).text_bytes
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
            CountBedrockTokens => ":count-tokens",
            EmbedContent => ":embedContent",
            BatchEmbedContents => ":batchEmbedContents",
            Predict => ":predict",
            CreateInteraction => ":interactions",
            RawPredict => ":rawPredict",
            StreamRawPredict => ":streamRawPredict",
            CountClaudeTokens => ":count-tokens:rawPredict",
        }
    }

    fn family(&self) -> Family {
        if self.api() == NativeApi::ClaudeOnVertex { Family::Anthropic } else { Family::OpenAi }
    }

    fn only_counts(&self) -> bool {
        matches!(self, CountTokens | CountBedrockTokens | CountClaudeTokens)
    }

    fn always_streams(&self) -> bool {
        matches!(self, StreamGenerateContent | ConverseStream | InvokeModelWithResponseStream | StreamRawPredict)
    }

    fn error_format(&self) -> ErrorFormat {
        match self.api() {
            NativeApi::Gemini => ErrorFormat::Gemini,
            NativeApi::Bedrock => ErrorFormat::Bedrock,
            NativeApi::ClaudeOnVertex => ErrorFormat::Anthropic,
        }
    }

    fn cut(&self, why: &str) -> String {
        match self {
            RawPredict | StreamRawPredict => AnthropicMessages.cut(why),
            CreateInteraction => {
                let error = serde_json::json!({"code": "upstream_cut", "message": why});
                format!("event: error\ndata: {}\n\n", serde_json::json!({"event_type": "error", "error": error}))
            }
            _ => format!("data: {}\n\n", gemini_error(StatusCode::BAD_GATEWAY, why, None)),
        }
    }
}
