//! Upper bound on a text's token count, using OpenAI's published encodings.
//!
//! Invariants: the bound never exceeds the text's length in bytes, and counting takes linear time for any text.
//!
//! Only models with a published tokenizer can be counted. Anthropic publishes none for Claude 3 and later, only a
//! counting endpoint (platform.claude.com, "Token counting"), and other providers add undocumented text to a prompt.
//! For those models the byte count is the bound, because every token is at least one byte.

pub(super) mod cache;

use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};

/// How the text of a prompt is counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tokenizer {
    /// One token per byte, which is an upper bound for every byte-level tokenizer.
    #[default]
    Bytes,
    /// `o200k_base`: gpt-4o, gpt-4.1, gpt-5, o1, o3 and o4-mini.
    O200k,
    /// `cl100k_base`: gpt-4, gpt-3.5 and the embedding models.
    Cl100k,
}

/// The tokenizer of each model, as in tiktoken's own table (`tiktoken/model.py` of 0.14). An entry also matches names
/// that continue with a hyphen or, for fine-tuned models, a colon.
const MODELS: [(&str, Tokenizer); 16] = [
    ("gpt-5", Tokenizer::O200k),
    ("gpt-4.5", Tokenizer::O200k),
    ("gpt-4.1", Tokenizer::O200k),
    ("gpt-4o", Tokenizer::O200k),
    ("chatgpt-4o", Tokenizer::O200k),
    ("o1", Tokenizer::O200k),
    ("o3", Tokenizer::O200k),
    ("o4-mini", Tokenizer::O200k),
    ("gpt-4", Tokenizer::Cl100k),
    ("gpt-3.5-turbo", Tokenizer::Cl100k),
    ("gpt-35-turbo", Tokenizer::Cl100k),
    ("text-embedding-ada-002", Tokenizer::Cl100k),
    ("text-embedding-3-small", Tokenizer::Cl100k),
    ("text-embedding-3-large", Tokenizer::Cl100k),
    ("davinci-002", Tokenizer::Cl100k),
    ("babbage-002", Tokenizer::Cl100k),
];

/// Divisor of the safety margin: 1/16 is added to each count, because OpenAI calls its own method for counting messages
/// an estimate. The upstream may join adjacent texts or change line endings, which shifts the count by a few tokens.
const MARGIN_DIVISOR: usize = 16;

/// Maximum bytes tokenized in one call. Tokenizing text without spaces takes superlinear time, and chunking keeps the
/// total linear.
pub(super) const CHUNK_BYTES: usize = 4 << 10;

/// Maximum bytes tokenized per request. The rest counts as one token per byte. 256 KiB of ASCII (60,000 tokens or more)
/// takes at most 40 ms of CPU time. See [`cost`] for non-ASCII text.
pub(super) const MAX_COUNTED: usize = 256 << 10;

/// Weight of a non-ASCII byte against [`MAX_COUNTED`]. A mix of all scripts takes 4,500 us/kB, while ASCII takes at
/// most 152 (docs/decisions/0010). With this weight, at most 51 KiB of worst-case text is tokenized, in 240 ms.
pub(super) const NON_ASCII_WEIGHT: usize = 5;

impl Tokenizer {
    /// Whether the Cargo feature `tokenizer` is enabled. Without it, every tokenizer counts bytes.
    pub const IS_BUILT_IN: bool = cfg!(feature = "tokenizer");

    /// Returns the tokenizer for an OpenAI model name, or [`Tokenizer::Bytes`] for any other name.
    pub fn of_model(name: &str) -> Self {
        let base = name.strip_prefix("ft:").unwrap_or(name);
        let found = MODELS.iter().find(|(model, _)| {
            // From gpt-5 on a version may follow after a dot.
            base.strip_prefix(model).is_some_and(|rest| {
                rest.is_empty() || rest.starts_with(['-', ':']) || *model == "gpt-5" && rest.starts_with('.')
            })
        });
        found.map_or(Self::Bytes, |(_, tokenizer)| *tokenizer)
    }

    /// Preloads the encoding's table, so that the first count is fast. Loading happens once per process, and takes 83
    /// ms and 24 MB for `o200k_base`, or 36 ms and 13 MB for `cl100k_base` (docs/decisions/0010).
    pub fn load(self) {
        self.count("");
    }

    /// Returns whether the encoding's table is loaded.
    pub(super) fn is_loaded(self) -> bool {
        self.loaded().is_none_or(|loaded| loaded.load(Ordering::Relaxed))
    }

    /// Returns the flag that is set once the encoding's table is loaded, or `None` if the tokenizer needs no table.
    fn loaded(self) -> Option<&'static AtomicBool> {
        static O200K: AtomicBool = AtomicBool::new(!Tokenizer::IS_BUILT_IN);
        static CL100K: AtomicBool = AtomicBool::new(!Tokenizer::IS_BUILT_IN);
        match self {
            Self::Bytes => None,
            Self::O200k => Some(&O200K),
            Self::Cl100k => Some(&CL100K),
        }
    }

    /// Returns an upper bound on the tokens in `text`. `left` is the remaining budget of bytes to tokenize, and is
    /// reduced accordingly.
    pub(super) fn bound(self, text: &str, left: &mut usize) -> u64 {
        let mut rest = text;
        let mut tokens = 0;
        let mut uncounted = 0;
        while !rest.is_empty() {
            let (chunk, after) = rest.split_at(end_of_chunk(rest));
            match left.checked_sub(cost(chunk)) {
                Some(fewer) => {
                    *left = fewer;
                    tokens += self.count(chunk);
                }
                None => uncounted += chunk.len(),
            }
            rest = after;
        }

        (tokens + tokens.div_ceil(MARGIN_DIVISOR) + uncounted).min(text.len()) as u64
    }

    #[cfg(feature = "tokenizer")]
    fn count(self, text: &str) -> usize {
        let name = match self {
            Self::Bytes => return text.len(),
            Self::O200k => "o200k_base",
            Self::Cl100k => "cl100k_base",
        };
        let Some(encoding) = tiktoken::get_encoding(name) else { return text.len() };
        if let Some(loaded) = self.loaded() {
            loaded.store(true, Ordering::Relaxed);
        }

        // Text that looks like a special token is counted as ordinary text, which gives more tokens.
        encoding.count(text)
    }

    #[cfg(not(feature = "tokenizer"))]
    fn count(self, text: &str) -> usize {
        text.len()
    }
}

/// Returns how much of the tokenizing budget a chunk consumes.
fn cost(chunk: &str) -> usize {
    let other = chunk.bytes().filter(|byte| !byte.is_ascii()).count();
    chunk.len() + other * (NON_ASCII_WEIGHT - 1)
}

/// Returns the end of a text's first chunk. Splits before a space if possible, because the encodings attach a space to
/// the following word.
fn end_of_chunk(text: &str) -> usize {
    if text.len() <= CHUNK_BYTES {
        return text.len();
    }

    let end = (0..=CHUNK_BYTES).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(text.len());
    text[..end].rfind(' ').filter(|space| *space > end / 2).unwrap_or(end)
}

#[cfg(test)]
mod tests;
