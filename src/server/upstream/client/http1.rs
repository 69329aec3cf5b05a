//! HTTP/1 upstream connections, implemented with hyper, and the rules for reusing them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use axum::body::Bytes;
use axum::http::uri::Scheme;
use axum::http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, header};
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::connector::{ForwardProxy, Transport};
use super::payload::Payload;
use crate::config::Timeouts;
use crate::server::upstream::error::{self, Failure};

/// A connection is retired this long before the server's keep-alive timeout. The margin covers a round trip: a request
/// that races with the server's close cannot be resent, because it may have been executed.
const KEEP_ALIVE_MARGIN: Duration = Duration::from_secs(1);

/// Maximum bytes of a response that are buffered ahead of the caller. It also limits the size of response headers.
const MAX_BUFFER: usize = 64 << 10;

/// A server that closes its connections after a stream, without announcing it, does so within this time.
const CLOSE_AFTER_STREAM: Duration = Duration::from_millis(100);

/// An open connection. Dropping it while it is idle closes the socket.
pub(super) struct Connection {
    sender: SendRequest<Payload>,
    /// The task that reads and writes the socket.
    driver: JoinHandle<hyper::Result<()>>,
    host: HeaderValue,
    forward_proxy: Option<ForwardProxy>,
    /// When it reaches its maximum age.
    retires_at: Instant,
    /// When it has been idle for too long.
    idle_until: Instant,
    /// When its latest response ended, if that was a stream.
    stream_ended: Option<Instant>,
}

/// The idle connections to one origin.
#[derive(Default)]
pub(super) struct Idle {
    /// The last one is used first, so that surplus ones expire.
    pub(super) connections: Vec<Connection>,
    /// Whether the server has been seen to keep a connection open after a stream.
    survives_streams: bool,
}

impl Idle {
    /// Takes a connection that the server is not about to close.
    pub(super) fn take(&mut self, now: Instant) -> Option<Connection> {
        for index in (0..self.connections.len()).rev() {
            let connection = &self.connections[index];
            // Some servers close after a stream without announcing it. So reuse right after a stream begins once the
            // server is seen to keep such a connection open, and ends when it is seen to close one.
            let may_close = connection.stream_ended.is_some_and(|ended| now < ended + CLOSE_AFTER_STREAM);

            if !connection.is_usable(now) {
                self.survives_streams &= !(may_close && connection.sender.is_closed());
                self.connections.remove(index);
            } else if self.survives_streams || !may_close {
                self.survives_streams |= connection.stream_ended.is_some();
                return Some(self.connections.remove(index));
            }
        }

        None
    }
}

impl Connection {
    pub(super) async fn open(transport: Transport, origin: &Uri, retires_at: Instant) -> Result<Self, BoxError> {
        // RFC 9112, 5.1 requires proxies to remove whitespace after a header name instead of rejecting the response.
        let (mut sender, connection) = Builder::new()
            .max_buf_size(MAX_BUFFER)
            .allow_spaces_after_header_name_in_responses(true)
            .handshake(TokioIo::new(transport.io))
            .await?;

        let driver = tokio::spawn(connection);
        if let Err(closed) = sender.ready().await {
            // The connection's own error has the cause.
            return Err(driver.await?.err().unwrap_or(closed).into());
        }

        // Use the default timeout until the first response, so that a very short configured one cannot expire an unused
        // connection.
        let idle_until = Instant::now() + Timeouts::default().keep_alive;
        let host = host_header(origin)?;
        let forward_proxy = transport.forward_proxy;
        Ok(Self { sender, driver, host, forward_proxy, retires_at, idle_until, stream_ended: None })
    }

    pub(super) fn is_usable(&self, now: Instant) -> bool {
        now < self.retires_at.min(self.idle_until) && self.sender.is_ready()
    }

    /// Adds `host`, and writes the request target in the form that the other end expects.
    fn address(&self, request: &mut Request<Payload>) {
        request.headers_mut().entry(header::HOST).or_insert_with(|| self.host.clone());

        match &self.forward_proxy {
            // An origin gets only the path and the query, whereas a forward proxy needs the whole URL.
            None => *request.uri_mut() = request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default(),
            Some(proxy) => {
                if let Some(authorization) = &proxy.authorization {
                    request.headers_mut().append(header::PROXY_AUTHORIZATION, authorization.clone());
                }
            }
        }
    }
}

/// The pool that holds idle connections between requests.
pub(super) trait IdlePool: Send + Sync {
    /// Stores a connection that is ready for its next request.
    fn put(self: Arc<Self>, connection: Connection);

    fn timeouts(&self) -> &Timeouts;
}

/// Exclusive use of a connection for one request and its response.
pub(in crate::server) struct StreamPermit {
    /// `None` only while the permit is dropped.
    connection: Option<Connection>,
    pool: Arc<dyn IdlePool>,
    /// How long the connection may be idle after the response. `None` until a response arrives.
    keep_alive: Option<Duration>,
    is_stream: bool,
}

impl StreamPermit {
    pub(super) fn new(connection: Connection, pool: Arc<dyn IdlePool>) -> Self {
        Self { connection: Some(connection), pool, keep_alive: None, is_stream: false }
    }

    pub(super) async fn send(mut self, mut request: Request<Payload>) -> Result<Response<ResponseBody>, Failure> {
        let connection = self.connection.as_mut().ok_or(Failure::Unprocessed)?;
        connection.address(&mut request);

        let sent = connection.sender.try_send_request(request).await;
        // hyper returns the request if the connection closed before any of it was written.
        let response = sent.map_err(|error| match error.message() {
            Some(_) => Failure::Unprocessed,
            None => Failure::Broken(error::of(error.error())),
        })?;

        if let Some(proxy) = &connection.forward_proxy
            && response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED
        {
            // The 407 comes from the forward proxy, so the request never reached the upstream.
            return Err(Failure::Unreachable(proxy.if_unauthorized.clone()));
        }

        // tinyproxy closes after every response without saying so, which would cut the next request.
        let may_close = connection.forward_proxy.is_some() && !announces_keep_alive(response.headers());
        let starts_with =
            |name, start: &[u8]| response.headers().get(name).is_some_and(|value| value.as_bytes().starts_with(start));
        self.is_stream = starts_with(header::CONTENT_TYPE, b"text/event-stream");

        let timeouts = self.pool.timeouts();
        self.keep_alive = Some(if self.is_stream && starts_with(header::SERVER, b"llama.cpp") {
            // It closes after every stream, and generating can keep it too busy to do so in time.
            Duration::ZERO
        } else {
            match keep_alive(response.headers()) {
                Some(announced) if timeouts.is_keep_alive_written => announced.min(timeouts.keep_alive),
                Some(announced) => announced,
                None if may_close => Duration::ZERO,
                None => timeouts.keep_alive,
            }
        });

        Ok(response.map(|body| ResponseBody { body, _slot: self }))
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let Some(mut connection) = self.connection.take() else { return };
        if !connection.sender.is_ready() {
            // The exchange is unfinished. Abort it, or hyper would keep uploading, forever if the upstream does not
            // read.
            return connection.driver.abort();
        }

        let now = Instant::now();
        if let Some(keep_alive) = self.keep_alive {
            connection.idle_until = now + keep_alive;
            connection.stream_ended = self.is_stream.then_some(now);
        }

        if connection.is_usable(now) {
            Arc::clone(&self.pool).put(connection);
        }
    }
}

/// The body of a response. It holds its connection's permit.
pub(crate) struct ResponseBody {
    body: Incoming,
    _slot: StreamPermit,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Returns the host of an origin, with its port unless that is the scheme's default.
fn host_header(origin: &Uri) -> Result<HeaderValue, BoxError> {
    let host = origin.host().ok_or("the URL has no host")?;
    let default_port = if origin.scheme() == Some(&Scheme::HTTPS) { 443 } else { 80 };

    Ok(match origin.port_u16().filter(|port| *port != default_port) {
        Some(port) => format!("{host}:{port}").try_into()?,
        None => host.try_into()?,
    })
}

fn announces_keep_alive(headers: &HeaderMap) -> bool {
    let values = ["connection", "proxy-connection"].into_iter().flat_map(|name| headers.get_all(name));
    let mut options = values.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','));
    options.any(|option| option.trim().eq_ignore_ascii_case("keep-alive"))
}

/// Returns how long a connection may be idle after a response with a header such as `keep-alive: timeout=5, max=100`.
fn keep_alive(headers: &HeaderMap) -> Option<Duration> {
    let mut parameters = headers.get("keep-alive")?.to_str().ok()?.split(',').filter_map(|pair| pair.split_once('='));
    let (_, seconds) = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("timeout"))?;

    let timeout = Duration::from_secs(seconds.trim().parse::<u32>().ok()?.into());
    // The margin takes at most half, so that a short timeout still allows reuse.
    Some(timeout - KEEP_ALIVE_MARGIN.min(timeout / 2))
}
