//! Metrics endpoints of a pod that runs Envoy's rate limit service. They serve quotum's metrics together with those
//! that Envoy's reference implementation exports.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};

use super::admin::Admin;
use crate::config::model::metrics::Export;
use crate::envoy::{Format, Service};
use crate::pod::admin::{CLASSIC_TEXT, OPENMETRICS_TEXT, accepts_openmetrics, metrics_for};
use crate::telemetry::classic;

/// The sources of a scrape.
#[derive(Clone)]
pub(super) struct Scrape {
    pub(super) admin: Arc<Admin>,
    pub(super) service: Arc<Service>,
    pub(super) export: Option<Export>,
}

impl Scrape {
    /// Returns the admin router, with the reference implementation's metrics added.
    pub(super) fn admin_router(self) -> Router {
        self.admin.clone().router().layer(from_fn(move |request: Request, next: Next| {
            let response = self.on_admin_port(&request);
            async move {
                match response {
                    Some(response) => response,
                    None => next.run(request).await,
                }
            }
        }))
    }

    /// Returns the router of the port in `PROMETHEUS_ADDR`, which serves nothing but metrics.
    pub(super) fn router(self) -> Router {
        Router::new().fallback(move |request: Request| {
            let own = self.export.as_ref().map_or("", |export| &export.path);
            let path = request.uri().path();
            // Match like Go's `ServeMux`: a pattern that ends with a slash also matches every path under it.
            let response = if !(path == own || own.ends_with('/') && path.starts_with(own)) {
                (StatusCode::NOT_FOUND, format!("Not found. Metrics are at {own}.\n")).into_response()
            } else if is_read(&request) {
                self.respond(&request, Format::Classic, true)
            } else {
                (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "GET,HEAD")]).into_response()
            };
            std::future::ready(response)
        })
    }

    fn on_admin_port(&self, request: &Request) -> Option<Response> {
        let path = is_read(request).then(|| request.uri().path())?;
        if self.export.as_ref().is_some_and(|export| export.listen.is_none() && export.path == path) {
            return Some(self.respond(request, Format::Classic, true));
        }

        let format = if accepts_openmetrics(request.headers()) { Format::OpenMetrics } else { Format::Classic };
        (path == "/metrics").then(|| self.respond(request, format, false))
    }

    fn respond(&self, request: &Request, format: Format, with_values: bool) -> Response {
        let own = metrics_for(&*self.admin, request);
        let (content_type, own) = match format {
            Format::Classic => (CLASSIC_TEXT, classic(&own)),
            Format::OpenMetrics => (OPENMETRICS_TEXT, own),
        };

        // quotum's metrics come last, because they include OpenMetrics' `# EOF` line.
        let text = self.service.metrics.render(format, with_values) + own.as_str();
        ([(header::CONTENT_TYPE, content_type)], text).into_response()
    }
}

fn is_read(request: &Request) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
}
