//! Adapters from the TCP of turmoil, a network simulator, to the server's listener, stream and connector traits.
//!
//! Invariant: every byte, delay and loss comes from the simulated network. The adapters add none.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use quotum::server::listener::{Listener, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tower_service::Service;
use turmoil::net::{TcpListener, TcpStream};

use crate::canary::Canary;

/// The TCP port of every pod and upstream.
pub(super) const PORT: u16 = 80;

/// How long an upstream waits after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A TCP listener on a simulated host.
pub(super) struct Port(TcpListener);

impl Port {
    pub(super) async fn bind() -> io::Result<Self> {
        TcpListener::bind(("0.0.0.0", PORT)).await.map(Self)
    }
}

impl Listener for Port {
    type Stream = SimStream;

    async fn accept(&mut self) -> io::Result<(SimStream, SocketAddr)> {
        let (stream, from) = self.0.accept().await?;
        Ok((SimStream { stream, hides_text: false }, from))
    }
}

/// Lets axum serve the stub upstream on the same listener type.
impl axum::serve::Listener for Port {
    type Io = SimStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (SimStream, SocketAddr) {
        loop {
            match Listener::accept(self).await {
                Ok(accepted) => return accepted,
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// One end of a connection.
pub(super) struct SimStream {
    stream: TcpStream,
    /// Planted bug: turns SSE events with text into comments, so that the proxy does not count them.
    hides_text: bool,
}

impl Stream for SimStream {
    async fn first(&mut self) -> io::Result<Option<u8>> {
        let mut first = [0];
        let came = self.stream.peek(&mut first).await?;
        Ok((came > 0).then_some(first[0]))
    }
}

impl AsyncRead for SimStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if self.hides_text {
            let came = &mut buf.filled_mut()[before..];
            let (mut event, mut silenced) = (0, Vec::new());
            for at in 0..came.len() {
                if came[at..].starts_with(EVENT) {
                    event = at;
                } else if came[at..].starts_with(TEXT) {
                    silenced.push(event);
                }
            }
            // In SSE, a line that starts with a colon is a comment.
            silenced.into_iter().for_each(|at| came[at] = b':');
        }
        read
    }
}

/// The prefix of an SSE event, and a substring of the events that carry text.
const EVENT: &[u8] = b"data: {";
const TEXT: &[u8] = b"\"word ";

impl AsyncWrite for SimStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Connection for SimStream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// An HTTP connector for simulated TCP.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connector {
    pub(super) timeout: Duration,
    /// Extra time that connecting takes, as a slow DNS server would add.
    pub(super) delay: Duration,
    pub(super) canary: Option<Canary>,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<SimStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TokioIo<SimStream>>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let Self { timeout: within, delay, canary } = *self;
        Box::pin(async move {
            let host = to.host().ok_or(io::ErrorKind::InvalidInput)?;
            let addr = SocketAddr::new(host.parse().map_err(io::Error::other)?, to.port_u16().unwrap_or(PORT));
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            // On a real partitioned network a connection attempt times out. turmoil refuses it immediately instead.
            let stream = tokio::time::timeout(within, TcpStream::connect(addr)).await??;
            Ok(TokioIo::new(SimStream { stream, hides_text: canary == Some(Canary::StreamNotCounted) }))
        })
    }
}
