//! HTTP client for upstreams and token endpoints (docs/decisions/0051).
//!
//! Sending has two steps. [`Client::connect`] does all the waiting and returns a connection with room for one request.
//! [`Slot::send`] writes the request at once. Between the two, the proxy checks that its reservation is still valid.

mod connector;
mod http1;
mod http2;
mod pool;

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::BoxError;
use axum::body::Bytes;
use axum::http::uri::{Authority, Scheme};
use axum::http::{HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::Either;
use hyper::rt::{Read, Write};
use hyper_util::rt::TokioIo;
use thread_local::ThreadLocal;
use tower::{Service, ServiceExt};

pub(super) use self::connector::Connector;
#[cfg(test)]
pub(super) use self::pool::MAX_AGE;

use self::connector::Transport;
use self::pool::{Dial, Pool};
use super::reason::Failure;
use crate::config::Timeouts;

/// The body of an upstream's response. Dropping it before its end cancels the request.
pub(crate) type ResponseBody = Either<http1::ResponseBody, http2::ResponseBody>;

/// An HTTP client. Cheap to clone.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

struct Inner {
    dial: Dial,
    timeouts: Timeouts,
    /// Each thread has its own connections, so that a response wakes no other thread. Only the configuration names
    /// origins, so the map stays small.
    pools: ThreadLocal<RefCell<HashMap<Origin, Arc<Pool>>>>,
}

type Origin = (Option<Scheme>, Option<Authority>);

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

impl Client {
    /// Returns a client for real networks.
    pub(super) fn new(connector: Connector, timeouts: Timeouts) -> Self {
        let connector = Arc::new(connector);
        Self::with_dial(timeouts, move |origin| {
            let connector = Arc::clone(&connector);
            async move { connector.connect(&origin).await }
        })
    }

    /// Returns a client that speaks HTTP/1 over this connector, such as a simulated network.
    pub fn over<C>(connector: C) -> Self
    where
        C: Service<Uri, Future: Send, Error: Into<BoxError>> + Clone + Send + Sync + 'static,
        C::Response: Read + Write + Unpin + Send,
    {
        Self::with_dial(Timeouts::default(), move |origin| {
            let connecting = connector.clone().oneshot(origin);
            async { Ok(Transport::direct(TokioIo::new(connecting.await.map_err(Into::into)?), false)) }
        })
    }

    fn with_dial<F>(timeouts: Timeouts, dial: impl Fn(Uri) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Transport, BoxError>> + Send + 'static,
    {
        let dial: Dial = Arc::new(move |origin| Box::pin(dial(origin)));
        Self(Arc::new(Inner { dial, timeouts, pools: ThreadLocal::new() }))
    }

    /// Returns a connection to the origin of `uri` with room for one request. Opens one if all are full.
    pub(super) async fn connect(&self, uri: &Uri) -> Result<Slot, Failure> {
        self.pool(uri).checkout().await
    }

    fn pool(&self, uri: &Uri) -> Arc<Pool> {
        let Inner { dial, timeouts, pools } = &*self.0;
        let mut pools = pools.get_or_default().borrow_mut();
        let pool = pools.entry((uri.scheme().cloned(), uri.authority().cloned()));
        Arc::clone(pool.or_insert_with(|| Pool::new(uri.clone(), Arc::clone(dial), *timeouts)))
    }

    /// Connects and sends a request that is not charged to any limit.
    pub(super) async fn send(&self, request: Request<Bytes>) -> Result<Response<ResponseBody>, Failure> {
        self.connect(request.uri()).await?.send(request, &AtomicBool::default()).await
    }
}

/// Room for one request on an open connection. Dropping it unused returns the room to the pool.
pub(super) enum Slot {
    Http1(http1::Slot),
    Http2(http2::Slot),
}

impl Slot {
    /// Sends a request with an absolute URI and returns the response's headers. Sets `written` if bytes may have left.
    ///
    /// The request is never sent twice. Dropping the future cancels it, but the upstream may have executed it.
    pub(super) async fn send(
        self,
        mut request: Request<Bytes>,
        written: &AtomicBool,
    ) -> Result<Response<ResponseBody>, Failure> {
        set_length(&mut request);
        written.store(true, Ordering::Release);
        let sent = match self {
            Self::Http1(slot) => slot.send(request).await.map(|response| response.map(Either::Left)),
            Self::Http2(slot) => slot.send(request).await.map(|response| response.map(Either::Right)),
        };
        if matches!(sent, Err(Failure::Unprocessed | Failure::Unreachable(_))) {
            written.store(false, Ordering::Release);
        }
        sent
    }
}

/// Replaces any framing headers with the body's length. Some servers reject an empty POST without one.
fn set_length(request: &mut Request<Bytes>) {
    let length = request.body().len();
    let has_body = length > 0 || matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH);
    let headers = request.headers_mut();
    headers.remove(header::TRANSFER_ENCODING);
    match has_body {
        true => headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length)),
        false => headers.remove(header::CONTENT_LENGTH),
    };
}

#[cfg(test)]
impl Client {
    /// Returns a client that speaks HTTP/2 over the streams that `connect` makes.
    pub(super) fn over_http2<F>(connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = tokio::io::DuplexStream> + Send + 'static,
    {
        Self::with_dial(Timeouts::default(), move |_| {
            let connecting = connect();
            async { Ok(Transport::direct(connecting.await, true)) }
        })
    }
}
