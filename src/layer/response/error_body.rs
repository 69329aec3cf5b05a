//! Errors that gateways send as the whole body of a response with status 200.

use memchr::memmem;
use serde_json::{Map, Value};

use crate::layer::dialect::{Dialect, Report};

/// The most bytes of such a body. A longer one is taken to have output.
pub const MAX_ERROR_BODY: usize = 16 << 10;

/// The fields in which the known APIs return their output.
const OUTPUTS: [&str; 10] =
    ["choices", "output", "outputs", "steps", "content", "candidates", "data", "embeddings", "predictions", "text"];

/// Returns whether a body is a short JSON object with an `error`, and with neither output nor used tokens.
pub fn is_only_error(json: &[u8], dialect: &dyn Dialect) -> bool {
    // Every response of the Responses API has `"error": null`, which this rules out without parsing.
    let has_value = |at: usize| {
        let value = json[at + "\"error\"".len()..].trim_ascii_start().strip_prefix(b":").unwrap_or_default();
        matches!(value.trim_ascii_start(), [b'{' | b'"', ..])
    };
    if json.len() > MAX_ERROR_BODY || !memmem::find_iter(json, "\"error\"").any(has_value) {
        return false;
    }

    let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(json) else { return false };
    let has_error = fields.remove("error").is_some_and(|error| has_content(&error));

    // In an unknown API, any list or object may be the output.
    let is_output = |(name, value): (&String, &Value)| {
        let is_unknown = !dialect.is_known() && name != "usage" && !value.is_string();
        has_content(value) && (is_unknown || OUTPUTS.contains(&name.as_str()))
    };
    let has_used_tokens = match dialect.report(json) {
        Report::None => false,
        Report::Lie => true,
        Report::Told(tally) => !tally.is_zero(),
    };
    has_error && !has_used_tokens && !fields.iter().any(is_output)
}

fn has_content(value: &Value) -> bool {
    match value {
        Value::String(text) => !text.is_empty(),
        Value::Array(elements) => !elements.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}
