//! The URLs of Gemini's and Bedrock's own APIs, as their clients send them.

use std::borrow::Cow;

use axum::extract::Request;
use axum::http::HeaderValue;
use percent_encoding::percent_decode_str;

use crate::layer::parts::refusal::ErrorFormat;
use crate::layer::parts::{NativeApi, Operation};

/// Returns the operation and the model of a path. What precedes them, such as a version or a project, is ignored.
pub(super) fn operation(path: &str) -> Option<(Operation, Cow<'_, str>)> {
    let forms = [(NativeApi::Gemini, "/models/", ':'), (NativeApi::Bedrock, "/model/", '/')];
    forms.into_iter().find_map(|(api, before, after)| {
        let (model, name) = path.split_once(before)?.1.rsplit_once(after)?;
        let operation = Operation::named(name).filter(|operation| operation.api() == api)?;
        Some((operation, percent_decode_str(model).decode_utf8_lossy()))
    })
}

/// Returns the error format for any path of these APIs, whether or not its operation is served.
pub(super) fn error_format(path: &str) -> Option<ErrorFormat> {
    const GEMINI: [&str; 8] = [
        "v1alpha",
        "v1beta",
        "v1beta1",
        "publishers",
        "generateContent",
        "embedContent",
        "batchEmbedContents",
        "predict",
    ];
    const BEDROCK: [&str; 5] =
        ["guardrail", "guardrail-checks", "async-invoke", "inference-profiles", "foundation-models"];
    let has = |words: &[&str]| path.split(['/', ':']).any(|word| words.contains(&word));
    if has(&BEDROCK) || path.split_once("/model/").is_some_and(|(_, rest)| rest.contains('/')) {
        return Some(ErrorFormat::Bedrock);
    }
    (has(&GEMINI) || operation(path).is_some()).then_some(ErrorFormat::Gemini)
}

/// Moves an API key from Google's query parameter `key` into its header, so that it is handled like any other.
pub(super) fn with_key_in_header(mut request: Request) -> Request {
    let pairs = request.uri().query().unwrap_or_default().split('&');
    let (keys, others): (Vec<_>, Vec<_>) = pairs.partition(|pair| pair.starts_with("key="));
    let Some(key) = keys.first() else { return request };
    let key = HeaderValue::from_bytes(&Cow::from(percent_decode_str(&key["key=".len()..])));
    let uri = format!("{}?{}", request.uri().path(), others.join("&")).parse();
    *request.uri_mut() = uri.unwrap_or_default();
    if let Ok(key) = key {
        request.headers_mut().entry("x-goog-api-key").or_insert(key);
    }
    request
}
