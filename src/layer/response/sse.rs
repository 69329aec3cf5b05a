//! Incremental parser and filter for server-sent events.
//!
//! Invariants: bytes are forwarded unchanged and in order. At most one event is buffered, up to a size limit.

use std::borrow::Cow;

use bytes::Bytes;

use super::memory_limit::Allowance;
use crate::layer::json_elide::JsonElider;

/// Maximum size of an event that is buffered until it is complete. An event that is longer, or does not fit the
/// [`Allowance`], is forwarded as it arrives and parsed in shortened form.
const MAX_EVENT: usize = 1 << 20;

/// Splits a byte stream into events.
#[derive(Debug, Default)]
pub struct Events {
    /// The start of an incomplete event.
    pending: Vec<u8>,
    /// Set if the previous chunk ended with the CR that completed an event. Holds whether that event was forwarded,
    /// because an LF at the start of the next chunk belongs to it and is treated the same way.
    pending_lf: Option<bool>,
    /// The current event, if it is too long to buffer.
    long: Option<LongEvent>,
    /// Accounts for `pending`. Also covers a completed event until the next chunk is read, because the client may be
    /// slow to consume it.
    allowance: Allowance,
}

/// Parser state for an event that is too long to buffer.
#[derive(Debug, Default)]
struct LongEvent {
    data: JsonElider,
    line: Line,
    /// Whether the last byte was a CR, in which case a following LF is part of the same line ending.
    after_cr: bool,
}

/// Position within the current line of a long event.
#[derive(Clone, Copy, Debug)]
enum Line {
    /// At the start of the line, with this many bytes of [`FIELD_PREFIX`] matched.
    Start(usize),
    Data,
    Other,
}

impl Default for Line {
    fn default() -> Self {
        Self::Start(0)
    }
}

/// The prefix of a data line.
const FIELD_PREFIX: &[u8] = b"data:";

impl LongEvent {
    /// Parses the next bytes, and returns the offset at which the event ends, if it ends in them.
    fn push(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut at = 0;
        while let Some(&byte) = bytes.get(at) {
            let follows_cr = std::mem::take(&mut self.after_cr);
            if follows_cr && byte == b'\n' {
                at += 1;
                continue;
            }
            if matches!(byte, b'\n' | b'\r') {
                at += 1;
                self.after_cr = byte == b'\r';
                let ended = std::mem::take(&mut self.line);
                // An empty line ends the event.
                if matches!(ended, Line::Start(0)) {
                    return Some(at);
                }
                continue;
            }

            let rest = &bytes[at..];
            let length = rest.iter().position(|byte| matches!(byte, b'\n' | b'\r')).unwrap_or(rest.len());
            // The prefix is matched byte by byte, because a chunk may end within it.
            at += match self.line {
                Line::Start(matched) if FIELD_PREFIX.get(matched) == Some(&byte) => {
                    self.line = if matched + 1 == FIELD_PREFIX.len() { Line::Data } else { Line::Start(matched + 1) };
                    1
                }
                Line::Start(_) | Line::Other => {
                    self.line = Line::Other;
                    length
                }
                Line::Data => {
                    self.data.push(&rest[..length]);
                    length
                }
            };
        }
        None
    }
}

impl Events {
    /// Parses the next chunk, and returns the complete events that `keep` accepts. `keep` receives each event's data.
    /// An oversized event is given to `keep` without its long strings and arrays, and is always forwarded.
    ///
    /// However small the chunks are, each byte is scanned once and copied only a few times.
    pub fn push(&mut self, mut bytes: Bytes, mut keep: impl FnMut(&[u8]) -> bool) -> Bytes {
        let Some(long) = &mut self.long else { return self.push_short(bytes, keep) };
        let Some(end) = long.push(&bytes) else { return bytes };
        // The result is ignored, because most of the event has already been forwarded.
        keep(long.data.text());
        self.long = None;

        let passed = bytes.split_to(end);
        self.pending_lf = passed.ends_with(b"\r").then_some(true);
        if bytes.is_empty() { passed } else { [passed, self.push_short(bytes, keep)].concat().into() }
    }

    /// Does [`Self::push`] while no long event is in progress. An unfinished event is buffered, or becomes a long one.
    fn push_short(&mut self, mut bytes: Bytes, mut keep: impl FnMut(&[u8]) -> bool) -> Bytes {
        let mut next = None;
        // Most chunks consist of complete events that are all forwarded, and are not copied. `seen` is the length of an
        // unfinished event from earlier chunks, which has been scanned already. `next` is where the next event ends.
        let seen = self.pending.len();
        let may_hold = self.allowance.resize(if seen > 0 { seen + bytes.len() } else { 0 });
        if seen > 0 {
            self.pending.extend_from_slice(&bytes);
            next = event_end(&self.pending, 0, seen);
            if next.is_none() && self.pending.len() <= MAX_EVENT && may_hold {
                return Bytes::new();
            }
            bytes = Bytes::from(std::mem::take(&mut self.pending));
        }

        // The bytes to forward. Allocated only once an event has been dropped.
        let mut rest = None::<Vec<u8>>;
        let mut start = 0;
        if seen == 0 {
            // The LF of a CRLF that was split between chunks is forwarded only if its event was.
            if let (Some(passed), Some(first)) = (self.pending_lf, bytes.first()) {
                self.pending_lf = None;
                if *first == b'\n' {
                    start = 1;
                    rest = (!passed).then(Vec::new);
                }
            }
            next = event_end(&bytes, start, start);
        }

        while let Some(end) = next {
            let event = &bytes[start..end];
            let data = data(event);
            // An event without data, such as a comment, is always forwarded.
            let passes = data.is_empty() || keep(&data);
            match &mut rest {
                Some(rest) if passes => rest.extend_from_slice(event),
                // This is the first dropped event, so the bytes before it are copied now.
                None if !passes => rest = Some(bytes[..start].to_vec()),
                _ => {}
            }
            // If the chunk ends with this event's CR, the next chunk may start with its LF.
            self.pending_lf = (end == bytes.len() && bytes[end - 1] == b'\r').then_some(passes);
            start = end;
            next = event_end(&bytes, start, start);
        }

        let unfinished = bytes.len() - start;
        if unfinished > MAX_EVENT || !self.allowance.grow_to(unfinished) {
            // Forward it even if `keep` would drop it, because the rest of the event will be forwarded.
            let mut long = LongEvent::default();
            long.push(&bytes[start..]);
            self.long = Some(long);
            if let Some(rest) = &mut rest {
                rest.extend_from_slice(&bytes[start..]);
            }
            start = bytes.len();
        }

        self.pending = bytes[start..].to_vec();
        bytes.truncate(start);
        rest.map_or(bytes, Bytes::from)
    }

    /// Returns the bytes still buffered at the end of the stream. They may be an event that lacks its final empty line,
    /// and `keep` is applied to it too.
    pub fn rest(&mut self, mut keep: impl FnMut(&[u8]) -> bool) -> Bytes {
        if let Some(long) = self.long.take() {
            keep(long.data.text());
        }
        let rest = std::mem::take(&mut self.pending);
        let data = data(&rest);
        if data.is_empty() || keep(&data) { Bytes::from(rest) } else { Bytes::new() }
    }
}

/// Returns the end of the event that begins at `start`, just after its first empty line. The bytes before `scanned` are
/// known to have none. Lines end in LF, CR or CRLF.
fn event_end(bytes: &[u8], start: usize, scanned: usize) -> Option<usize> {
    let at = (scanned..bytes.len()).find(|&at| match bytes[at] {
        // After a CR the LF belongs to the same line end.
        b'\n' => at == start || bytes[at - 1] == b'\n',
        b'\r' => at == start || matches!(bytes[at - 1], b'\n' | b'\r'),
        _ => false,
    })?;
    Some(if bytes[at..].starts_with(b"\r\n") { at + 2 } else { at + 1 })
}

/// Returns the data of an event: its `data` lines, joined.
fn data(event: &[u8]) -> Cow<'_, [u8]> {
    let mut lines = event
        // Splitting CRLF yields an empty line, which is harmless.
        .split(|byte| matches!(byte, b'\n' | b'\r'))
        .filter_map(|line| line.strip_prefix(b"data:"))
        .map(|line| line.strip_prefix(b" ").unwrap_or(line));
    let first = lines.next().unwrap_or_default();
    let Some(second) = lines.next() else { return Cow::Borrowed(first) };

    let mut joined = first.to_vec();
    for line in std::iter::once(second).chain(lines) {
        joined.push(b'\n');
        joined.extend_from_slice(line);
    }
    Cow::Owned(joined)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use allocation_counter::measure;
    use proptest::prelude::*;

    use super::*;

    /// Pushes the chunks without ending the stream. Returns the forwarded text and the data of each event.
    fn pushed<'a>(
        events: &mut Events,
        chunks: impl IntoIterator<Item = &'a [u8]>,
        hide: &str,
    ) -> (String, Vec<String>) {
        let (mut passed, mut seen) = (Vec::new(), Vec::new());
        for chunk in chunks {
            let bytes = events.push(Bytes::copy_from_slice(chunk), |data| {
                seen.push(String::from_utf8_lossy(data).into_owned());
                data != hide.as_bytes()
            });
            passed.extend_from_slice(&bytes);
        }
        (String::from_utf8(passed).unwrap(), seen)
    }

    /// Pushes the chunks and ends the stream. Returns the forwarded text and the data of each event.
    fn run<'a>(chunks: impl IntoIterator<Item = &'a [u8]>, hide: &str) -> (String, Vec<String>) {
        let mut events = Events::default();
        let (mut passed, mut seen) = pushed(&mut events, chunks, hide);
        let rest = events.rest(|data| {
            seen.push(String::from_utf8_lossy(data).into_owned());
            true
        });
        passed.push_str(std::str::from_utf8(&rest).unwrap());
        (passed, seen)
    }

    /// Reference implementation of the SSE standard. Returns the data of every event in a stream.
    fn read(text: &str) -> Vec<String> {
        let plain = text.replace("\r\n", "\n").replace('\r', "\n");
        let (mut seen, mut data) = (Vec::new(), Vec::new());
        for line in plain.split('\n').chain([""]) {
            if let Some(value) = line.strip_prefix("data:") {
                data.push(value.strip_prefix(' ').unwrap_or(value));
            }
            if line.is_empty() {
                seen.extend(Some(std::mem::take(&mut data).join("\n")).filter(|data| !data.is_empty()));
            }
        }
        seen
    }

    #[test]
    fn events_are_forwarded_unchanged_for_any_chunk_size() {
        let text = ": comment\n\nevent: a\ndata: one\n\ndata:two\r\n\r\ndata: th\ndata: ree\n\n\n\ndata: cut";
        for size in 1..text.len() {
            let (passed, seen) = run(text.as_bytes().chunks(size), "nothing");
            assert_eq!(passed, text, "{size}");
            assert_eq!(seen, ["one", "two", "th\nree", "cut"], "{size}");
        }
    }

    #[test]
    fn filtered_event_is_removed_entirely() {
        for (end, size) in ["\n", "\r", "\r\n"].into_iter().flat_map(|end| (1..20).map(move |size| (end, size))) {
            let text = "data: a\n\ndata: b\n\ndata: c\n\n".replace('\n', end);
            let (passed, _) = run(text.as_bytes().chunks(size), "b");
            assert_eq!(passed, "data: a\n\ndata: c\n\n".replace('\n', end), "{size}");
        }
    }

    #[test]
    fn event_ending_in_bare_cr_is_not_buffered() {
        let mut events = Events::default();
        let (passed, seen) = pushed(&mut events, [&b"data: a\r\rdata:"[..], b" b\r", b"\r"], "");
        assert_eq!((passed.as_str(), seen), ("data: a\r\rdata: b\r\r", vec!["a".into(), "b".into()]));
        // The next byte starts a new event, unless it is the LF of a CRLF.
        let (passed, seen) = pushed(&mut events, [&b"\ndata: c\n\r"[..], b"\n"], "");
        assert_eq!((passed.as_str(), seen), ("\ndata: c\n\r\n", vec!["c".into()]));
    }

    proptest! {
        #[test]
        fn any_chunking_yields_the_same_events_and_bytes(
            parts in prop::collection::vec(
                prop::sample::select(vec!["\n", "\r", "\r\n", "data: a", "data:", "data", " ", "b", "data: hide", ":c", "id: 7"]),
                0..60,
            ),
            cuts in prop::collection::vec(0..200_usize, 0..12),
        ) {
            let text = parts.concat();
            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(text.len())).chain([0, text.len()]).collect();
            cuts.sort_unstable();
            let chunks = || cuts.windows(2).map(|cut| &text.as_bytes()[cut[0]..cut[1]]);
            let (passed, seen) = run(chunks(), "nothing");
            prop_assert_eq!(&passed, &text);
            prop_assert_eq!(seen, read(&text));
            let whole = run([text.as_bytes()], "hide");
            prop_assert_eq!(run(chunks(), "hide"), whole.clone());
            prop_assert_eq!(run(text.as_bytes().chunks(1), "hide"), whole);
        }
    }

    /// Returns a stream with an event that has an image of `bytes` bytes before its usage.
    fn picture(bytes: usize, end: &str) -> String {
        let bulk = "A".repeat(bytes);
        let (first, last) = ("data: {\"a\":1}", "data: [DONE]");
        let long = format!("event: x{end}data: {{\"b64\":\"{bulk}\",{end}data: \"usage\":{{\"total_tokens\":7}}}}");
        format!("{first}{end}{end}{long}{end}{end}{last}{end}{end}")
    }

    #[test]
    fn oversized_event_is_forwarded_and_parsed_in_shortened_form() {
        for end in ["\n", "\r\n", "\r"] {
            let text = picture(3 * MAX_EVENT, end);
            let bytes = text.as_bytes();
            for size in [1_000_003, 65_536, bytes.len() - 3, bytes.len()] {
                let (passed, seen) = run(bytes.chunks(size), "{\"a\":1}");
                assert!(passed == text.split_once(&end.repeat(2)).unwrap().1, "chunks of {size}");
                let whole = size + 3 >= bytes.len();
                let long = if whole { 3 * MAX_EVENT } else { 0 };
                assert_eq!(seen.len(), 3, "chunks of {size}");
                assert!(seen[1].len() <= long + 60 && seen[1].ends_with("\"usage\":{\"total_tokens\":7}}"), "{size}");
            }
        }
    }

    #[test]
    fn event_is_not_buffered_when_the_memory_limit_is_reached() {
        let text = picture(MAX_EVENT / 2, "\n");
        let mut events = Events { allowance: Allowance::exhausted(), ..Events::default() };
        let (passed, seen) = pushed(&mut events, text.as_bytes().chunks(10_000), "");
        assert!(passed == text);
        assert_eq!(seen[1].replace(' ', ""), r#"{"b64":"","usage":{"total_tokens":7}}"#);
    }

    #[test]
    fn endless_event_is_forwarded_without_buffering() {
        let mut events = Events::default();
        for _ in 0..3 {
            let bytes = events.push(vec![b'x'; MAX_EVENT + 1].into(), |_| false);
            assert_eq!(bytes.len(), MAX_EVENT + 1);
        }
        assert!(events.pending.is_empty() && events.rest(|data| data.is_empty()).is_empty());
    }

    /// Returns the number and total size of the allocations needed to read a stream in chunks of `size` bytes.
    fn allocated(text: &str, size: usize) -> (u64, u64) {
        let source = Bytes::copy_from_slice(text.as_bytes());
        let chunks: Vec<_> =
            (0..text.len()).step_by(size).map(|at| source.slice(at..text.len().min(at + size))).collect();
        let (mut events, received) = (Events::default(), Cell::new(0));
        let allocations = measure(|| {
            for chunk in chunks {
                received.set(received.get() + events.push(chunk, |_| true).len());
            }
        });
        assert_eq!(received.get(), text.len());
        (allocations.count_total, allocations.bytes_total)
    }

    #[test]
    fn long_event_is_not_copied_for_every_chunk() {
        let length: u64 = 64 << 10;
        let text = format!("data: {}\n\n", "x".repeat(64 << 10));
        for size in [1, 7, 1_024] {
            let (_, bytes) = allocated(&text, size);
            // The buffer doubles as it grows. All allocations add up to twice the last, which is at most twice the
            // event.
            assert!(bytes < 5 * length, "{bytes} bytes in chunks of {size}");
        }
    }

    #[test]
    fn complete_events_are_forwarded_without_allocating() {
        let delta = "event: delta\ndata: {\"text\":\"hello\"}\n\n";
        assert_eq!(allocated(&delta.repeat(100), delta.len()), (0, 0));
        assert_eq!(allocated(&delta.repeat(100), 4 * delta.len()), (0, 0));
    }
}
