//! HTTP client for upstreams and token endpoints (docs/decisions/0051).
//!
//! Sending has two steps. [`Client::connect`] does all the waiting and returns a permit for one request on an open
//! connection. [`StreamPermit::send`] writes the request immediately. Between the two, the proxy checks that its reservation is
//! still valid.

mod connector;
mod http1;
mod http2;
mod payload;
mod pool;
mod resolver;
mod stream_permit;

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::BoxError;
use axum::body::Bytes;
use axum::http::uri::{Authority, Scheme};
use axum::http::{Request, Response, Uri};
use hyper::rt::{Read, Write};
use hyper_util::rt::TokioIo;
use thread_local::ThreadLocal;
use tower::{Service, ServiceExt};

pub(in crate::server) use self::connector::Connector;
pub(in crate::server) use self::payload::Payload;
#[cfg(test)]
pub(in crate::server) use self::pool::MAX_AGE;
pub(in crate::server) use self::resolver::Resolver;
pub(in crate::server) use self::stream_permit::{ResponseBody, StreamPermit};

use self::connector::Transport;
use self::pool::{Dial, Pool};
use super::error::{Failure, MAX_RESENDS};
use crate::config::Timeouts;

/// An HTTP client. Cheap to clone.
#[derive(Clone)]
pub struct Client(Arc<Inner>);

struct Inner {
    dial: Dial,
    timeouts: Timeouts,
    /// Connection pools per thread, so that a response never wakes another thread. Origins come only from the
    /// configuration, so the map stays small.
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
    pub(in crate::server) fn new(connector: Connector, timeouts: Timeouts) -> Self {
        let connector = Arc::new(connector);
        Self::with_dial(timeouts, move |origin, needs_http1| {
            let connector = Arc::clone(&connector);
            async move { connector.connect(&origin, needs_http1).await }
        })
    }

    /// Returns a client that speaks HTTP/1 over this connector, such as a simulated network.
    pub fn over<C>(connector: C) -> Self
    where
        C: Service<Uri, Future: Send, Error: Into<BoxError>> + Clone + Send + Sync + 'static,
        C::Response: Read + Write + Unpin + Send,
    {
        Self::with_dial(Timeouts::default(), move |origin, _| {
            let connecting = connector.clone().oneshot(origin);
            async { Ok(Transport::direct(TokioIo::new(connecting.await.map_err(Into::into)?), false)) }
        })
    }

    fn with_dial<F>(timeouts: Timeouts, dial: impl Fn(Uri, bool) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Transport, BoxError>> + Send + 'static,
    {
        let dial: Dial = Arc::new(move |origin, needs_http1| Box::pin(dial(origin, needs_http1)));
        Self(Arc::new(Inner { dial, timeouts, pools: ThreadLocal::new() }))
    }

    /// Returns a permit on a connection to the origin of `uri`. Opens a new connection if all are busy.
    pub(in crate::server) async fn connect(&self, uri: &Uri) -> Result<StreamPermit, Failure> {
        self.pool(uri).checkout().await
    }

    fn pool(&self, uri: &Uri) -> Arc<Pool> {
        let Inner { dial, timeouts, pools } = &*self.0;
        let mut pools = pools.get_or_default().borrow_mut();
        let pool = pools.entry((uri.scheme().cloned(), uri.authority().cloned()));
        Arc::clone(pool.or_insert_with(|| Pool::new(uri.clone(), Arc::clone(dial), *timeouts)))
    }

    /// Connects and sends a request that is not charged to any limit.
    pub(in crate::server) async fn send(&self, request: Request<Bytes>) -> Result<Response<ResponseBody>, Failure> {
        let request = request.map(|body| Payload::from(vec![body]));
        resending(|| async { self.connect(request.uri()).await?.send(request.clone(), &AtomicBool::default()).await })
            .await
    }
}

/// Sends a request that no limit counts until the server processes it.
pub(in crate::server) async fn resending<T, F: Future<Output = Result<T, Failure>>>(
    send: impl Fn() -> F,
) -> Result<T, Failure> {
    for _ in 0..MAX_RESENDS {
        match send().await {
            Err(Failure::Unprocessed) => {}
            sent => return sent,
        }
    }

    send().await
}

#[cfg(test)]
impl Client {
    /// Returns a client that speaks HTTP/2 over the streams that `connect` makes.
    pub(in crate::server) fn over_http2<F>(connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = tokio::io::DuplexStream> + Send + 'static,
    {
        Self::with_dial(Timeouts::default(), move |_, _| {
            let connecting = connect();
            async { Ok(Transport::direct(connecting.await, true)) }
        })
    }
}
