//! The reader that all inputs share, and the options of its YAML parser.

pub(super) mod diagnostics;
pub(super) mod limits;
mod location;
pub(super) mod section;
pub(super) mod setting;
pub(super) mod tree;

use serde_saphyr::{DuplicateKeyPolicy, Options};

/// Maximum file size, in bytes.
const MAX_BYTES: usize = 64 << 20;

/// How many values a file may have after its aliases are expanded, in addition to one for each of its bytes.
const SPARE_VALUES: usize = 500_000;

/// Returns the options for parsing `text`. Aliases may be used freely, unless they expand far beyond its size.
pub(in crate::config) fn options(text: &str, duplicate_keys: DuplicateKeyPolicy) -> Options {
    let values = SPARE_VALUES + text.len().min(MAX_BYTES);
    // A list or mapping has a start and an end.
    let events = 2 * values;

    serde_saphyr::options! {
        // A snippet of the file could show a key.
        with_snippet: false,
        // The parser would reject a long run of comment lines, such as entries that are commented out.
        emit_comments: false,
        duplicate_keys: duplicate_keys,
        budget: serde_saphyr::budget! {
            max_nodes: values,
            max_aliases: values,
            max_anchors: values,
            max_merge_keys: values,
            max_events: events,
            max_recorded_anchor_events: events,
            max_total_scalar_bytes: MAX_BYTES,
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: events },
    }
}

/// Returns the first line of the parser's message without its location. Exceeded limits are put in plain words.
pub(in crate::config) fn message(error: &serde_saphyr::Error) -> String {
    let rendered = error.render();
    let line = rendered.lines().next().unwrap_or("not YAML");
    let message = line.split(" at line ").next().unwrap_or(line);

    if message.contains("budget breached: Depth") {
        "is nested more than 64 levels deep".into()
    } else if message.contains("budget breached") || message.contains("alias replay") {
        format!(
            "is too large. With its aliases expanded, a file can have {} MiB of text, and {SPARE_VALUES} values plus one \
             for each of its bytes",
            MAX_BYTES >> 20
        )
    } else {
        message.into()
    }
}

/// Returns a text as a YAML value that users can paste. It has quotes unless it is a simple name.
pub(in crate::config) fn as_yaml(text: &str) -> String {
    let is_simple = text.chars().all(|char| char.is_ascii_alphanumeric() || "-_./".contains(char));
    if is_simple { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}
