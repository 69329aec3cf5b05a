//! Socket wrapper that reports each read and write to the connection's [`Activity`], and detects the HTTP version.
//!
//! Invariant: all bytes pass through unchanged and in order, including those read ahead for detection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::activity::{Activity, HTTP2};
use super::grace::Grace;

/// The response sent when request headers time out. The path that would identify the caller's API is not known yet, so
/// it uses OpenAI's error format, which most callers understand.
const HEADER_TIMEOUT_RESPONSE: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\ncontent-type: application/json\r\ncontent-length: 139\r\n\
connection: close\r\n\r\n{\"error\":{\"message\":\"The request headers were not received in time.\",\
\"type\":\"invalid_request_error\",\"param\":null,\"code\":\"request_timeout\"}}";

/// A socket that reports its reads and writes to a [`Activity`].
pub(super) struct TrackedIo<I> {
    io: I,
    activity: Arc<Activity>,
    ahead: ReadAhead,
    /// Set if the caller half-closed the connection during a request. It may still read the response, as `nc` does.
    closed: Option<Grace>,
}

/// The first bytes of a connection, read ahead to detect the HTTP version and not yet passed to hyper.
#[derive(Default)]
struct ReadAhead {
    bytes: [u8; HTTP2.len()],
    len: usize,
}

impl<I> TrackedIo<I> {
    pub(super) fn new(io: I, activity: Arc<Activity>) -> Self {
        Self { io, activity, ahead: ReadAhead::default(), closed: None }
    }

    /// Returns the bytes that were read ahead.
    pub(super) fn read_ahead(&self) -> &[u8] {
        &self.ahead.bytes[..self.ahead.len]
    }
}

impl<I: AsyncRead + Unpin> TrackedIo<I> {
    /// Reads just enough bytes to distinguish HTTP/2 from HTTP/1, or until EOF.
    ///
    /// hyper can do this itself, but it keeps these bytes in a second buffer, which doubles the memory of every
    /// connection.
    pub(super) async fn detect_version(&mut self) -> io::Result<()> {
        let ReadAhead { bytes, len } = &mut self.ahead;
        while HTTP2.starts_with(&bytes[..*len]) && *len < HTTP2.len() {
            match self.io.read(&mut bytes[*len..]).await? {
                0 => break,
                count => *len += count,
            }
        }
        Ok(())
    }
}

impl ReadAhead {
    /// Moves as many bytes as fit into `buf`, and returns whether any were moved.
    fn pass(&mut self, buf: &mut ReadBuf<'_>) -> bool {
        let passed = self.len.min(buf.remaining());
        if passed == 0 {
            return false;
        }

        buf.put_slice(&self.bytes[..passed]);
        self.bytes.copy_within(passed.., 0);
        self.len -= passed;
        true
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncRead for TrackedIo<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.activity.header_timed_out.load(Ordering::Relaxed) {
            // No response is in flight, so this write cannot corrupt one.
            let _ = Pin::new(&mut this.io).poll_write(cx, HEADER_TIMEOUT_RESPONSE);
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }

        let before = buf.filled().len();
        if let Some(closed) = &mut this.closed {
            return closed.poll(cx).map(Ok);
        }

        let passed = this.ahead.pass(buf);
        match Pin::new(&mut this.io).poll_read(cx, buf) {
            Poll::Pending if passed => {}
            read => ready!(read)?,
        }

        let received = &buf.filled()[before..];
        // The caller has half-closed during a request. Delay the EOF, because it may still read the response.
        if received.is_empty() && buf.remaining() > 0 && !this.activity.is_idle() {
            return this.closed.insert(Grace::start()).poll(cx).map(Ok);
        }
        if !received.is_empty() && this.activity.is_idle() {
            this.activity.record_read(received);
        }
        Poll::Ready(Ok(()))
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for TrackedIo<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.activity.wrote(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bytes);
        self.activity.wrote(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
