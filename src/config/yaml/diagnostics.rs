//! Readable messages for YAML parser errors.
//!
//! Invariant: a message never includes a value that could be an API key.

use std::borrow::Cow;

use serde::de::{self, DeserializeOwned, value::MapDeserializer};
use serde_saphyr::{DuplicateKeyPolicy, Error, Location, Options};

use super::location;
use crate::config::model::problem::Problem;
use crate::config::yaml;
use crate::pod::quantity::whole_amount;

/// Maximum number of errors reported in one run.
const MAX_ERRORS: usize = 20;

/// Above this size in bytes, only the first error is reported, with line and column but no field path. Each further
/// error, and each path, would take another pass over the text.
const LARGE_FILE_BYTES: usize = 1 << 20;

/// Field names that other programs use, each with quotum's equivalent.
const FOREIGN_FIELDS: [(&str, &str); 15] = [
    ("concurrency", "max_parallel_requests"),
    ("max_concurrency", "max_parallel_requests"),
    ("max_concurrent_requests", "max_parallel_requests"),
    ("parallel_requests", "max_parallel_requests"),
    ("num_retries", "retries"),
    ("max_retries", "retries"),
    ("allowed_fails", "allowed_failures"),
    ("cooldown_time", "cooldown: 30s"),
    ("alias", "aliases: [NAME]"),
    ("api_base", "upstream"),
    ("base_url", "upstream"),
    ("url", "upstream"),
    ("endpoint", "upstream"),
    ("key", "api_key"),
    ("timeout", "timeouts: { first_byte: 60s, idle: 60s }"),
];

/// LiteLLM's names for limits, each with its unit and window.
const FOREIGN_LIMITS: [(&str, &str, &str); 6] = [
    ("tpm", "tokens", "window: 60s"),
    ("rpm", "requests", "window: 60s"),
    ("itpm", "input_tokens", "window: 60s"),
    ("otpm", "output_tokens", "window: 60s"),
    ("tpd", "tokens", "kind: day"),
    ("rpd", "requests", "kind: day"),
];

/// Deserializes a file in one of quotum's own formats. On failure, returns as many errors as can be found.
pub(in crate::config) fn parse<T: DeserializeOwned + Default>(text: &str, name: &str) -> Result<T, Vec<Problem>> {
    parse_with(text, name, &yaml::options(text, DuplicateKeyPolicy::Error))
}

/// As [`parse`], with these parser options.
pub(in crate::config) fn parse_with<T: DeserializeOwned + Default>(
    text: &str,
    name: &str,
    options: &Options,
) -> Result<T, Vec<Problem>> {
    let mut problems = Vec::new();
    let mut rest = Cow::from(text);
    while problems.len() < MAX_ERRORS {
        let read: Result<Option<T>, _> = serde_saphyr::from_str_with_options(&rest, options.clone());
        let error = match read {
            Ok(file) if problems.is_empty() => return Ok(file.unwrap_or_default()),
            Ok(_) => break,
            Err(error) => error,
        };

        let at = error.location().filter(|at| at.line() > 0);
        let problem = problem(&rest, name, &error, at);
        // The same error again means that removing the field did not help.
        if problems.contains(&problem) {
            break;
        }
        problems.push(problem);

        if text.len() > LARGE_FILE_BYTES {
            break;
        }
        if at.is_some_and(|at| paste_error(&rest, at.line()).is_some()) {
            // The rest of the file would be misparsed because of this line.
            break;
        }

        // The parser stops at the first error. To find the next one, remove the invalid field and parse again.
        match at.and_then(|at| without_field(&rest, at)) {
            Some(shorter) => rest = shorter.into(),
            None => break,
        }
    }

    Err(problems)
}

fn problem(text: &str, name: &str, error: &Error, at: Option<Location>) -> Problem {
    use Error::{DuplicateMappingKey, SerdeUnknownField};
    let place = at.map_or_else(|| name.to_owned(), |at| format!("{name}:{}:{}", at.line(), at.column()));
    let is_name = matches!(error.without_snippet(), SerdeUnknownField { .. } | DuplicateMappingKey { .. });
    let path = |at| {
        if text.len() > LARGE_FILE_BYTES { Some("(this line)".into()) } else { location::field_at(text, at, is_name) }
    };
    let field = at.and_then(path).unwrap_or_else(|| "(the file)".into());

    let message = yaml::message(error);
    let message = at.and_then(|at| limits_line(text, at, &message)).unwrap_or_else(|| explain(&message, &field));
    let message = at.and_then(|at| paste_error(text, at.line())).unwrap_or(message);
    Problem { place, field, message, unreadable: false }
}

/// Returns the `limits` line that replaces an unknown field such as `tpm: 100000`, if `limits` is valid in its place.
fn limits_line(text: &str, at: Location, message: &str) -> Option<String> {
    let (name, known) = message.strip_prefix("unknown field `")?.split_once('`')?;
    let is_named = |short: &str| name.trim_end_matches("_limit").eq_ignore_ascii_case(short);
    let (_, unit, window) = FOREIGN_LIMITS.iter().find(|(short, ..)| is_named(short) && known.contains(" limits"))?;

    let line = text.lines().nth(usize::try_from(at.line() - 1).ok()?)?;
    let field: String = line.chars().skip(usize::try_from(at.column()).ok()?).collect();
    let value = field.split_once(':').and_then(|(_, rest)| rest.split(['}', '#']).next()?.split(", ").next());
    let amount = value.and_then(whole_amount).map_or_else(|| "N".to_owned(), |amount| amount.to_string());

    Some(format!(
        "unknown field `{name}`. Write `limits: [{{ unit: {unit}, amount: {amount}, {window} }}]` instead, with any other \
         limits in the same list"
    ))
}

/// Looks for copy-and-paste errors (non-breaking spaces, tabs, Markdown fences) on this line and its neighbors, and
/// describes the one it finds. The next line is included because the parser reports a tab at the preceding value.
pub(in crate::config) fn paste_error(text: &str, line: u64) -> Option<String> {
    let last = usize::try_from(line).ok()?;
    let mut lines = text.lines().enumerate().take(last + 1).skip(last.saturating_sub(2)).collect::<Vec<_>>();
    lines.reverse();

    lines.into_iter().find_map(|(number, line)| {
        let indent = &line[..line.len() - line.trim_start().len()];
        let what = if line.contains(['\u{a0}', '\u{3000}', '\u{202f}']) {
            "contains a non-breaking or wide space, often copied from a web page. Replace it with a normal space"
        } else if indent.contains('\t') {
            "is indented with a tab. Use spaces"
        } else if line.starts_with("```") {
            "is a Markdown code fence, not YAML. Remove it"
        } else {
            return None;
        };
        Some(format!("line {} {what}", number + 1))
    })
}

/// Returns the text with the field that starts on this line, and its value, blanked out.
fn without_field(text: &str, at: Location) -> Option<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let first = usize::try_from(at.line()).ok()?.checked_sub(1)?;
    let line = lines.get(first)?;
    let name = line.trim_start().trim_start_matches("- ").split(':').next()?;
    let depth = line.find(name)?;
    let is_field = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    // A field with a bracket that is closed on a later line cannot be cut out.
    if !is_field || line.matches(['[', '{']).count() != line.matches([']', '}']).count() {
        return None;
    }

    // Keep a list item's dash, and blank lines instead of deleting them, so that later errors keep their line numbers.
    let kept = line[..depth].trim_end().to_owned();
    lines[first] = kept;
    for line in &mut lines[first + 1..] {
        let indent = line.len() - line.trim_start().len();
        if !line.trim().is_empty() && indent <= depth {
            break;
        }
        line.clear();
    }

    Some(lines.join("\n"))
}

/// Rewrites a YAML parser message in plain words, with a suggested fix.
pub(in crate::config) fn explain(message: &str, field: &str) -> String {
    let name = field.rsplit('.').next().unwrap_or(field);
    if message.starts_with("invalid i64") || message.starts_with("invalid u64") || message.starts_with("invalid f64") {
        return "is not a number. Write only digits, such as 100000".into();
    }
    if message.starts_with("expected sequence start") {
        return "is not a list. Write [ ... ], or one item per line starting with a dash".into();
    }
    if message.starts_with("expected mapping start") {
        return match field {
            "(the file)" => {
                "is not a YAML mapping. Start the file with `deployments:` and list the deployments below it".into()
            }
            _ => "is not a mapping. Write { name: value }, or one field per line below it".into(),
        };
    }
    // In `{ amount: 100,000 }`, YAML reads `000` as another field.
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit()) {
        return "looks like part of a number with a comma. Write only digits, such as 100000".into();
    }
    if message.contains("while scanning an anchor or alias") {
        return "has a `*` or `&` that YAML reads as syntax. Put the value in quotes, as in \"*\"".into();
    }
    if message.starts_with("duplicate mapping key") {
        return "duplicate: this field appears twice. Remove one of them".into();
    }

    let Some((problem, known)) = message.split_once(", expected one of ") else { return message.to_owned() };
    let other = FOREIGN_FIELDS
        .iter()
        .find(|(other, right)| *other == name && known.contains(right.split(':').next().unwrap_or_default()));
    if let Some((_, right)) = other {
        return format!("{problem}. Write {right} instead");
    }

    let alike = known.split(", ").map(|known| known.trim_matches('`')).find(|known| is_similar(known, name));
    alike.map_or_else(|| message.to_owned(), |known| format!("{problem}; did you mean {known}?"))
}

/// Returns the fields of a struct with `deny_unknown_fields`, which serde reveals in its error for an unknown one.
pub(in crate::config) fn fields_of<T: DeserializeOwned>() -> &'static [&'static str] {
    #[derive(Debug, thiserror::Error)]
    #[error("unknown field")]
    struct Fields(&'static [&'static str]);

    impl de::Error for Fields {
        fn custom<M>(_: M) -> Self {
            Self(&[])
        }

        fn unknown_field(_: &str, expected: &'static [&'static str]) -> Self {
            Self(expected)
        }
    }
    T::deserialize(MapDeserializer::new([("", ())].into_iter())).err().map_or(&[], |Fields(fields)| fields)
}

/// Returns whether two names differ by at most one substituted, missing or extra letter.
pub(in crate::config) fn is_similar(one: &str, other: &str) -> bool {
    one.len().min(other.len()) > 2 && strsim::levenshtein(one, other) <= 1
}
