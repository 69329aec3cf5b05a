//! JSON that clients write by a slip: behind a byte order mark, or with half of an emoji where a text was cut.
//!
//! Knows JSON's escapes. Must not know any API. The invariant it keeps: every other byte stays as it is.

use bytes::Bytes;

use super::json::code_unit;

/// Returns a body without its byte order mark.
pub(super) fn unmarked(body: &[u8]) -> &[u8] {
    body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body)
}

/// Returns an object without its mark, and with U+FFFD for each surrogate that lacks its other half; `None` if it has neither.
pub(super) fn mended(body: &[u8]) -> Option<Bytes> {
    let mut json = body.to_vec();
    let start = mend(&mut json)?;
    Some(Bytes::from(json).slice(start..))
}

/// Does the same in place, and returns where the object starts after its mark.
pub fn mend(body: &mut [u8]) -> Option<usize> {
    let start = body.len() - unmarked(body).len();
    if !body[start..].trim_ascii_start().starts_with(b"{") {
        return None;
    }
    let (mut at, mut is_changed) = (start, start > 0);
    while let Some(plain) = body.get(at..).and_then(|rest| memchr::memchr(b'\\', rest)) {
        at += plain;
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
    fn only_a_mark_and_halves_of_pairs_are_changed() {
        let mended = |text: &str| mended(text.as_bytes()).map(|json| String::from_utf8(json.into()).unwrap());
        assert_eq!(mended("\u{feff}{}").as_deref(), Some("{}"));
        assert_eq!(
            mended(r#"{"a":"\uD83D\ud83d\ude00\ude00"}"#).as_deref(),
            Some(r#"{"a":"\ufffd\ud83d\ude00\ufffd"}"#)
        );
        for whole in [r#"{"a":"\\ud83d \u00e9 \ud83d\ude00"}"#, r"{\ud8", "{\\", r"--form \ud83d", ""] {
            assert_eq!(mended(whole), None, "{whole}");
        }
    }
}
