//! The bytes of a caller's connection, from a port of this machine or of a simulated one.
//!
//! Must not know what is spoken on it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Waker};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// A caller's connection, on which nothing was spoken yet.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    /// Returns the first byte that comes without taking it from the stream; `None` at the end.
    fn first(&mut self) -> impl Future<Output = io::Result<Option<u8>>> + Send;

    /// Returns the connection as one of the runtime that was entered.
    ///
    /// # Errors
    /// If that runtime cannot watch it.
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
        let came = self.peek(&mut first).await?;
        Ok((came > 0).then_some(first[0]))
    }

    fn moved_here(self) -> io::Result<Self> {
        Self::from_std(self.into_std()?)
    }
}

/// Writes what can be written without waiting.
pub(in crate::server) fn say_at_once(io: &mut impl Stream, words: &[u8]) {
    let _ = Pin::new(io).poll_write(&mut Context::from_waker(Waker::noop()), words);
}
