//! The URLs of Gemini's and Bedrock's own APIs, as their clients send them.

use std::borrow::Cow;

use axum::extract::Request;
use axum::http::HeaderValue;
use percent_encoding::percent_decode_str;

use crate::layer::Dialect;
use crate::layer::parts::refusal::ErrorFormat;
use crate::layer::parts::{NativeApi, Operation};

/// The collections of objects that Google stores.
const COLLECTIONS: [&str; 3] = ["/interactions", "/cachedContents", "/files"];

/// Returns a path's operation, with its model unless that is in the body. What precedes them, such as a version or a
/// project, is ignored.
pub(super) fn operation(path: &str) -> Option<(Operation, Option<Cow<'_, str>>)> {
    if path.trim_end_matches('/').ends_with("/interactions") {
        return Some((Operation::CreateInteraction, None));
    } else if path.ends_with("/models/count-tokens:rawPredict") {
        return Some((Operation::CountClaudeTokens, None));
    }

    // Google's paths end in `/models/MODEL:OPERATION`, and Bedrock's in `/model/MODEL/OPERATION`.
    [(false, "/models/", ':'), (true, "/model/", '/')].into_iter().find_map(|(is_bedrock, before, after)| {
        let (model, name) = path.split_once(before)?.1.rsplit_once(after)?;
        let operation =
            Operation::named(name).filter(|operation| (operation.api() == NativeApi::Bedrock) == is_bedrock)?;
        Some((operation, Some(percent_decode_str(model).decode_utf8_lossy())))
    })
}

/// Returns the path of one of Google's stored objects or their collections, without the version and the project.
pub(super) fn stored_path(path: &str) -> Option<&str> {
    let mut rests = path.match_indices('/').map(|(at, _)| &path[at..]);
    let is_in = |rest: &str, name| rest.strip_prefix(name).is_some_and(|end| end.is_empty() || end.starts_with('/'));
    let stored = rests.find(|rest| COLLECTIONS.into_iter().any(|name| is_in(rest, name)))?;
    // OpenAI has `/files` too, so the rest of the path must show that it is one of Google's.
    (error_format(path) == Some(ErrorFormat::Gemini)).then_some(stored)
}

/// Returns the error format for any path of these APIs, whether or not its operation is served.
pub(super) fn error_format(path: &str) -> Option<ErrorFormat> {
    const GEMINI: [&str; 11] = [
        "interactions",
        "cachedContents",
        "v1alpha",
        "v1beta",
        "v1beta1",
        "publishers",
        "generateContent",
        "embedContent",
        "predictLongRunning",
        "batchEmbedContents",
        "predict",
    ];
    const BEDROCK: [&str; 5] =
        ["guardrail", "guardrail-checks", "async-invoke", "inference-profiles", "foundation-models"];

    let has = |words: &[&str]| path.split(['/', ':']).any(|word| words.contains(&word));
    // Bedrock's other paths have the form `/model/MODEL/OPERATION`.
    if has(&BEDROCK) || path.split_once("/model/").is_some_and(|(_, rest)| rest.contains('/')) {
        return Some(ErrorFormat::Bedrock);
    }
    operation(path)
        .map(|(operation, _)| operation.error_format())
        .or_else(|| has(&GEMINI).then_some(ErrorFormat::Gemini))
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
        // A key that is already in the header takes precedence.
        request.headers_mut().entry("x-goog-api-key").or_insert(key);
    }
    request
}
