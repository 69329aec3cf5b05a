//! Reader for usage records in the forms in which they reach `quotum usage`: plain files, the output of `kubectl logs`,
//! and the log files of container runtimes.
//!
//! Invariant: a line that is recognisably part of a record yields a record or an [`Entry::Damaged`], never nothing.

mod encoding;
mod line;
mod record;

use std::io::{self, BufRead, Read};

pub use self::encoding::utf8;
pub use self::line::Entry;
pub use self::record::Record;

/// Maximum length of a line in bytes. A record has about 500.
const MAX_LINE: usize = 1 << 20;

/// Reads `input` to its end, and passes each entry to `visit` with its line number. Blank lines have no entry.
///
/// # Errors
/// If the input cannot be read, is compressed, or has an unsupported encoding.
pub fn read(input: impl Read, mut visit: impl FnMut(u64, Entry)) -> io::Result<()> {
    let mut input = encoding::utf8(input)?;

    // The start of a line that a container runtime has split, for stdout and for stderr.
    let mut unfinished = [Vec::new(), Vec::new()];
    let mut bytes = Vec::new();
    let mut number = 0;

    while input.by_ref().take(MAX_LINE as u64 + 1).read_until(b'\n', &mut bytes)? > 0 {
        number += 1;
        if bytes.len() > MAX_LINE && !bytes.ends_with(b"\n") {
            input.skip_until(b'\n')?;
            visit(number, too_long());
        } else if let Some(part) = line::container_part(&bytes) {
            let whole = &mut unfinished[usize::from(part.is_stderr)];
            if whole.len() <= MAX_LINE {
                whole.extend_from_slice(&part.text);
            }
            if part.is_last {
                finish(whole, &mut |entry| visit(number, entry));
            }
        } else {
            line::parse(&bytes, &mut |entry| visit(number, entry));
        }
        bytes.clear();
    }

    for whole in &mut unfinished {
        finish(whole, &mut |entry| visit(number, entry));
    }

    Ok(())
}

/// Parses and clears a line that was reassembled from its parts.
fn finish(whole: &mut Vec<u8>, visit: &mut impl FnMut(Entry)) {
    if whole.len() > MAX_LINE {
        visit(too_long())
    } else {
        line::parse(whole, visit)
    }
    whole.clear();
}

fn too_long() -> Entry {
    Entry::Damaged("the line is longer than 1 MiB".into())
}
