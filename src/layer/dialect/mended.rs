//! JSON that clients write by a slip: behind a byte order mark, or with half of an emoji where a text was cut.
//!
//! Knows JSON's escapes. Must not know any API. The invariant it keeps: every other byte stays as it is.

use bytes::Bytes;

/// Returns a body without its byte order mark.
pub(super) fn unmarked(body: &[u8]) -> &[u8] {
    body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body)
}

/// Returns an object without its mark, and with U+FFFD for each surrogate that lacks its other half; `None` if it has neither.
pub(super) fn mended(body: &[u8]) -> Option<Bytes> {
    let mut json = unmarked(body).to_vec();
    if !json.trim_ascii_start().starts_with(b"{") {
        return None;
    }
    let mut at = 0;
    while at < json.len() {
        at += match escaped(&json, at) {
            Some(0xd800..=0xdbff) if matches!(escaped(&json, at + 6), Some(0xdc00..=0xdfff)) => 12,
            Some(0xd800..=0xdfff) => {
                json[at..at + 6].copy_from_slice(br"\ufffd");
                6
            }
            _ if json[at] == b'\\' => 2,
            _ => 1,
        };
    }
    (json != body).then(|| json.into())
}

/// Returns the number of the escape `\uXXXX` that begins here.
fn escaped(json: &[u8], at: usize) -> Option<u16> {
    let digits = json.get(at..at + 6)?.strip_prefix(br"\u")?;
    u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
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
