//! The connections of plain HTTP/1 to upstreams that no request uses.
//!
//! Knows which of them takes the next request, and when one is closed. Must not know what is written on them. The invariant it
//! keeps: a request is written on one connection, and never again on another (docs/decisions/0044).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::BoxError;
use axum::body::Bytes;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Response, Uri};
use http_body::{Body, Frame, SizeHint};
use thread_local::ThreadLocal;
use tokio::time::Instant;

use super::http1::Reader;
use super::outbound::Outbound;
use super::reason::{self, Failure};

/// How long an idle connection to an upstream is kept: less than the 60 s after which load balancers commonly close
/// one.
pub(super) const KEEP_IDLE: Duration = Duration::from_secs(50);

/// How often idle connections are looked at, so that those which an upstream has closed give their descriptors back.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// A connection that is being made.
pub(super) type Connecting = Pin<Box<dyn Future<Output = Result<Box<Outbound>, BoxError>> + Send>>;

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
    connections: Vec<(Instant, Box<Outbound>)>,
    is_swept: bool,
}

impl Pool {
    pub(super) fn new(connect: impl Fn(Uri) -> Connecting + Send + Sync + 'static) -> Self {
        Self { connect: Box::new(connect), hosts: ThreadLocal::new() }
    }

    /// Sends a request and returns the head of its answer. Sets `written` as soon as bytes may have left. Dropping the future
    /// closes the connection.
    pub(super) async fn send(
        &self,
        request: &mut Parts,
        body: Bytes,
        written: &AtomicBool,
    ) -> Result<Response<Plain>, Failure> {
        let host = self.host(&request.uri).ok_or_else(|| Failure::Unreachable("the address names no host".into()))?;
        let mut outbound = match host.take() {
            Some(outbound) => outbound,
            None => {
                (self.connect)(host.address.clone()).await.map_err(|error| Failure::Unreachable(reason::of(&*error)))?
            }
        };
        written.store(true, Ordering::Release);
        let answer =
            outbound.ask(request, &host.name, body).await.map_err(|error| Failure::Broken(reason::of(&*error)))?;
        Ok(answer.map(|reader| Plain::new(outbound, reader, host)))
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
}

impl Host {
    /// Returns a connection that can take a request, if there is one.
    fn take(&self) -> Option<Box<Outbound>> {
        let mut idle = lock(&self.idle);
        std::iter::from_fn(|| idle.connections.pop()).find_map(|(_, mut outbound)| outbound.rests().then_some(outbound))
    }

    /// Keeps a connection for the next request.
    fn keep(self: &Arc<Self>, outbound: Box<Outbound>) {
        let mut idle = lock(&self.idle);
        if !idle.is_swept {
            let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
            runtime.spawn(sweep(Arc::downgrade(self)));
            idle.is_swept = true;
        }
        idle.connections.push((Instant::now(), outbound));
    }
}

/// Drops idle connections that are old or closed, for as long as there are any.
async fn sweep(host: Weak<Host>) {
    loop {
        tokio::time::sleep(SWEEP_EVERY).await;
        let Some(host) = host.upgrade() else { return };
        let mut idle = lock(&host.idle);
        idle.connections.retain_mut(|(since, outbound)| since.elapsed() < KEEP_IDLE && outbound.rests());
        if idle.connections.is_empty() {
            idle.is_swept = false;
            return;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The body of an answer. Dropped before all of it has come, it closes its connection.
pub(crate) struct Plain {
    /// What came with the head, and was not taken yet.
    begun: Bytes,
    reader: Reader,
    /// Whether its head has said its length. Else callers are told none, even if all has come.
    has_length: bool,
    /// `None` once all of it has come.
    outbound: Option<Box<Outbound>>,
    host: Arc<Host>,
}

impl Plain {
    fn new(mut outbound: Box<Outbound>, mut reader: Reader, host: Arc<Host>) -> Self {
        let has_length = reader.left().is_some();
        // An error is found again when the body is read.
        let begun = outbound.begun(&mut reader).unwrap_or_default();
        let mut body = Self { begun, reader, has_length, outbound: Some(outbound), host };
        body.give_back();
        body
    }

    /// Gives the connection back if the body has ended, also if nobody reads what has come.
    fn give_back(&mut self) {
        let outbound = self.outbound.take_if(|_| self.reader.left() == Some(0));
        if let Some(outbound) = outbound.filter(|outbound| self.reader.keeps_alive && outbound.is_clear()) {
            self.host.keep(outbound);
        }
    }
}

impl Body for Plain {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = &mut *self;
        let mut piece = std::mem::take(&mut this.begun);
        if let Some(outbound) = this.outbound.as_mut().filter(|_| piece.is_empty()) {
            piece = ready!(outbound.poll_body(cx, &mut this.reader))?;
            this.give_back();
        }
        Poll::Ready((!piece.is_empty()).then(|| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.begun.is_empty() && self.outbound.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        let all =
            self.reader.left().filter(|_| self.has_length).map(|left| left.saturating_add(self.begun.len() as u64));
        all.map_or_else(SizeHint::new, SizeHint::with_exact)
    }
}
