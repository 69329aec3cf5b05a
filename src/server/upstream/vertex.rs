//! Translation of Anthropic API requests to Vertex AI's format, where the path carries the model and the streaming
//! mode.
//!
//! Invariant: the model name is escaped, so a caller cannot use it to reach another path.

use axum::body::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::layer::parts::{field, with_unset, without};

/// The bytes that are percent-encoded in a model name. A name such as `claude-haiku-4-5@20251001` stays unchanged.
pub(super) const NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'@');

/// Converts an Anthropic API request into a Vertex path and body, or returns `None` if Vertex has no such endpoint. The
/// path is relative to a base URL that ends with [`CLAUDE_ON_VERTEX`](crate::config::CLAUDE_ON_VERTEX).
pub(in crate::server) fn adapted(path: &str, body: &Bytes) -> Option<(String, Bytes)> {
    let body = with_unset(body, [("anthropic_version", r#""vertex-2023-10-16""#)].into_iter());

    match path {
        "/messages" => {
            let model: String = serde_json::from_str(&field(&body, "model")?).ok()?;
            let is_stream = field(&body, "stream").is_some_and(|stream| stream == "true");
            let verb = if is_stream { "streamRawPredict" } else { "rawPredict" };
            Some((format!("/{}:{verb}", utf8_percent_encode(&model, NAME)), without(&body, "model")?))
        }
        "/messages/count_tokens" => Some(("/count-tokens:rawPredict".to_owned(), body)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(path: &str, body: &'static str) -> Option<(String, String)> {
        let (path, body) = adapted(path, &Bytes::from_static(body.as_bytes()))?;
        Some((path, String::from_utf8(body.to_vec()).unwrap()))
    }

    /// Matches the behaviour of Anthropic's own Vertex client.
    #[test]
    fn model_moves_to_path_and_version_is_added_to_body() {
        let to = |path: &str, body: &str| Some((path.to_owned(), body.to_owned()));
        assert_eq!(
            sent("/messages", r#"{"model":"claude-x@2","max_tokens":1,"stream":true}"#),
            to(
                "/claude-x@2:streamRawPredict",
                r#"{"max_tokens":1,"stream":true,"anthropic_version":"vertex-2023-10-16"}"#
            ),
        );
        assert_eq!(
            sent("/messages", r#"{"anthropic_version":"v","model":"a/../b","stream":false}"#),
            to("/a%2F..%2Fb:rawPredict", r#"{"anthropic_version":"v","stream":false}"#),
        );
        assert_eq!(
            sent("/messages/count_tokens", r#"{"model":"claude-x"}"#),
            to("/count-tokens:rawPredict", r#"{"model":"claude-x","anthropic_version":"vertex-2023-10-16"}"#),
        );
        assert_eq!(sent("/chat/completions", r#"{"model":"claude-x"}"#), None);
        assert_eq!(sent("/messages", "no JSON"), None);
    }
}
