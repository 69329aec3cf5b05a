//! Parsing of the request fields that all APIs share: model, flags and `stream_options`.
//!
//! Invariant: an invalid value is rejected with its field's name.

use bytes::Bytes;

use super::BadRequest;
use super::bulk::{Bulk, MAX_INLINE};
use super::fields::{Fields, Json, not_fields};
use super::json::Text;

/// The largest accepted `max_tokens`, far above any model's maximum.
pub(super) const MAX_CAP: u64 = i32::MAX as u64;

/// Maximum number of choices, the same as OpenAI's.
pub(super) const MAX_CHOICES: u64 = 128;

/// The names of `max_tokens` in the various APIs.
pub(super) const MAX_TOKENS_FIELDS: [&str; 3] = ["max_tokens", "max_completion_tokens", "max_output_tokens"];

/// How much output a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Output {
    /// The largest `max_tokens` per choice, if the request sets one.
    pub(super) cap: Option<u64>,
    pub(super) choices: u64,
}

/// Reads the body of a request.
pub(super) fn fields(body: &Bytes) -> Result<Fields<'_>, BadRequest> {
    let text = str::from_utf8(body).map_err(|error| not_utf8(&body[..error.valid_up_to()]))?;
    Fields::parse(text).map_err(|error| not_json(&error))
}

/// Reads the outline of a request's body.
pub(super) fn resolved<'a>(body: &'a Bytes, bulk: &'a Bulk) -> Result<Fields<'a>, BadRequest> {
    Ok(fields(body)?.resolved(|json| bulk.resolve(json)))
}

/// Returns the error for a body with invalid UTF-8 after the bytes in `valid`.
pub(super) fn not_utf8(valid: &[u8]) -> BadRequest {
    let line = 1 + memchr::memchr_iter(b'\n', valid).count();
    let line_start = memchr::memrchr(b'\n', valid).map_or(0, |at| at + 1);
    unparsed("is not valid JSON", line, valid.len() + 1 - line_start)
}

/// Returns the error for a body that is not a valid JSON object. The body is not quoted, because it may contain a
/// prompt.
pub(super) fn not_json(error: &serde_json::Error) -> BadRequest {
    let what = match error.classify() {
        serde_json::error::Category::Eof => "is incomplete".to_owned(),
        serde_json::error::Category::Data => not_fields(error),
        _ => "is not valid JSON".to_owned(),
    };
    unparsed(&what, error.line(), error.column())
}

fn unparsed(what: &str, line: usize, column: usize) -> BadRequest {
    BadRequest::new(
        None,
        format!("We could not parse the JSON body of your request: it {what} (line {line}, column {column})."),
    )
}

pub(super) fn model(fields: &Fields<'_>) -> Result<String, BadRequest> {
    name(fields, "model")
}

/// Reads the field that names a request's model or agent.
pub(super) fn name(fields: &Fields<'_>, field: &'static str) -> Result<String, BadRequest> {
    let name = fields.get(field).ok_or_else(|| BadRequest::new(field, "you must provide a model parameter"))?;
    let name = Text::of(name.get()).ok_or_else(|| BadRequest::new(field, format!("'{field}' must be a string")))?;
    if !matches!(name.length, Some(1..=256)) {
        return Err(BadRequest::new(field, format!("'{field}' must be 1 to 256 bytes long")));
    }
    Ok(name.prefix(256).into_owned())
}

pub(super) fn flag(value: Option<Json<'_>>, param: &'static str) -> Result<bool, BadRequest> {
    match value.map(Json::get) {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(_) => Err(BadRequest::new(param, format!("'{param}' must be true or false"))),
    }
}

/// Returns the body with `stream_options.include_usage` set, or `None` if the caller already set it.
pub(super) fn ask_for_usage(fields: &Fields<'_>) -> Result<Option<Bytes>, BadRequest> {
    let Some(options) = fields.get("stream_options") else {
        return Ok(Some(fields.with("stream_options", r#"{"include_usage":true}"#)));
    };

    let message = "'stream_options' must be an object";
    if options.get().len() > MAX_INLINE {
        return Err(BadRequest::new("stream_options", "'stream_options' must be an object of at most 16 KiB"));
    }
    let options = Fields::parse(options.get()).map_err(|_| BadRequest::new("stream_options", message))?;
    if flag(options.get("include_usage"), "stream_options")? {
        return Ok(None);
    }

    let options = options.with("include_usage", "true");
    let options = std::str::from_utf8(&options).map_err(|_| BadRequest::new("stream_options", message))?;
    Ok(Some(fields.with("stream_options", options)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_body_error_names_the_cause() {
        let many = |count: usize| {
            let fields: Vec<String> = (0..count).map(|i| format!(r#""f{i}":{i}"#)).collect();
            format!("{{{}}}", fields.join(","))
        };
        let error_message = |text: &str| match fields(&Bytes::copy_from_slice(text.as_bytes())) {
            Ok(_) => String::new(),
            Err(bad) => bad.message,
        };
        assert_eq!(error_message(&many(256)), "");
        for (text, what) in [
            (many(257), "it is an object of more than 256 fields (line 1, column "),
            (r#"{"a":1,"a":2}"#.into(), "it has a duplicate field (line 1, column "),
            ("[1]".into(), "it is not an object (line 1, column "),
            (r#""too many fields""#.into(), "it is not an object (line 1, column "),
            ("{} {}".into(), "it is not valid JSON (line 1, column 4)"),
            (r#"{"a":"#.into(), "it is incomplete (line 1, column 5)"),
        ] {
            assert!(error_message(&text).contains(what), "{what}: {}", error_message(&text));
        }
    }
}
