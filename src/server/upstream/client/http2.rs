//! HTTP/2 upstream connections, implemented with the h2 crate, and their stream limits.
//!
//! hyper's wrapper around h2 queues requests beyond the server's stream limit, and does not report when the server has
//! announced that limit. Here a connection counts as open only once its limit is known.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::Bytes;
use axum::http::{Request, Response, Version, header};
use h2::client::{Builder, SendRequest};
use h2::{Ping, PingPong, RecvStream};
use http_body::{Body, Frame, SizeHint};
use tokio::time::Instant;

use super::connector::Io;
use super::payload::Payload;
use crate::server::upstream::error::{self, Failure};

/// Maximum streams per connection, even if the server allows more.
const MAX_STREAMS: u32 = 256;

/// Flow-control window per stream. The connection window is [`MAX_STREAMS`] times as large, so callers that do not read
/// cannot stall another caller's response. It is hyper's default, and the most that a stalled reader keeps in memory.
const STREAM_WINDOW: u32 = 2 << 20;

/// A connection takes no new streams after this many cancelled ones. Servers treat too many as an attack, and close it.
const MAX_CANCELLED: u32 = 100;

/// How long frames that were in transit for a cancelled stream are ignored.
const CANCEL_MEMORY: Duration = Duration::from_secs(30);

/// Maximum size of a response's headers.
const MAX_HEADER_BYTES: u32 = 64 << 10;

/// The server is pinged after three such intervals without a response's frame, and has one more to reply. Otherwise a
/// connection that died silently would hold its requests. Google closes connections that ping more often than every 30 s.
const PING_TICK: Duration = Duration::from_secs(20);
const QUIET_TICKS: u32 = 3;

/// Headers that HTTP/2 forbids (RFC 9113, 8.2.2). A deployment's configured headers may include them.
const CONNECTION_HEADERS: [&str; 5] = ["connection", "keep-alive", "proxy-connection", "te", "upgrade"];

/// An open connection. Dropping it closes the socket once its streams have ended.
pub(super) struct Connection {
    /// Every permit holds a reference, so the reference count gives the number of streams.
    sender: Arc<SendRequest<Bytes>>,
    activity: Arc<Activity>,
    /// When it reaches its maximum age.
    retires_at: Instant,
}

/// The state that a connection's streams share.
#[derive(Default)]
struct Activity {
    /// The number of `PING_TICK` intervals since a response's body last received a frame.
    quiet_ticks: AtomicU32,
    cancelled: AtomicU32,
    /// Set once the server has demanded HTTP/1.1. All connections of a pool share it.
    needs_http1: Arc<AtomicBool>,
}

impl Activity {
    /// Records whether an error demands HTTP/1.1, and returns it.
    fn note(&self, error: h2::Error) -> h2::Error {
        self.needs_http1.fetch_or(error.reason() == Some(h2::Reason::HTTP_1_1_REQUIRED), Ordering::Relaxed);
        error
    }
}

impl Connection {
    /// Does the handshake and waits for the server's settings.
    pub(super) async fn open(
        io: Box<dyn Io>,
        retires_at: Instant,
        needs_http1: Arc<AtomicBool>,
    ) -> Result<Self, BoxError> {
        let activity = Arc::new(Activity { needs_http1, ..Activity::default() });
        let handshake = Builder::new()
            .initial_max_send_streams(0)
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(STREAM_WINDOW * MAX_STREAMS)
            .max_header_list_size(MAX_HEADER_BYTES)
            .max_concurrent_reset_streams((MAX_STREAMS + MAX_CANCELLED) as usize)
            .reset_stream_duration(CANCEL_MEMORY)
            // h2 closes the connection at these two limits, which a caller reaches by cancelling or by not reading.
            .max_local_error_reset_streams(None)
            .data_frame_budget(usize::MAX / 2)
            .enable_push(false)
            .handshake(io);
        let (sender, mut connection) = handshake.await.map_err(cause)?;

        // The stream limit starts at 0, so a positive one shows that the server's settings have arrived.
        poll_fn(|cx| match Pin::new(&mut connection).poll(cx).map_err(|error| activity.note(error)) {
            Poll::Ready(ended) => Poll::Ready(Err(ended.map_or_else(cause, |()| "the connection was closed".into()))),
            Poll::Pending if sender.current_max_send_streams() > 0 => Poll::Ready(Ok(())),
            Poll::Pending => Poll::Pending,
        })
        .await?;

        let pings = connection.ping_pong().ok_or("HTTP/2 pings are unavailable")?;
        // Streams report the connection's error themselves.
        let watched = Arc::clone(&activity);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = connection => {}
                () = ping_until_silent(pings, &watched) => {}
            }
        });

        Ok(Self { sender: Arc::new(sender), activity, retires_at })
    }

    /// Returns how many streams it may carry now. The server can change that at any time.
    pub(super) fn capacity(&self) -> usize {
        self.sender.current_max_send_streams().min(MAX_STREAMS as usize)
    }

    /// Returns whether the connection accepts new streams: it is not too old, closed or going away.
    pub(super) fn is_usable(&self, now: Instant) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        now < self.retires_at
            && self.activity.cancelled.load(Ordering::Relaxed) < MAX_CANCELLED
            && !self.activity.needs_http1.load(Ordering::Relaxed)
            && matches!(SendRequest::clone(&self.sender).poll_ready(&mut cx), Poll::Ready(Ok(())))
    }

    /// Returns a permit if the connection is usable and below its stream limit.
    pub(super) fn permit(&self, now: Instant) -> Option<StreamPermit> {
        // One reference is the connection's own.
        let streams = Arc::strong_count(&self.sender) - 1;
        (streams < self.capacity() && self.is_usable(now)).then(|| self.slot_unchecked())
    }

    /// Returns a permit without checking the stream limit.
    pub(super) fn slot_unchecked(&self) -> StreamPermit {
        StreamPermit { sender: Arc::clone(&self.sender), activity: Arc::clone(&self.activity), is_open: false }
    }
}

/// Resolves when a ping gets no reply in time.
async fn ping_until_silent(mut pings: PingPong, activity: &Activity) {
    loop {
        tokio::time::sleep(PING_TICK).await;

        let quiet = activity.quiet_ticks.fetch_add(1, Ordering::Relaxed);
        if quiet > 0
            && quiet.is_multiple_of(QUIET_TICKS)
            && !matches!(tokio::time::timeout(PING_TICK, pings.ping(Ping::opaque())).await, Ok(Ok(_)))
        {
            return;
        }
    }
}

/// A reservation for one stream on a connection.
pub(in crate::server) struct StreamPermit {
    sender: Arc<SendRequest<Bytes>>,
    activity: Arc<Activity>,
    /// Whether dropping it cancels a stream.
    is_open: bool,
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.activity.cancelled.fetch_add(self.is_open.into(), Ordering::Relaxed);
    }
}

impl StreamPermit {
    pub(super) async fn send(mut self, request: Request<Payload>) -> Result<Response<ResponseBody>, Failure> {
        let (mut head, mut body) = request.into_parts();
        head.version = Version::HTTP_2;
        for name in CONNECTION_HEADERS {
            head.headers.remove(name);
        }

        let opened = SendRequest::clone(&self.sender).send_request(Request::from_parts(head, ()), body.remaining == 0);
        // Nothing was written: the connection has closed since the permit was taken.
        let (response, mut upload) = opened.map_err(|error| self.activity.note(error)).or(Err(Failure::Unprocessed))?;
        self.is_open = true;

        while let Some(chunk) = body.next() {
            // h2 keeps the bytes without a copy, and writes them as flow control allows. The response reports errors.
            let _ = upload.send_data(chunk, body.remaining == 0);
        }

        let response = response.await.map_err(|error| self.activity.note(error));
        let response = response.map_err(|error| {
            if error::is_unprocessed(&error) {
                Failure::Unprocessed
            } else {
                Failure::Broken(error::of(&*cause(error)))
            }
        })?;

        let length = response.headers().get(header::CONTENT_LENGTH);
        let remaining = length.and_then(|length| length.to_str().ok()?.parse().ok());
        Ok(response.map(|stream| ResponseBody { stream, remaining, permit: self }))
    }
}

/// Unwraps an I/O error, which h2 does not expose as a source.
fn cause(error: h2::Error) -> BoxError {
    if !error.is_io() {
        return error.into();
    }
    error.into_io().map_or_else(|| "I/O error".into(), Into::into)
}

/// The body of a response. It holds its stream's permit, and drops trailers.
pub(crate) struct ResponseBody {
    stream: RecvStream,
    /// How many bytes are still to come, if the response has a length. h2 enforces it.
    remaining: Option<u64>,
    permit: StreamPermit,
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.permit.is_open = !self.stream.is_end_stream();
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Some(chunk) = ready!(self.stream.poll_data(cx)) else { return Poll::Ready(None) };
        self.permit.activity.quiet_ticks.store(0, Ordering::Relaxed);
        let chunk = chunk.map_err(cause)?;

        // This fails only if the stream is gone, and the next poll reports that.
        let _ = self.stream.flow_control().release_capacity(chunk.len());
        self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(chunk.len() as u64));

        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.is_end_stream() {
            SizeHint::with_exact(0)
        } else {
            self.remaining.map_or_else(SizeHint::new, SizeHint::with_exact)
        }
    }
}
