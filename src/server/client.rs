//! The HTTP client that asks upstreams.
//!
//! Knows TCP, TLS, and how a connection is found to be dead. Must not know what is asked.

use std::convert::Infallible;
use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::Bytes;
use axum::http::request::Parts;
use axum::http::uri::Scheme;
use axum::http::{Request, Response, Uri};
use http_body::{Body, Frame, SizeHint};
use http_body_util::Either;
use hyper::body::Incoming;
use hyper::rt::{Read, Write};
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{Client as HyperClient, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use thread_local::ThreadLocal;
use tower::{Service, ServiceExt};

use super::outbound::Outbound;
use super::pool::{KEEP_IDLE, Plain, Pool};
use super::reason::{self, Failure};
use crate::config::Timeouts;

/// How many bytes of one answer, and of all answers on one connection, HTTP/2 may send before they are read. An answer
/// that its caller does not read fills the first, and must leave room for others in the second.
const STREAM_WINDOW: u32 = 128 << 10;
const CONNECTION_WINDOW: u32 = 32 << 20;

/// After how long without a packet TCP asks whether an upstream is still there, how often it asks again, and after how
/// many questions without an answer it gives up. An answer may take ten minutes, and network gateways forget
/// connections that are silent for four.
const TCP_ALIVE_AFTER: Duration = Duration::from_secs(60);
const TCP_ALIVE_EVERY: Duration = Duration::from_secs(15);
const TCP_ALIVE_TRIES: u32 = 4;

/// While an upstream owes an answer on HTTP/2, how often it is asked whether it is still there, and how long it may
/// take to say so. Without this a connection that died silently would take all further requests with it.
const ALIVE_EVERY: Duration = Duration::from_secs(20);
const ALIVE_WITHIN: Duration = Duration::from_secs(20);

/// The body of an upstream's answer.
pub(crate) type Coming = Either<Plain, Incoming>;

/// An HTTP client. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    plain: Arc<Pool>,
    /// For `https`, where requests share a connection of HTTP/2, which has a task of its own.
    secure: Option<Arc<dyn Fn(Request<Outgoing>) -> ResponseFuture + Send + Sync>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

impl Client {
    /// Returns a client over this connector, such as a simulated network.
    pub fn over<C>(connector: C) -> Self
    where
        C: Service<Uri, Future: Send, Error: Into<BoxError>> + Clone + Send + Sync + 'static,
        C::Response: Read + Write + Unpin + Send,
    {
        let plain = Pool::new(move |address| {
            let connecting = connector.clone().oneshot(address);
            Box::pin(async { Ok(Outbound::new(connecting.await.map_err(Into::into)?)) })
        });
        Self { plain: Arc::new(plain), secure: None }
    }

    /// Returns a client over TCP. It uses TLS for `https`, and there HTTP/2 if the upstream offers it.
    pub(crate) fn tcp(timeouts: Timeouts, tls: rustls::ClientConfig) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_connect_timeout(Some(timeouts.connect));
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(TCP_ALIVE_AFTER));
        tcp.set_keepalive_interval(Some(TCP_ALIVE_EVERY));
        tcp.set_keepalive_retries(Some(TCP_ALIVE_TRIES));
        tcp.enforce_http(false);
        let secure = HttpsConnectorBuilder::new().with_tls_config(tls).https_only().enable_all_versions();
        // The connector's own time limit ends with TCP, so an upstream that never answers TLS's greeting needs another
        // one.
        let secure = secure.wrap_connector(tcp.clone()).map_future(move |connecting| {
            Box::pin(async move {
                match tokio::time::timeout(timeouts.connect * 2, connecting).await {
                    Ok(connected) => connected,
                    Err(_) => Err(io::Error::from(io::ErrorKind::TimedOut).into()),
                }
            })
        });
        let mut builder = HyperClient::builder(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(KEEP_IDLE)
            .http2_initial_stream_window_size(STREAM_WINDOW)
            .http2_initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(ALIVE_EVERY)
            .http2_keep_alive_timeout(ALIVE_WITHIN);
        // Each thread has its own connections, so that an answer wakes no other thread.
        let clients = ThreadLocal::new();
        let send = move |request| clients.get_or(|| builder.build(secure.clone())).request(request);
        Self { secure: Some(Arc::new(send)), ..Self::over(tcp) }
    }

    /// Sends a request and returns the head of its answer. Sets `written` as soon as bytes may have left.
    pub(super) async fn send(
        &self,
        request: &mut Parts,
        body: Bytes,
        written: Arc<AtomicBool>,
    ) -> Result<Response<Coming>, Failure> {
        let Some(secure) = self.secure.as_ref().filter(|_| request.uri.scheme() == Some(&Scheme::HTTPS)) else {
            return self.plain.send(request, body, &written).await.map(|answer| answer.map(Either::Left));
        };
        let head = std::mem::replace(request, Request::new(()).into_parts().0);
        match secure(Request::from_parts(head, Outgoing::new(body, written))).await {
            Ok(answer) => Ok(answer.map(Either::Right)),
            Err(error) if error.is_connect() => Err(Failure::Unreachable(reason::of(&error))),
            Err(error) if reason::is_unprocessed(&error) => Err(Failure::Unprocessed),
            Err(error) => Err(Failure::Broken(reason::of(&error))),
        }
    }
}

/// A request's body, which notes when it is first read.
///
/// Boxed, because hyper's client keeps room for 32 requests with every connection and moves each about a dozen times.
#[derive(Debug)]
struct Outgoing(Box<Unsent>);

#[derive(Debug)]
struct Unsent {
    bytes: Option<Bytes>,
    written: Arc<AtomicBool>,
}

impl Outgoing {
    /// Returns a body that sets `written` as soon as bytes may have left.
    fn new(bytes: Bytes, written: Arc<AtomicBool>) -> Self {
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
