//! The clients and the upstreams, and the log of what they saw.
//!
//! A *request* of the script makes one *call* to a pod, and one more for each retry. A pod makes *attempts* at
//! upstreams.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::io::DuplexStream;
use tokio::task::JoinSet;

use crate::fleet::pods::http::tenants::files::key;
use crate::fleet::pods::http::tenants::net::{Address, BUFFER, Time, pause};
use crate::fleet::pods::http::tenants::upstream::{ID, error, response};
use crate::jobs::{Request, Script};
use crate::rng::Rng;
use crate::tenants::MODEL;

/// The timeout of OpenAI's SDK, in ms.
const TIMEOUT: u64 = 600_000;

/// How long the fleet may take to learn that a client has come or left, in ms.
pub(super) const NOTICE: u64 = 20;

#[derive(Clone, Debug, Default)]
pub(super) struct Call {
    pub(super) request: usize,
    pub(super) pod: usize,
    pub(super) sent: u64,
    pub(super) attempts: Vec<Attempt>,
    pub(super) ended: u64,
    /// `None` if the client left.
    pub(super) reply: Option<Reply>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Reply {
    /// Zero if the connection broke.
    pub(super) status: u16,
    should_retry: Option<bool>,
    retry_after: Option<u64>,
    /// The header `x-quotum-limit`.
    pub(super) limit: String,
    pub(super) error: String,
}

#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) deployment: usize,
    pub(super) at: u64,
    /// The host and the API key.
    pub(super) settings: (String, String),
    /// If not, the provider responded with 429.
    pub(super) is_served: bool,
}

impl Call {
    pub(super) fn status(&self) -> Option<u16> {
        self.reply.as_ref().map(|reply| reply.status)
    }

    /// Returns when it was first sent on, or else when it ended.
    pub(super) fn waited_until(&self) -> u64 {
        self.attempts.first().map_or(self.ended, |attempt| attempt.at)
    }
}

impl Reply {
    /// Returns the delay after which OpenAI's SDK would retry, if it would.
    fn retry_delay(&self, retries: u32, rng: &mut Rng) -> Option<u64> {
        let backoff = (500 << retries).min(8_000);
        let asked = self.retry_after.filter(|ms| (1..=60_000).contains(ms));
        let is_retried = self.should_retry.unwrap_or(matches!(self.status, 0 | 408 | 409 | 429 | 500..));
        is_retried.then(|| asked.unwrap_or_else(|| rng.between(backoff * 3 / 4, backoff)))
    }
}

/// Everything outside the pods. It is also their connector to the upstreams.
#[derive(Clone, Debug)]
pub(super) struct Traffic {
    pub(super) script: Arc<Script>,
    pub(super) time: Time,
    pub(super) calls: Arc<Mutex<Vec<Call>>>,
}

impl Traffic {
    pub(super) fn calls(&self) -> MutexGuard<'_, Vec<Call>> {
        self.calls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request, with retries.
    pub(super) async fn send(&self, number: usize, pods: &[Address], mut rng: Rng) {
        let request = self.script.requests[number];
        let caller = self.script.callers[request.caller];
        for retries in 0.. {
            let (id, pod) = (self.calls().len(), caller.pod.unwrap_or_else(|| rng.index(pods.len())));
            self.calls().push(Call { request: number, pod, sent: self.time.ms(), ..Call::default() });
            let patience = Duration::from_millis(request.patience.unwrap_or(TIMEOUT));
            let reply = tokio::time::timeout(patience, call(&pods[pod], id, request)).await;
            self.calls()[id].ended = self.time.ms();
            let Ok(reply) = reply.map(Option::unwrap_or_default) else { return pause(NOTICE).await };
            let delay = reply.retry_delay(retries, &mut rng).filter(|_| retries < caller.max_retries);
            self.calls()[id].reply = Some(reply);
            let Some(delay) = delay else { return };
            pause(delay).await;
        }
    }

    async fn respond(self, host: String, sent: http::Request<Incoming>) -> Result<http::Response<Body>, Infallible> {
        let id: usize = header(sent.headers(), ID).expect("the id is forwarded");
        let deployment = sent.uri().path().split('/').nth(1).and_then(|number| number.parse().ok());
        let (deployment, at): (usize, _) = (deployment.expect("the path names the deployment"), self.time.ms());
        let key = header::<String>(sent.headers(), "authorization").unwrap_or_default().replace("Bearer ", "");
        let paused = self.script.deployments[deployment].pauses.iter().find(|period| period.contains(&at));
        self.calls()[id].attempts.push(Attempt { deployment, at, settings: (host, key), is_served: paused.is_none() });
        let _ = sent.into_body().collect().await;
        if let Some(period) = paused {
            pause(5).await;
            return Ok(error(429, Some(period.end - at)));
        }
        let request = self.script.requests[self.calls()[id].request];
        pause(request.takes).await;
        let usage = json!({ "prompt_tokens": request.prompt, "completion_tokens": request.output });
        Ok(response(200, "application/json", json!({ "choices": [], "usage": usage }).to_string().into()))
    }
}

fn header<T: std::str::FromStr>(headers: &HeaderMap, name: &str) -> Option<T> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// Makes one call on a connection of its own, which closes when the future is dropped.
async fn call(pod: &Address, id: usize, request: Request) -> Option<Reply> {
    let (near, far) = tokio::io::duplex(BUFFER);
    pod.send((far, SocketAddr::from(([10, 99, 0, 1], 40_000)))).ok()?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.ok()?;
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    let messages = json!([{ "role": "user", "content": "a".repeat(request.prompt as usize) }]);
    let body = json!({ "model": MODEL, "messages": messages, "max_tokens": request.max_tokens });
    let head = http::Request::post("/v1/chat/completions")
        .header("host", "proxy")
        .header("content-type", "application/json")
        .header("authorization", format!("Bearer {}", key(request.caller)))
        .header(ID, id);
    let (head, body) = sender.send_request(head.body(Body::from(body.to_string())).ok()?).await.ok()?.into_parts();
    let (body, headers) = (body.collect().await.ok()?.to_bytes(), &head.headers);
    Some(Reply {
        status: head.status.as_u16(),
        should_retry: header(headers, "x-should-retry"),
        retry_after: header(headers, "retry-after-ms").or_else(|| Some(header::<u64>(headers, "retry-after")? * 1_000)),
        limit: header(headers, "x-quotum-limit").unwrap_or_default(),
        error: if head.status.is_success() { String::new() } else { String::from_utf8_lossy(&body).replace('"', "'") },
    })
}

impl tower_service::Service<http::Uri> for Traffic {
    type Response = TokioIo<DuplexStream>;
    type Error = io::Error;
    type Future = Ready<io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: http::Uri) -> Self::Future {
        let ((near, far), this) = (tokio::io::duplex(BUFFER), self.clone());
        let host = to.host().unwrap_or_default().to_owned();
        let service = hyper::service::service_fn(move |request| this.clone().respond(host.clone(), request));
        let mut server = hyper::server::conn::http1::Builder::new();
        tokio::spawn(server.auto_date_header(false).serve_connection(TokioIo::new(far), service));
        ready(Ok(TokioIo::new(near)))
    }
}
