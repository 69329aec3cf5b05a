//! Minimal `multipart/form-data` parser for the forms that browsers, SDKs and .NET send (RFC 2046, 2183, 7578).
//!
//! Invariants: text inside an uploaded file is never taken for a field, and each byte is scanned a bounded number of
//! times.

use std::ops::Range;

use bytes::Bytes;

const DISPOSITION: &str = "content-disposition";

/// Maximum length of a field value that is read, in bytes.
const MAX_FIELD: usize = 256;

/// Maximum number of parts that are inspected, and maximum size of a part's headers in bytes.
const MAX_PARTS: usize = 1_024;
const MAX_HEADERS: usize = 4 << 10;

/// Maximum length of a boundary (RFC 2046, 5.1.1).
const MAX_BOUNDARY: usize = 70;

/// Returns the multipart boundary, or `None` if the content type is not a form.
pub fn boundary(content_type: &str) -> Option<String> {
    let (media_type, parameters) = content_type.split_once(';')?;
    if !media_type.trim().eq_ignore_ascii_case("multipart/form-data") {
        return None;
    }
    parameter(parameters, "boundary").filter(|boundary| (1..=MAX_BOUNDARY).contains(&boundary.len()))
}

/// Returns the text of a field.
pub(super) fn field(body: &[u8], boundary: &str, name: &str) -> Option<String> {
    std::str::from_utf8(&body[value_range(body, boundary, name)?])
        .ok()
        .filter(|text| !text.is_empty())
        .map(str::to_owned)
}

/// Returns whether a body is a form with this field. The boundary is read from its first line.
pub(super) fn has(body: &[u8], name: &str) -> bool {
    boundary_of(body).is_some_and(|boundary| value_range(body, boundary, name).is_some())
}

/// Returns whether a form may have a field more than once, for an upstream whose parser is more lenient than this one.
#[cfg(feature = "server")]
pub(super) fn may_repeat(body: &[u8], name: &str) -> bool {
    let Some(boundary) = boundary_of(body) else { return true };
    let parts = memchr::memmem::find_iter(body, format!("--{boundary}").as_bytes()).count();

    let mut is_disposition = false;
    let mut names = 0;
    for line in body.split(|byte| *byte == b'\n') {
        let header = line.trim_ascii_start().get(..DISPOSITION.len());
        // A header continues on lines that start with a blank.
        is_disposition = header.is_some_and(|header| header.eq_ignore_ascii_case(DISPOSITION.as_bytes()))
            || (is_disposition && matches!(line.first(), Some(b' ' | b'\t')));
        if is_disposition {
            // An encoded name (`name*=`) is not decoded here, so it may be any field's.
            let is_encoded = |text: &str| text.trim_start().to_ascii_lowercase().starts_with("name*");
            let may_name = |text: &&str| is_encoded(text) || parameter(text.trim(), "name").as_deref() == Some(name);
            names += String::from_utf8_lossy(line).split([':', ';']).filter(may_name).count();
        }
    }

    parts >= MAX_PARTS || names > 1
}

/// Returns the form with a field set to `text`. A missing field is inserted first. The boundary is read from the form's
/// first line.
pub(super) fn with(body: &[u8], name: &str, text: &str) -> Option<Bytes> {
    let boundary = boundary_of(body)?;
    if let Some(value_range) = value_range(body, boundary, name) {
        return Some([&body[..value_range.start], text.as_bytes(), &body[value_range.end..]].concat().into());
    }

    let part = format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{text}\r\n");
    Some([part.as_bytes(), body.trim_ascii_start()].concat().into())
}

fn boundary_of(body: &[u8]) -> Option<&str> {
    // Unity's client begins with an empty line.
    let body = body.trim_ascii_start();
    let line = &body[..find(body, b"\r\n")?];
    Some(std::str::from_utf8(line.strip_prefix(b"--")?).ok()?.trim_ascii_end())
}

/// Returns the byte range of a field's value.
fn value_range(body: &[u8], boundary: &str, name: &str) -> Option<Range<usize>> {
    let delimiter = format!("--{boundary}");
    let mut rest = body;
    for _ in 0..MAX_PARTS {
        rest = &rest[find(rest, delimiter.as_bytes())? + delimiter.len()..];
        // Whitespace may follow a boundary. The final boundary is not followed by a part.
        let blanks = rest.iter().take_while(|byte| matches!(byte, b' ' | b'\t')).count();
        let Some(part) = rest[blanks..].strip_prefix(b"\r\n") else { continue };

        let head_end = find(&part[..part.len().min(MAX_HEADERS)], b"\r\n\r\n")?;
        if is_field(&part[..head_end], name) {
            let text = &part[head_end + 4..];
            let length = find(&text[..text.len().min(MAX_FIELD + 2)], b"\r\n")?;
            let start = body.len() - text.len();
            return Some(start..start + length);
        }
        rest = part;
    }
    None
}

/// Returns, in order, the byte ranges that this module never reads: each part's content beyond its first [`MAX_FIELD`]
/// bytes, and everything after the last inspected part.
pub(super) fn contents<'a>(body: &'a [u8], boundary: &str) -> impl Iterator<Item = Range<usize>> + 'a {
    let delimiter = format!("--{boundary}");
    let mut from = 0;
    // The first line is kept, because the boundary is read from it.
    let mut kept = body.len().min(MAX_FIELD);
    let mut parts = 0;

    std::iter::from_fn(move || {
        if kept == body.len() {
            return None;
        }

        parts += 1;
        let next = if parts <= MAX_PARTS { find(&body[from..], delimiter.as_bytes()) } else { None };
        let next = next.map_or(body.len(), |at| from + at);
        let content = kept..kept.max(next);

        from = body.len().min(next + delimiter.len());
        let head = find(&body[from..body.len().min(from + 2 * MAX_HEADERS)], b"\r\n\r\n").map_or(0, |end| end + 4);
        kept = kept.max(body.len().min(from + head + MAX_FIELD + 2));
        Some(content)
    })
}

/// Returns whether a part's headers declare it as the field `name`.
fn is_field(head: &[u8], name: &str) -> bool {
    let head = std::str::from_utf8(head).unwrap_or_default();
    head.lines().filter_map(|line| line.split_once(':')).any(|(header, value)| {
        let parameters = value.split_once(';').map_or("", |(_, parameters)| parameters);
        header.trim().eq_ignore_ascii_case(DISPOSITION) && parameter(parameters, "name").as_deref() == Some(name)
    })
}

/// Returns the unquoted value of a header parameter. Names are case-insensitive.
fn parameter(text: &str, wanted: &str) -> Option<String> {
    let mut rest = text;
    loop {
        let (name, after) = rest.split_once('=')?;
        let after = after.trim_start();
        let (value, next) = match after.strip_prefix('"') {
            Some(quoted) => unquoted(quoted)?,
            None => {
                let (value, next) = after.split_at(after.find(';').unwrap_or(after.len()));
                (value.trim_end().to_owned(), next)
            }
        };

        // The text before `=` may begin with earlier parameters that have no value.
        if name.rsplit(';').next().is_some_and(|name| name.trim().eq_ignore_ascii_case(wanted)) {
            return Some(value);
        }
        rest = next;
    }
}

/// Returns the text up to the closing quote, and the rest after it.
fn unquoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.char_indices();
    while let Some((at, char)) = chars.next() {
        match char {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => value.extend(chars.next().map(|(_, char)| char)),
            char => value.push(char),
        }
    }
    None
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(head: &str) -> String {
        format!(
            "--a-b\r\n{head}\r\n\r\nwhisper-1\r\n--a-b\r\nContent-Disposition: form-data; name=file\r\n\r\nRIFF\r\n--a-b--\r\n"
        )
    }

    #[test]
    fn boundary_is_parsed_in_any_notation() {
        for text in [
            "multipart/form-data; boundary=a-b",
            "multipart/form-data; boundary=\"a-b\"",
            "Multipart/Form-Data;charset=utf-8; Boundary=a-b ",
            "multipart/form-data; x=\"; boundary=no\"; BOUNDARY = \"a\\-b\"",
        ] {
            assert_eq!(boundary(text).as_deref(), Some("a-b"), "{text}");
        }
        for text in ["application/json; boundary=a", "multipart/form-data", "multipart/form-data; boundary=\"a", ""] {
            assert_eq!(boundary(text), None, "{text}");
        }
    }

    #[test]
    fn field_name_is_parsed_in_any_notation() {
        for head in [
            "Content-Disposition: form-data; name=\"model\"",
            "Content-Type: text/plain; charset=utf-8\r\nContent-Disposition: form-data; name=model",
            "content-disposition:form-data;Name=model ; x=y",
        ] {
            assert_eq!(field(form(head).as_bytes(), "a-b", "model").as_deref(), Some("whisper-1"), "{head}");
        }
        let other = form("Content-Disposition: form-data; name=file; filename=\"; name=model\"");
        assert_eq!(field(other.as_bytes(), "a-b", "model"), None);
    }

    #[test]
    fn field_is_replaced_or_prepended() {
        let replaced = with(form("Content-Disposition: form-data; name=model").as_bytes(), "model", "x").unwrap();
        assert_eq!(field(&replaced, "a-b", "model").as_deref(), Some("x"));
        assert_eq!(replaced.len() + "whisper-1".len() - 1, form("Content-Disposition: form-data; name=model").len());
        let added = with(&replaced, "language", "de").unwrap();
        assert_eq!(field(&added, "a-b", "language").as_deref(), Some("de"));
        assert!(added.ends_with(&replaced));
        assert_eq!(with(b"{}", "model", "x"), None);
    }

    #[test]
    fn empty_field_is_set_after_leading_blank_line() {
        let whole = format!("\r\n{}", form("Content-Disposition: form-data; name=model"));
        let empty = whole.replace("whisper-1", "");
        assert_eq!(field(empty.as_bytes(), "a-b", "model"), None);
        assert_eq!(with(empty.as_bytes(), "model", "whisper-1").unwrap(), whole);
    }

    #[test]
    #[cfg(feature = "server")]
    fn repeated_field_is_found_in_any_spelling() {
        let repeats = |second: &[u8]| {
            let first = b"--b\r\nContent-Disposition: form-data; name=model\r\n\r\na\r\n--b\r\n";
            may_repeat(
                &[first, &b"content-disposition: form-data;"[..], second, b"\r\n\r\nb\r\n--b--"].concat(),
                "model",
            )
        };
        for second in
            [&b"name=\"model\"; x=\"\xff\""[..], b"name*=utf-8''model", b"\r\n name=model", b"name=a; NAME=model"]
        {
            assert!(repeats(second), "{}", second.escape_ascii());
        }
        assert!(!repeats(b"name=file; filename=model; filename*=utf-8''model\r\n\r\n name=model"));
    }
}
