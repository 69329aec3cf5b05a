//! Classification of upstream error responses by their body, where the status alone is ambiguous.
//!
//! Invariant: an error response that was inspected can still be forwarded byte for byte.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::Bytes;
use axum::http::{Response, StatusCode};
use bytes::BytesMut;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;

use super::client::ResponseBody;
use super::error::Failure;
use crate::layer::Call;

/// Text in OpenAI and Azure errors about a response, item, file or encrypted reasoning that belongs to another account.
const OF_ANOTHER_ACCOUNT: [&str; 5] = [
    "previous_response_not_found",
    "invalid_encrypted_content",
    "Item with id",
    "Conversation with id",
    "] were not found",
];

/// The starts of the messages with which providers report an account without credit, or an invalid key, as a 400.
const UNUSABLE_ACCOUNT: [&str; 5] = [
    "Your credit balance is too low",
    "You have reached your specified",
    "Billing hard limit",
    "API key not valid",
    "API key expired",
];

fn is_account_unusable(text: &str) -> bool {
    let body: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
    body["error"]["message"]
        .as_str()
        .is_some_and(|message| UNUSABLE_ACCOUNT.iter().any(|start| message.starts_with(start)))
}

/// Returns whether the body of a 429 reports a lack of credit, and not a rate limit.
pub(in crate::server) fn lacks_credit(text: &str) -> bool {
    let body: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
    ["type", "code"].iter().any(|field| body["error"][field] == "insufficient_quota")
        || body["error"]["details"]["error_code"] == "enforced_spend_limit_reached"
        || is_account_unusable(text)
}

/// Returns whether an error says that the model is loading, as those of llama.cpp, Ollama and Hugging Face do.
fn is_loading(text: &str) -> bool {
    let body = serde_json::from_str::<serde_json::Value>(text).unwrap_or_else(|_| text.into());
    let fields = [&body["error"]["message"], &body["error"], &body["message"], &body["detail"], &body];
    let message = fields.iter().find_map(|field| field.as_str()).unwrap_or_default().trim().to_ascii_lowercase();

    // Only the start is compared, because the rest may quote the request.
    let start = message.trim_start_matches("llm server ").trim_start_matches("the ");
    let words = start.split_whitespace().map(|word| word.trim_end_matches(['.', ',']));
    let words = Vec::from_iter(words.filter(|word| !matches!(*word, "currently" | "still")).take(4));
    matches!(words[..], ["loading", "model", ..] | ["model", "is", "loading", ..] | ["model", _, "is", "loading"])
}

/// A recognised cause of an upstream error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum RejectionCause {
    /// The upstream may not support `stream_options`.
    StreamOptions,
    /// The request refers to a resource that is stored in another account.
    InOtherAccount,
    /// The request is larger than the upstream's whole rate limit. Groq reports this with 413.
    ExceedsUpstreamLimit,
    /// The account has no credit or its key is invalid, although the status is 400.
    UnusableAccount,
    /// The server has not loaded the model yet.
    Loading,
}

impl RejectionCause {
    /// Returns whether an error body with this status may contain a recognised cause.
    pub(in crate::server) fn may_have_cause(status: StatusCode) -> bool {
        matches!(status.as_u16(), 400 | 404 | 413 | 422)
    }

    /// Finds the cause in an error body. `path` is the request's path without its prefix.
    pub(in crate::server) fn of(status: StatusCode, text: &str, path: &str, call: &Call) -> Option<Self> {
        let mentions = |words: &[&str]| words.iter().any(|word| text.contains(word));
        let continues = || call.has("previous_response_id") || call.has("conversation");
        // In other requests the caller added the field itself, so an error about it reveals nothing about the upstream.
        let needs_options = || path.ends_with("/completions") && call.streams() && call.asks_only_for_usage();

        match status.as_u16() {
            400 | 404 if path.starts_with("/responses") && mentions(&OF_ANOTHER_ACCOUNT) => Some(Self::InOtherAccount),
            400 if is_account_unusable(text) => Some(Self::UnusableAccount),
            404 if continues() => Some(Self::InOtherAccount),
            400 | 422 if mentions(&["stream_options", "include_usage"]) && needs_options() => Some(Self::StreamOptions),
            413 if mentions(&["rate_limit_exceeded"]) => Some(Self::ExceedsUpstreamLimit),
            503 if is_loading(text) => Some(Self::Loading),
            _ => None,
        }
    }
}

/// An upstream response body whose first bytes may have been buffered for inspection.
pub(in crate::server) struct PeekedBody {
    prefix: Option<Bytes>,
    /// `None` if the whole body is buffered.
    rest: Option<ResponseBody>,
    /// The error that followed the buffered bytes.
    error: Option<BoxError>,
}

impl PeekedBody {
    pub(super) fn whole(body: Bytes) -> Self {
        Self { prefix: Some(body), rest: None, error: None }
    }

    /// Returns whether the upstream has not finished this response yet, as far as is known.
    pub(in crate::server) fn is_open(&self) -> bool {
        self.rest.is_some()
    }
}

impl HttpBody for PeekedBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match (self.prefix.take(), &mut self.rest) {
            (Some(prefix), _) => Poll::Ready(Some(Ok(Frame::data(prefix)))),
            (None, Some(rest)) => Pin::new(rest).poll_frame(cx),
            (None, None) => Poll::Ready(self.error.take().map(Err)),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.prefix.is_none() && self.error.is_none() && self.rest.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.as_ref().map_or(SizeHint::with_exact(0), HttpBody::size_hint);
        let prefix = self.prefix.as_ref().map_or(0, |prefix| prefix.len() as u64);

        match rest.exact() {
            Some(rest) if self.error.is_none() => SizeHint::with_exact(prefix + rest),
            _ => SizeHint::new(),
        }
    }
}

/// Approximate maximum number of bytes of an error body that are inspected.
const MAX_INSPECTED: usize = 256 << 10;

/// Wraps a response without buffering any of its body.
pub(in crate::server) fn unread(response: Response<ResponseBody>) -> Response<PeekedBody> {
    response.map(|rest| PeekedBody { prefix: None, rest: Some(rest), error: None })
}

/// Buffers an error body, or the start of a long one. Returns the intact response and the buffered text.
pub(in crate::server) async fn read(
    response: Response<ResponseBody>,
    within: Duration,
) -> (Result<Response<PeekedBody>, Failure>, String) {
    let (response, text) = peek(response, within, |_| false).await;
    // A body that is still open below the size limit has timed out.
    if response.body().error.is_some() || (response.body().is_open() && text.len() < MAX_INSPECTED) {
        return (Err(Failure::Broken("the error response was cut short".into())), String::new());
    }

    (Ok(response), String::from_utf8_lossy(&text).into_owned())
}

/// Buffers a body until it ends, the time is over, or a chunk `is_enough`. Returns the intact response and those bytes.
pub(in crate::server) async fn peek(
    response: Response<ResponseBody>,
    within: Duration,
    mut is_enough: impl FnMut(&Bytes) -> bool,
) -> (Response<PeekedBody>, Bytes) {
    let (head, mut rest) = response.into_parts();
    let mut prefix = BytesMut::new();

    let has_more = async {
        while let Some(frame) = rest.frame().await {
            let chunk = frame?.into_data().unwrap_or_default();
            prefix.extend_from_slice(&chunk);
            if is_enough(&chunk) || prefix.len() >= MAX_INSPECTED {
                return Ok(true);
            }
        }
        Ok::<_, BoxError>(false)
    };
    let has_more = tokio::time::timeout(within, has_more).await.unwrap_or(Ok(true));

    let bytes = prefix.freeze();
    let rest = matches!(has_more, Ok(true)).then_some(rest);
    let prefix = Some(bytes.clone()).filter(|prefix| !prefix.is_empty());
    (Response::from_parts(head, PeekedBody { prefix, rest, error: has_more.err() }), bytes)
}
