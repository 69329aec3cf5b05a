//! Anthropic's API as Vertex AI has it.
//!
//! Knows that the model, and whether its answer streams, stand there in the path. Must not know where a deployment's
//! settings come from. The invariant it keeps: what a caller calls a model cannot lead to another path.

use axum::body::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::layer::parts::{field, with_unset, without};

/// What stands for itself in a model's name, as in `claude-haiku-4-5@20251001`.
const NAME: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'@');

/// Returns the path below the base, which ends with [`CLAUDE_ON_VERTEX`](crate::config::CLAUDE_ON_VERTEX), and the body
/// of a request to Anthropic's API; `None` if Vertex has no such endpoint.
pub(in crate::server) fn adapted(path: &str, body: &Bytes) -> Option<(String, Bytes)> {
    let body = with_unset(body, [("anthropic_version", r#""vertex-2023-10-16""#)].into_iter());
    match path {
        "/messages" => {
            let model: String = serde_json::from_str(&field(&body, "model")?).ok()?;
            let verb =
                if field(&body, "stream").is_some_and(|it| it == "true") { "streamRawPredict" } else { "rawPredict" };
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

    /// As Anthropic's own client for Vertex does it.
    #[test]
    fn the_model_goes_into_the_path_and_the_version_into_the_body() {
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
