//! Lifecycle of one downstream connection, from the handshake to shutdown.
//!
//! Invariant: every state in which the proxy waits for the caller has a timeout: before the first byte, within the
//! headers, between requests, and while the caller is not reading. A request in flight is aborted only in the last
//! case.

mod activity;
mod age;
mod body;
mod grace;
mod io;
mod service;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::Response;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulConnection;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub(in crate::server) use self::body::SlowSender;
pub(in crate::server) use self::service::Endpoints;

use self::activity::{InFlight, Pulse, Verdict};
use self::body::{Answering, Arriving};
use self::io::Watched;
use self::service::Answer;
use super::socket::Stream;
use super::tls::Tls;
use super::workers::{Thread, Threads};
use crate::config::Bounds;
use crate::config::envoy::ConnectionAge;
use crate::telemetry::Telemetry;

/// Interval and timeout of HTTP/2 keep-alive pings.
const ALIVE_EVERY: Duration = Duration::from_secs(30);
const ALIVE_WITHIN: Duration = Duration::from_secs(20);

/// How long a connection with no request in flight may stay open after its graceful shutdown begins.
const UNASKED: Duration = Duration::from_secs(2);

/// The smallest buffer that hyper accepts.
const LEAST_BUFFER: usize = 8 << 10;

/// Bytes buffered per HTTP/2 response when the caller is not reading.
const SEND_BUFFER: usize = 64 << 10;

/// Number of headers that hyper parses without allocating. With a higher limit it allocates 64 bytes per header on
/// every request, which costs time and fragments the heap around idle streams.
const LINES_ON_STACK: usize = 100;

/// Settings for the connections of one port.
#[derive(Clone, Debug)]
pub(in crate::server) struct Door {
    /// `None` for plain HTTP.
    pub(in crate::server) tls: Option<Arc<Tls>>,
    pub(in crate::server) bounds: Bounds,
    pub(in crate::server) telemetry: Arc<Telemetry>,
    pub(in crate::server) threads: Threads,
    pub(in crate::server) max_age: Option<ConnectionAge>,
}

impl Door {
    /// Returns settings without worker threads or a maximum connection age.
    pub(in crate::server) fn new(tls: Option<Arc<Tls>>, bounds: Bounds, telemetry: Arc<Telemetry>) -> Self {
        Self { tls, bounds, telemetry, threads: Threads::default(), max_age: None }
    }
}

/// Spawns a task that serves one connection until it closes.
pub(in crate::server) fn serve(
    connections: &mut JoinSet<()>,
    io: impl Stream,
    from: SocketAddr,
    endpoints: Endpoints,
    door: Arc<Door>,
    stop: watch::Receiver<bool>,
) {
    let thread = door.threads.least_busy();
    // Enter the worker's runtime, so that the socket is registered and the task is spawned there.
    let _there = thread.as_ref().map(|thread| thread.runtime.enter());
    let io = match if thread.is_some() { io.moved_here() } else { Ok(io) } {
        Ok(io) => io,
        Err(error) => return tracing::debug!(%from, %error, "failed to move the connection to a worker thread"),
    };
    // Separate task types for plain and TLS connections: a combined future would make every idle connection larger.
    match door.tls.clone() {
        None => connections.spawn(holding(thread.clone(), move || converse(io, from, endpoints, door, stop))),
        Some(tls) => connections.spawn(holding(thread.clone(), move || secured(io, from, endpoints, tls, door, stop))),
    };
}

/// Runs a connection while holding `_thread`, which counts it towards that thread's load. The future is created here
/// because passing it as an argument would store it twice.
async fn holding<F: Future<Output = ()>>(_thread: Option<Arc<Thread>>, connection: impl FnOnce() -> F) {
    connection().await;
}

async fn secured(
    io: impl Stream,
    from: SocketAddr,
    endpoints: Endpoints,
    tls: Arc<Tls>,
    door: Arc<Door>,
    mut stop: watch::Receiver<bool>,
) {
    let handshake = tokio::time::timeout(door.bounds.handshake, tls.accept(io));
    let accepted = tokio::select! {
        biased;
        () = stopped(&mut stop) => return,
        accepted = handshake => accepted,
    };
    match accepted {
        Ok(Ok(io)) => converse(io, from, endpoints, door, stop).await,
        Ok(Err(error)) => tracing::debug!(%from, %error, "TLS handshake failed"),
        Err(_) => tracing::debug!(%from, "TLS handshake timed out"),
    }
}

/// Serves HTTP/1 or HTTP/2 on a connection until it closes.
pub(in crate::server) async fn converse<I>(
    io: I,
    from: SocketAddr,
    endpoints: Endpoints,
    door: Arc<Door>,
    mut stop: watch::Receiver<bool>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let bounds = &door.bounds;
    let pulse = Arc::new(Pulse::new());
    let Some(io) = begun(io, &pulse, bounds.header, &mut stop).await else { return };
    let asked = pulse.clone();
    let whole = bounds.body;
    let pause = bounds.body_idle;
    let service = service_fn(move |request: Request<Incoming>| {
        let in_flight = InFlight::new(&asked);
        let answer = endpoints.answer(request.map(|body| Body::new(Arriving::new(body, whole, pause))), from);
        counted(answer, in_flight)
    });
    let io = TokioIo::new(io);
    // Errors are ignored: they only mean that the caller disconnected or did not send valid HTTP.
    if pulse.http2.load(Ordering::Relaxed) {
        let mut connection = Box::pin(http2(bounds).serve_connection(io, service));
        let _ = attend(connection.as_mut(), &pulse, &door, stop).await;
        return;
    }
    let connection = pin!(http1(bounds).serve_connection(io, service));
    if attend(connection, &pulse, &door, stop).await.is_err_and(|error| error.is_parse_too_large()) {
        door.telemetry.turned_away("headers");
    }
}

/// Wraps a response so that its request counts as in flight until the last byte of the body.
#[expect(
    clippy::manual_async_fn,
    reason = "the compiler cannot prove an `async fn` to be `Send` inside hyper's connection"
)]
fn counted(
    answer: Answer,
    in_flight: InFlight,
) -> impl Future<Output = Result<Response<Answering>, Infallible>> + Send {
    async { Ok(answer.await.map(|body| Answering::new(body, in_flight))) }
}

/// Reads ahead to detect the HTTP version and returns the connection, or `None` if the pod shuts down first.
async fn begun<I: AsyncRead + Unpin>(
    io: I,
    pulse: &Arc<Pulse>,
    within: Duration,
    stop: &mut watch::Receiver<bool>,
) -> Option<Watched<I>> {
    let mut io = Watched::new(io, pulse.clone());
    // Ignore a timeout here: the timeout checks close idle connections later.
    let begins = tokio::time::timeout(within, io.begins());
    tokio::select! {
        biased;
        () = stopped(stop) => return None,
        _ = begins => {}
    }
    if !io.came().is_empty() {
        pulse.heard(io.came());
    }
    Some(io)
}

/// Drives a connection until it closes, exceeds a timeout, or the pod shuts down.
///
/// The connection is passed by reference, because by value it would be stored in both this future and the calling one.
async fn attend<C: GracefulConnection>(
    mut connection: Pin<&mut C>,
    pulse: &Pulse,
    door: &Door,
    mut stop: watch::Receiver<bool>,
) -> Result<(), C::Error> {
    // When the graceful shutdown began.
    let mut ending: Option<Instant> = None;
    let deadline = door.max_age.and_then(age::deadline);
    loop {
        let again = match (age::limit(pulse.verdict(&door.bounds), deadline), ending) {
            (Verdict::Unread, _) => return Ok(()),
            (Verdict::Late, _) => {
                pulse.late.store(true, Ordering::Relaxed);
                let _ = tokio::time::timeout(UNASKED, connection).await;
                return Ok(());
            }
            (Verdict::Quiet, None) => {
                // Shut down gracefully (GOAWAY on HTTP/2), because a request may already be on its way.
                ending = Some(Instant::now());
                connection.as_mut().graceful_shutdown();
                UNASKED
            }
            (_, Some(since)) if since.elapsed() >= UNASKED && pulse.is_quiet_for(UNASKED) => return Ok(()),
            (_, Some(since)) => match door.max_age.and_then(|age| age.grace) {
                Some(grace) if since.elapsed() >= grace => return Ok(()),
                _ => UNASKED,
            },
            (Verdict::Wait(again), None) => again,
        };
        tokio::select! {
            biased;
            ended = connection.as_mut() => return ended,
            () = stopped(&mut stop), if ending.is_none() => {
                ending = Some(Instant::now());
                connection.as_mut().graceful_shutdown();
            }
            () = tokio::time::sleep(again) => {}
        }
    }
}

/// Resolves once `stop` is true.
pub(in crate::server) async fn stopped(stop: &mut watch::Receiver<bool>) {
    // An error means that the sender was dropped because the process is exiting.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Returns hyper's limit on header bytes. It is twice the configured limit, so that slightly oversized headers get an
/// error response instead of a closed connection.
fn head_bytes(bounds: &Bounds) -> usize {
    bounds.header_bytes.saturating_mul(2)
}

/// Returns hyper's limit on the header count: twice the configured limit, as in [`max_header_bytes`], as far as that
/// needs no allocation.
fn head_lines(bounds: &Bounds) -> usize {
    bounds.headers.saturating_mul(2).min(LINES_ON_STACK).max(bounds.headers)
}

fn http1(bounds: &Bounds) -> http1::Builder {
    let mut server = http1::Builder::new();
    // `Activity` enforces this timeout, because hyper's timer cannot distinguish an idle connection from slow headers.
    server.header_read_timeout(None);
    if head_lines(bounds) != LINES_ON_STACK {
        // Only set when needed: setting even the default value makes hyper copy 6 kB per request.
        server.max_headers(head_lines(bounds));
    }
    server.max_buf_size(head_bytes(bounds).max(LEAST_BUFFER));
    server
}

fn http2(bounds: &Bounds) -> http2::Builder<TokioExecutor> {
    let mut server = http2::Builder::new(TokioExecutor::new());
    server.timer(TokioTimer::new()).keep_alive_interval(ALIVE_EVERY).keep_alive_timeout(ALIVE_WITHIN);
    server.max_concurrent_streams(bounds.streams).max_send_buf_size(SEND_BUFFER);
    server.max_header_list_size(u32::try_from(head_bytes(bounds)).unwrap_or(u32::MAX));
    server
}
