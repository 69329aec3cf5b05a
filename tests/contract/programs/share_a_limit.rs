use axum::{Router, routing::post};
use quotum::{Builder, Pod, Preset, Quota, layer::OpenAiChat};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let quotas = [Quota::tokens(100_000).per_minute()];
    let limiter = Builder::from_env()?.preset(Preset::WholeLimit).deployment("gpt-4o", quotas).build()?;
    let pod = Pod::from_env(&limiter).await?; // Joins the pods in QUOTUM_SEEDS.
    let limit = pod.layer(OpenAiChat, limiter.handle("gpt-4o")?);

    // Your handler calls the provider. The layer charges the usage that its response reports.
    let response = r#"{"usage": {"prompt_tokens": 10, "completion_tokens": 90, "total_tokens": 100}}"#;
    let chat = post(([("content-type", "application/json")], response));
    let app = Router::new().route("/v1/chat/completions", chat.layer(limit));

    let address = std::env::var("LISTEN").unwrap_or("127.0.0.1:8080".into());
    let listener = tokio::net::TcpListener::bind(address).await?;
    axum::serve(listener, app).with_graceful_shutdown(pod.drain_on_signal()?).await?;
    pod.leave().await; // Hands unused quota to the other pods.
    Ok(())
}
