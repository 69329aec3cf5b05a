//! The label values that a rule lists in `only`, and their comparison with a caller's.

/// A built-in label, which every API key except a gateway's has.
pub const KEY: &str = "key";

/// One caller of a rule: a value for each of the rule's labels, in their order. The value of `key` is its hash.
pub type LabelValues = Vec<Vec<u8>>;

/// Returns the text before a final `*`. A key's hash can end in that byte, but is never a pattern.
pub(super) fn prefix<'a>(label: &str, listed: &'a [u8]) -> Option<&'a [u8]> {
    if label == KEY { None } else { listed.strip_suffix(b"*") }
}

pub(crate) fn value_matches(label: &str, listed: &[u8], value: &[u8]) -> bool {
    prefix(label, listed).map_or(listed == value, |prefix| value.starts_with(prefix))
}

pub(crate) fn is_pattern(labels: &[String], entry: &LabelValues) -> bool {
    labels.iter().zip(entry).any(|(label, listed)| prefix(label, listed).is_some())
}

/// Returns whether an entry matches a caller's values, or all that another entry matches.
pub(crate) fn entry_matches(labels: &[String], entry: &LabelValues, values: &[impl AsRef<[u8]>]) -> bool {
    labels.iter().zip(entry).zip(values).all(|((label, listed), value)| value_matches(label, listed, value.as_ref()))
}
