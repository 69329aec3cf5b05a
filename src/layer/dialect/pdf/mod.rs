//! Counting of the pages of a PDF that a request contains as base64 (docs/decisions/0111).
//!
//! Invariant: the file is read once, in small pieces, so the work is linear in its size and the memory is constant.

mod object_stream;
mod scanner;
#[cfg(test)]
mod tests;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD_INDIFFERENT;
use serde::{Deserialize, Serialize};

use self::object_stream::{Budget, ObjectStream};
use self::scanner::Scanner;
use super::image::ImageTokens;
use super::json::Text;
use crate::layer::tuning::{TOKENS_PER_FILE_BYTE, TOKENS_PER_PAGE};

/// `%PDF` and half of the next byte, in base64.
const SIGNATURE: &str = "JVBERi";

/// The longest header of a data URL that is skipped, such as `data:application/pdf;base64,`.
const MAX_HEADER: usize = 256;

/// The characters of base64 that are decoded at a time. It is a multiple of four.
const PIECE: usize = 4 << 10;

/// The size of a file that has the same first estimate as one page.
const PAGE_SIZE: u64 = (TOKENS_PER_PAGE as f64 / TOKENS_PER_FILE_BYTE) as u64;

/// The PDFs of a prompt whose pages have been counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::layer) struct Pdfs {
    pub(in crate::layer) pages: u64,
    /// The length of their base64.
    pub(in crate::layer) bytes: u64,
}

impl Pdfs {
    /// Counts the pages in a JSON string. The result is empty unless the string is a PDF in which some are found.
    pub(super) fn in_text(text: Text<'_>) -> Self {
        let start = text.prefix(MAX_HEADER + SIGNATURE.len());
        let header = if start.starts_with("data:") { start.find(',').map_or(0, |comma| comma + 1) } else { 0 };
        if !start[header..].starts_with(SIGNATURE) {
            return Self::default();
        }

        let bytes = text.length.unwrap_or(0);
        match count_pages(text, header, Budget::for_file(bytes)) {
            0 => Self::default(),
            pages => Self { pages, bytes: bytes as u64 },
        }
    }

    pub(super) const fn plus(self, other: Self) -> Self {
        Self { pages: self.pages.saturating_add(other.pages), bytes: self.bytes.saturating_add(other.bytes) }
    }

    /// Returns what the pages add to the prompt's upper bound.
    pub(in crate::layer) fn allowance(self, rule: ImageTokens) -> u64 {
        self.pages.saturating_mul(rule.page_tokens())
    }

    /// Returns the size from which files of this many bytes are estimated. These PDFs count by their pages instead.
    pub(in crate::layer) const fn size_of_files(self, bytes: u64) -> u64 {
        bytes.saturating_sub(self.bytes).saturating_add(self.pages.saturating_mul(PAGE_SIZE))
    }

    /// Returns whether pages make up most of that size.
    pub(in crate::layer) const fn are_most_of(self, bytes: u64) -> bool {
        self.pages.saturating_mul(PAGE_SIZE) > bytes.saturating_sub(self.bytes)
    }
}

/// Decodes the base64 after a header of `skip` bytes, up to the first invalid piece, and counts its page objects.
fn count_pages(text: Text<'_>, mut skip: usize, budget: Budget) -> u64 {
    let mut counter = PageCounter { budget, scanner: Scanner::default(), stream: None, compressed_pages: 0 };
    let mut piece = Vec::with_capacity(PIECE);
    for part in text.parts() {
        let skipped = skip.min(part.len());
        skip -= skipped;

        let mut rest = part[skipped..].trim_ascii();
        while !rest.is_empty() {
            let (taken, left) = rest.split_at(rest.len().min(PIECE - piece.len()));
            piece.extend(taken.iter().map(standard_character));
            rest = left;
            if piece.len() == PIECE && !counter.decode(&mut piece) {
                return counter.pages();
            }
        }
    }

    counter.decode(&mut piece);
    counter.pages()
}

/// Translates the URL-safe alphabet, which Google's SDKs send.
const fn standard_character(character: &u8) -> u8 {
    match *character {
        b'-' => b'+',
        b'_' => b'/',
        other => other,
    }
}

/// Counts the page objects of a file, both plain and compressed.
struct PageCounter {
    budget: Budget,
    scanner: Scanner,
    /// The object stream that is being inflated.
    stream: Option<ObjectStream>,
    /// The pages in the object streams that have ended.
    compressed_pages: u64,
}

impl PageCounter {
    /// Reads and empties a piece of base64. Returns whether it was valid.
    fn decode(&mut self, piece: &mut Vec<u8>) -> bool {
        let mut decoded = [0; PIECE];
        let Ok(length) = STANDARD_NO_PAD_INDIFFERENT.decode_slice(&*piece, &mut decoded) else { return false };
        piece.clear();
        self.read(&decoded[..length]);
        true
    }

    /// Passes decoded bytes to the open object stream, or else to the scanner, until all of them are read.
    fn read(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if let Some(stream) = &mut self.stream {
                let Some(rest) = stream.read(bytes, &mut self.budget) else { return };
                self.compressed_pages += stream.pages();
                self.stream = None;
                bytes = rest;
            } else {
                let Some(rest) = self.scanner.read_until_object_stream(bytes) else { return };
                self.stream = ObjectStream::begin(&mut self.budget);
                bytes = rest;
            }
        }
    }

    fn pages(&self) -> u64 {
        self.scanner.pages + self.compressed_pages + self.stream.as_ref().map_or(0, ObjectStream::pages)
    }
}
