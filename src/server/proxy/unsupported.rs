//! Error responses for URLs, methods and models that the proxy does not serve.

use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};

use super::native;
use super::path::ApiPath;
use super::resource_ids::{is_batch, is_uncharged, listed_objects};
use crate::layer::parts::refusal::{ErrorFormat, Refusal};
use crate::server::routing::backend::Backend;
use crate::server::routing::weighted::Routes;

/// Returns the error for a request that names no model when the endpoint's default model is not configured.
pub(super) fn unnamed_model(usual: &str) -> Refusal {
    let message =
        format!("This endpoint's default model, `{usual}`, is not configured. Name a model that is served here.");
    Refusal::invalid(StatusCode::NOT_FOUND, message, Some("model"), Some("model_not_found"))
}

pub(super) fn unknown_model(model: &str) -> Refusal {
    let message = format!("The model `{model}` does not exist or is not served here.");
    Refusal::invalid(StatusCode::NOT_FOUND, message, Some("model"), Some("model_not_found"))
}

/// Returns the error for a request that no deployment was asked to admit.
pub(super) fn unavailable_model(model: &str, routes: &Routes<Backend>, path: &str) -> Refusal {
    let Some(other) = routes.all().find(|backend| !backend.configured.serves(path)) else {
        return unknown_model(model);
    };
    let apis = other.configured.describe_apis();
    let message = format!("The model `{model}` is served through {apis}, and quotum does not translate between APIs.");
    Refusal::invalid(StatusCode::NOT_FOUND, message, Some("model"), Some("model_not_found"))
}

/// Returns the 404 for a request that is not forwarded. `with_uncharged` is the setting `proxy.uncharged`.
pub(super) fn unknown_url(head: &Parts, with_uncharged: bool) -> Refusal {
    if let Some(refusal) = websocket(head).or_else(|| other_api(head)) {
        return refusal;
    }

    let method = &head.method;
    let path = head.uri.path();
    let endpoint = ApiPath::of(path).endpoint;
    // `proxy.uncharged` opens all requests for batches, but only `POST` for the other unmetered APIs. So the setting is
    // suggested only where it would help.
    let unmetered = if !is_uncharged(endpoint) {
        None
    } else if method != Method::POST && !is_batch(endpoint) {
        Some("For this API, only POST requests that name a model can be forwarded.")
    } else {
        (!with_uncharged).then_some(
            "This endpoint is disabled because its usage cannot be metered. Set `proxy.uncharged: true` to enable it.",
        )
    };

    not_found(match reason(head).as_deref().or(unmetered) {
        Some(reason) => format!("{method} {path} is not served. {reason}"),
        None => {
            format!("Unknown request URL: {method} {path}. Check the URL, and that the request body names a model.")
        }
    })
}

pub(super) fn method_not_allowed(head: &Parts) -> Refusal {
    if let Some(refusal) = websocket(head) {
        return refusal;
    }

    let mut message = format!("Method {} is not allowed for {}.", head.method, head.uri.path());
    message.extend(reason(head).map(|reason| format!(" {reason}")));
    Refusal::invalid(StatusCode::METHOD_NOT_ALLOWED, message, None, Some("method_not_supported"))
}

fn not_found(message: String) -> Refusal {
    Refusal::invalid(StatusCode::NOT_FOUND, message, None, Some("unknown_url"))
}

/// Returns the 426 for a WebSocket handshake. Only that status makes Codex change to HTTP without retries.
fn websocket(head: &Parts) -> Option<Refusal> {
    let is_realtime = ApiPath::of(head.uri.path()).endpoint.trim_end_matches('/') == "/realtime";
    // A load balancer may remove `upgrade`, and HTTP/2 uses CONNECT instead.
    let is_handshake =
        head.headers.get(header::UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
            || head.headers.contains_key(header::SEC_WEBSOCKET_VERSION)
            || (is_realtime && matches!(head.method, Method::GET | Method::CONNECT));

    let message = "WebSocket is not supported. Use HTTP requests, or connect to the provider directly.";
    is_handshake.then(|| Refusal::invalid(StatusCode::UPGRADE_REQUIRED, message, None, Some("websocket_not_supported")))
}

/// Explains a request for a list, which no setting enables.
fn reason(head: &Parts) -> Option<String> {
    if head.method != Method::GET {
        return None;
    }

    let endpoint = ApiPath::of(head.uri.path()).endpoint.trim_end_matches('/');
    let objects = listed_objects(endpoint)?;
    Some(format!("Listing {objects} is disabled because it would show those of other callers. Request one by its id."))
}

/// Returns the error for an operation of Gemini's or Bedrock's own API that is not served. It takes precedence over
/// authentication, because no credential would help.
pub(super) fn other_api(head: &Parts) -> Option<Refusal> {
    let served = match native::error_format(head.uri.path())? {
        ErrorFormat::Bedrock => "Amazon Bedrock API, it serves Converse, InvokeModel, their streams and CountTokens",
        _ => {
            "Gemini API and Vertex AI, it serves interactions, generateContent, rawPredict, their streams, embeddings \
             and token counts. Files and caches need `auth: passthrough`"
        }
    };
    Some(
        websocket(head)
            .unwrap_or_else(|| not_found(format!("This proxy cannot meter this operation. Of the {served}."))),
    )
}
