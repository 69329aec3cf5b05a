//! Health checks on the proxy port, for load balancers.
//!
//! These routes are separate from the proxy's, so they need no API key and are neither forwarded nor counted.

use axum::Router;
use axum::http::{StatusCode, header};
use axum::routing::get;

/// The usual paths, and LiteLLM's.
const PATHS: [&str; 6] =
    ["/health", "/healthz", "/readyz", "/health/readiness", "/health/liveness", "/health/liveliness"];

/// Returns the router. A response shows only whether the pod is ready, because any client can request it.
pub(in crate::server) fn router(is_ready: impl Fn() -> bool + Clone + Send + Sync + 'static) -> Router {
    let check = get(move || {
        let (status, body) = if is_ready() {
            (StatusCode::OK, r#"{"status":"healthy"}"#)
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, r#"{"status":"unavailable"}"#)
        };
        let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
        std::future::ready((status, headers, body))
    });

    let paths = PATHS.iter().flat_map(|path| [(*path).to_owned(), format!("{path}/")]);
    paths.fold(Router::new(), |router, path| router.route(&path, check.clone()))
}
