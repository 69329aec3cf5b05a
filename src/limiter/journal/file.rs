//! The files of the usage log: opening, appending and replacing. The caller holds the lock on the state directory.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use super::format::{self, BLOCK_BYTES, Contents, Encoded};
use crate::protocols::long_windows::Record;

/// The file's name in the state directory.
pub(super) const NAME: &str = "usage.log";

/// The name of its replacement while that is being written.
pub(super) const NEW_NAME: &str = "usage.log.new";

/// Reads the log in `folder`, without changing it. Returns `None` if there is no log.
pub(super) fn read(folder: &Path, restore: impl FnMut(Record)) -> io::Result<Option<Contents>> {
    let path = folder.join(NAME);
    match fs::metadata(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
        Ok(found) if !found.is_file() => Err(io::Error::other("it is not a regular file")),
        Ok(_) => format::read(BufReader::with_capacity(16 * BLOCK_BYTES, File::open(path)?), restore).map(Some),
    }
}

/// A log file that is opened by its first write.
#[derive(Debug, Default)]
pub(super) struct LogFile {
    /// Shared, so that one thread can sync the file while another appends.
    pub(super) file: Option<Arc<File>>,
    /// The end of the last complete write.
    pub(super) bytes: u64,
    pub(super) records: u64,
    /// Whether the file may hold an unfinished write after `bytes`.
    has_tail: bool,
    pub(super) is_unsynced: bool,
}

impl LogFile {
    /// Continues a file with these contents.
    pub(super) fn after(contents: Contents) -> Self {
        Self { bytes: contents.end, records: contents.records, has_tail: true, ..Self::default() }
    }

    /// Creates an empty log at `path`, in place of any other.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let mut new = Self { file: Some(Arc::new(File::create(path)?)), ..Self::default() };
        new.append(path, &Encoded::new(&[]))?;
        Ok(new)
    }

    /// Writes records after the last complete write, and opens the file if needed. A failure can leave a part of them
    /// behind, which the next call removes.
    pub(super) fn append(&mut self, path: &Path, encoded: &Encoded) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file,
            None => {
                // A log with earlier contents is not created again if it has been deleted, because it would lack them.
                let is_new = self.bytes == 0;
                self.file.insert(Arc::new(OpenOptions::new().write(true).create(is_new).truncate(false).open(path)?))
            }
        };

        if self.has_tail {
            // Left in place, its end would follow a shorter write and look like damage.
            file.set_len(self.bytes)?;
        }

        let bytes = encoded.at(self.bytes);
        let written = file.write_all_at(&bytes, self.bytes);
        self.has_tail = written.is_err();
        written?;

        self.bytes += bytes.len() as u64;
        self.records += encoded.records;
        self.is_unsynced = true;
        Ok(())
    }
}

/// Makes the creation or renaming of a file in `folder` durable.
pub(super) fn sync_folder(folder: &Path) -> io::Result<()> {
    match File::open(folder)?.sync_all() {
        // Some network file systems cannot sync a directory.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        synced => synced,
    }
}
