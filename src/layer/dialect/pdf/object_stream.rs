//! Inflation of a PDF's object streams, in which pdfTeX and many other programs compress the page objects.
//!
//! Invariant: a file's streams together do no more work than its [`Budget`] allows, however well they are compressed.

use miniz_oxide::inflate::TINFLStatus;
use miniz_oxide::inflate::core::inflate_flags::{
    TINFL_FLAG_HAS_MORE_INPUT, TINFL_FLAG_IGNORE_ADLER32, TINFL_FLAG_PARSE_ZLIB_HEADER,
    TINFL_FLAG_STOP_ON_BLOCK_BOUNDARY,
};
use miniz_oxide::inflate::core::{DecompressorOxide, decompress};

use super::scanner::Scanner;

const FLAGS: u32 = TINFL_FLAG_PARSE_ZLIB_HEADER
    | TINFL_FLAG_HAS_MORE_INPUT
    | TINFL_FLAG_IGNORE_ADLER32
    | TINFL_FLAG_STOP_ON_BLOCK_BOUNDARY;

/// The bytes of earlier output that deflate can refer to.
const WINDOW: usize = 32 << 10;

/// The most bytes that are inflated for each byte of a file's base64. Object streams are a small part of a real file.
const MAX_EXPANSION: usize = 16;

/// The most bytes that are inflated for one file, which is far more than the objects of a thousand pages need.
const MAX_INFLATED: usize = 32 << 20;

/// The cost of starting a deflate block, in inflated bytes. Even an empty block needs its code tables built.
const BLOCK_COST: usize = 2 << 10;

/// The bytes that a file may still inflate.
pub(super) struct Budget(usize);

impl Budget {
    pub(super) fn for_file(length: usize) -> Self {
        Self(length.saturating_mul(MAX_EXPANSION).min(MAX_INFLATED))
    }

    /// Deducts work, and returns whether any budget is left.
    const fn spend(&mut self, bytes: usize) -> bool {
        self.0 = self.0.saturating_sub(bytes);
        self.0 > 0
    }
}

/// An object stream that is being inflated and searched.
pub(super) struct ObjectStream {
    decompressor: Box<DecompressorOxide>,
    /// A ring buffer of the output, which continues at `position`.
    window: Vec<u8>,
    position: usize,
    scanner: Scanner,
}

impl ObjectStream {
    /// Returns `None` if the budget is spent.
    pub(super) fn begin(budget: &mut Budget) -> Option<Self> {
        budget.spend(BLOCK_COST).then(|| Self {
            decompressor: Box::default(),
            window: vec![0; WINDOW],
            position: 0,
            scanner: Scanner::default(),
        })
    }

    /// Reads compressed bytes. Returns the rest of them if the stream ends, is invalid or has spent the budget.
    pub(super) fn read<'a>(&mut self, mut bytes: &'a [u8], budget: &mut Budget) -> Option<&'a [u8]> {
        loop {
            let (status, read, written) =
                decompress(&mut self.decompressor, bytes, &mut self.window, self.position, FLAGS);
            bytes = &bytes[read..];

            // An object stream cannot contain another, so the search just continues after such a dictionary.
            let mut output = &self.window[self.position..self.position + written];
            while let Some(rest) = self.scanner.read_until_object_stream(output) {
                output = rest;
            }
            self.position = (self.position + written) % WINDOW;

            let cost = written + if status == TINFLStatus::BlockBoundary { BLOCK_COST } else { 0 };
            let has_budget = budget.spend(cost);
            match status {
                TINFLStatus::NeedsMoreInput if has_budget => return None,
                TINFLStatus::HasMoreOutput | TINFLStatus::BlockBoundary if has_budget => {}
                _ => return Some(bytes),
            }
        }
    }

    /// Adds what this stream contained to the scanner of the file.
    pub(super) fn finish(self, file: &mut Scanner) {
        file.pages += self.scanner.pages;
        file.tree.add_root(self.scanner.tree.count());
    }
}
