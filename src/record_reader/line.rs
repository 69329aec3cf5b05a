//! Recognition of the records in one line of a log.

use std::borrow::Cow;

use memchr::memmem;
use serde::Deserialize;

use super::record::{Fields, Record};

/// The ways in which a record starts: as quotum writes it, and without the version.
const STARTS: [&[u8]; 2] = [b"{\"version\":", b"{\"id\":"];

/// Field names from the start, the middle and the end of a record, which identify a fragment of one.
const FIELDS: [&[u8]; 5] = [b"\"request_id", b"\"outcome", b"\"input_tokens", b"\"charged_tokens", b"\"duration_ms"];

/// The start of the lines of quotum's own log.
const LOG_START: &[u8] = b"{\"timestamp\":";

/// A record, or the reason why a line has none.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Entry {
    /// A usage record.
    Record(Box<Record>),
    /// A record that cannot be read, with the cause.
    Damaged(String),
    /// Any other line, such as a log message.
    Other,
}

/// A line, or part of one, that a container runtime has logged.
pub(super) struct Part<'a> {
    pub(super) text: Cow<'a, [u8]>,
    pub(super) is_stderr: bool,
    pub(super) is_last: bool,
}

/// Unwraps a line of a CRI log (`TIME stdout F TEXT`) or of Docker's `json-file` log.
pub(super) fn container_part(line: &[u8]) -> Option<Part<'_>> {
    #[derive(Deserialize)]
    struct Docker {
        log: String,
        stream: String,
    }

    let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
    if line.starts_with(b"{\"log\":") {
        let Docker { log, stream } = serde_json::from_slice(line).ok()?;
        let is_last = log.ends_with('\n');
        return Some(Part { text: log.into_bytes().into(), is_stderr: stream == "stderr", is_last });
    }

    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let mut words = line.strip_suffix(b"\r").unwrap_or(line).splitn(4, |byte| *byte == b' ');
    words.next().filter(|time| time.first().is_some_and(u8::is_ascii_digit))?;
    let stream = words.next().filter(|stream| matches!(*stream, b"stdout" | b"stderr"))?;
    let tag = words.next().filter(|tag| matches!(*tag, b"F" | b"P"))?;
    let text = words.next().unwrap_or_default().into();
    Some(Part { text, is_stderr: stream == b"stderr", is_last: tag == b"F" })
}

/// Passes the entries of a line to `visit`. Text before a record, such as a pod's name or a timestamp, is skipped. A
/// line has several entries if a line break was lost, for example between two concatenated files.
pub(super) fn parse(line: &[u8], visit: &mut impl FnMut(Entry)) {
    let mut rest = line.trim_ascii();
    let mut is_other = !rest.is_empty();
    let mut visit_record = |entry| {
        is_other = false;
        visit(entry);
    };

    let mut has_failed = false;
    while !rest.is_empty() {
        let (before, object) = rest.split_at(memchr::memchr(b'{', rest).unwrap_or(rest.len()));
        if has_record_field(before) {
            visit_record(Entry::Damaged("the start of the record is missing. Each record must be on one line".into()));
        } else if before.contains(&0) {
            visit_record(Entry::Damaged("the line has binary content. Is the file compressed or corrupted?".into()));
        }

        let mut objects = serde_json::Deserializer::from_slice(object).into_iter::<Fields<'_>>();
        let length = match objects.next() {
            None => break,
            Some(Ok(fields)) => {
                let text = &object[..objects.byte_offset()];
                if fields.is_record() {
                    visit_record(fields.record().map_or_else(Entry::Damaged, |record| Entry::Record(record.into())));
                } else if !fields.is_log_message() && has_record_field(text) {
                    visit_record(Entry::Damaged(
                        "the record is nested in another JSON object. Extract it first".into(),
                    ));
                }
                text.len()
            }
            Some(Err(error)) => {
                // Resume at most once, so that the work stays linear in the length of the line.
                let next = STARTS.iter().filter_map(|start| memmem::rfind(&object[1..], start)).max();
                let text = match next {
                    Some(at) if !has_failed => &object[..at + 1],
                    _ => object,
                };

                if is_broken_record(text) {
                    visit_record(Entry::Damaged(cause(text, &error).into()));
                }
                has_failed = true;
                text.len()
            }
        };

        rest = &object[length..];
    }

    if is_other {
        visit(Entry::Other);
    }
}

fn has_record_field(text: &[u8]) -> bool {
    text.contains(&b'"') && FIELDS.iter().any(|field| memmem::find(text, field).is_some())
}

/// Returns whether text that starts with `{` but is not valid JSON was a record.
fn is_broken_record(text: &[u8]) -> bool {
    let starts_as_record = STARTS.iter().any(|start| text.starts_with(start) || start.starts_with(text));
    starts_as_record || text.contains(&0) || (!text.starts_with(LOG_START) && has_record_field(text))
}

fn cause(text: &[u8], error: &serde_json::Error) -> &'static str {
    if error.is_eof() {
        "the record is cut off. Each record must be on one line"
    } else if str::from_utf8(text).is_err() {
        "the record is not valid UTF-8"
    } else if error.is_data() {
        "the record has a field twice"
    } else {
        "the record is cut off or is not valid JSON"
    }
}
