//! Why an upstream has refused a request, where its status does not say so.
//!
//! Knows the words of providers' refusals. Must not know what is done about them. The invariant it keeps: a refusal that was
//! read can still be passed on, byte for byte.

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

/// What OpenAI and Azure say of a response, an item, a file or encrypted reasoning of another account.
const OF_ANOTHER_ACCOUNT: [&str; 5] = [
    "previous_response_not_found",
    "invalid_encrypted_content",
    "Item with id",
    "Conversation with id",
    "] were not found",
];

/// The cause of a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Why {
    /// The upstream may not know `stream_options`.
    StreamOptions,
    /// The request names what another account keeps.
    KeptElsewhere,
    /// The request is larger than the upstream's rate limit, which Groq says with 413.
    OverItsLimit,
}

impl Why {
    /// Returns whether a refusal with this status is worth reading.
    pub(in crate::server) fn may_be_told(status: StatusCode) -> bool {
        matches!(status.as_u16(), 400 | 404 | 413 | 422)
    }

    /// Returns what the text of a refusal says. `path`: the request's, below the base.
    pub(in crate::server) fn of(status: StatusCode, text: &str, path: &str, call: &Call) -> Option<Self> {
        let says = |words: &[&str]| words.iter().any(|word| text.contains(word));
        let continues = || call.has("previous_response_id") || call.has("conversation");
        // Elsewhere the field is the caller's mistake, which tells nothing about the upstream.
        let needs_options = || path.ends_with("/completions") && call.streams() && call.asks_only_for_usage();
        match status.as_u16() {
            400 | 404 if path.starts_with("/responses") && says(&OF_ANOTHER_ACCOUNT) => Some(Self::KeptElsewhere),
            404 if continues() => Some(Self::KeptElsewhere),
            400 | 422 if says(&["stream_options", "include_usage"]) && needs_options() => Some(Self::StreamOptions),
            413 if says(&["rate_limit_exceeded"]) => Some(Self::OverItsLimit),
            _ => None,
        }
    }
}

/// The body of an upstream's answer. Its beginning was read if the proxy had to look into it.
pub(in crate::server) struct Seen {
    begun: Option<Bytes>,
    rest: ResponseBody,
}

impl HttpBody for Seen {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match self.begun.take() {
            Some(begun) => Poll::Ready(Some(Ok(Frame::data(begun)))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.begun.is_none() && self.rest.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.size_hint();
        let begun = self.begun.as_ref().map_or(0, |begun| begun.len() as u64);
        rest.exact().map_or_else(SizeHint::new, |rest| SizeHint::with_exact(begun + rest))
    }
}

/// About how many bytes of a refusal are looked at.
const MAX_REFUSAL: usize = 256 << 10;

/// Returns an answer of which nothing was read.
pub(in crate::server) fn unread(answer: Response<ResponseBody>) -> Response<Seen> {
    answer.map(|rest| Seen { begun: None, rest })
}

/// Reads a refusal, or the beginning of a long one. Returns it with its text.
pub(in crate::server) async fn read(
    answer: Response<ResponseBody>,
    within: Duration,
) -> (Result<Response<Seen>, Failure>, String) {
    let (head, mut rest) = answer.into_parts();
    let mut begun = BytesMut::new();
    let reading = async {
        while begun.len() < MAX_REFUSAL
            && let Some(frame) = rest.frame().await
        {
            begun.extend_from_slice(&frame?.into_data().unwrap_or_default());
        }
        Ok::<_, BoxError>(())
    };
    match tokio::time::timeout(within, reading).await {
        Ok(Ok(())) => {
            let text = String::from_utf8_lossy(&begun).into_owned();
            let begun = Some(begun.freeze()).filter(|begun| !begun.is_empty());
            (Ok(Response::from_parts(head, Seen { begun, rest })), text)
        }
        _ => (Err(Failure::Broken("its refusal broke off".into())), String::new()),
    }
}
