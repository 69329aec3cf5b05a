//! Version 1 of the format of `usage.log`. It is frozen: every later release must read it (decision 66).
//!
//! ```text
//! file     = "QUOTUMUL", version (u16), records
//! record   = length of the row (u8), row, checksum (4 bytes)
//! row      = caller (2 x u64), limit (u64), writer (u64), unit (u8), then as LEB128:
//!            start, end - start (wrapping), charged, refunded
//! checksum = the first 4 bytes of the BLAKE3 hash of version, length and row
//! ```
//!
//! Integers are little-endian. A record never crosses a multiple of 4,096 bytes. If it does not fit, the rest of the
//! block is filled with zeros. A reader can therefore continue at the next block after any damage.

use std::io::{self, Read};

use crate::message::leb128::{put_number, take_number};
use crate::protocols::long_windows::{AccountKey, Period, Record};
use crate::quota::Timestamp;

const MAGIC: [u8; 8] = *b"QUOTUMUL";
pub(super) const VERSION: u16 = 1;
const HEADER_BYTES: usize = MAGIC.len() + size_of::<u16>();
pub(super) const BLOCK_BYTES: usize = 4_096;
const CHECKSUM_BYTES: usize = 4;

/// The fixed fields of a row, and four variable ones of 1 to 10 bytes each.
const MIN_ROW_BYTES: usize = 33 + 4;
const MAX_ROW_BYTES: usize = 33 + 40;
const MAX_RECORD_BYTES: usize = 1 + MAX_ROW_BYTES + CHECKSUM_BYTES;

fn header() -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes()].concat()
}

fn checksum(length_and_row: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::Hasher::new().update(&VERSION.to_le_bytes()).update(length_and_row).finalize();
    std::array::from_fn(|index| hash.as_bytes()[index])
}

/// Records with their checksums, not yet divided into blocks.
#[derive(Debug)]
pub(super) struct Encoded {
    bytes: Vec<u8>,
    pub(super) records: u64,
}

impl Encoded {
    pub(super) fn new(records: &[Record]) -> Self {
        let mut bytes = Vec::with_capacity(records.len() * MAX_RECORD_BYTES);
        for Record { key: AccountKey { caller, period }, writer, charged, refunded } in records {
            let at = bytes.len();
            bytes.push(0);
            bytes.extend([caller[0], caller[1], period.limit, *writer].iter().flat_map(|word| word.to_le_bytes()));
            bytes.push(period.unit);
            let start = period.start.unix_ms();
            let end = period.end.unix_ms();
            for number in [start, end.wrapping_sub(start), *charged, *refunded] {
                put_number(number, &mut bytes);
            }

            // The first byte was left as a placeholder for the row's length.
            bytes[at] = (bytes.len() - at - 1) as u8;
            bytes.extend(checksum(&bytes[at..]));
        }
        Self { bytes, records: records.len() as u64 }
    }

    /// Returns the bytes to write at `offset`, the end of a file. At offset 0 they begin with the header.
    pub(super) fn at(&self, offset: u64) -> Vec<u8> {
        let mut out = if offset == 0 { header() } else { Vec::new() };
        let in_block = (offset % BLOCK_BYTES as u64) as usize;

        let mut rest = &self.bytes[..];
        while let Some(length) = rest.first() {
            let (record, after) = rest.split_at(1 + usize::from(*length) + CHECKSUM_BYTES);
            let room = BLOCK_BYTES - (in_block + out.len()) % BLOCK_BYTES;
            // A record never crosses the end of a block, so the rest of the block is filled with zeros.
            if record.len() > room {
                out.resize(out.len() + room, 0);
            }
            out.extend(record);
            rest = after;
        }
        out
    }
}

/// A summary of a file that has been read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    /// The file's version, if it is newer than [`VERSION`].
    pub(super) newer_version: Option<u16>,
    /// The number of intact records.
    pub(super) records: u64,
    /// The number of blocks with damage. An unfinished write at the end of the file is not damage.
    pub(super) damaged_blocks: u64,
    /// Whether some of that damage is outside the header.
    pub(super) lacks_records: bool,
    /// Whether some of those records were not replaced by zeros, which a power failure can leave.
    pub(super) is_corrupt: bool,
    /// The offset at which to append. Anything after it is an unfinished write.
    pub(super) end: u64,
}

/// Reads a file one block at a time, and passes each intact record to `restore`.
///
/// A file that claims a newer version is read too, because damage may have changed that number. The checksums include
/// the version, so the records of a newer format do not match them.
pub(super) fn read(mut file: impl Read, mut restore: impl FnMut(Record)) -> io::Result<Contents> {
    let mut contents = Contents::default();
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    for offset in (0u64..).step_by(BLOCK_BYTES) {
        block.clear();
        file.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)?;
        if block.is_empty() {
            break;
        }

        let mut rest = &block[..];
        let mut is_damaged = false;
        if offset == 0 {
            let (found, records) = block.split_at(HEADER_BYTES.min(block.len()));
            let version = found.strip_prefix(&MAGIC).and_then(|bytes| Some(u16::from_le_bytes(*bytes.first_chunk()?)));
            contents.newer_version = version.filter(|version| *version > VERSION);
            rest = records;
            is_damaged = !header().starts_with(found);
            // The start of a valid header is an unfinished first write.
            if found.len() < HEADER_BYTES && !is_damaged {
                break;
            }
        }

        while let Some((record, after)) = decode_record(rest) {
            restore(record);
            contents.records += 1;
            rest = after;
        }

        // After the last intact record, only padding or a record cut short by the end of the file is expected.
        let lacks_records = !is_padding(rest) && !is_unfinished(rest, block.len());
        contents.lacks_records |= lacks_records;
        // The zeros can begin inside a record.
        contents.is_corrupt |= lacks_records && !rest.ends_with(&[0; CHECKSUM_BYTES]);
        is_damaged |= lacks_records;
        contents.damaged_blocks += u64::from(is_damaged);
        // A reader skips the rest of a damaged block, so new records must start in the next one.
        let kept_bytes = if is_damaged { BLOCK_BYTES } else { block.len() - rest.len() };
        contents.end = offset + kept_bytes as u64;
    }
    Ok(contents)
}

/// Returns whether `bytes` can be the zeros that fill a block. Padding is always shorter than the record that did not
/// fit.
fn is_padding(bytes: &[u8]) -> bool {
    bytes.len() < MAX_RECORD_BYTES && bytes.iter().all(|byte| *byte == 0)
}

/// Returns the size of the record that `bytes` begin with, if its length field is valid.
fn record_bytes(bytes: &[u8]) -> Option<usize> {
    let length = usize::from(*bytes.first()?);
    (MIN_ROW_BYTES..=MAX_ROW_BYTES).contains(&length).then_some(1 + length + CHECKSUM_BYTES)
}

/// Returns whether `rest`, the end of a block of `block_bytes`, is a record that the end of the file has cut short.
fn is_unfinished(rest: &[u8], block_bytes: usize) -> bool {
    record_bytes(rest).is_some_and(|size| size > rest.len() && block_bytes - rest.len() + size <= BLOCK_BYTES)
}

/// Decodes the record that `bytes` begin with. Also returns the bytes after it.
fn decode_record(bytes: &[u8]) -> Option<(Record, &[u8])> {
    let (record, after) = bytes.split_at_checked(record_bytes(bytes)?)?;
    let (covered, found) = record.split_last_chunk()?;
    if checksum(covered) != *found {
        return None;
    }

    // Skip the length byte. The module's comment has the layout of the row.
    let (words, rest) = covered[1..].split_first_chunk::<32>()?;
    let [high, low, limit, writer] = std::array::from_fn(|index| u64::from_le_bytes(words.as_chunks().0[index]));
    let (unit, mut rest) = rest.split_first()?;
    let start = take_number(&mut rest)?;
    let length = take_number(&mut rest)?;
    let charged = take_number(&mut rest)?;
    let refunded = take_number(&mut rest)?;

    let end = Timestamp::from_unix_ms(start.wrapping_add(length));
    let start = Timestamp::from_unix_ms(start);
    let key = AccountKey { caller: [high, low], period: Period { limit, unit: *unit, start, end } };
    // A row whose fields do not fill its length is invalid.
    rest.is_empty().then_some((Record { key, writer, charged, refunded }, after))
}
