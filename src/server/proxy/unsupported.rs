//! Error responses for URLs, methods and models that the proxy does not serve.

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use super::path::ApiPath;
use super::resource_ids::{is_batch, is_uncharged, listed_objects};
use crate::layer::parts::refusal::{AWS_ERROR_TYPE, Refusal};

/// The path segments and methods that identify the Gemini API, also on Vertex AI.
const GEMINI_VERSIONS: [&str; 3] = ["v1alpha", "v1beta", "v1beta1"];
const GEMINI_METHODS: [&str; 6] =
    ["generateContent", "streamGenerateContent", "countTokens", "embedContent", "batchEmbedContents", "predict"];

/// The last segment of Bedrock's paths, `/model/ID/ACTION`.
const BEDROCK_ACTIONS: [&str; 5] =
    ["converse", "converse-stream", "invoke", "invoke-with-response-stream", "count-tokens"];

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

/// Returns the 404 for a request that is not forwarded. `with_uncharged` is the setting `proxy.uncharged`.
pub(super) fn unknown_url(head: &Parts, with_uncharged: bool) -> Refusal {
    if let Some(refusal) = websocket(head).or_else(|| other_api(head)) {
        return refusal;
    }
    let (method, path) = (&head.method, head.uri.path());
    let endpoint = ApiPath::of(path).endpoint;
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
    let endpoint = ApiPath::of(head.uri.path()).endpoint.trim_end_matches('/');
    let objects = listed_objects(endpoint).filter(|_| head.method == Method::GET)?;
    Some(format!("Listing {objects} is disabled because it would show those of other callers. Request one by its id."))
}

/// Returns the error for a request to Gemini's or Bedrock's own API. It takes precedence over authentication, because
/// these clients send their credentials in other ways and would otherwise get a 401 for a valid key.
pub(super) fn other_api(head: &Parts) -> Option<Refusal> {
    let path = head.uri.path();
    let refusal = |api: &str| {
        not_found(format!(
            "This proxy does not serve the {api} API. Use an OpenAI or Anthropic client, with /v1/chat/completions, \
             /v1/responses or /v1/messages."
        ))
    };
    if is_bedrock(path) {
        let mut refusal = refusal("Amazon Bedrock");
        refusal.headers.insert(AWS_ERROR_TYPE, HeaderValue::from_static("UnknownOperationException"));
        return Some(refusal);
    }
    let has_version = path.split('/').any(|segment| GEMINI_VERSIONS.contains(&segment));
    let has_method = path.rsplit_once(':').is_some_and(|(_, method)| GEMINI_METHODS.contains(&method));
    (has_version || has_method).then(|| refusal("Gemini"))
}

/// Returns whether a request is for Bedrock's API and has an AWS signature instead of an API key.
pub(super) fn is_signed_for_bedrock(headers: &HeaderMap, path: &str) -> bool {
    is_bedrock(path) && headers.get(header::AUTHORIZATION).is_some_and(|it| it.as_bytes().starts_with(b"AWS4-"))
}

fn is_bedrock(path: &str) -> bool {
    path.contains("/model/") && path.rsplit_once('/').is_some_and(|(_, action)| BEDROCK_ACTIONS.contains(&action))
}
