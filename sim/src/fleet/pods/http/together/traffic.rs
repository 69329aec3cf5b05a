//! The clients and the upstream, and the log of what they saw.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use axum::body::Body;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::io::DuplexStream;
use tokio::sync::watch;

use crate::fleet::pods::http::tenants::files::GATEWAY_KEY;
use crate::fleet::pods::http::tenants::net::{Address, BUFFER, Time, pause};

const ID: &str = "x-test-id";

/// The price of a million output tokens in dollars. One token costs a cent, and the prompt is free.
pub(super) const PRICE: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Request {
    pub(super) user: usize,
    pub(super) class: &'static str,
    /// Its `max_tokens` and its output, which are also cents. Without output, the upstream sends an error event.
    pub(super) reserves: u64,
    pub(super) uses: u64,
    pub(super) takes: u64,
    /// It fits all limits, so it must be served.
    pub(super) is_due: bool,
}

/// A request and its fate. Times are in ms since the run began.
#[derive(Clone, Debug)]
pub(super) struct Exchange {
    pub(super) request: Request,
    pub(super) pod: usize,
    pub(super) sent: u64,
    /// When the upstream had it open.
    pub(super) upstream: Option<Range<u64>>,
    pub(super) ended: u64,
    /// Zero if there was no response.
    pub(super) status: u16,
    pub(super) error: String,
    pub(super) was_killed: bool,
}

/// The way to one process. The sender of `alive` is dropped when the process ends.
#[derive(Clone, Debug)]
pub(super) struct Door {
    pub(super) pod: usize,
    pub(super) address: Address,
    pub(super) alive: watch::Receiver<()>,
}

#[derive(Clone, Debug)]
pub(super) struct Log {
    pub(super) time: Time,
    exchanges: Arc<Mutex<Vec<Exchange>>>,
}

impl Log {
    pub(super) fn new(time: Time) -> Self {
        Self { time, exchanges: Arc::default() }
    }

    pub(super) fn exchanges(&self) -> MutexGuard<'_, Vec<Exchange>> {
        self.exchanges.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a pod's open requests end now, without a response.
    pub(super) fn kill(&self, pod: usize) {
        for exchange in self.exchanges().iter_mut().filter(|it| it.pod == pod && it.ended == u64::MAX) {
            exchange.was_killed = true;
            exchange.upstream.iter_mut().for_each(|open| open.end = open.end.min(self.time.ms()));
        }
    }

    pub(super) async fn send(self, Door { pod, address, mut alive }: Door, request: Request) {
        let (id, sent, was_killed) = (self.exchanges().len(), self.time.ms(), alive.has_changed().is_err());
        let (upstream, ended, error) = (None, u64::MAX, String::new());
        self.exchanges().push(Exchange { request, pod, sent, upstream, ended, status: 0, error, was_killed });
        let response = tokio::select! {
            biased;
            _ = alive.changed() => None,
            response = exchange(&address, id, request) => response,
        };
        let exchange = &mut self.exchanges()[id];
        ((exchange.status, exchange.error), exchange.ended) = (response.unwrap_or_default(), self.time.ms());
    }

    async fn respond(self, sent: http::Request<Incoming>) -> Result<http::Response<Body>, Infallible> {
        let id: usize = sent.headers()[ID].to_str().ok().and_then(|id| id.parse().ok()).expect("the id is forwarded");
        let (request, now) = (self.exchanges()[id].request, self.time.ms());
        assert!(self.exchanges()[id].upstream.replace(now..now + request.takes).is_none(), "{id} was sent twice");
        let _ = sent.into_body().collect().await;
        pause(request.takes).await;
        if request.uses == 0 {
            let head = http::Response::builder().header("content-type", "text/event-stream");
            return Ok(head.body("data: {\"error\":{\"message\":\"no\"}}\n\n".into()).expect("the response is valid"));
        }
        let body = json!({ "choices": [], "usage": { "prompt_tokens": 1, "completion_tokens": request.uses } });
        let head = http::Response::builder().header("content-type", "application/json");
        Ok(head.body(body.to_string().into()).expect("the response is valid"))
    }
}

/// Returns the status, and the body of an error.
async fn exchange(address: &Address, id: usize, request: Request) -> Option<(u16, String)> {
    let (near, far) = tokio::io::duplex(BUFFER);
    address.send((far, SocketAddr::from(([10, 99, 0, 1], 40_000)))).ok()?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.ok()?;
    tokio::spawn(connection);
    let body =
        json!({ "model": "m", "messages": [{ "role": "user", "content": "a" }], "max_tokens": request.reserves });
    let head = http::Request::post("/v1/chat/completions")
        .header("host", "proxy")
        .header("content-type", "application/json")
        .header("x-api-key", GATEWAY_KEY)
        .header("x-user", request.user)
        .header("x-class", request.class)
        .header(ID, id);
    let (head, body) = sender.send_request(head.body(Body::from(body.to_string())).ok()?).await.ok()?.into_parts();
    let body = body.collect().await.ok()?.to_bytes();
    Some((
        head.status.as_u16(),
        if head.status.is_success() { "".into() } else { String::from_utf8_lossy(&body).into() },
    ))
}

/// One process's connector to the upstream.
#[derive(Clone, Debug)]
pub(super) struct Upstream {
    pub(super) log: Log,
    pub(super) alive: watch::Receiver<()>,
}

impl tower_service::Service<http::Uri> for Upstream {
    type Response = TokioIo<DuplexStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let ((near, far), Self { log, mut alive }) = (tokio::io::duplex(BUFFER), self.clone());
        let service = hyper::service::service_fn(move |request| log.clone().respond(request));
        let mut server = hyper::server::conn::http1::Builder::new();
        let connection = server.auto_date_header(false).serve_connection(TokioIo::new(far), service);
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = alive.changed() => {}
                _ = connection => {}
            }
        });
        ready(Ok(TokioIo::new(near)))
    }
}
