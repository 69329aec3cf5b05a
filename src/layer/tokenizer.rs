//! An upper bound of the tokens that OpenAI's models make of a text.
//!
//! Knows which models use which of OpenAI's published encodings, and how much is added to a count to be sure. Must not
//! know requests. The invariant it keeps: the bound is never more than the text's bytes, and counting takes time in
//! proportion to them, whatever the text is.
//!
//! Only models whose tokenizer is published can be counted. Anthropic publishes none for Claude 3 and later, only an
//! endpoint that counts (platform.claude.com, "Token counting"), and other providers add undocumented text to a prompt.
//! For those the text's bytes are the bound, because every token is at least one byte.

use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};

/// How the text of a prompt is counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tokenizer {
    /// Bytes, which bound the tokens of every byte-level tokenizer.
    #[default]
    Bytes,
    /// `o200k_base`: gpt-4o, gpt-4.1, gpt-5, o1, o3 and o4-mini.
    O200k,
    /// `cl100k_base`: gpt-4, gpt-3.5 and the embedding models.
    Cl100k,
}

/// The tokenizer of each model, as in tiktoken's own table (`tiktoken/model.py` of 0.14). A name also stands for longer
/// names that go on with a hyphen or, for fine-tuned models, a colon.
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

/// One token in sixteen is added to a count, because OpenAI calls its own recipe for messages an estimate. Before a
/// text is counted it may be joined to its neighbours, or its line ends may change, and both change the count by a few
/// tokens.
const ALLOWANCE: usize = 16;

/// How many bytes are counted in one piece. The time for a text without spaces grows faster than its length, and pieces
/// keep it in proportion.
pub(super) const PIECE: usize = 4 << 10;

/// How many bytes of one request are counted. The rest counts with its bytes. 256 KiB of ASCII, which are 60,000 tokens
/// and more, take at most 40 ms of a core; see [`cost`] for other text.
pub(super) const MAX_COUNTED: usize = 256 << 10;

/// One byte of other text costs as much as so many bytes of ASCII. A mix of characters of all scripts takes 4,500
/// us/kB, where no ASCII takes more than 152 (docs/decisions/0010). So 51 KiB of the worst text are counted, in 240 ms.
const OTHER_TEXT: usize = 5;

impl Tokenizer {
    /// Whether texts can be counted: the cargo feature `tokenizer`. Without it bytes are the
    /// bound of every tokenizer.
    pub const IS_BUILT_IN: bool = cfg!(feature = "tokenizer");

    /// Returns the tokenizer of a model by its name at OpenAI; [`Tokenizer::Bytes`] if this is none of OpenAI's names.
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

    /// Reads the encoding's table, so that the first count need not: 83 ms and 24 MB for `o200k_base`, 36 ms and 13 MB
    /// for `cl100k_base`, once in a process (docs/decisions/0010).
    pub fn load(self) {
        self.count("");
    }

    /// Returns whether the table was read.
    pub(super) fn is_loaded(self) -> bool {
        self.loaded().is_none_or(|loaded| loaded.load(Ordering::Relaxed))
    }

    fn loaded(self) -> Option<&'static AtomicBool> {
        static O200K: AtomicBool = AtomicBool::new(!Tokenizer::IS_BUILT_IN);
        static CL100K: AtomicBool = AtomicBool::new(!Tokenizer::IS_BUILT_IN);
        match self {
            Self::Bytes => None,
            Self::O200k => Some(&O200K),
            Self::Cl100k => Some(&CL100K),
        }
    }

    /// Returns an upper bound of the tokens of a text. `left` is how many bytes may still be counted, and is reduced by
    /// those that are.
    pub(super) fn bound(self, text: &str, left: &mut usize) -> u64 {
        let mut rest = text;
        let mut tokens = 0;
        let mut uncounted = 0;
        while !rest.is_empty() {
            let (piece, after) = rest.split_at(end_of_piece(rest));
            match left.checked_sub(cost(piece)) {
                Some(fewer) => (*left, tokens) = (fewer, tokens + self.count(piece)),
                None => uncounted += piece.len(),
            }
            rest = after;
        }
        (tokens + tokens.div_ceil(ALLOWANCE) + uncounted).min(text.len()) as u64
    }

    #[cfg(feature = "tokenizer")]
    fn count(self, text: &str) -> usize {
        let name = match self {
            Self::Bytes => return text.len(),
            Self::O200k => "o200k_base",
            Self::Cl100k => "cl100k_base",
        };
        let Some(encoding) = tiktoken::get_encoding(name) else { return text.len() };
        self.loaded().inspect(|loaded| loaded.store(true, Ordering::Relaxed));
        // Text that looks like a special token is counted as ordinary text, which gives more tokens.
        encoding.count(text)
    }

    #[cfg(not(feature = "tokenizer"))]
    fn count(self, text: &str) -> usize {
        text.len()
    }
}

/// Returns how much counting a piece takes of the bytes that may be counted.
fn cost(piece: &str) -> usize {
    let other = piece.bytes().filter(|byte| !byte.is_ascii()).count();
    piece.len() + other * (OTHER_TEXT - 1)
}

/// Returns where the first piece of a text ends: before a space if possible, because the encodings put the space at the
/// beginning of the next word.
fn end_of_piece(text: &str) -> usize {
    if text.len() <= PIECE {
        return text.len();
    }
    let end = (0..=PIECE).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(text.len());
    text[..end].rfind(' ').filter(|space| *space > end / 2).unwrap_or(end)
}

#[cfg(test)]
mod tests;
