//! Parsers for scalar settings, accepting every representation that YAML and Python produce.

use std::fmt;
use std::time::Duration;

use serde_json::Value;

use crate::pod::quantity::whole_amount;

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// The keys from the parsed value down to the invalid setting. Empty if that value itself is invalid.
    pub path: Vec<String>,
    pub message: String,
}

impl Problem {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self { path: Vec::new(), message: message.into() }
    }

    /// Returns the setting's dotted path, where `field` is the path of the parsed value.
    pub fn field_in(&self, field: &str) -> String {
        self.path.iter().fold(field.to_owned(), |field, key| format!("{field}.{key}"))
    }

    /// Prepends `key` to the path.
    pub(super) fn under(mut self, key: &str) -> Self {
        self.path.insert(0, key.to_owned());
        self
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.path.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{}: {}", self.path.join("."), self.message)
        }
    }
}

/// Formats a value for use in an error message.
pub(super) fn quoted(value: &Value) -> String {
    match text(value) {
        Ok(text) => format!("`{text}`"),
        Err(_) if value.is_object() => "a map".to_owned(),
        Err(_) => "this".to_owned(),
    }
}

pub(super) fn text(value: &Value) -> Result<String, Problem> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) if number.is_f64() => Ok(number.as_f64().unwrap_or_default().to_string()),
        Value::Number(number) => Ok(number.to_string()),
        _ => Err(Problem::new("is not a text value. Write a string")),
    }
}

/// Reads a number, which may be quoted and have underscores.
pub(super) fn number(value: &Value) -> Option<f64> {
    text(value).ok()?.replace('_', "").trim().parse().ok().filter(|number: &f64| number.is_finite())
}

pub(super) fn whole(value: &Value) -> Option<u64> {
    whole_amount(&text(value).ok()?)?.try_into().ok()
}

/// Reads seconds, or a number with a unit.
pub(super) fn duration(value: &Value) -> Result<Duration, Problem> {
    match number(value).map(Duration::try_from_secs_f64) {
        // Round to whole milliseconds, because a float such as 0.3 is stored as slightly less than 0.3.
        Some(Ok(duration)) => Ok(Duration::from_millis((duration.as_secs_f64() * 1_000.0).round() as u64)),
        _ => crate::pod::duration(&text(value)?).map_err(Problem::new),
    }
}

pub(super) fn choice<T: Copy>(value: &Value, choices: &[(&str, T)]) -> Result<T, Problem> {
    crate::pod::settings::choice(&text(value)?, choices).map_err(Problem::new)
}
