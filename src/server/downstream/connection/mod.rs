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
mod leaving;
mod service;

use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, Response, header};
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
pub(in crate::server) use self::leaving::Leaving;
pub(in crate::server) use self::service::Endpoints;

use self::activity::{Activity, InFlight, Verdict};
use self::body::{TimedRequestBody, TrackedResponseBody};
use self::io::TrackedIo;
use self::service::ResponseFuture;
use super::socket::Stream;
use super::tls::Tls;
use super::workers::{Thread, Threads};
use crate::config::Bounds;
use crate::config::model::envoy::ConnectionAge;
use crate::telemetry::Telemetry;

/// Interval and timeout of HTTP/2 keep-alive pings.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a connection with no request in flight may stay open after its graceful shutdown begins.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// The smallest buffer that hyper accepts.
const MIN_BUFFER: usize = 8 << 10;

/// Bytes buffered per HTTP/2 response when the caller is not reading.
const SEND_BUFFER: usize = 64 << 10;

/// Number of headers that hyper parses without allocating. With a higher limit it allocates 64 bytes per header on
/// every request, which costs time and fragments the heap around idle streams.
const HEADERS_ON_STACK: usize = 100;

/// Settings for the connections of one port.
#[derive(Clone, Debug)]
pub(in crate::server) struct ListenerConfig {
    /// `None` for plain HTTP.
    pub(in crate::server) tls: Option<Arc<Tls>>,
    pub(in crate::server) bounds: Bounds,
    pub(in crate::server) telemetry: Arc<Telemetry>,
    pub(in crate::server) threads: Threads,
    pub(in crate::server) max_age: Option<ConnectionAge>,
    pub(in crate::server) leaving: Leaving,
}

impl ListenerConfig {
    /// Returns settings without worker threads or a maximum connection age.
    pub(in crate::server) fn new(tls: Option<Arc<Tls>>, bounds: Bounds, telemetry: Arc<Telemetry>) -> Self {
        Self { tls, bounds, telemetry, threads: Threads::default(), max_age: None, leaving: Leaving::default() }
    }
}

/// Spawns a task that serves one connection until it closes.
pub(in crate::server) fn serve(
    connections: &mut JoinSet<()>,
    io: impl Stream,
    from: SocketAddr,
    endpoints: Endpoints,
    config: Arc<ListenerConfig>,
    stop: watch::Receiver<bool>,
) {
    let thread = config.threads.least_busy();
    // Enter the worker's runtime, so that the socket is registered and the task is spawned there.
    let _runtime_guard = thread.as_ref().map(|thread| thread.runtime.enter());
    let moved = if thread.is_some() { io.moved_here() } else { Ok(io) };
    let io = match moved {
        Ok(io) => io,
        Err(error) => return tracing::debug!(%from, %error, "failed to move the connection to a worker thread"),
    };

    // Separate task types for plain and TLS connections: a combined future would make every idle connection larger.
    match config.tls.clone() {
        None => connections.spawn(run_on_thread(thread.clone(), move || serve_http(io, from, endpoints, config, stop))),
        Some(tls) => {
            connections.spawn(run_on_thread(thread.clone(), move || serve_tls(io, from, endpoints, tls, config, stop)))
        }
    };
}

/// Runs a connection while holding `_thread`, which counts it towards that thread's load. The future is created here
/// because passing it as an argument would store it twice.
async fn run_on_thread<F: Future<Output = ()>>(_thread: Option<Arc<Thread>>, connection: impl FnOnce() -> F) {
    connection().await;
}

async fn serve_tls(
    io: impl Stream,
    from: SocketAddr,
    endpoints: Endpoints,
    tls: Arc<Tls>,
    config: Arc<ListenerConfig>,
    mut stop: watch::Receiver<bool>,
) {
    let handshake = tokio::time::timeout(config.bounds.handshake, tls.accept(io));
    let accepted = tokio::select! {
        biased;
        () = stopped(&mut stop) => return,
        accepted = handshake => accepted,
    };

    match accepted {
        Ok(Ok(io)) => serve_http(io, from, endpoints, config, stop).await,
        Ok(Err(error)) => tracing::debug!(%from, %error, "TLS handshake failed"),
        Err(_) => tracing::debug!(%from, "TLS handshake timed out"),
    }
}

/// Serves HTTP/1 or HTTP/2 on a connection until it closes.
pub(in crate::server) async fn serve_http<I>(
    io: I,
    from: SocketAddr,
    endpoints: Endpoints,
    config: Arc<ListenerConfig>,
    mut stop: watch::Receiver<bool>,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let bounds = &config.bounds;
    let activity = Arc::new(Activity::new(config.leaving.clone()));
    let Some(io) = detect_version(io, &activity, bounds.header, &mut stop).await else { return };

    let service_activity = activity.clone();
    let total_timeout = bounds.body;
    let idle_timeout = bounds.body_idle;
    let service = service_fn(move |request: Request<Incoming>| {
        let in_flight = InFlight::new(&service_activity);
        let request = request.map(|body| Body::new(TimedRequestBody::new(body, total_timeout, idle_timeout)));
        let response = endpoints.call(request, from);
        track_in_flight(response, in_flight)
    });
    let io = TokioIo::new(io);

    // Errors are ignored: they only mean that the caller disconnected or did not send valid HTTP.
    if activity.http2.load(Ordering::Relaxed) {
        let mut connection = Box::pin(http2(bounds).serve_connection(io, service));
        let goaway_due = Box::pin(config.leaving.goaway_due());
        let _ = drive(connection.as_mut(), &activity, &config, stop, goaway_due).await;
        return;
    }

    let connection = pin!(http1(bounds).serve_connection(io, service));
    if drive(connection, &activity, &config, stop, pending()).await.is_err_and(|error| error.is_parse_too_large()) {
        config.telemetry.turned_away("headers");
    }
}

/// Wraps a response so that its request counts as in flight until the last byte of the body. During a shutdown, the
/// response also closes its HTTP/1 connection.
#[expect(
    clippy::manual_async_fn,
    reason = "the compiler cannot prove an `async fn` to be `Send` inside hyper's connection"
)]
fn track_in_flight(
    response: ResponseFuture,
    in_flight: InFlight,
) -> impl Future<Output = Result<Response<TrackedResponseBody>, Infallible>> + Send {
    async {
        let mut response = response.await;
        if in_flight.closes_connection() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        Ok(response.map(|body| TrackedResponseBody::new(body, in_flight)))
    }
}

/// Reads ahead to detect the HTTP version and returns the connection, or `None` if the pod shuts down first.
async fn detect_version<I: AsyncRead + Unpin>(
    io: I,
    activity: &Arc<Activity>,
    within: Duration,
    stop: &mut watch::Receiver<bool>,
) -> Option<TrackedIo<I>> {
    let mut io = TrackedIo::new(io, activity.clone());
    // Ignore a timeout here: the timeout checks close idle connections later.
    let begins = tokio::time::timeout(within, io.detect_version());
    tokio::select! {
        biased;
        () = stopped(stop) => return None,
        _ = begins => {}
    }

    if !io.read_ahead().is_empty() {
        activity.record_read(io.read_ahead());
    }
    Some(io)
}

/// Drives a connection until it closes, exceeds a timeout, or the pod shuts down.
///
/// The connection is passed by reference, because by value it would be stored in both this future and the calling one.
async fn drive<C: GracefulConnection>(
    mut connection: Pin<&mut C>,
    activity: &Activity,
    config: &ListenerConfig,
    mut stop: watch::Receiver<bool>,
    mut goaway_due: impl Future<Output = ()> + Unpin,
) -> Result<(), C::Error> {
    // When the graceful shutdown began.
    let mut ending: Option<Instant> = None;
    let deadline = config.max_age.and_then(age::deadline);

    loop {
        // `again` is the time until the timeouts are next checked.
        let again = match (age::limit(activity.verdict(&config.bounds), deadline), ending) {
            (Verdict::WriteTimeout, _) => return Ok(()),
            (Verdict::HeaderTimeout, _) => {
                activity.header_timed_out.store(true, Ordering::Relaxed);
                let _ = tokio::time::timeout(SHUTDOWN_GRACE, connection).await;
                return Ok(());
            }
            (Verdict::Idle, None) => {
                // Shut down gracefully (GOAWAY on HTTP/2), because a request may already be on its way.
                ending = Some(Instant::now());
                connection.as_mut().graceful_shutdown();
                SHUTDOWN_GRACE
            }
            (_, Some(since)) if since.elapsed() >= SHUTDOWN_GRACE && activity.is_quiet_for(SHUTDOWN_GRACE) => {
                return Ok(());
            }
            (_, Some(since)) => match config.max_age.and_then(|age| age.grace) {
                Some(grace) if since.elapsed() >= grace => return Ok(()),
                _ => SHUTDOWN_GRACE,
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
            () = &mut goaway_due, if ending.is_none() => {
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
fn max_header_bytes(bounds: &Bounds) -> usize {
    bounds.header_bytes.saturating_mul(2)
}

/// Returns hyper's limit on the header count: twice the configured limit, as in [`max_header_bytes`], as far as that
/// needs no allocation.
fn max_header_count(bounds: &Bounds) -> usize {
    bounds.headers.saturating_mul(2).min(HEADERS_ON_STACK).max(bounds.headers)
}

fn http1(bounds: &Bounds) -> http1::Builder {
    let mut server = http1::Builder::new();
    // `Activity` enforces this timeout, because hyper's timer cannot distinguish an idle connection from slow headers.
    server.header_read_timeout(None);
    if max_header_count(bounds) != HEADERS_ON_STACK {
        // Only set when needed: setting even the default value makes hyper copy 6 kB per request.
        server.max_headers(max_header_count(bounds));
    }
    server.max_buf_size(max_header_bytes(bounds).max(MIN_BUFFER));
    server
}

fn http2(bounds: &Bounds) -> http2::Builder<TokioExecutor> {
    let mut server = http2::Builder::new(TokioExecutor::new());
    server.timer(TokioTimer::new()).keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_TIMEOUT);
    server.max_concurrent_streams(bounds.streams).max_send_buf_size(SEND_BUFFER);
    server.max_header_list_size(u32::try_from(max_header_bytes(bounds)).unwrap_or(u32::MAX));
    server
}
