//! Selection of the response parser from the status and headers.
//!
//! Invariant: a request that the upstream rejected costs one request and no tokens.

use http::{HeaderMap, HeaderValue, StatusCode, header};

use super::body::Form;
use super::choice_usage::ChoiceUsage;
use super::framing::Framing;
use super::observation::{Ending, Head};
use super::settle::Settle;
use crate::layer::dialect::{Call, Report};

/// Returns the parser for a response, and settles the charge if the status alone determines it.
///
/// Removes `content-length` from a stream, because dropping an event changes the length.
pub fn form(status: StatusCode, headers: &mut HeaderMap, charge: &mut impl Settle, call: &Call) -> Form {
    charge.observation().responded(Some(status.as_u16()));
    // A 408 may be a gateway's own timeout, behind which the model has run.
    if status.is_client_error() && status != StatusCode::REQUEST_TIMEOUT {
        charge.finish(Ending::Rejected);
    }
    // A maximum of 0 marks an API without output, such as embeddings.
    if call.cap == Some(0) && status.is_success() {
        charge.observation().received(0, usage_in_headers(headers));
    }

    if encoding(headers).is_some() {
        Form::Unreadable
    } else if status.is_success()
        && let Some(events) = framing(headers, call)
    {
        headers.remove(header::CONTENT_LENGTH);
        charge.observation().head = Head::Stream;
        charge.observation().choices = ChoiceUsage::of(call);
        Form::Stream { events, hide_usage: call.hide_usage, is_over: false }
    } else {
        Form::whole(!status.is_success())
    }
}

/// Reads the headers in which Bedrock reports usage. Most of its embedding models report it nowhere else.
fn usage_in_headers(headers: &HeaderMap) -> Report {
    let names = ["x-amzn-bedrock-input-token-count", "x-amzn-bedrock-output-token-count"];
    let [input, output] = names.map(|name| headers.get(name)?.to_str().ok()?.parse().ok());
    input.map_or(Report::None, |input| Report::of_counts(input, output.unwrap_or(0)))
}

/// Returns the body's content encoding, unless that is `identity`.
pub fn encoding(headers: &HeaderMap) -> Option<&[u8]> {
    let encodings = headers.get_all(header::CONTENT_ENCODING).iter().map(HeaderValue::as_bytes);
    encodings.map(<[u8]>::trim_ascii).find(|encoding| !encoding.eq_ignore_ascii_case(b"identity"))
}

/// Returns the parser if the response is a stream. Some upstreams send streams with no content type, or as plain text.
fn framing(headers: &HeaderMap, call: &Call) -> Option<Framing> {
    let content_type = headers.get(header::CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let is = |kind: &str| media_type(content_type).eq_ignore_ascii_case(kind.as_bytes());
    let is_unlabelled = (is("") || is("text/plain")) && call.streams();
    Framing::of(if is_unlabelled { b"text/event-stream" } else { media_type(content_type) })
}

/// Returns a content type without its parameters.
pub fn media_type(content_type: &[u8]) -> &[u8] {
    content_type.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii()
}
