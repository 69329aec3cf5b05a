//! One caller's connection, from its handshake to its end.
//!
//! Knows whether the caller has sent nothing yet, is in the middle of a head, has requests in flight, is between two
//! requests, or does not read. Must not know what is asked or answered. The invariant it keeps: each of these states
//! has a time limit, but a request in flight is ended only if its answer is not read.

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

/// How often an HTTP/2 caller is asked whether it is still there, and how long it may take
/// to say so.
const ALIVE_EVERY: Duration = Duration::from_secs(30);
const ALIVE_WITHIN: Duration = Duration::from_secs(20);

/// How long a connection may still stay after it was told to end, if no request is in flight.
const UNASKED: Duration = Duration::from_secs(2);

/// The smallest buffer that hyper accepts.
const LEAST_BUFFER: usize = 8 << 10;

/// How many bytes of one HTTP/2 response wait for a caller that does not read.
const SEND_BUFFER: usize = 64 << 10;

/// How many headers hyper reads without an allocation. For more headers it takes 64 bytes each from the heap, with
/// every request: that takes time, and leaves gaps in the heap that idle streams then fill.
const LINES_ON_STACK: usize = 100;

/// How connections to a port are treated.
#[derive(Clone, Debug)]
pub(in crate::server) struct Door {
    /// `None`: plain HTTP.
    pub(in crate::server) tls: Option<Arc<Tls>>,
    pub(in crate::server) bounds: Bounds,
    pub(in crate::server) telemetry: Arc<Telemetry>,
    pub(in crate::server) threads: Threads,
    pub(in crate::server) max_age: Option<ConnectionAge>,
}

impl Door {
    /// Returns a door without threads.
    pub(in crate::server) fn new(tls: Option<Arc<Tls>>, bounds: Bounds, telemetry: Arc<Telemetry>) -> Self {
        Self { tls, bounds, telemetry, threads: Threads::default(), max_age: None }
    }
}

/// Serves one connection to its end, in a task of its own.
pub(in crate::server) fn serve(
    connections: &mut JoinSet<()>,
    io: impl Stream,
    from: SocketAddr,
    endpoints: Endpoints,
    door: Arc<Door>,
    stop: watch::Receiver<bool>,
) {
    let thread = door.threads.least_busy();
    // The socket and the task are the thread's from here on.
    let _there = thread.as_ref().map(|thread| thread.runtime.enter());
    let io = match if thread.is_some() { io.moved_here() } else { Ok(io) } {
        Ok(io) => io,
        Err(error) => return tracing::debug!(%from, %error, "no thread could take the connection"),
    };
    // Two kinds of tasks instead of one that can be either: it would need the memory of both, in every idle connection.
    match door.tls.clone() {
        None => connections.spawn(holding(thread.clone(), move || converse(io, from, endpoints, door, stop))),
        Some(tls) => connections.spawn(holding(thread.clone(), move || secured(io, from, endpoints, tls, door, stop))),
    };
}

/// Runs a connection, which counts as the thread's meanwhile. Its future is made here: moved in, it would be stored twice.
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
        Ok(Err(error)) => tracing::debug!(%from, %error, "no TLS"),
        Err(_) => tracing::debug!(%from, "no TLS in time"),
    }
}

/// Speaks HTTP until the connection ends.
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
    // Errors are ignored: they only say that the caller hung up or does not speak HTTP.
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

/// Returns an answer whose request is in flight until its last byte.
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

/// Returns the connection once HTTP/2 can be told from HTTP/1; `None` if the pod ends first.
async fn begun<I: AsyncRead + Unpin>(
    io: I,
    pulse: &Arc<Pulse>,
    within: Duration,
    stop: &mut watch::Receiver<bool>,
) -> Option<Watched<I>> {
    let mut io = Watched::new(io, pulse.clone());
    // A timeout here is no error: `Verdict` closes idle connections.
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

/// Runs a connection until it ends by itself, breaks one of its time limits, or the pod ends.
///
/// Takes the connection by reference: moved in, it would be stored twice, in this future and in the one that calls it.
async fn attend<C: GracefulConnection>(
    mut connection: Pin<&mut C>,
    pulse: &Pulse,
    door: &Door,
    mut stop: watch::Receiver<bool>,
) -> Result<(), C::Error> {
    // When the connection was told to end.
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
                // HTTP/2 tells the caller first, because a request may be on its way.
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
    // An error means that the sender is gone, because the process ends.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Returns how many bytes of a head hyper reads: twice as many as are allowed, so that a head that is a little too
/// large is refused with a message and not by closing the connection.
fn head_bytes(bounds: &Bounds) -> usize {
    bounds.header_bytes.saturating_mul(2)
}

/// Returns how many headers hyper reads: twice as many as are allowed, as in [`head_bytes`], if that needs no
/// allocation.
fn head_lines(bounds: &Bounds) -> usize {
    bounds.headers.saturating_mul(2).min(LINES_ON_STACK).max(bounds.headers)
}

fn http1(bounds: &Bounds) -> http1::Builder {
    let mut server = http1::Builder::new();
    // `Pulse` does this in the place of hyper's timer, which cannot tell an idle connection from a slow head.
    server.header_read_timeout(None);
    if head_lines(bounds) != LINES_ON_STACK {
        // Told its own default, hyper copies 6 kB for each request.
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
