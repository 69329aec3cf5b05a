//! The keys that a rejected callers file still lists. A mistake elsewhere in the file must not keep a removed key working.
//!
//! Invariant: unless the hash of every listed key can be read, nothing is revoked.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::Deserialize;
use serde_saphyr::DuplicateKeyPolicy;

use crate::config::model::callers::{KeyHash, parse_expiry, parse_hash};
use crate::config::yaml;

#[derive(Deserialize)]
struct File {
    #[serde(deserialize_with = "Option::deserialize")]
    keys: Option<Vec<Key>>,
}

#[derive(Deserialize)]
struct Key {
    sha256: String,
    expires: Option<String>,
}

/// Returns the hashes of the keys that a file lists and that have not expired, or `None` if that list cannot be read.
pub(crate) fn listed_keys(text: &str) -> Option<BTreeSet<KeyHash>> {
    let parse = |text| serde_saphyr::from_str_with_options(text, yaml::options(text, DuplicateKeyPolicy::Error)).ok();
    let file: File = parse(text).or_else(|| parse(keys_section(text)?))?;
    let keys = file.keys.unwrap_or_default();

    let now = Timestamp::now();
    let mut listed = BTreeSet::new();
    for key in &keys {
        let hash = parse_hash(&key.sha256)?;
        let expires = key.expires.as_deref().and_then(|time| parse_expiry(time).ok());
        if expires.is_none_or(|time| now < time) {
            listed.insert(hash);
        }
    }

    // A wrong indentation can move some of the keys out of the list.
    let is_entry = |line: &&str| !line.trim_start().starts_with('#') && line.contains("sha256:");
    let entries = text.lines().filter(is_entry).count();
    (entries <= keys.len()).then_some(listed)
}

/// Returns the lines from `keys:` up to the next top-level field, which are valid YAML even if another section is not.
fn keys_section(text: &str) -> Option<&str> {
    let start = if text.starts_with("keys:") { 0 } else { text.find("\nkeys:")? + 1 };
    let rest = &text[start..];

    let starts_field = |at: &usize| rest[*at..].starts_with(char::is_alphabetic);
    let end = rest.match_indices('\n').map(|(at, _)| at + 1).find(starts_field);
    Some(&rest[..end.unwrap_or(rest.len())])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many keys a file lists. `A` and `B` in it stand for hashes.
    fn count(text: &str) -> Option<usize> {
        let text = text.replace('A', &"a".repeat(64)).replace('B', &"1".repeat(64));
        listed_keys(&text).map(|keys| keys.len())
    }

    #[test]
    fn keys_are_read_beside_any_other_mistake() {
        for mistake in ["callers: [{ each: team, widow: 1 }]", "calers: 1", "callers:\n  - { each: [team", "a: 1\na: 2"]
        {
            for keys in ["keys:\n- sha256: A\n# - sha256: B\n  team: red", "keys: [{ sha256: A, usr: x }]"] {
                assert_eq!(count(&format!("{mistake}\n{keys}\n")), Some(1), "{mistake} {keys}");
                assert_eq!(count(&format!("{keys}\r\n{mistake}\r\n")), Some(1), "{keys} {mistake}");
            }
        }
        assert_eq!(count("calers: 1\nkeys:\n"), Some(0));
        assert_eq!(count("keys:\n  - { sha256: A, expires: 2020-01-01 }\n  - { sha256: B, expires: soon }"), Some(1));
    }

    #[test]
    fn list_that_may_be_incomplete_revokes_nothing() {
        for text in [
            "",
            "callers: [{ each: te",
            "kyes: [{ sha256: A }]",
            "keys:\n  - sha256: A\n  - sha256: 12",
            "keys:\n  - sha256: A\n  - sha265: B",
            "keys:\n  - sha256: A\n  - { sha256: B, te",
            "keys:\n  - sha256: A\nteam: red\n  - sha256: B",
            "keys:\n  - sha256: A\ncallers:\n  - sha256: B",
            "keys:\n  - sha256: A\nkeys:\n  - sha256: B",
        ] {
            assert_eq!(count(text), None, "{text}");
        }
    }
}
