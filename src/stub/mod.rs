//! The stub upstream: a fake of the OpenAI, Anthropic, Gemini and Bedrock APIs that records every request.
//!
//! Tests check quotum against these records, so the stub must not depend on the rest of the crate. Invariant: a
//! response depends only on its request, and each request is recorded with the arrival time of its last byte.
//!
//! Request headers control the response:
//!
//! | header | effect |
//! |---|---|
//! | `x-stub-id` | the record's `id` |
//! | `x-stub-prompt-tokens`, `x-stub-completion-tokens` | the token usage |
//! | `x-stub-cached-tokens` | the number of prompt tokens read from the cache |
//! | `x-stub-first-byte-ms` | the delay from the end of the request to the first response byte |
//! | `x-stub-body-ms` | the time from the first response byte to the last |
//! | `x-stub-fault` | a fault to inject |
//!
//! The faults are:
//!
//! - error statuses: `400`, `401`, `403`, `404`, `429`, `500`, `503`, `529` and `redirect`
//! - wrong usage: `no-usage`, `zero-usage`, `low-usage`, `negative-usage` and `absurd-usage`
//! - malformed responses: `garbage`, `gzip` (a false `Content-Encoding`) and `html` (a wrong `Content-Type`)
//! - broken streams: `error-event` (ends with an error event), `cut` (disconnects halfway) and `stall` (stops halfway)
//! - `overloaded`: a stream whose only event is an error
//! - `hang`: never responds
//! - `linger`: sends a whole stream, but does not end the response
//!
//! The query parameter `fault` has the same effect as `x-stub-fault`, so that one of several upstream URLs can fail.
//!
//! `GET /_ledger` returns the records. `GET /_open` returns the number of open requests, and its peak. `GET /_bill`
//! returns the tokens that a provider would bill for the requests that have ended: nothing for an error status or
//! `overloaded`, and otherwise the prompt and the output that was generated.

mod limits;
mod native;
mod response;

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode, Uri, header};
use axum::routing::{get, post};
use axum::serve::ListenerExt;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use limits::{Charge, Limits};
pub use limits::{Counts, Limit};
use native::Native;
use response::{Exchange, Shape, StubResponse, number};

/// Maximum number of records kept. New ones evict the oldest.
const MAX_RECORDS: usize = 1 << 20;

/// The largest request body.
const MAX_BODY: usize = 64 << 20;

/// The stub's defaults, which request headers can override.
#[derive(Clone, Copy, Debug)]
pub struct Behaviour {
    /// Delay from the end of the request to the first byte of the response.
    pub first_byte: Duration,
    /// Time from the first byte of the response to the last.
    pub body: Duration,
    /// How many bytes of text its tokenizer counts as one token.
    pub bytes_per_token: u64,
}

impl Default for Behaviour {
    fn default() -> Self {
        Self { first_byte: Duration::ZERO, body: Duration::ZERO, bytes_per_token: 4 }
    }
}

/// The stub's record of one request.
#[derive(Clone, Debug)]
pub struct Record {
    pub id: String,
    pub path: &'static str,
    pub stream: bool,
    /// The arrival time of the request's last byte.
    pub arrived_unix_ms: u64,
    pub prompt_tokens: u64,
    /// The completion tokens, or `None` until the response has ended.
    pub completion_tokens: Option<u64>,
    /// Time from arrival to the last byte of the response, in microseconds.
    pub service_us: Option<u64>,
    pub status: u16,
}

#[derive(Debug, Default)]
struct Ledger {
    records: VecDeque<Record>,
    /// The sequence number of the oldest record in `records`.
    first: u64,
    /// The number of requests whose response has not ended, and its maximum so far.
    open: u64,
    peak_open: u64,
    /// The billed tokens of prompts, of their cached parts, and of outputs.
    bill: [u64; 3],
}

/// A fake LLM provider.
pub struct Stub {
    behaviour: Behaviour,
    /// Returns the time at which a request arrives, as Unix time in milliseconds.
    clock: Box<dyn Fn() -> u64 + Send + Sync>,
    /// The fault injected into requests that do not specify one.
    fault: Mutex<&'static str>,
    ledger: Mutex<Ledger>,
    limits: Mutex<Option<Limits>>,
}

impl fmt::Debug for Stub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stub").field("behaviour", &self.behaviour).finish_non_exhaustive()
    }
}

impl Stub {
    pub fn new(behaviour: Behaviour) -> Arc<Self> {
        Self::with_clock(behaviour, unix_ms)
    }

    /// Creates a stub that timestamps requests with this clock, which returns Unix milliseconds.
    pub fn with_clock(behaviour: Behaviour, clock: impl Fn() -> u64 + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            behaviour,
            clock: Box::new(clock),
            fault: Mutex::default(),
            ledger: Mutex::default(),
            limits: Mutex::default(),
        })
    }

    /// Sets the fault to inject into requests that do not specify one. An empty string means none.
    pub fn fail(&self, fault: &'static str) {
        *self.fault.lock().unwrap_or_else(PoisonError::into_inner) = fault;
    }

    fn fault(&self) -> String {
        (*self.fault.lock().unwrap_or_else(PoisonError::into_inner)).to_owned()
    }

    /// Starts enforcing a provider-style rate limit.
    pub fn limit(&self, limit: Limit) {
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner) = Some(Limits::new(limit, (self.clock)()));
    }

    /// Resets the counters that [`Stub::counts`] returns.
    pub fn count_again(&self) {
        let now_ms = (self.clock)();
        self.limited(|limits| limits.count_from(now_ms));
    }

    /// Returns the rate limit's counters.
    pub fn counts(&self) -> Counts {
        let now_ms = (self.clock)();
        self.limited(|limits| limits.counts(now_ms)).unwrap_or_default()
    }

    fn limited<R>(&self, act: impl FnOnce(&mut Limits) -> R) -> Option<R> {
        self.limits.lock().unwrap_or_else(PoisonError::into_inner).as_mut().map(act)
    }

    /// Returns the records in order of arrival. After a long run only the latest remain.
    pub fn records(&self) -> Vec<Record> {
        let ledger = self.ledger.lock().unwrap_or_else(PoisonError::into_inner);
        ledger.records.iter().cloned().collect()
    }

    /// Returns the stub's endpoints.
    pub fn router(self: Arc<Self>) -> Router {
        let shaped = |shape: Shape| {
            post(move |State(stub): State<Arc<Self>>, uri: Uri, headers: HeaderMap, body: Body| async move {
                let fault = text(&headers, "x-stub-fault").or_else(|| fault_in(uri.query()?));
                let fault = fault.unwrap_or_else(|| stub.fault());

                match Native::of(&uri) {
                    None if uri.path() != shape.path() => {
                        typed_response(StatusCode::NOT_FOUND, "text/plain", Body::empty())
                    }
                    native => stub.serve(shape, native, &fault, headers, body).await,
                }
            })
        };

        Router::new()
            .route(Shape::Chat.path(), shaped(Shape::Chat))
            .route(Shape::Completion.path(), shaped(Shape::Completion))
            .route(Shape::Embedding.path(), shaped(Shape::Embedding))
            .route(Shape::Responses.path(), shaped(Shape::Responses))
            .route(Shape::Messages.path(), shaped(Shape::Messages))
            .route("/v1/models", get(models))
            .route("/_ledger", get(ledger))
            .route("/_bill", get(bill))
            .route("/_open", get(open_requests))
            .fallback(shaped(Shape::Messages).fallback(StatusCode::NOT_FOUND))
            .with_state(self)
    }

    async fn serve(
        self: Arc<Self>,
        shape: Shape,
        native: Option<(&'static str, Native)>,
        fault: &str,
        headers: HeaderMap,
        body: Body,
    ) -> Response<Body> {
        let Ok(body) = axum::body::to_bytes(body, MAX_BODY).await else {
            return json_response(
                StatusCode::BAD_REQUEST,
                &json!({"error": {"message": "the body could not be read"}}),
            );
        };

        let arrived = Instant::now();
        let arrived_unix_ms = (self.clock)();

        let Ok(request) = serde_json::from_slice::<Value>(&body) else {
            return json_response(StatusCode::BAD_REQUEST, &json!({"error": {"message": "not JSON"}}));
        };
        let request = match native {
            Some((operation, native)) => native.request(operation, request),
            None => Some(request),
        };
        let Some(request) = request else {
            return json_response(StatusCode::BAD_REQUEST, &json!({"message": "the model belongs in the URL"}));
        };

        let mut exchange = Exchange::of(shape, &request, &body, &headers, self.behaviour.bytes_per_token);
        exchange.native = native.map(|(_, native)| native);
        if exchange.native == Some(Native::CountTokens) {
            return json_response(StatusCode::OK, &json!({"totalTokens": exchange.prompt_tokens}));
        }

        let (mut status, mut failure) = failure(fault, shape);
        let mut limit_headers = HeaderMap::new();
        let charge = self.limited(|limits| {
            let charged = limits.charge(arrived_unix_ms, exchange.prompt_tokens, exchange.max_tokens);
            limits.write(&mut limit_headers);
            charged.map_err(|requested| limits.rejection_message(requested))
        });
        let charge = match charge {
            Some(Err(text)) if failure.is_none() => {
                status = StatusCode::TOO_MANY_REQUESTS;
                failure = Some(json_response(status, &json!({"error": {"message": text, "type": "tokens"}})));
                None
            }
            charge => charge.and_then(Result::ok),
        };

        let record = Record {
            id: text(&headers, "x-stub-id").unwrap_or_default(),
            path: native.map_or(shape.path(), |(operation, _)| operation),
            stream: exchange.stream,
            arrived_unix_ms,
            prompt_tokens: exchange.prompt_tokens,
            completion_tokens: None,
            service_us: None,
            status: status.as_u16(),
        };
        let number = self.open(record);
        let is_billed = failure.is_none() && !(exchange.stream && fault == "overloaded");
        let billed = is_billed.then_some((exchange.prompt_tokens, exchange.cached_tokens));
        let open = OpenRecord { number, billed, stub: self.clone(), arrived, streamed: 0, charge, is_open: true };

        let first_byte = millis(&headers, "x-stub-first-byte-ms").unwrap_or(self.behaviour.first_byte);
        let rest = millis(&headers, "x-stub-body-ms").unwrap_or(self.behaviour.body);
        if fault == "hang" {
            // The future is dropped when the client disconnects, which also closes the record.
            std::future::pending::<()>().await;
        }
        sleep_until(arrived + first_byte).await;

        if let Some(mut failure) = failure {
            failure.headers_mut().extend(limit_headers);
            return failure;
        }

        let stub_response = StubResponse::new(&exchange, fault);
        if exchange.stream || fault == "cut" {
            let mut response = streamed(open, stub_response, arrived + first_byte, rest, fault);
            response.headers_mut().extend(limit_headers);
            return response;
        }

        sleep_until(arrived + first_byte + rest).await;
        let body = if fault == "garbage" { "<html>no JSON here".to_owned() } else { stub_response.whole() };
        open.close(exchange.completion_tokens);

        let content_type = if fault == "html" { "text/html" } else { "application/json" };
        let mut response = typed_response(StatusCode::OK, content_type, Body::from(body));
        response.headers_mut().extend(limit_headers);
        if fault == "gzip" {
            response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        response
    }

    fn open(&self, record: Record) -> u64 {
        let mut ledger = self.ledger.lock().unwrap_or_else(PoisonError::into_inner);
        if ledger.records.len() == MAX_RECORDS {
            ledger.records.pop_front();
            ledger.first += 1;
        }

        ledger.records.push_back(record);
        ledger.open += 1;
        ledger.peak_open = ledger.peak_open.max(ledger.open);
        ledger.first + ledger.records.len() as u64 - 1
    }

    fn amend(&self, number: u64, change: impl FnOnce(&mut Record)) {
        let mut ledger = self.ledger.lock().unwrap_or_else(PoisonError::into_inner);
        let index = number.checked_sub(ledger.first).and_then(|index| usize::try_from(index).ok());
        if let Some(record) = index.and_then(|index| ledger.records.get_mut(index)) {
            change(record);
        }
    }
}

/// Guard for a request whose response is in progress. Dropping it records the tokens used.
struct OpenRecord {
    stub: Arc<Stub>,
    number: u64,
    arrived: Instant,
    /// The completion tokens sent so far. If the client disconnects, this is the final usage.
    streamed: u64,
    /// The amount charged to the stub's rate limit when the request arrived.
    charge: Option<Charge>,
    /// The prompt's tokens and their cached part, unless the request is declined.
    billed: Option<(u64, u64)>,
    is_open: bool,
}

impl OpenRecord {
    /// Stops counting the request as open, and bills it.
    fn end(&mut self) {
        if !self.is_open {
            return;
        }
        self.is_open = false;

        let mut ledger = self.stub.ledger.lock().unwrap_or_else(PoisonError::into_inner);
        ledger.open -= 1;

        let tokens = self.billed.map_or([0; 3], |(prompt, cached)| [prompt, cached, self.streamed]);
        for (sum, tokens) in ledger.bill.iter_mut().zip(tokens) {
            *sum = sum.saturating_add(tokens);
        }
    }

    fn close(mut self, completion_tokens: u64) {
        self.streamed = completion_tokens;
    }
}

impl Drop for OpenRecord {
    fn drop(&mut self) {
        self.end();

        let service_us = u64::try_from(self.arrived.elapsed().as_micros()).unwrap_or(u64::MAX);
        let completion_tokens = self.streamed;
        let now_ms = (self.stub.clock)();

        if let Some(charge) = self.charge.take() {
            self.stub.limited(|limits| limits.end(now_ms, charge, completion_tokens));
        }

        self.stub.amend(self.number, |record| {
            record.completion_tokens.get_or_insert(completion_tokens);
            record.service_us.get_or_insert(service_us);
        });
    }
}

/// Returns a response that sends its first chunk at `start` and its last `rest` later.
fn streamed(
    mut open: OpenRecord,
    stub_response: StubResponse,
    start: Instant,
    rest: Duration,
    fault: &str,
) -> Response<Body> {
    let (tx, rx) = mpsc::channel::<Result<Bytes, std::io::Error>>(4);
    let chunks = stub_response.chunks();
    let content_type = stub_response.content_type();
    let cut = fault == "cut";
    let stall = fault == "stall";
    let linger = fault == "linger";

    tokio::spawn(async move {
        let last = u32::try_from(chunks.len().saturating_sub(1).max(1)).unwrap_or(u32::MAX);
        let stop = if cut || stall { chunks.len() / 2 } else { chunks.len() };

        for (i, chunk) in chunks.into_iter().take(stop.max(1)).enumerate() {
            let share = rest * u32::try_from(i).unwrap_or(u32::MAX) / last;
            let at = start + share;
            // A closed channel means that the client disconnected, so stop sending.
            tokio::select! {
                biased;
                () = tx.closed() => return,
                () = sleep_until(at) => {}
            }

            open.streamed += chunk.tokens;
            if chunk.last && !linger {
                // Complete the record before the client can see the end of the response.
                open.end();
                let streamed = open.streamed;
                let service_us = u64::try_from(open.arrived.elapsed().as_micros()).unwrap_or(u64::MAX);
                open.stub.amend(open.number, |record| {
                    record.completion_tokens = Some(streamed);
                    record.service_us = Some(service_us);
                });
            }

            if tx.send(Ok(chunk.bytes)).await.is_err() {
                return;
            }
        }

        if stall || linger {
            // Stall until the client disconnects.
            return tx.closed().await;
        }
        if cut {
            // Wait one chunk interval before breaking the connection, so that earlier chunks are flushed even if they
            // were late.
            tokio::time::sleep(rest / last).await;
            let _ = tx.send(Err(std::io::Error::other("cut"))).await;
        }
    });

    typed_response(StatusCode::OK, content_type, Body::from_stream(ReceiverStream::new(rx)))
}

/// Sleeps until `at`. Skips tokio's timer if that time has passed, because the timer would add a millisecond.
async fn sleep_until(at: Instant) {
    if at > Instant::now() {
        tokio::time::sleep_until(at).await;
    }
}

/// Returns the HTTP status for a fault, and the error response if the fault is an error status.
fn failure(fault: &str, shape: Shape) -> (StatusCode, Option<Response<Body>>) {
    let status = match fault {
        "400" => StatusCode::BAD_REQUEST,
        "401" => StatusCode::UNAUTHORIZED,
        "403" => StatusCode::FORBIDDEN,
        "404" => StatusCode::NOT_FOUND,
        "429" => StatusCode::TOO_MANY_REQUESTS,
        "500" => StatusCode::INTERNAL_SERVER_ERROR,
        "503" => StatusCode::SERVICE_UNAVAILABLE,
        "529" => StatusCode::from_u16(529).unwrap_or(StatusCode::SERVICE_UNAVAILABLE),
        "redirect" => StatusCode::TEMPORARY_REDIRECT,
        _ => return (StatusCode::OK, None),
    };

    let message = "the stub was told to fail";
    let error = match shape {
        Shape::Messages => json!({"type": "error", "error": {"type": "stub", "message": message}}),
        _ => json!({"error": {"message": message, "type": "stub", "param": null, "code": fault}}),
    };

    let mut response = json_response(status, &error);
    if status == StatusCode::TOO_MANY_REQUESTS || fault == "529" {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("7"));
    }
    if status == StatusCode::TEMPORARY_REDIRECT {
        response.headers_mut().insert(header::LOCATION, HeaderValue::from_static("http://127.0.0.1:9/"));
    }

    (status, Some(response))
}

async fn models() -> Response<Body> {
    let model = json!({"id": "stub", "object": "model", "created": 0, "owned_by": "quotum"});
    json_response(StatusCode::OK, &json!({"object": "list", "data": [model]}))
}

async fn ledger(State(stub): State<Arc<Stub>>) -> Response<Body> {
    let records = stub.records().into_iter();
    let records: Vec<Value> = records
        .map(|record| {
            json!({
                "id": record.id,
                "path": record.path,
                "stream": record.stream,
                "status": record.status,
                "arrived_unix_ms": record.arrived_unix_ms,
                "prompt_tokens": record.prompt_tokens,
                "completion_tokens": record.completion_tokens,
                "service_us": record.service_us,
            })
        })
        .collect();
    json_response(StatusCode::OK, &Value::Array(records))
}

async fn bill(State(stub): State<Arc<Stub>>) -> Response<Body> {
    let [input, cached, output] = stub.ledger.lock().unwrap_or_else(PoisonError::into_inner).bill;
    json_response(
        StatusCode::OK,
        &json!({"input_tokens": input, "cached_input_tokens": cached, "output_tokens": output}),
    )
}

async fn open_requests(State(stub): State<Arc<Stub>>) -> Response<Body> {
    let ledger = stub.ledger.lock().unwrap_or_else(PoisonError::into_inner);
    json_response(StatusCode::OK, &json!({"open": ledger.open, "peak": ledger.peak_open}))
}

fn json_response(status: StatusCode, value: &Value) -> Response<Body> {
    typed_response(status, "application/json", Body::from(value.to_string()))
}

fn typed_response(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn fault_in(query: &str) -> Option<String> {
    query.split('&').find_map(|pair| pair.strip_prefix("fault=")).map(str::to_owned)
}

fn text(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name)?.to_str().ok().map(str::to_owned)
}

fn millis(headers: &HeaderMap, name: &str) -> Option<Duration> {
    number(headers, name).map(|ms| Duration::from_millis(ms.min(600_000)))
}

/// Returns the system time in Unix milliseconds.
fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Serves the stub on a listener until `stop` resolves.
pub async fn serve(stub: Arc<Stub>, port: TcpListener, stop: impl Future<Output = ()>) {
    let port = port.tap_io(|io| {
        // Disable Nagle's algorithm for small responses. A failure only makes them slower, so it is ignored.
        let _ = io.set_nodelay(true);
    });

    tokio::select! {
        biased;
        () = stop => {}
        _ = axum::serve(port, stub.router()) => {}
    }
}
