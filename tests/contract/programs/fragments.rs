//! The code in the Rust guide of 0.8.0 that is not a whole program. Only the imports and functions around it are new.

use std::time::Duration;

use axum::{Router, http::StatusCode, routing::MethodRouter};
use quotum::layer::{LimitLayer, OpenAiChat};
use quotum::{Builder, Claim, Handle, Policy, Preset, Quota};
use tower::{ServiceBuilder, limit::GlobalConcurrencyLimitLayer};
use tower_http::{compression::CompressionLayer, cors::CorsLayer, decompression::RequestDecompressionLayer};
use tower_http::{limit::RequestBodyLimitLayer, timeout::TimeoutLayer};

fn order_of_layers(handle: Handle, chat: MethodRouter) -> Router {
    let limit = LimitLayer::new(OpenAiChat, handle);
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

async fn waiting(handle: Handle, claim: Claim) -> bool {
    handle.acquire(claim).wait_for_refunds().await.is_ok()
}

fn longer_edge(builder: Builder, quotas: [Quota; 1], edge: Duration) -> Builder {
    builder.deployment_with("gpt-4o", quotas, Policy { edge, ..Preset::WholeLimit.policy() })
}
