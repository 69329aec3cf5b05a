//! Connections of plain HTTP/1 to upstreams, each driven by the task of the request that uses it.
//!
//! Knows when a connection can take another request. Must not know HTTP's syntax, which hyper does. The invariants it
//! keeps: a connection is used again only after its answer has ended, and a request goes to another connection only if
//! none of its bytes was written (docs/decisions/0044).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::BoxError;
use axum::body::Bytes;
use axum::http::{HeaderValue, Request, Response, Uri, header};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{Connection, SendRequest, handshake};
use hyper::rt::{Read, Write};
use thread_local::ThreadLocal;
use tokio::time::Instant;

use super::gathered::Gathered;
use super::reason::{self, Failure};
use super::turns::Turns;

/// How long an idle connection to an upstream is kept: less than the 60 s after which load balancers commonly close
/// one.
pub(super) const KEEP_IDLE: Duration = Duration::from_secs(50);

/// How often idle connections are looked at, so that those which an upstream has closed give their descriptors back.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// The bytes of a connection, on a real network or a simulated one.
pub(super) trait Socket: Read + Write + Unpin + Send {}

impl<S: Read + Write + Unpin + Send> Socket for S {}

/// A connection that is being made.
pub(super) type Connecting = Pin<Box<dyn Future<Output = Result<Box<dyn Socket>, BoxError>> + Send>>;

/// See the [file's docs](self).
pub(super) struct Pool {
    connect: Box<dyn Fn(Uri) -> Connecting + Send + Sync>,
    /// By name and port. Only the configuration names them. Each thread has its own, because a socket wakes the thread that opened it.
    hosts: ThreadLocal<RefCell<BTreeMap<String, Arc<Host>>>>,
}

struct Host {
    address: Uri,
    /// The header `host`.
    name: HeaderValue,
    idle: Mutex<Idle>,
}

#[derive(Default)]
struct Idle {
    /// Each with when it was used last. The latest is taken first, so that those which are too many grow old.
    lines: Vec<(Instant, Box<Line>)>,
    is_swept: bool,
}

/// One connection.
struct Line {
    sender: SendRequest<Outgoing>,
    /// `None` once it is closed.
    connection: Option<Connection<Gathered<Box<dyn Socket>>, Outgoing>>,
    turns: Turns,
}

impl Pool {
    pub(super) fn new(connect: impl Fn(Uri) -> Connecting + Send + Sync + 'static) -> Self {
        Self { connect: Box::new(connect), hosts: ThreadLocal::new() }
    }

    /// Sends a request and returns the head of its answer. Dropping the future closes the connection.
    pub(super) async fn send(&self, mut request: Box<Request<Outgoing>>) -> Result<Response<Coming>, Failure> {
        let host = self.host(request.uri()).ok_or_else(|| Failure::Unreachable("the address names no host".into()))?;
        request.headers_mut().entry(header::HOST).or_insert_with(|| host.name.clone());
        let path = std::mem::take(request.uri_mut()).into_parts().path_and_query;
        *request.uri_mut() = path.map(Uri::from).unwrap_or_default();
        loop {
            let idle = lock(&host.idle).lines.pop();
            let was_idle = idle.is_some();
            let mut line = match idle {
                Some((_, line)) => line,
                // Boxed, because every request would carry the memory of what few need.
                None => Box::pin(self.open(&host)).await.map_err(|error| Failure::Unreachable(reason::of(&*error)))?,
            };
            let mut answer = pin!(line.sender.try_send_request(*request));
            let answer = poll_fn(|cx| line.drive_for(cx, |cx| answer.as_mut().poll(cx))).await;
            match answer {
                Ok(answer) => return Ok(answer.map(|body| Coming { body, from: Some((host, line)) })),
                Err(mut error) => match error.take_message() {
                    // The upstream had closed it while it was idle.
                    Some(unsent) if was_idle => *request = unsent,
                    _ => return Err(Failure::Broken(reason::of(&error.into_error()))),
                },
            }
        }
    }

    fn host(&self, address: &Uri) -> Option<Arc<Host>> {
        let authority = address.authority()?;
        let mut hosts = self.hosts.get_or_default().borrow_mut();
        if let Some(host) = hosts.get(authority.as_str()) {
            return Some(Arc::clone(host));
        }
        let port = authority.port_u16().filter(|port| *port != 80).map(|port| format!(":{port}"));
        let name = HeaderValue::try_from(format!("{}{}", authority.host(), port.unwrap_or_default())).ok()?;
        let host = Arc::new(Host { address: address.clone(), name, idle: Mutex::default() });
        hosts.insert(authority.as_str().to_owned(), Arc::clone(&host));
        Some(host)
    }

    async fn open(&self, host: &Host) -> Result<Box<Line>, BoxError> {
        let socket = (self.connect)(host.address.clone()).await?;
        let (sender, connection) = handshake(Gathered::new(socket)).await?;
        Ok(Box::new(Line { sender, connection: Some(connection), turns: Turns::default() }))
    }
}

impl Line {
    /// Reads and writes what can be, and then polls what that brings, an error included. `poll` needs no waker, because nothing
    /// comes at any other time.
    fn drive_for<T>(&mut self, cx: &mut Context<'_>, mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        let driven = poll_fn(|cx| {
            if self.connection.as_mut().is_some_and(|connection| Pin::new(connection).poll(cx).is_ready()) {
                self.connection = None;
            }
            poll(&mut unwoken())
        });
        // tokio's budget could hold back what has come, and would wake nobody for it.
        self.turns.poll(pin!(tokio::task::unconstrained(driven)), cx)
    }

    /// Looks whether a connection whose answer has ended can take a request.
    fn rests(&mut self) -> bool {
        self.drive_for(&mut unwoken(), |_| Poll::Ready(())).is_ready() && self.sender.is_ready()
    }
}

impl Host {
    /// Keeps a connection for the next request.
    fn keep(self: &Arc<Self>, line: Box<Line>) {
        let mut idle = lock(&self.idle);
        if !idle.is_swept {
            let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
            runtime.spawn(sweep(Arc::downgrade(self)));
            idle.is_swept = true;
        }
        idle.lines.push((Instant::now(), line));
    }
}

/// Drops idle connections that are old or closed, for as long as there are any.
async fn sweep(host: Weak<Host>) {
    loop {
        tokio::time::sleep(SWEEP_EVERY).await;
        let Some(host) = host.upgrade() else { return };
        let mut idle = lock(&host.idle);
        idle.lines.retain_mut(|(since, line)| since.elapsed() < KEEP_IDLE && line.rests());
        if idle.lines.is_empty() {
            idle.is_swept = false;
            return;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const fn unwoken() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

/// The body of an upstream's answer. Dropped before all of it has come, it closes its connection.
pub(crate) struct Coming {
    body: Incoming,
    /// The connection, unless another task drives it or the body has ended.
    from: Option<(Arc<Host>, Box<Line>)>,
}

impl From<Incoming> for Coming {
    fn from(body: Incoming) -> Self {
        Self { body, from: None }
    }
}

impl Body for Coming {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Self { body, from } = &mut *self;
        let mut body = Pin::new(body);
        let Some((_, line)) = from else { return body.poll_frame(cx) };
        let mut frame = body.as_mut().poll_frame(&mut unwoken());
        if frame.is_pending() {
            // An answer that comes faster than it is read leaves other tasks their turn.
            std::task::ready!(tokio::task::coop::poll_proceed(cx)).made_progress();
            frame = line.drive_for(cx, |cx| body.as_mut().poll_frame(cx));
        }
        if (matches!(frame, Poll::Ready(None)) || body.is_end_stream())
            && let Some((host, mut line)) = from.take()
            && (line.sender.is_ready() || line.rests())
        {
            host.keep(line);
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Coming {
    fn drop(&mut self) {
        // An empty answer is never read, nor is a refusal after which another deployment is asked.
        if let Some((host, line)) = self.from.take()
            && line.sender.is_ready()
        {
            host.keep(line);
        }
    }
}

/// A request's body, which notes when it is first read.
///
/// Boxed, because hyper's client keeps room for 32 requests with every connection and moves each about a dozen times.
#[derive(Debug)]
pub(super) struct Outgoing(Box<Unsent>);

#[derive(Debug)]
struct Unsent {
    bytes: Option<Bytes>,
    written: Arc<AtomicBool>,
}

impl Outgoing {
    /// Returns a body that sets `written` as soon as bytes may have left.
    pub(super) fn new(bytes: Bytes, written: Arc<AtomicBool>) -> Self {
        Self(Box::new(Unsent { bytes: Some(bytes), written }))
    }
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        // The client reads the body only when it is about to write it on a connection.
        self.0.written.store(true, Ordering::Release);
        Poll::Ready(self.0.bytes.take().map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.bytes.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
    }
}
