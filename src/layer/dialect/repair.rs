//! Repair of two common client errors in JSON: a leading byte order mark, and unpaired surrogates from text that was
//! truncated in the middle of an emoji.
//!
//! Invariant: all other bytes are unchanged.

use bytes::Bytes;

use super::json::code_unit;

/// Returns a body without its byte order mark.
pub(super) fn strip_bom(body: &[u8]) -> &[u8] {
    body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body)
}

/// Returns a JSON object with its byte order mark removed and each unpaired surrogate replaced by U+FFFD. Returns
/// `None` if it needs no repair.
pub(super) fn repair_json(body: &[u8]) -> Option<Bytes> {
    let mut json = body.to_vec();
    let start = repair_json_in_place(&mut json)?;
    Some(Bytes::from(json).slice(start..))
}

/// Repairs a JSON object in place, and returns its offset after the byte order mark. Returns `None` if it needs no
/// repair.
pub fn repair_json_in_place(body: &mut [u8]) -> Option<usize> {
    let start = body.len() - strip_bom(body).len();
    if !body[start..].trim_ascii_start().starts_with(b"{") {
        return None;
    }

    let mut at = start;
    let mut is_changed = start > 0;
    while let Some(plain) = body.get(at..).and_then(|rest| memchr::memchr(b'\\', rest)) {
        at += plain;
        // A surrogate pair is skipped whole. Other escapes skip two bytes, so that an escaped backslash starts none.
        at += match code_unit(&body[at..]) {
            Some(0xd800..=0xdbff) if matches!(code_unit(&body[at + 6..]), Some(0xdc00..=0xdfff)) => 12,
            Some(0xd800..=0xdfff) => {
                body[at..at + 6].copy_from_slice(br"\ufffd");
                is_changed = true;
                6
            }
            _ => 2,
        };
    }
    is_changed.then_some(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bom_and_unpaired_surrogates_are_changed() {
        let repair_json = |text: &str| repair_json(text.as_bytes()).map(|json| String::from_utf8(json.into()).unwrap());
        assert_eq!(repair_json("\u{feff}{}").as_deref(), Some("{}"));
        assert_eq!(
            repair_json(r#"{"a":"\uD83D\ud83d\ude00\ude00"}"#).as_deref(),
            Some(r#"{"a":"\ufffd\ud83d\ude00\ufffd"}"#)
        );
        for whole in [r#"{"a":"\\ud83d \u00e9 \ud83d\ude00"}"#, r"{\ud8", "{\\", r"--form \ud83d", ""] {
            assert_eq!(repair_json(whole), None, "{whole}");
        }
    }
}
