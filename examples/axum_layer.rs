//! Using the limiter as middleware in an axum service.
//!
//! `cargo run --example axum_layer` sends two requests to a mock model. The first is charged the usage that its
//! response reports. The second exceeds the limit and never reaches the model.

use std::error::Error;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use axum::routing::post;
use quotum::layer::{LimitLayer, OpenAiChat};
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
    let quotas = [Quota::tokens(1_000).per_minute()];
    let limiter = Limiter::builder().deployment("gpt-4o", quotas).build()?;
    let limit = LimitLayer::new(OpenAiChat, limiter.handle("gpt-4o")?);
    let router: Router = Router::new().route("/v1/chat/completions", post(chat).layer(limit));

    let mut lines = Vec::new();
    for words in [1, 5_000] {
        let prompt = "Hi ".repeat(words);
        let body = format!(r#"{{"model": "gpt-4o", "messages": [{{"role": "user", "content": "{prompt}"}}]}}"#);
        let request = Request::post("/v1/chat/completions").body(Body::from(body))?;
        let response = router.clone().oneshot(request).await?;
        let status = response.status();
        // The response body holds the permit. Reading the body to its end settles it.
        to_bytes(response.into_body(), 1 << 20).await?;
        let used = limiter.handle("gpt-4o")?.standings()[0].used;
        lines.push(format!("words in the prompt: {words}, status {status}, {used} of 1000 tokens used"));
    }
    Ok(lines)
}
