//! Parsing of a received body: without copying it, and on a blocking thread if it is large.

use std::sync::Arc;

use axum::body::Bytes;
use axum::http::{HeaderMap, header};

use crate::layer::parts::{self, Bulk, LARGE, Prompt};
use crate::layer::{BadRequest, Call, Dialect};
use crate::server::downstream::buffer::Buffer;

/// A request that was understood.
pub(in crate::server) struct Parsed {
    /// Its body is an outline.
    pub(in crate::server) call: Call,
    pub(in crate::server) prompt: Prompt,
    pub(in crate::server) bulk: Bulk,
    /// Found out beforehand if the body is large.
    asks_for_guardrails: Option<bool>,
    /// Keeps a short body charged after an edit has replaced it.
    _buffer: Arc<Buffer>,
}

impl Parsed {
    /// Reads a body. `boundary` is that of a form, and `model` replaces the one in the body.
    pub(in crate::server) fn new(
        buffer: Buffer,
        dialect: &dyn Dialect,
        boundary: Option<&str>,
        model: Option<&str>,
    ) -> Result<Self, BadRequest> {
        let read = |body: Bytes| {
            let (outline, bulk) = parts::outline(&body, boundary)?;
            let outline = model.and_then(|model| parts::with_model(&outline, model)).unwrap_or(outline);
            Ok::<_, BadRequest>((dialect.read_outline(outline, &bulk)?, bulk))
        };
        let mut buffer = Arc::new(buffer);
        let ((call, prompt), bulk) = read(buffer.share()).or_else(|bad| {
            let start = Arc::get_mut(&mut buffer).and_then(|buffer| parts::mend(buffer.bytes_mut())).ok_or(bad)?;
            read(buffer.share().slice(start..))
        })?;
        let asks_for_guardrails = (buffer.bytes().len() > LARGE).then(|| call.outline_asks_for_guardrails(&bulk));
        Ok(Self { call, prompt, bulk, asks_for_guardrails, _buffer: buffer })
    }

    pub(in crate::server) fn asks_for_guardrails(&self) -> bool {
        self.asks_for_guardrails.unwrap_or_else(|| self.call.outline_asks_for_guardrails(&self.bulk))
    }
}

/// Returns the boundary of a request's body if that is a form.
pub(in crate::server) fn boundary(headers: &HeaderMap) -> Option<String> {
    parts::boundary(headers.get(header::CONTENT_TYPE)?.to_str().ok()?)
}
