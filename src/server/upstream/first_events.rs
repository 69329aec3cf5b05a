//! Errors that a provider reports with status 200: in the first events of a stream, or as a short JSON body.

use std::time::Duration;

use axum::http::{HeaderValue, Response, StatusCode, header};
use http_body::Body;
use serde_json::{Value, json};

use super::client::ResponseBody;
use super::rejection::{self, PeekedBody};
use crate::layer::Dialect;
use crate::layer::parts::refusal::{AWS_ERROR_TYPE, ErrorFormat, aws_exception};
use crate::layer::parts::{Framing, MAX_ERROR_BODY, encoding, has_output, is_only_error, media_type};

/// How long a response's headers and first bytes are held back.
const MAX_HOLD: Duration = Duration::from_secs(1);

/// Parts of an error's `code`, `type` or `status`, each with the HTTP status that it stands for.
const STATUSES: [(&str, u16); 15] = [
    ("insufficient_quota", 402),
    ("billing", 402),
    ("rate_limit", 429),
    ("throttling", 429),
    ("too_many_requests", 429),
    ("resource_exhausted", 429),
    ("overloaded_error", 529),
    ("overloaded", 503),
    ("capacity", 503),
    ("unavailable", 503),
    ("slow_down", 503),
    ("server_error", 500),
    ("api_error", 500),
    ("modelstreamerror", 500),
    ("internal", 500),
];

pub(in crate::server) fn is_stream<B>(response: &Response<B>) -> bool {
    response.status().is_success() && framing(response).is_some()
}

/// Returns whether a successful response can still turn out to be an error.
pub(in crate::server) fn may_be_error(response: &Response<ResponseBody>) -> bool {
    let headers = response.headers();
    let content_type = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let is_json = media_type(content_type).eq_ignore_ascii_case(b"application/json") && encoding(headers).is_none();
    let may_be_short = response.body().size_hint().lower() <= MAX_ERROR_BODY as u64;
    is_stream(response) || (response.status().is_success() && is_json && may_be_short)
}

/// Returns whether a response asks for a pause, as Azure's does when its stream will report a rate limit.
pub(in crate::server) fn has_delay<B>(response: &Response<B>) -> bool {
    ["retry-after", "retry-after-ms"].iter().any(|name| response.headers().contains_key(*name))
}

fn framing<B>(response: &Response<B>) -> Option<Framing> {
    Framing::of(media_type(response.headers().get(header::CONTENT_TYPE)?.as_bytes()))
}

/// Holds a response until its first output. If the provider fails before, returns an error response and its text.
pub(in crate::server) async fn hold(
    response: Response<ResponseBody>,
    dialect: &dyn Dialect,
) -> (Response<PeekedBody>, String) {
    let (mut response, failure) = match framing(&response) {
        Some(events) => hold_stream(response, events, dialect).await,
        None => hold_body(response, dialect).await,
    };
    let Some((status, mut body)) = failure else { return (response, String::new()) };

    if dialect.error_format() == ErrorFormat::Bedrock {
        // Bedrock's clients expect the message at the top level, and the error's type in a header.
        body["message"] = body["error"]["message"].clone();
        response.headers_mut().insert(AWS_ERROR_TYPE, HeaderValue::from_static(aws_exception(status)));
    }

    let text = body.to_string();
    *response.status_mut() = status;
    response.headers_mut().remove(header::CONTENT_LENGTH);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    (response.map(|_| PeekedBody::whole(text.clone().into())), text)
}

/// The status and the body of an error response.
type ErrorResponse = (StatusCode, Value);

async fn hold_body(
    response: Response<ResponseBody>,
    dialect: &dyn Dialect,
) -> (Response<PeekedBody>, Option<ErrorResponse>) {
    let mut length = 0;
    let (response, json) = rejection::peek(response, MAX_HOLD, |chunk| {
        length += chunk.len();
        length > MAX_ERROR_BODY
    })
    .await;

    let failure = if is_only_error(&json, dialect) { error_in(&json) } else { None };
    (response, failure)
}

async fn hold_stream(
    response: Response<ResponseBody>,
    mut events: Framing,
    dialect: &dyn Dialect,
) -> (Response<PeekedBody>, Option<ErrorResponse>) {
    let mut is_decided = false;
    let mut failure = None;
    let has_delay = has_delay(&response);
    let (response, _) = rejection::peek(response, MAX_HOLD, |chunk| {
        events.push(chunk.clone(), |json| {
            if !is_decided {
                let event = dialect.event(json);
                if event.failed && lacks_error(json) {
                    // The error may follow in an event of its own.
                    failure = has_delay.then(rate_limited);
                } else if event.failed {
                    failure = error_in(json);
                    is_decided = true;
                } else {
                    is_decided = event.last || has_output(&event, json);
                }
            }
            true
        });
        is_decided
    })
    .await;

    (response, failure)
}

/// Returns whether an event is a failed response that names no cause.
fn lacks_error(json: &[u8]) -> bool {
    let event: Value = serde_json::from_slice(json).unwrap_or_default();
    event["response"].is_object() && event["response"]["error"].is_null() && event["error"].is_null()
}

fn rate_limited() -> ErrorResponse {
    let message = "The upstream ended the stream before any output, and asked for a pause.";
    let error = json!({"type": "too_many_requests", "code": "rate_limit_exceeded", "message": message});
    (StatusCode::TOO_MANY_REQUESTS, json!({"type": "error", "error": error}))
}

/// Returns the status and the body that match an error event, unless the request itself is at fault.
fn error_in(json: &[u8]) -> Option<ErrorResponse> {
    let event: Value = serde_json::from_slice(json).ok()?;
    let candidates = [&event["error"], &event["response"]["error"], &event];
    let error = candidates.into_iter().find(|candidate| candidate.is_object())?;

    let status = ["code", "type", "status"].into_iter().find_map(|field| {
        let name = error[field].to_string().to_ascii_lowercase();
        let number = name.trim_matches('"').parse().ok().filter(|status| (400..600).contains(status));
        number.or_else(|| STATUSES.iter().find(|(part, _)| name.contains(part)).map(|(_, status)| *status))
    });

    let status = status.filter(|status| matches!(status, 402 | 429 | 500..))?;
    Some((StatusCode::from_u16(status).ok()?, json!({"type": "error", "error": error})))
}
