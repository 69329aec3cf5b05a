//! Tests of the limiter as tower middleware, through the public API.

#![cfg(feature = "server")]
#![allow(missing_docs)]

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, Request, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::BodyExt;
use quotum::layer::{
    AnthropicMessages, BadRequest, Call, Dialect, Estimate, Event, LimitLayer, Metering, OpenAiChat, ReadUsage, Report,
    Reserve, Usage,
};
use quotum::{Handle, Limiter, Quota, Slots};
use tower::{Layer, Service, ServiceExt};

#[allow(dead_code)] // The example's `main` is not called here.
#[path = "../examples/axum_layer.rs"]
mod axum_layer;

#[rustfmt::skip]
#[path = "contract/programs/mod.rs"]
mod released_programs;

#[path = "support/size.rs"]
mod size;

mod layer {
    mod dry_run;
    mod order;
    mod pod;
    mod prediction;
    mod preset;
    mod requests;
    mod reservations;
    mod routes;
}

const LIMIT: u64 = 10_000;
/// Long enough not to end during a test.
const WINDOW: Duration = Duration::from_secs(100 * 86_400);
const CHAT: &str = r#"{"model":"m","max_tokens":100,"messages":[{"role":"user","content":"hello"}]}"#;
const STREAM: &str = r#"{"model":"m","max_tokens":100,"stream":true,"messages":[{"role":"user","content":"hello"}]}"#;
/// The prompt's upper bound, which for so short a prompt is the floor that leaves room for a chat template.
const PROMPT: u64 = 256;

/// A mock service that counts its requests and responds with a fixed body, in chunks.
#[derive(Clone)]
struct Model {
    response_body: &'static [&'static str],
    content_type: &'static str,
    requests: Arc<AtomicU32>,
}

impl Model {
    fn new(content_type: &'static str, response_body: &'static [&'static str]) -> Self {
        Self { response_body, content_type, requests: Arc::default() }
    }
}

impl Service<Request<Body>> for Model {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = std::future::Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let length = request.headers().get(header::CONTENT_LENGTH).expect("the layer should set content-length");
        assert_ne!(length, "0");
        let chunks = self.response_body.iter().map(|chunk| Ok::<_, Infallible>(Bytes::from_static(chunk.as_bytes())));
        let mut response = Response::new(Body::from_stream(tokio_stream::iter(chunks)));
        response.headers_mut().insert(header::CONTENT_TYPE, self.content_type.parse().unwrap());
        std::future::ready(Ok(response))
    }
}

fn handle() -> Handle {
    let limiter = Limiter::builder().deployment("d", [Quota::tokens(LIMIT).per(WINDOW).at_once()]).build().unwrap();
    limiter.handle("d").unwrap()
}

/// Returns a layer whose reservations depend only on the request, not on earlier usage.
fn bound(dialect: impl Dialect, handle: Handle) -> LimitLayer {
    LimitLayer::new(dialect, handle).metering(Metering { reserve: Reserve::Bound, ..Metering::default() })
}

fn used(handle: &Handle) -> u64 {
    handle.standings()[0].used
}

async fn send(
    limit: &LimitLayer,
    model: &Model,
    body: &'static str,
) -> (StatusCode, HeaderMap, quotum::layer::Answer<Body>) {
    let response = limit.layer(model.clone()).oneshot(Request::post("/").body(Body::from(body)).unwrap()).await;
    let (head, body) = response.unwrap().into_parts();
    (head.status, head.headers, body)
}

async fn text(body: quotum::layer::Answer<Body>) -> String {
    String::from_utf8(to_bytes(Body::new(body), 1 << 20).await.unwrap().to_vec()).unwrap()
}

const NON_STREAMING: [&str; 1] =
    [r#"{"choices":[],"usage":{"prompt_tokens":7,"completion_tokens":4,"total_tokens":11}}"#];
const EVENTS: [&str; 4] = [
    "data: {\"choices\":[{\"delta\":{\"content\":\"abc\"}}]}\n\n",
    "data: {\"choices\":[{\"delta\":{\"content\":\"defg\"}}]}\n\n",
    "data: {\"choices\":[],\"usage\":{\"prompt_tokens\":7,\"completion_tokens\":4,\"total_tokens\":11}}\n\n",
    "data: [DONE]\n\n",
];

#[tokio::test]
async fn response_is_charged_its_reported_usage() {
    let (handle, model) = (handle(), Model::new("application/json", &NON_STREAMING));
    let limit = bound(OpenAiChat, handle.clone());
    let (status, headers, body) = send(&limit, &model, CHAT).await;
    assert_eq!((status, used(&handle)), (StatusCode::OK, PROMPT + 100));
    assert_eq!(headers["x-ratelimit-limit-tokens"], "10000");
    assert_eq!(headers["x-ratelimit-remaining-tokens"], (LIMIT - PROMPT - 100).to_string().as_str());
    assert_eq!(text(body).await, NON_STREAMING[0]);
    assert_eq!(used(&handle), 11);
}

#[tokio::test]
async fn stream_usage_is_requested_and_hidden_from_the_caller() {
    let (handle, model) = (handle(), Model::new("text/event-stream", &EVENTS));
    let (_, _, body) = send(&bound(OpenAiChat, handle.clone()), &model, STREAM).await;
    assert_eq!(text(body).await, [EVENTS[0], EVENTS[1], EVENTS[3]].concat());
    assert_eq!(used(&handle), 11);
}

#[tokio::test]
async fn dropped_stream_is_charged_for_what_arrived() {
    let (handle, model) = (handle(), Model::new("text/event-stream", &EVENTS));
    let (_, _, mut body) = send(&bound(OpenAiChat, handle.clone()), &model, STREAM).await;
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), EVENTS[0]);
    drop(body);
    assert_eq!(used(&handle), PROMPT + 3);
}

#[tokio::test]
async fn dropped_non_streaming_response_keeps_its_reservation() {
    let (handle, model) = (handle(), Model::new("application/json", &NON_STREAMING));
    drop(send(&bound(OpenAiChat, handle.clone()), &model, CHAT).await);
    assert_eq!(used(&handle), PROMPT + 100);
}

#[tokio::test]
async fn rejected_requests_do_not_reach_the_service() {
    let large = r#"{"model":"m","max_tokens":20000,"messages":[{"role":"user","content":"hello"}]}"#;
    let (handle, model) = (handle(), Model::new("application/json", &NON_STREAMING));
    let limit = bound(OpenAiChat, handle.clone());
    let (status, headers, body) = send(&limit, &model, large).await;
    assert_eq!((status, &headers["x-should-retry"]), (StatusCode::TOO_MANY_REQUESTS, &"false".parse().unwrap()));
    assert!(text(body).await.contains("Request too large for m (deployment d)"));
    let (status, ..) = send(&bound(AnthropicMessages, handle.clone()), &model, large).await;
    assert_eq!(status, StatusCode::TOO_MANY_REQUESTS);
    for wrong in ["", "[]", r#"{"model":"m"}"#] {
        assert_eq!(send(&limit, &model, wrong).await.0, StatusCode::BAD_REQUEST, "{wrong}");
    }
    let (status, ..) = send(&limit.clone().max_body(10), &model, CHAT).await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!((used(&handle), model.requests.load(Ordering::Relaxed)), (0, 0));
}

/// A custom API whose response is lines of text, with the number of completion tokens in the last line.
#[derive(Clone, Copy, Debug)]
struct Lines;

impl Estimate for Lines {
    fn call(&self, body: Bytes) -> Result<Call, BadRequest> {
        let prompt = body.len() as u64;
        Ok(Call { model: "lines".into(), prompt, cap: Some(50), choices: 1, body, hide_usage: false })
    }
}

impl ReadUsage for Lines {
    fn report(&self, response_body: &[u8]) -> Report {
        let last = String::from_utf8_lossy(response_body).lines().last().and_then(|line| line.parse().ok());
        last.map_or(Report::None, |completion| Usage { prompt: 3, cached: 0, completion, total: 3 + completion }.into())
    }

    fn event(&self, _: &[u8]) -> Event {
        Event::default()
    }

    fn text_bytes(&self, response_body: &[u8]) -> u64 {
        response_body.len() as u64
    }
}

impl Dialect for Lines {
    fn path(&self) -> &str {
        "/lines"
    }
}

#[tokio::test]
async fn custom_dialect_is_metered() {
    let (handle, model) = (handle(), Model::new("text/plain", &["one\ntwo\n", "17"]));
    let (_, _, body) = send(&bound(Lines, handle.clone()), &model, "count").await;
    assert_eq!(used(&handle), 5 + 50);
    assert_eq!(text(body).await, "one\ntwo\n17");
    assert_eq!(used(&handle), 20);
}

#[tokio::test]
async fn the_example_runs() {
    let lines = axum_layer::run().await.unwrap();
    assert!(lines[0].starts_with("words in the prompt: 1, status 200 OK"), "{lines:?}");
    assert!(lines[1].starts_with("words in the prompt: 5000, status 429 Too Many Requests"), "{lines:?}");
}

/// A response body that never ends after its chunks, and that checks on drop that its request still has its slot.
struct Lingering {
    chunks: std::slice::Iter<'static, &'static str>,
    slots: Slots,
}

impl http_body::Body for Lingering {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = self.chunks.next().map(|chunk| Frame::data(Bytes::from_static(chunk.as_bytes())));
        frame.map_or(Poll::Pending, |frame| Poll::Ready(Some(Ok(frame))))
    }
}

impl Drop for Lingering {
    fn drop(&mut self) {
        assert!(self.slots.try_acquire().is_err(), "the slot was released while the response was open");
    }
}

fn with_one_slot() -> (LimitLayer, Slots) {
    let limiter = Limiter::builder().max_parallel_requests("d", 1).build().unwrap();
    (LimitLayer::new(OpenAiChat, limiter.handle("d").unwrap()), limiter.slots("d").unwrap())
}

#[tokio::test]
async fn slot_is_held_until_the_response_ends() {
    let ((limit, _), model) = (with_one_slot(), Model::new("application/json", &NON_STREAMING));
    let (_, _, mut first) = send(&limit, &model, CHAT).await;
    let (status, headers, _) = send(&limit, &model, CHAT).await;
    assert_eq!(status, StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(headers["x-quotum-limit"], "parallel_requests=1;deployment=d");
    while first.frame().await.is_some() {}
    assert_eq!(send(&limit, &model, CHAT).await.0, StatusCode::OK);
    assert_eq!(model.requests.load(Ordering::Relaxed), 2);
}

#[tokio::test(start_paused = true)]
async fn slot_is_released_after_the_inner_body_is_dropped_and_before_the_last_event() {
    // The stream is complete, stalls, or is abandoned by the caller.
    for (events, frames, last) in [(&EVENTS[..], 3, "[DONE]"), (&EVENTS[..2], 3, "error"), (&EVENTS[..], 1, "abc")] {
        let (limit, slots) = with_one_slot();
        let own = slots.clone();
        let service = tower::service_fn(move |_: Request<Body>| {
            let body = Lingering { chunks: events.iter(), slots: own.clone() };
            std::future::ready(Response::builder().header(header::CONTENT_TYPE, "text/event-stream").body(body))
        });
        let request = Request::post("/").body(Body::from(STREAM)).unwrap();
        let mut body = limit.layer(service).oneshot(request).await.unwrap().into_body();
        let mut chunk = Bytes::new();
        for _ in 0..frames {
            assert!(slots.try_acquire().is_err());
            chunk = body.frame().await.unwrap().unwrap().into_data().unwrap();
        }
        assert!(String::from_utf8_lossy(&chunk).contains(last), "{chunk:?}");
        assert_eq!(slots.try_acquire().is_ok(), frames > 1);
        drop(body);
        assert!(slots.try_acquire().is_ok());
    }
}
