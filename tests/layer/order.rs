//! The order of layers that docs/embedding.md recommends, and the reason for each position.

use std::future::{Ready, ready};

use axum::Router;
use axum::routing::{MethodRouter, post};
use http_body_util::Full;
use tower::ServiceBuilder;
use tower::limit::GlobalConcurrencyLimitLayer;
use tower_http::compression::CompressionLayer;
use tower_http::cors::CorsLayer;
use tower_http::decompression::RequestDecompressionLayer;
use tower_http::limit::RequestBodyLimitLayer;
use tower_http::timeout::TimeoutLayer;

use crate::*;

/// The guide's stack, line for line.
#[rustfmt::skip]
fn stack(handle: &Handle, chat: MethodRouter) -> Router {
    let limit = bound(OpenAiChat, handle.clone());
    let layers = ServiceBuilder::new()
        .layer(CompressionLayer::new())
        .layer(RequestDecompressionLayer::new())
        .layer(RequestBodyLimitLayer::new(32 << 20))
        .layer(CorsLayer::permissive())
        .layer(TimeoutLayer::with_status_code(StatusCode::GATEWAY_TIMEOUT, Duration::from_secs(600)))
        .layer(GlobalConcurrencyLimitLayer::new(4))
        .layer(limit.boxed());
    Router::new().route("/", chat).layer(layers)
}

fn request() -> Request<Body> {
    Request::post("/").header(header::ACCEPT_ENCODING, "gzip").body(Body::from(CHAT)).unwrap()
}

#[test]
fn guide_shows_this_stack_and_the_example() {
    let (_, example) = include_str!("../../examples/axum_proxy.rs").split_once("\n\n").unwrap();
    assert!(include_str!("../../docs/embedding.md").contains(example), "copy the example into the guide");
    let layers = |text: &'static str| -> Vec<&str> {
        text.split("let layers = ").nth(1).unwrap().split(';').next().unwrap().lines().map(str::trim).collect()
    };
    assert_eq!(layers(include_str!("../../docs/embedding.md")), layers(include_str!("order.rs")));
}

#[test]
fn front_page_and_guide_begin_with_the_same_program() {
    let guide = include_str!("../../docs/embedding.md");
    let program = guide.split("```rust,no_run\n").nth(1).unwrap().split("```").next().unwrap();
    let commented: String = program.lines().map(|line| format!("{}\n", format!("//! {line}").trim_end())).collect();
    assert!(include_str!("../../src/lib.rs").contains(&commented), "copy the program to the front page");
}

#[tokio::test]
async fn client_gets_gzip_and_the_usage_is_read() {
    let handle = handle();
    let response =
        stack(&handle, post(NON_STREAMING[0]).layer(CompressionLayer::new())).oneshot(request()).await.unwrap();
    assert_eq!(response.headers()[header::CONTENT_ENCODING], "gzip");
    response.into_body().collect().await.unwrap();
    assert_eq!(used(&handle), 11);
}

#[tokio::test(start_paused = true)]
async fn timed_out_request_stays_charged_and_a_queued_one_reserves_nothing() {
    let handle = handle();
    let app = stack(&handle, post(std::future::pending::<()>));
    let mut all: tokio::task::JoinSet<_> = (0..6).map(|_| app.clone().oneshot(request())).collect();
    assert!(tokio::time::timeout(Duration::from_secs(1), all.join_next()).await.is_err());
    assert_eq!(used(&handle), 4 * (PROMPT + 100));
    assert!(all.join_all().await.into_iter().all(|response| response.unwrap().status() == 504));
    assert_eq!(used(&handle), 6 * (PROMPT + 100));
}

/// Retries this many times.
#[derive(Clone)]
struct Retries(u32);

impl<R: Clone, A, E> tower::retry::Policy<R, A, E> for Retries {
    type Future = Ready<()>;

    fn retry(&mut self, _: &mut R, _: &mut Result<A, E>) -> Option<Ready<()>> {
        self.0 = self.0.checked_sub(1)?;
        Some(ready(()))
    }

    fn clone_request(&mut self, request: &R) -> Option<R> {
        Some(request.clone())
    }
}

#[tokio::test]
async fn each_retry_is_charged() {
    let (handle, failing): (_, MethodRouter) = (handle(), post(StatusCode::INTERNAL_SERVER_ERROR));
    let service = ServiceBuilder::new().retry(Retries(2)).layer(bound(OpenAiChat, handle.clone())).service(failing);
    drop(service.oneshot(Request::post("/").body(Full::<Bytes>::from(CHAT)).unwrap()).await);
    assert_eq!(used(&handle), 3 * PROMPT);
}
