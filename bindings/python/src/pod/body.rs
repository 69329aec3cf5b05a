//! The body of a LiteLLM call, which is measured once for all of the call's reservations.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use pyo3::prelude::*;
use quotum::layer::parts::Prompts;
use quotum::layer::{
    AnthropicMessages, Dialect, OpenAiChat, OpenAiCompletions, OpenAiEmbeddings, OpenAiResponses, Other, Tokenizer,
};

use super::json;
use super::message::Request;
use crate::process::lock;

/// The size up to which tokenizing a body costs less than asking whether that is needed.
const SMALL_BODY: usize = 4_096;

/// A request's JSON, and its latest measurement.
#[pyclass(name = "Body", module = "quotum", frozen)]
pub(crate) struct Body {
    json: Bytes,
    measured: Arc<Mutex<Option<Measured>>>,
}

struct Measured {
    api: String,
    tokenizers: Vec<Tokenizer>,
    request: Request,
}

#[derive(FromPyObject)]
pub(super) enum BodyArgument {
    Body(Py<Body>),
    Text(String),
}

impl From<BodyArgument> for Body {
    fn from(argument: BodyArgument) -> Self {
        match argument {
            BodyArgument::Body(body) => Self { json: body.get().json.clone(), measured: body.get().measured.clone() },
            BodyArgument::Text(text) => Self { json: text.into(), measured: Arc::default() },
        }
    }
}

#[pymethods]
impl Body {
    #[new]
    fn new(fields: &Bound<'_, PyAny>) -> PyResult<Self> {
        Ok(Self { json: json::serialize(fields)?.into(), measured: Arc::default() })
    }

    fn __bytes__(&self) -> &[u8] {
        &self.json
    }
}

impl Body {
    /// Returns whether it saves time to ask for a reservation before the body is counted with these tokenizers.
    pub(super) fn may_skip_count(&self, tokenizers: &[Tokenizer]) -> bool {
        let measured = lock(&self.measured);
        let counted = measured.as_ref().map_or(&[][..], |known| &known.tokenizers);
        let is_missing = |tokenizer: &Tokenizer| *tokenizer != Tokenizer::Bytes && !counted.contains(tokenizer);
        self.json.len() > SMALL_BODY && tokenizers.iter().any(is_missing)
    }

    /// Returns a request with the body's sizes, by at least these tokenizers.
    ///
    /// # Errors
    /// If the body is not JSON.
    pub(super) async fn measure(&self, api: String, tokenizers: Vec<Tokenizer>) -> Result<Request, String> {
        if let Some(known) = &*lock(&self.measured)
            && known.api == api
            && tokenizers.iter().all(|tokenizer| known.tokenizers.contains(tokenizer))
        {
            return Ok(known.request.clone());
        }

        let request = request(&dialect(&api), self.json.clone(), tokenizers.clone()).await?;
        *lock(&self.measured) = Some(Measured { api, tokenizers, request: request.clone() });
        Ok(request)
    }
}

pub(super) fn dialect(api: &str) -> Arc<dyn Dialect> {
    match api {
        "completions" => Arc::new(OpenAiCompletions),
        "embeddings" => Arc::new(OpenAiEmbeddings),
        "responses" => Arc::new(OpenAiResponses),
        "messages" => Arc::new(AnthropicMessages),
        "rerank" => Arc::new(Other::new("/rerank", "application/json")),
        "other" => Arc::new(Other::new("/", "application/json")),
        _ => Arc::new(OpenAiChat),
    }
}

/// Estimates a request from its body. A body that is invalid for its API counts one token per byte: LiteLLM either
/// rejects it or supports a format that this parser does not.
///
/// # Errors
/// If the body is not JSON, because its `max_tokens` is then unknown.
async fn request(dialect: &Arc<dyn Dialect>, body: Bytes, wanted: Vec<Tokenizer>) -> Result<Request, String> {
    let Ok((call, prompt)) = dialect.read(body.clone()) else {
        let cap = cap(&body).map_err(|error| {
            format!("cannot estimate the request, because its body contains no JSON document: {error}")
        })?;
        return Ok(Request { prompts: Prompts::found([body.len() as u64; 3]), cap, choices: 1, ..Request::default() });
    };

    let prompts = Prompts::count(dialect, (&call, prompt), wanted).await;
    Ok(Request { model: call.model, prompts, cap: call.cap, choices: call.choices, ..Request::default() })
}

/// Returns the largest output token limit in a request of unknown format, multiplied by the number of choices.
fn cap(body: &[u8]) -> serde_json::Result<Option<u64>> {
    let body: serde_json::Value = serde_json::from_slice(body)?;
    let caps = ["max_tokens", "max_completion_tokens", "max_output_tokens"];
    let cap = caps.iter().filter_map(|name| body[*name].as_u64()).max();
    Ok(cap.map(|cap| cap.saturating_mul(body["n"].as_u64().unwrap_or(1))))
}
