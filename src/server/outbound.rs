//! One connection of plain HTTP/1 to an upstream, read and written by the task of the request that uses it.
//!
//! Knows when bytes are written and read. Must not know what they mean. The invariant it keeps: a connection takes another
//! request only if the last one was written whole, and its answer was read whole with nothing behind it (docs/decisions/0044).

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use axum::BoxError;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Response};
use bytes::{Buf, Bytes};
use hyper::rt::{Read, ReadBuf, Write};

use super::http1::{self, Reader};

/// So many bytes are read at once. A body of at most so many is copied behind its head, which spares a write.
const PIECE: usize = 16 << 10;

/// The bytes of a connection, on a real network or a simulated one.
pub(super) trait Socket: Read + Write + Unpin + Send {}

impl<S: Read + Write + Unpin + Send> Socket for S {}

/// See the [file's docs](self). While it waits it holds no buffer.
pub(super) struct Outbound {
    socket: Box<dyn Socket>,
    /// The rest of the request. An upstream may answer before it has read all of it.
    unsent: [Bytes; 2],
    /// Whether some of the request will never be written.
    is_cut: bool,
    /// What was read and not yet understood.
    came: Bytes,
}

impl Outbound {
    pub(super) fn new(socket: impl Socket + 'static) -> Box<Self> {
        Box::new(Self { socket: Box::new(socket), unsent: Default::default(), is_cut: false, came: Bytes::new() })
    }

    /// Writes a request, and returns the head of its answer.
    pub(super) async fn ask(
        &mut self,
        head: &mut Parts,
        host: &HeaderValue,
        body: Bytes,
    ) -> Result<Response<Reader>, BoxError> {
        let length = body.len();
        let (joined, apart) = if length <= PIECE { (body, Bytes::new()) } else { (Bytes::new(), body) };
        let mut text = http1::request(head, host, length, joined.len());
        text.extend_from_slice(&joined);
        self.unsent = [text.into(), apart];
        loop {
            if !poll_fn(|cx| self.poll_more(cx)).await? {
                return Err(closed_early());
            }
            if let Some(answer) = http1::answer(&mut self.came, head)? {
                return Ok(answer);
            }
        }
    }

    /// Returns the bytes of the answer's body that were read already.
    pub(super) fn begun(&mut self, reader: &mut Reader) -> Result<Bytes, BoxError> {
        let piece = reader.read(&mut self.came)?;
        if self.came.is_empty() {
            // Or it would hold on to its memory.
            self.came = Bytes::new();
        }
        Ok(piece)
    }

    /// Returns the next bytes of the answer's body, which are none at its end.
    pub(super) fn poll_body(&mut self, cx: &mut Context<'_>, reader: &mut Reader) -> Poll<Result<Bytes, BoxError>> {
        loop {
            let piece = self.begun(reader)?;
            if !piece.is_empty() || reader.left() == Some(0) {
                return Poll::Ready(Ok(piece));
            }
            if !ready!(self.poll_more(cx))? && !reader.closed() {
                return Poll::Ready(Err(closed_early()));
            }
        }
    }

    /// Returns whether nothing is left of the last request and its answer.
    pub(super) fn is_clear(&self) -> bool {
        !self.is_cut && self.unsent.iter().all(Bytes::is_empty) && self.came.is_empty()
    }

    /// Returns whether the upstream has neither closed the connection nor said anything since its last answer.
    pub(super) fn rests(&mut self) -> bool {
        let mut byte = [MaybeUninit::uninit()];
        let read = poll_fn(|cx| Pin::new(&mut self.socket).poll_read(cx, ReadBuf::uninit(&mut byte).unfilled()));
        // tokio's budget could hide what has come.
        pin!(tokio::task::unconstrained(read)).poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    /// Writes what can be written, and reads. Returns `false` if the upstream has closed the connection.
    fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while let Some(piece) = self.unsent.iter_mut().find(|piece| !piece.is_empty()) {
            match Pin::new(&mut self.socket).poll_write(cx, piece) {
                Poll::Ready(Ok(all)) if all == piece.len() => *piece = Bytes::new(),
                Poll::Ready(Ok(some @ 1..)) => piece.advance(some),
                // The upstream may have said why before it closed the connection.
                Poll::Ready(_) => (self.unsent, self.is_cut) = (Default::default(), true),
                Poll::Pending => break,
            }
        }
        let mut room = [MaybeUninit::uninit(); PIECE];
        let mut room = ReadBuf::uninit(&mut room);
        ready!(Pin::new(&mut self.socket).poll_read(cx, room.unfilled()))?;
        self.came = [&self.came[..], room.filled()].concat().into();
        Poll::Ready(Ok(!room.filled().is_empty()))
    }
}

fn closed_early() -> BoxError {
    io::Error::from(ErrorKind::UnexpectedEof).into()
}
