//! Abstraction over a caller's byte stream: a TCP socket or a simulated one.

use std::io;
use std::pin::Pin;
use std::task::{Context, Waker};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// A newly accepted connection, before any TLS or HTTP.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Peeks at the first byte without consuming it. Returns `None` at EOF.
    fn first(&mut self) -> impl Future<Output = io::Result<Option<u8>>> + Send;

    /// Registers the connection with the current tokio runtime.
    ///
    /// # Errors
    /// If the runtime cannot register it.
    fn moved_here(self) -> io::Result<Self>
    where
        Self: Sized,
    {
        Ok(self)
    }
}

impl Stream for TcpStream {
    async fn first(&mut self) -> io::Result<Option<u8>> {
        let mut first = [0];
        let count = self.peek(&mut first).await?;
        Ok((count > 0).then_some(first[0]))
    }

    fn moved_here(self) -> io::Result<Self> {
        Self::from_std(self.into_std()?)
    }
}

/// Best-effort write: sends as much as is possible without blocking.
pub(in crate::server) fn try_write(io: &mut impl Stream, bytes: &[u8]) {
    let _ = Pin::new(io).poll_write(&mut Context::from_waker(Waker::noop()), bytes);
}
