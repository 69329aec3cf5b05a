//! The service's endpoints: gRPC for Envoy, and JSON over HTTP.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{Response, StatusCode, header};
use axum::routing::{get, post};
use tonic::server::Grpc;
use tonic_prost::ProstCodec;

use super::json;
use super::message::{Code, Health, HealthRequest, HealthResponse, RateLimitResponse};
use super::metrics::Method;
use super::service::Service;

/// Maximum request size, in bytes.
const MAX_REQUEST: usize = 1 << 20;

/// Callback that returns whether health checks should pass.
type IsHealthy = Arc<dyn Fn() -> bool + Send + Sync>;

/// Returns the router for the gRPC rate limit service and the gRPC health check.
pub(crate) fn grpc(service: Arc<Service>, is_healthy: IsHealthy) -> Router {
    let checked = service.clone();
    Router::new()
        .route(
            "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
            post(move |request| answer(service.clone(), request)),
        )
        .route(
            "/grpc.health.v1.Health/Check",
            post(move |request| serve_health(checked.clone(), is_healthy.clone(), request)),
        )
        .fallback(|| async { tonic::Status::unimplemented("unknown method").into_http::<Body>() })
}

async fn answer(service: Arc<Service>, request: Request) -> Response<Body> {
    let answer = tower::service_fn(move |request: tonic::Request<super::message::Request>| {
        let service = service.clone();
        async move {
            let _call = service.metrics.begin_call(Method::ShouldRateLimit);
            let answer = service.should_rate_limit(request.get_ref()).await;
            answer.map(tonic::Response::new).map_err(|why| tonic::Status::unknown(why.to_string()))
        }
    });

    let codec = ProstCodec::<RateLimitResponse, super::message::Request>::default();
    Grpc::new(codec).max_decoding_message_size(MAX_REQUEST).unary(answer, request).await.map(Body::new)
}

async fn serve_health(service: Arc<Service>, is_healthy: IsHealthy, request: Request) -> Response<Body> {
    let _call = service.metrics.begin_call(Method::Check);
    let status = if is_healthy() { Health::Serving } else { Health::NotServing }.into();

    let answer = tower::service_fn(move |_: tonic::Request<HealthRequest>| async move {
        Ok::<_, tonic::Status>(tonic::Response::new(HealthResponse { status }))
    });
    Grpc::new(ProstCodec::<HealthResponse, HealthRequest>::default()).unary(answer, request).await.map(Body::new)
}

/// Returns the router for the HTTP endpoints `/json` and `/healthcheck`.
pub(crate) fn http(service: Arc<Service>, is_healthy: IsHealthy) -> Router {
    let health = get(move || async move {
        if is_healthy() { (StatusCode::OK, "OK") } else { (StatusCode::INTERNAL_SERVER_ERROR, "") }
    });

    Router::new()
        .route("/healthcheck", health)
        .route("/json", post(move |request| async move { serve_json(&service, request).await }))
}

async fn serve_json(service: &Service, request: Request) -> Response<Body> {
    let Ok(body) = to_bytes(request.into_body(), MAX_REQUEST).await else {
        return text_response(
            StatusCode::PAYLOAD_TOO_LARGE,
            "text/plain",
            "The request body is larger than 1 MiB.\n".into(),
        );
    };

    let Some(request) = json::read(&body) else {
        let message = "Invalid request. Send a RateLimitRequest of envoy.service.ratelimit.v3 as JSON.\n";
        return text_response(StatusCode::BAD_REQUEST, "text/plain", message.into());
    };

    match service.should_rate_limit(&request).await {
        Ok(answer) => {
            let is_over = answer.overall_code == i32::from(Code::OverLimit);
            let status = if is_over { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK };
            text_response(status, "application/json", json::write(&answer).to_string())
        }
        Err(why) => text_response(StatusCode::BAD_REQUEST, "text/plain", format!("{why}\n")),
    }
}

fn text_response(status: StatusCode, kind: &'static str, text: String) -> Response<Body> {
    let answer = Response::builder().status(status).header(header::CONTENT_TYPE, kind);
    answer.body(Body::from(text)).unwrap_or_default()
}
