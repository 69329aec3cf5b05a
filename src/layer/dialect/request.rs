//! Parsing of the request fields that all APIs share: model, flags, `max_tokens` and `stream_options`.
//!
//! Invariants: if several fields limit the output, the largest applies, because it is unknown which one an upstream
//! obeys. An invalid value is rejected with its field's name.

use bytes::Bytes;

use super::BadRequest;
use super::bulk::{Bulk, MAX_INLINE};
use super::fields::{Fields, Json, not_fields};
use super::json::Text;
use super::tools::fallbacks_max_tokens;

/// The largest accepted `max_tokens`, far above any model's maximum.
pub(super) const MAX_CAP: u64 = i32::MAX as u64;

/// The output tokens assumed if a request sets both a negative and a positive maximum. It equals the default value of
/// `default_max_tokens`.
const UNLIMITED_CAP: u64 = 4_096;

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

/// Parses the requested output size. `min` is the smallest allowed `max_tokens`, because some APIs accept zero to score
/// or cache a prompt.
pub(super) fn output(fields: &Fields<'_>, min: u64) -> Result<Output, BadRequest> {
    let mut cap = None;
    let mut choices = None;
    for name in MAX_TOKENS_FIELDS {
        cap = cap.max(count(fields.get(name).filter(|value| !is_negative(value)), name, min, MAX_CAP)?);
    }

    // `n_cmpl` is llama.cpp's other name for `n`.
    for name in ["n", "n_cmpl", "best_of"] {
        choices = choices.max(count(fields.get(name), name, 1, MAX_CHOICES)?);
    }

    if let Some(config) = fields.get("generationConfig") {
        let config = Fields::parse(config.get())
            .map_err(|_| BadRequest::new("generationConfig", "'generationConfig' must be an object"))?;
        let named = "generationConfig.maxOutputTokens";
        cap = cap.max(count(config.get("maxOutputTokens"), named, min, MAX_CAP)?);
        let named = "generationConfig.candidateCount";
        choices = choices.max(count(config.get("candidateCount"), named, 1, MAX_CHOICES)?);
    }

    let overriding = overriding_cap(fields).max(fallbacks_max_tokens(fields).unwrap_or(0));
    Ok(Output { cap: cap.map(|cap| cap.max(overriding)), choices: choices.unwrap_or(1) })
}

/// Returns the maximum that only some servers obey: llama.cpp's `n_predict`, or a negative one, which means none.
/// It can raise another maximum, but never lowers a reservation.
fn overriding_cap(fields: &Fields<'_>) -> u64 {
    let values = MAX_TOKENS_FIELDS.into_iter().chain(["n_predict"]).filter_map(|name| fields.get(name));
    let caps = values.map(|value| {
        if is_negative(&value) { UNLIMITED_CAP } else { value.get().parse::<f64>().map_or(0, |cap| cap as u64) }
    });
    caps.max().unwrap_or(0).min(MAX_CAP)
}

fn is_negative(value: &Json<'_>) -> bool {
    value.get().starts_with('-')
}

/// Parses an integer within inclusive bounds.
fn count(value: Option<Json<'_>>, param: &'static str, min: u64, max: u64) -> Result<Option<u64>, BadRequest> {
    let Some(value) = value else { return Ok(None) };
    // Languages with a single number type write 100 as 100.0.
    let number: Option<u64> = value.get().strip_suffix(".0").unwrap_or(value.get()).parse().ok();
    match number {
        Some(number) if (min..=max).contains(&number) => Ok(Some(number)),
        _ => Err(BadRequest::new(param, format!("'{param}' must be an integer between {min} and {max}"))),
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

    fn parse_output(text: &str) -> Result<Output, BadRequest> {
        output(&fields(&Bytes::copy_from_slice(text.as_bytes())).unwrap(), 1)
    }

    #[test]
    fn largest_output_limit_applies() {
        let text = r#"{"max_tokens":5,"max_completion_tokens":7,"max_output_tokens":6,"generationConfig":{"maxOutputTokens":9}}"#;
        assert_eq!(parse_output(text), Ok(Output { cap: Some(9), choices: 1 }));
        assert_eq!(parse_output(r#"{"max_tokens":5,"max_completion_tokens":null}"#).unwrap().cap, Some(5));
        assert_eq!(parse_output("{}"), Ok(Output { cap: None, choices: 1 }));
        assert_eq!(parse_output(r#"{"max_tokens":100.0,"n":2.0}"#), Ok(Output { cap: Some(100), choices: 2 }));
    }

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

    #[test]
    fn maximum_of_some_servers_never_lowers_the_reservation() {
        for (text, cap) in [
            (r#"{"max_tokens":-1}"#, None),
            (r#"{"max_tokens":-1,"max_completion_tokens":1}"#, Some(4_096)),
            (r#"{"max_tokens":-1,"max_completion_tokens":9000}"#, Some(9_000)),
            (r#"{"n_predict":1}"#, None),
            (r#"{"n_predict":1,"max_tokens":9}"#, Some(9)),
            (r#"{"n_predict":16,"max_tokens":2}"#, Some(16)),
        ] {
            assert_eq!(parse_output(text).unwrap().cap, cap, "{text}");
        }
        assert!(parse_output(r#"{"n":-1}"#).is_err());
    }

    #[test]
    fn largest_choice_count_applies() {
        assert_eq!(parse_output(r#"{"n":2,"best_of":5}"#).unwrap().choices, 5);
        assert_eq!(parse_output(r#"{"n":6,"generationConfig":{"candidateCount":3}}"#).unwrap().choices, 6);
    }

    #[test]
    fn invalid_count_is_rejected_with_its_field_name() {
        for name in ["max_tokens", "max_completion_tokens", "max_output_tokens", "n", "best_of"] {
            for wrong in ["0", "1.5", "100.01", "99999999999", "\"5\"", "[]", "1e30", "true"] {
                let refusal = parse_output(&format!(r#"{{"{name}":{wrong}}}"#)).unwrap_err();
                assert_eq!(refusal.param, Some(name), "{wrong}");
            }
        }
        for wrong in ["[]", "5", r#"{"maxOutputTokens":-1}"#, r#"{"maxOutputTokens":1,"maxOutputTokens":2}"#] {
            assert!(parse_output(&format!(r#"{{"generationConfig":{wrong}}}"#)).is_err(), "{wrong}");
        }
    }
}
