//! Streaming JSON filter that removes long strings and arrays, such as images, audio and embeddings.
//!
//! Invariants: at most [`MAX_KEPT`] bytes are kept of any input, valid JSON stays valid, and short values outside long
//! arrays are unchanged.

use super::json_searches::SearchCounter;

/// Maximum length of a string that is kept. Every key and keyword that quotum reads is shorter.
const MAX_STRING: usize = 256;

/// Maximum size of an array that is kept, without its long strings, its vectors and white space. The token counts of
/// Vertex AI's largest batch of embeddings fit.
const MAX_ARRAY: usize = 32 << 10;

/// Maximum size of a second-level object that is kept. In an event, such an object holds the whole response with its
/// usage. Deeper objects are treated like arrays.
const MAX_OBJECT: usize = 96 << 10;

/// Maximum total bytes kept. No known API sends an object with enough fields to reach this.
const MAX_KEPT: usize = 128 << 10;

/// Shortens a JSON document incrementally as its bytes arrive.
#[derive(Debug, Default)]
pub struct JsonElider {
    kept: Vec<u8>,
    state: State,
    depth: usize,
    /// The outermost open array.
    array: Option<OpenArray>,
    /// Where the open second-level object begins in `kept`.
    object: Option<usize>,
    /// Whether the open array is too long, so that input is discarded until it ends.
    leaving_out: bool,
    /// The content of the innermost array, while it has only numbers.
    vector: Option<Vector>,
    /// Whether an array or an object has been removed.
    has_left_out: bool,
    searches: Box<SearchCounter>,
}

#[derive(Clone, Copy, Debug)]
struct OpenArray {
    /// Where it begins in `kept`.
    start: usize,
    depth: usize,
}

#[derive(Clone, Copy, Debug)]
struct Vector {
    /// Where it begins in `kept`.
    start: usize,
    length: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Value,
    /// Inside a string that begins at `start` in `kept`.
    String { start: usize },
    /// After a backslash in that string.
    Escape { start: usize },
}

/// Returns how many bytes a JSON text has without its long strings and arrays.
pub(super) fn without_bulk(text: &[u8]) -> u64 {
    let mut elided = JsonElider::default();
    elided.push(text);
    elided.kept.len() as u64
}

impl JsonElider {
    /// Adds the next bytes of the text.
    pub fn push(&mut self, mut bytes: &[u8]) {
        while let Some(&first) = bytes.first() {
            let taken = match self.state {
                State::Value => {
                    self.value(first);
                    1
                }
                State::Escape { start } => {
                    self.string(start, &bytes[..1]);
                    self.state = State::String { start };
                    1
                }
                State::String { start } => {
                    let plain = bytes.iter().position(|byte| matches!(byte, b'"' | b'\\')).unwrap_or(bytes.len());
                    self.string(start, &bytes[..plain]);
                    if let Some(&end) = bytes.get(plain) {
                        self.end_of_plain(start, end);
                    }
                    (plain + 1).min(bytes.len())
                }
            };
            bytes = &bytes[taken..];
        }
    }

    /// Returns the shortened text.
    pub fn text(&self) -> &[u8] {
        &self.kept
    }

    fn keep(&mut self, bytes: &[u8]) {
        if !self.leaving_out && self.kept.len() + bytes.len() <= MAX_KEPT {
            self.kept.extend_from_slice(bytes);
        }
    }

    /// Processes one byte outside a string.
    fn value(&mut self, byte: u8) {
        self.searches.punctuation(byte, self.depth);
        // Removed parts may have shown web searches, which cost a fee. So the document gets a last field for them.
        if byte == b'}' && self.depth == 1 && self.has_left_out {
            self.keep(self.searches.last_field().unwrap_or_default().as_bytes());
        }

        let is_separated = || matches!(self.kept.last(), Some(b'[' | b'{' | b',' | b':' | b' ' | b'\n'));
        if self.array.is_some() && matches!(byte, b' ' | b'\n' | b'\r' | b'\t') && is_separated() {
            return;
        }

        // A long run of numbers, such as an embedding, is removed by itself, so that the array around it can be kept.
        self.vector = match byte {
            b'[' => Some(Vector { start: self.kept.len() + 1, length: 0 }),
            b'0'..=b'9' | b',' | b'.' | b'-' | b'+' | b'e' | b'E' => {
                self.vector.map(|vector| Vector { length: vector.length + 1, ..vector })
            }
            _ => None,
        };
        if let Some(vector) = self.vector
            && vector.length > MAX_STRING
        {
            self.kept.truncate(vector.start);
            return;
        }

        self.follow_nesting(byte);
        self.keep(&[byte]);
        self.drop_oversized();
    }

    /// Records the start of a string, and the start or the end of an array or an object.
    fn follow_nesting(&mut self, byte: u8) {
        match byte {
            b'"' => self.state = State::String { start: self.kept.len() },
            b'[' | b'{' => {
                self.depth += 1;
                match (self.array, byte, self.depth) {
                    (Some(_), ..) | (None, b'{', 1) => {}
                    (None, b'{', 2) => self.object = Some(self.kept.len()),
                    _ => self.array = Some(OpenArray { start: self.kept.len(), depth: self.depth }),
                }
            }
            b']' | b'}' => {
                if self.array.is_some_and(|array| array.depth == self.depth) {
                    self.array = None;
                    self.leaving_out = false;
                }
                self.depth = self.depth.saturating_sub(1);
                if self.depth < 2 {
                    self.object = None;
                }
            }
            _ => {}
        }
    }

    /// Empties the open array if it is too long. A second-level object that is too long is treated like an array.
    fn drop_oversized(&mut self) {
        if let Some(start) = self.object.take_if(|start| self.kept.len() - *start > MAX_OBJECT) {
            self.array = Some(OpenArray { start, depth: 2 });
        }

        if let Some(array) = self.array
            && self.kept.len() - array.start > MAX_ARRAY
        {
            self.kept.truncate(array.start + 1);
            self.leaving_out = true;
            self.has_left_out = true;
        }
    }

    /// Appends part of the string whose opening quote is at `start` in `kept`. A string that grows too long is removed
    /// with that quote, and `end_of_plain` writes `""` in its place when it ends.
    fn string(&mut self, start: usize, chunk: &[u8]) {
        self.searches.part_of_string(chunk);
        // If even the opening quote is missing, the string has been removed.
        if self.leaving_out || self.kept.len() == start {
            return;
        }
        if self.kept.len() - start + chunk.len() > MAX_STRING {
            self.kept.truncate(start);
            return;
        }
        self.keep(chunk);
    }

    /// Processes the backslash or the closing quote that follows plain text in a string.
    fn end_of_plain(&mut self, start: usize, end: u8) {
        if end == b'\\' {
            self.string(start, &[end]);
            self.state = State::Escape { start };
            return;
        }

        self.state = State::Value;
        self.searches.end_of_string(self.depth);
        let is_left_empty = self.kept.len() == start;
        self.keep(if is_left_empty { b"\"\"" } else { b"\"" });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn elided<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> String {
        let mut elided = JsonElider::default();
        chunks.into_iter().for_each(|chunk| elided.push(chunk));
        String::from_utf8(elided.text().to_vec()).unwrap()
    }

    #[test]
    fn long_values_are_removed_for_any_chunk_size() {
        let (bulk, vector) = ("A\\\"B\\u00e9".repeat(100), "0.123,".repeat(20_000));
        let text = format!(
            r#"{{"b":"{bulk}","s":"a\"]b","data":[{{"x":[1]}},"{bulk}"],"all":[[{vector}1],{{"]":2}}],"usage":{{"total_tokens":7,"iterations":[{{"n":1}}]}}}}"#
        );
        let left = r#"{"b":"","s":"a\"]b","data":[{"x":[1]},""],"all":[[],{"]":2}],"usage":{"total_tokens":7,"iterations":[{"n":1}]}}"#;
        for size in [1, 2, 3, 7, 1_000, text.len()] {
            assert_eq!(elided(text.as_bytes().chunks(size)), left, "chunks of {size}");
        }
    }

    #[test]
    fn usage_after_large_objects_is_kept() {
        let many = format!(r#"{{{}"z":0}}"#, r#""a":{"b":"c"},"#.repeat(20_000));
        let text = format!(r#"{{"metadata":{many},"response":{{"schema":{many},"usage":{{"n":1}}}},"usage":7}}"#);
        let left = r#"{"metadata":{},"response":{"schema":{},"usage":{"n":1}},"usage":7}"#;
        assert_eq!(elided(text.as_bytes().chunks(999)), left);
    }

    #[test]
    fn output_is_bounded_for_any_input() {
        for endless in ["[", "{", "\"a\":1,", "\\", "\"", "1"] {
            assert!(elided([endless.repeat(3 * MAX_KEPT).as_bytes()]).len() <= MAX_KEPT, "{endless}");
        }
    }
}
