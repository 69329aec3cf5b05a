//! Version 1 of `usage.seal`, which is overwritten after each write to `usage.log`. It shows whether anything else has
//! changed the log since, and it holds the share that a restarted pod may resume if not.
//!
//! ```text
//! file = "QUOTUMUS", version, length of the log, its inode, its ctime in ns, time in ms, length of the share,
//!        share (long_windows/codec.rs), the BLAKE3 hash of all that
//! ```
//!
//! Numbers are little-endian u64. Any bytes after the hash are left over from a longer seal.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use crate::quota::Timestamp;

const NAME: &str = "usage.seal";
const MAGIC: u64 = u64::from_le_bytes(*b"QUOTUMUS");
const VERSION: u64 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Seal {
    pub(super) log_bytes: u64,
    /// The log's inode and ctime. No tool that copies or restores a file can keep both.
    identity: [u64; 2],
    /// A time that had certainly passed, even if the clock was ahead.
    pub(super) time: Timestamp,
    pub(super) share: Vec<u8>,
}

impl Seal {
    pub(super) fn new(log: &Metadata, time: Timestamp, share: &[u8]) -> Self {
        let ctime = log.ctime().wrapping_mul(1_000_000_000).wrapping_add(log.ctime_nsec()).cast_unsigned();
        Self { log_bytes: log.len(), identity: [log.ino(), ctime], time, share: share.to_vec() }
    }

    /// Returns `None` if the file is missing, damaged or of a newer version. The log is then used without a share.
    pub(super) fn read(folder: &Path) -> Option<Self> {
        let path = folder.join(NAME);
        if !path.is_file() {
            return None;
        }
        Self::decode(&fs::read(path).ok()?)
    }

    /// Returns whether the log is as its last writer left it.
    pub(super) fn matches(&self, log: &Metadata) -> bool {
        *self == Self::new(log, self.time, &self.share)
    }

    /// Overwrites the file, which `open` keeps open between calls.
    pub(super) fn write(&self, folder: &Path, open: &mut Option<File>) -> io::Result<()> {
        let file = match open {
            Some(file) => file,
            None => open.insert(OpenOptions::new().write(true).create(true).truncate(false).open(folder.join(NAME))?),
        };
        file.write_all_at(&self.encode(), 0)
    }

    /// Empties the file, because the log lacks rows. This works on a full disk. Only an operator deletes the file.
    pub(super) fn clear(folder: &Path, open: &mut Option<File>) {
        *open = None;
        let _ = File::create(folder.join(NAME));
    }

    /// Returns whether there is a file, even an unusable one. Deleting it says that the log is to be used as it is.
    pub(super) fn exists(folder: &Path) -> bool {
        folder.join(NAME).exists()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let [inode, ctime] = self.identity;
        let words = [MAGIC, VERSION, self.log_bytes, inode, ctime, self.time.unix_ms(), self.share.len() as u64];
        let mut bytes = [words.map(u64::to_le_bytes).as_flattened(), &self.share].concat();
        bytes.extend(blake3::hash(&bytes).as_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let words: [u64; 7] = bytes.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        let [_, _, log_bytes, inode, ctime, time, length] = words;
        let share = bytes[size_of_val(&words)..].get(..usize::try_from(length).ok()?)?.to_vec();
        let seal = Self { log_bytes, identity: [inode, ctime], time: Timestamp::from_unix_ms(time), share };

        // Encoding it again checks the magic number, the version and the hash at once.
        bytes.starts_with(&seal.encode()).then_some(seal)
    }
}
