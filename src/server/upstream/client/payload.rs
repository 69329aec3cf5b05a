//! Body of a request to an upstream: slices that are sent in order without being joined.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Bytes;
use http_body::{Body, Frame, SizeHint};

/// Maximum chunk size. hyper copies each chunk if the connection does not support vectored writes.
const MAX_CHUNK: usize = 256 << 10;

/// The unsent part of a request body. Iterating over it yields the chunks.
#[derive(Clone, Debug)]
pub(in crate::server) struct Payload {
    pieces: VecDeque<Bytes>,
    /// Total length of the remaining slices, in bytes.
    pub(super) remaining: usize,
}

impl From<Vec<Bytes>> for Payload {
    fn from(mut pieces: Vec<Bytes>) -> Self {
        pieces.retain(|piece| !piece.is_empty());
        Self { remaining: pieces.iter().map(Bytes::len).sum(), pieces: pieces.into() }
    }
}

impl Iterator for Payload {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let first = self.pieces.front_mut()?;
        let chunk = if first.len() > MAX_CHUNK { first.split_to(MAX_CHUNK) } else { self.pieces.pop_front()? };
        self.remaining -= chunk.len();
        Some(chunk)
    }
}

impl Body for Payload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.next().map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining as u64)
    }
}
