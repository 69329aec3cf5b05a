//! In-memory connections and the clock of a run in which all hosts share one runtime with paused time.
//!
//! Connections have no latency, so a request reaches the upstream in the millisecond in which a pod sends it.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame};
use quotum::server::listener::{Listener, Stream};
use quotum::{Clock, Timestamp};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The port of the first upstream. The others use consecutive ports.
pub(in crate::fleet) const FIRST_PORT: u16 = 8_000;

/// The bytes that a connection buffers in each direction. It is small, so that a slow reader blocks its writer.
pub(in crate::fleet) const BUFFER: usize = 4 << 10;

/// The virtual time of a run.
#[derive(Clone, Copy, Debug)]
pub(in crate::fleet) struct Time {
    pub(in crate::fleet) start: Instant,
    pub(in crate::fleet) start_unix_ms: u64,
}

impl Time {
    /// Returns the milliseconds since the start.
    pub(in crate::fleet) fn ms(self) -> u64 {
        self.start.elapsed().as_millis() as u64
    }

    pub(in crate::fleet) async fn until(self, ms: u64) {
        tokio::time::sleep_until(self.start + Duration::from_millis(ms)).await;
    }
}

impl Clock for Time {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.start_unix_ms + self.ms())
    }
}

pub(in crate::fleet) async fn pause(ms: u64) {
    if ms > 0 {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

/// The channel through which a client connects to a pod. It carries the pod's end of the connection and the client's
/// address.
pub(in crate::fleet) type Address = mpsc::UnboundedSender<(DuplexStream, SocketAddr)>;

/// A pod's listener, which receives in-memory connections from clients.
pub(in crate::fleet) struct Port(pub(in crate::fleet) mpsc::UnboundedReceiver<(DuplexStream, SocketAddr)>);

impl Listener for Port {
    type Stream = Accepted;

    async fn accept(&mut self) -> io::Result<(Accepted, SocketAddr)> {
        let Some((stream, from)) = self.0.recv().await else { return std::future::pending().await };
        Ok((Accepted { stream, peeked: None }, from))
    }
}

/// A pod's end of a client's connection.
pub(in crate::fleet) struct Accepted {
    stream: DuplexStream,
    peeked: Option<u8>,
}

impl Stream for Accepted {
    async fn first(&mut self) -> io::Result<Option<u8>> {
        if self.peeked.is_none() {
            self.peeked = self.stream.read_u8().await.ok();
        }
        Ok(self.peeked)
    }
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.peeked.take() {
            Some(byte) => {
                buf.put_slice(&[byte]);
                Poll::Ready(Ok(()))
            }
            None => Pin::new(&mut self.stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for Accepted {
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

/// A body whose chunks come from a channel.
pub(in crate::fleet) struct Chunks(pub(in crate::fleet) mpsc::Receiver<Bytes>);

impl Body for Chunks {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.0.poll_recv(cx).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    }
}
