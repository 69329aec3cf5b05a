//! Tests of the proxy and the admin endpoints. Most call the router directly, with the stub on loopback as the upstream
//! and a fixed clock.

mod accounts;
mod admin;
mod attachments;
mod attempts;
mod billing;
mod budgets;
mod caller_bounds;
mod callers;
mod charging;
mod churn;
mod classes;
mod clients;
mod cooldown;
mod delayed_sends;
mod dialects;
mod failures;
mod first_events;
mod foreign_keys;
mod forwarding;
mod guardrails;
mod http1_upstreams;
mod http2_upstreams;
mod input;
mod isolation;
mod keys;
mod media;
mod memory;
mod model_pauses;
mod model_servers;
mod native;
mod other_endpoints;
mod prompts;
mod providers;
mod provisioned;
mod queued;
mod refusals;
mod released_log;
mod released_state;
mod retry_times;
mod routing;
mod rules;
mod settlement;
mod sidecar;
mod stored_resources;
mod tls_and_credentials;
mod tokens;
mod unprocessed;
mod usage;
mod waits;
mod wildcards;

use std::sync::Arc;

use crate::{Clock, Limiter, Timestamp, Unit};
use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tower::ServiceExt;

use super::admin::Admin;
use super::auth::credentials::Credentials;
use super::proxy::Proxy;
use super::upstream::client::Client;
use crate::config::{Bounds, Config, Flags, Tokenizer, parse};
use crate::stub::{Behaviour, Stub};
use crate::telemetry::Telemetry;

/// A clock fixed in the middle of a minute, so that no window ends during a test.
struct FixedClock;

impl Clock for FixedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(1_700_000_010_000)
    }
}

/// A test's additions to the default configuration.
#[derive(Clone, Copy, Default)]
struct Extra<'a> {
    /// Fields of the deployment.
    deployment: &'a str,
    /// The deployment's limit on tokens a minute, instead of 1,000.
    token_limit: Option<u64>,
    /// Further deployments.
    more: &'a str,
    /// Fields of the `proxy` section.
    proxy: &'a str,
    /// An upstream URL to use instead of the stub.
    upstream: Option<&'a str>,
    credentials: &'a [&'a str],
    /// Whether `proxy.callers_file` is set. The test supplies the contents.
    has_callers_file: bool,
    /// An HTTP client to use instead of the configured one.
    client: Option<&'a Client>,
}

/// A proxy in front of a stub upstream, by default with a limit of 1,000 tokens and 10 requests a minute.
struct Bench {
    router: Router,
    proxy: Arc<Proxy>,
    admin: Router,
    limiter: Limiter,
    stub: String,
    bounds: Bounds,
    telemetry: Arc<Telemetry>,
}

impl Bench {
    async fn new() -> Self {
        Self::with(Extra::default()).await
    }

    async fn with(extra: Extra<'_>) -> Self {
        let stub = stub().await;
        let upstream = extra.upstream.map_or_else(|| format!("{stub}/v1"), str::to_owned);
        let tokens = format!("{{ unit: tokens, amount: {}, window: 60s }}", extra.token_limit.unwrap_or(1_000));
        let limits = format!("limits: [{tokens}, {{ unit: requests, amount: 10, window: 60s }}]");
        // Default to `reserve: bound`, so that a reservation depends only on the request.
        let reserve = if extra.deployment.contains("reserve:") { "" } else { "reserve: bound, " };
        let text = format!(
            "proxy: {{ {} }}\ndeployments:\n  - {{ id: a, model: m, upstream: '{upstream}', {limits}, {reserve}{} }}\n{}",
            extra.proxy, extra.deployment, extra.more,
        );
        Self::with_stub(stub, &text, extra)
    }

    /// Returns a proxy with this configuration. `STUB` in the text is replaced with the stub's URL.
    async fn of(text: &str) -> Self {
        Self::with_stub(stub().await, text, Extra::default())
    }

    fn with_stub(stub: String, text: &str, extra: Extra<'_>) -> Self {
        Self::with_clock(stub, text, extra, FixedClock)
    }

    fn with_clock(stub: String, text: &str, extra: Extra<'_>, clock: impl Clock + 'static) -> Self {
        let mut config = parse(&text.replace("STUB", &stub), "test.yaml", &|_| None, &Flags::default()).unwrap();
        for deployment in &mut config.deployments {
            // A host with the label `stub` decides only what is inferred from it, and the stub gets its requests.
            if deployment.upstream.host().is_some_and(|host| host.split('.').any(|label| label == "stub")) {
                Arc::make_mut(deployment).upstream = format!("{stub}{}", deployment.upstream.path()).parse().unwrap();
            }
        }
        if extra.has_callers_file {
            config.proxy.callers_file = Some("callers.yaml".into());
        }
        let limiter = super::lifecycle::builder(&config.deployments).clock(clock);
        let limiter = config.state_dir.iter().fold(limiter, crate::Builder::state_dir).build().unwrap();
        Self::with_limiter(stub, &config, extra, limiter)
    }

    fn with_limiter(stub: String, config: &Config, extra: Extra<'_>, limiter: Limiter) -> Self {
        let telemetry = Arc::new(Telemetry::new());
        let secrets: Vec<_> = extra.credentials.iter().map(|text| crate::config::Secret::new(*text)).collect();
        let credentials = Arc::new(Credentials::new(&secrets));
        let client = super::upstream::clients::factory(&config.proxy, &telemetry).unwrap();
        let client =
            |deployment: &crate::config::Deployment| extra.client.cloned().unwrap_or_else(|| client(deployment));
        let proxy = Proxy::new(&config.deployments, &limiter, credentials, &config.proxy, telemetry.clone(), client);
        let admin = Admin::new(limiter.clone(), None, &secrets, telemetry.clone());
        let bounds = config.proxy.bounds;
        let proxy = proxy.unwrap();
        admin.sources.proxy.get_or_init(|| proxy.clone());
        Self { router: proxy.clone().router(), proxy, admin: admin.router(), limiter, stub, bounds, telemetry }
    }

    async fn send(&self, request: Request<Body>) -> Response<Body> {
        self.router.clone().oneshot(request).await.unwrap()
    }

    /// Sends a chat request and reads the whole response.
    async fn chat(&self, body: Value, headers: &[(&str, &str)]) -> TestResponse {
        TestResponse::of(self.send(chat(body, headers)).await).await
    }

    /// Returns deployment `a`'s usage of one unit in the current window.
    fn used(&self, unit: Unit) -> u64 {
        let standings = self.limiter.handle("a").unwrap().standings();
        standings.iter().find(|standing| standing.quota.unit() == unit).unwrap().used
    }

    async fn metrics(&self) -> String {
        TestResponse::of(self.admin.clone().oneshot(request("GET", "/metrics", &[], "")).await.unwrap()).await.text
    }

    fn tokens(&self) -> u64 {
        self.used(Unit::Tokens)
    }

    fn requests(&self) -> u64 {
        self.used(Unit::Requests)
    }
}

/// Starts a stub and returns its URL.
async fn stub() -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stub = format!("http://{}", listener.local_addr().unwrap());
    let behaviour = Behaviour { bytes_per_token: 1, ..Behaviour::default() };
    tokio::spawn(crate::stub::serve(Stub::new(behaviour), listener, std::future::pending()));
    stub
}

/// Returns the stub's own record of the requests that it received.
async fn ledger(stub: &str) -> Value {
    let io = TcpStream::connect(stub.trim_start_matches("http://")).await.unwrap();
    let (mut sender, connection) = http1::handshake(TokioIo::new(io)).await.unwrap();
    tokio::spawn(connection);
    let asked = request("GET", "/_ledger", &[("host", "stub")], "");
    TestResponse::of(sender.send_request(asked).await.unwrap().map(Body::new)).await.json()
}

/// Serves a router as an upstream and returns its URL.
async fn upstream(router: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let base = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, router).await });
    base
}

/// A response that has been read to its end.
struct TestResponse {
    status: StatusCode,
    headers: HeaderMap,
    /// The body, up to its end or its first error.
    text: String,
    broke_off: bool,
}

impl TestResponse {
    async fn of(response: Response<Body>) -> Self {
        let (head, mut body) = response.into_parts();
        let (mut bytes, mut broke_off) = (Vec::new(), false);
        // Stop at the first error, as a real connection does.
        while !broke_off && let Some(frame) = body.frame().await {
            match frame {
                Ok(frame) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
                Err(_) => broke_off = true,
            }
        }
        let text = String::from_utf8_lossy(&bytes).into_owned();
        Self { status: head.status, headers: head.headers, text, broke_off }
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap()
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Checks OpenAI's error shape and returns the error.
    fn error(&self) -> Value {
        let error = self.json()["error"].take();
        let fields = error.as_object().unwrap();
        for field in ["message", "type", "param", "code"] {
            assert!(fields.contains_key(field), "{field} in {error}");
        }
        assert_eq!(self.header("content-type"), Some("application/json"));
        error
    }
}

fn request(method: &str, path: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> Request<Body> {
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    request.body(body.into()).unwrap()
}

fn chat(body: Value, headers: &[(&str, &str)]) -> Request<Body> {
    request("POST", "/v1/chat/completions", headers, body.to_string())
}

/// Returns a request with a ten-byte prompt, which the stub counts as ten tokens. It reserves [`PROMPT`] for the
/// prompt and 100 for the output.
fn hello() -> Value {
    json!({"model": "m", "messages": [{"role": "user", "content": "0123456789"}], "max_tokens": 100})
}

/// The bound of [`hello`]'s prompt, which is the floor for a short prompt without tools.
const PROMPT: u64 = 256;

/// That bound without the floor: 10 tokens for the text, 4 for the role and 11 for the framing.
const PROMPT_WITHOUT_FLOOR: u64 = 25;

fn streaming() -> Value {
    let mut body = hello();
    body["stream"] = json!(true);
    body
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
