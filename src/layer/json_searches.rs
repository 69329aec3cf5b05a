//! Counts the web searches in a response that is too long to keep. They are listed in the arrays that get removed.

use std::collections::BTreeSet;

/// The field that a shortened response gets, with the number of OpenAI's calls and of Google's queries.
pub(super) const ELIDED: &str = "web_search_elided";

/// The most bytes that are kept of a string, and the most queries.
const MAX_STRING: usize = 128;
const MAX_QUERIES: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Field {
    Type,
    Status,
    Queries,
    #[default]
    Other,
}

/// Receives the strings and the punctuation of a JSON document.
#[derive(Debug, Default)]
pub(super) struct SearchCounter {
    /// The start of the latest string.
    string: Vec<u8>,
    /// The field whose value is being read.
    field: Field,
    /// The depths of the open objects that are a search call, and that would not be billed as one.
    call: Option<usize>,
    unbilled: Option<usize>,
    calls: u64,
    queries: BTreeSet<Vec<u8>>,
}

impl SearchCounter {
    /// Reads a byte outside strings. `depth` is the one before it.
    pub(super) fn punctuation(&mut self, byte: u8, depth: usize) {
        match byte {
            b'"' => self.string.clear(),
            b':' => {
                self.field = match &self.string[..] {
                    b"type" => Field::Type,
                    b"status" => Field::Status,
                    b"webSearchQueries" => Field::Queries,
                    _ => Field::Other,
                }
            }
            b'}' => {
                let is_call = self.call.take_if(|at| *at == depth).is_some();
                let is_unbilled = self.unbilled.take_if(|at| *at == depth).is_some();
                self.calls += u64::from(is_call && !is_unbilled);
            }
            // The end of an array, or `null` in its place.
            b']' | b'n' => self.field = Field::Other,
            b',' if self.field != Field::Queries => self.field = Field::Other,
            _ => {}
        }
    }

    pub(super) fn part_of_string(&mut self, part: &[u8]) {
        self.string.extend_from_slice(&part[..part.len().min(MAX_STRING - self.string.len())]);
    }

    /// Records what a complete string says about a search. An action's type marks the call around it, one level up.
    pub(super) fn end_of_string(&mut self, depth: usize) {
        match (self.field, &self.string[..]) {
            (Field::Type, b"web_search_call") => self.call = Some(depth),
            (Field::Type, b"open_page" | b"find" | b"find_in_page") => self.unbilled = depth.checked_sub(1),
            (Field::Status, b"failed") => self.unbilled = Some(depth),
            (Field::Queries, [_, ..]) if self.queries.len() < MAX_QUERIES => {
                _ = self.queries.insert(self.string.clone())
            }
            _ => {}
        }
    }

    /// Returns the text to insert before the document's closing brace, if it has searches.
    pub(super) fn last_field(&self) -> Option<String> {
        let calls = self.calls;
        let queries = self.queries.len();
        (calls > 0 || queries > 0).then(|| format!(",\"{ELIDED}\":[{calls},{queries}]"))
    }
}
