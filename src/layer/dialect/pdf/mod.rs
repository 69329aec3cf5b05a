//! Counting of the pages of a PDF that a request contains as base64 (docs/decisions/0111).
//!
//! Invariant: the file is read once, in small pieces, so the work is linear in its size and the memory is constant.

mod object_stream;
mod page_tree;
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
use crate::layer::tuning::{DENSE_FILE_FACTOR, TOKENS_PER_FILE_BYTE, TOKENS_PER_PAGE};

/// The characters of base64 that are decoded at a time. It is a multiple of four.
const PIECE: usize = 4 << 10;

/// The size of a file that has the same first estimate as one page.
const PAGE_SIZE: u64 = (TOKENS_PER_PAGE as f64 / TOKENS_PER_FILE_BYTE) as u64;

/// The PDFs of a prompt whose pages have been counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::layer) struct Pdfs {
    /// Their page objects, on which the upper bound rests.
    pub(in crate::layer) pages: u64,
    /// The page objects beyond the number that the page trees claim. Estimates leave them out.
    pub(in crate::layer) unused_pages: u64,
    /// The length of their base64.
    pub(in crate::layer) bytes: u64,
}

impl Pdfs {
    /// Counts the pages of a PDF whose base64 follows a header of this many bytes. The result is empty if none are found.
    pub(super) fn count(text: Text<'_>, header: usize) -> Self {
        let bytes = text.length.unwrap_or(0);
        let Scanner { pages, tree, .. } = scan(text, header, Budget::for_file(bytes));
        if pages == 0 {
            return Self::default();
        }

        let unused_pages = if tree.count() == 0 { 0 } else { pages.saturating_sub(tree.count()) };
        Self { pages, unused_pages, bytes: bytes as u64 }
    }

    pub(super) const fn plus(self, other: Self) -> Self {
        Self {
            pages: self.pages.saturating_add(other.pages),
            unused_pages: self.unused_pages.saturating_add(other.unused_pages),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    /// Returns what the pages add to the prompt's upper bound.
    pub(in crate::layer) fn allowance(self, rule: ImageTokens) -> u64 {
        self.pages.saturating_mul(rule.page_tokens())
    }

    /// Returns the size from which files of this many bytes are estimated. These PDFs count by their pages instead.
    pub(in crate::layer) const fn size_of_files(self, bytes: u64) -> u64 {
        bytes.saturating_sub(self.bytes).saturating_add(self.size_of_pages())
    }

    /// Returns whether pages probably cost more than the other files, even if those are dense.
    pub(in crate::layer) const fn are_most_of(self, bytes: u64) -> bool {
        self.size_of_pages() > bytes.saturating_sub(self.bytes).saturating_mul(DENSE_FILE_FACTOR)
    }

    const fn size_of_pages(self) -> u64 {
        self.pages.saturating_sub(self.unused_pages).saturating_mul(PAGE_SIZE)
    }
}

/// Decodes and searches the base64 after a header of `skip` bytes, up to the first invalid piece.
fn scan(text: Text<'_>, mut skip: usize, budget: Budget) -> Scanner {
    let mut counter = PageCounter { budget, scanner: Scanner::default(), stream: None };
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
                return counter.finish();
            }
        }
    }

    counter.decode(&mut piece);
    counter.finish()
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
                self.end_stream();
                bytes = rest;
            } else {
                let Some(rest) = self.scanner.read_until_object_stream(bytes) else { return };
                self.stream = ObjectStream::begin(&mut self.budget);
                bytes = rest;
            }
        }
    }

    fn end_stream(&mut self) {
        if let Some(stream) = self.stream.take() {
            stream.finish(&mut self.scanner);
        }
    }

    fn finish(mut self) -> Scanner {
        self.end_stream();
        self.scanner
    }
}
