//! Using the limiter as middleware in an axum service.
//!
//! `cargo run --example axum_layer` sends two requests to a mock model. The first is charged the usage that its
//! response reports. The second exceeds the limit and never reaches the model.

use std::error::Error;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use axum::routing::post;
use quotum::layer::{LimitLayer, Metering, OpenAiChat, Reserve};
use quotum::{Limiter, Quota};
use tower::ServiceExt;

/// A mock model that replies with one word. Replace it with your own handler.
async fn chat() -> ([(header::HeaderName, &'static str); 1], &'static str) {
    let body = r#"{"object": "chat.completion",
        "choices": [{"index": 0, "message": {"role": "assistant", "content": "Hello"}, "finish_reason": "stop"}],
        "usage": {"prompt_tokens": 9, "completion_tokens": 1, "total_tokens": 10}}"#;
    ([(header::CONTENT_TYPE, "application/json")], body)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    for line in run().await? {
        println!("{line}");
    }
    Ok(())
}

/// Sends two requests and returns a line that describes each result.
///
/// # Errors
/// Returns an error if the limiter cannot be built or a response cannot be read.
pub(crate) async fn run() -> Result<Vec<String>, Box<dyn Error>> {
    let limiter = Limiter::builder().deployment("gpt-4o", [Quota::tokens(1_000).per_minute()]).build()?;
    let handle = limiter.handle("gpt-4o")?;
    // `Reserve::Bound` always reserves the full `max_tokens`. The default would not reject a request for that alone.
    let limit =
        LimitLayer::new(OpenAiChat, handle).metering(Metering { reserve: Reserve::Bound, ..Metering::default() });
    let router: Router = Router::new().route("/v1/chat/completions", post(chat).layer(limit));

    let mut lines = Vec::new();
    for max_tokens in [500, 995] {
        let body = format!(
            r#"{{"model": "gpt-4o", "max_tokens": {max_tokens}, "messages": [{{"role": "user", "content": "Hi"}}]}}"#
        );
        let request = Request::post("/v1/chat/completions").body(Body::from(body))?;
        let response = router.clone().oneshot(request).await?;
        let status = response.status();
        // The response body holds the permit. Reading the body to its end settles it.
        to_bytes(response.into_body(), 1 << 20).await?;
        let used = limiter.handle("gpt-4o")?.standings()[0].used;
        lines.push(format!("max_tokens {max_tokens}: {status}, {used} of 1000 tokens used"));
    }
    Ok(lines)
}
