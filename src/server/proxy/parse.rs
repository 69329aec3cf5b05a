//! Zero-copy parsing of a request body. Large bodies are parsed on a blocking thread.

use std::sync::Arc;

use axum::body::Bytes;
use axum::http::{HeaderMap, header};

use crate::layer::parts::{self, Bulk, LARGE, Prompt};
use crate::layer::{BadRequest, Call, Dialect};
use crate::server::downstream::buffer::Buffer;

/// A parsed request.
pub(in crate::server) struct Parsed {
    /// The request. Its body is an outline: long values are kept in `bulk`.
    pub(in crate::server) call: Call,
    pub(in crate::server) prompt: Prompt,
    pub(in crate::server) bulk: Bulk,
    /// Precomputed for large bodies, while still on the blocking thread.
    asks_for_guardrails: Option<bool>,
    /// Keeps a short body charged to the memory budget even after an edit has replaced it.
    _buffer: Arc<Buffer>,
}

impl Parsed {
    /// Parses a body. `boundary` is the multipart boundary, if any, and `model` overrides the model in the body.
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
        // If parsing fails, repair the JSON and try once more. `start` is the offset after any byte order mark.
        let ((call, prompt), bulk) = read(buffer.share()).or_else(|bad| {
            let start = Arc::get_mut(&mut buffer)
                .and_then(|buffer| parts::repair_json_in_place(buffer.bytes_mut()))
                .ok_or(bad)?;
            read(buffer.share().slice(start..))
        })?;

        // A large body is searched now, while this still runs on a blocking thread.
        let asks_for_guardrails = (buffer.bytes().len() > LARGE).then(|| call.outline_asks_for_guardrails(&bulk));
        Ok(Self { call, prompt, bulk, asks_for_guardrails, _buffer: buffer })
    }

    pub(in crate::server) fn asks_for_guardrails(&self) -> bool {
        self.asks_for_guardrails.unwrap_or_else(|| self.call.outline_asks_for_guardrails(&self.bulk))
    }
}

/// Returns the multipart boundary if the request body is a form.
pub(in crate::server) fn boundary(headers: &HeaderMap) -> Option<String> {
    parts::boundary(headers.get(header::CONTENT_TYPE)?.to_str().ok()?)
}
