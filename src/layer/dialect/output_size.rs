//! Parsing of the fields that say how much output a request asks for.
//!
//! Invariants: if several fields limit the output, the largest applies, because it is unknown which one an upstream
//! obeys. An invalid value is rejected with its field's name.

use super::BadRequest;
use super::fields::{Fields, Json};
use super::request::{MAX_CAP, MAX_CHOICES, MAX_TOKENS_FIELDS, Output};
use super::tools::fallbacks_max_tokens;

/// The output tokens assumed if a request sets both a negative and a positive maximum. It equals the default value of
/// `default_max_tokens`.
const UNLIMITED_CAP: u64 = 4_096;

/// Parses the requested output size. `min` is the smallest allowed `max_tokens`, because some APIs accept zero to score
/// or cache a prompt.
pub(super) fn parse(fields: &Fields<'_>, min: u64) -> Result<Output, BadRequest> {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_output(text: &str) -> Result<Output, BadRequest> {
        parse(&Fields::parse(text).unwrap(), 1)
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
