//! The state file, from which a restarted process resumes.
//!
//! This module opens, locks and writes the file. The ledger defines its contents.
//!
//! Invariant: only one process has the file at a time.
//!
//! Writes are not synced to disk. They survive a killed process but not a machine failure, so a file from before the
//! last boot gives no rights. Only its records of the fleet's usage are read.
//!
//! A new file is renamed into place only after its first record is written. An empty file is therefore damaged,
//! unless a power failure can have emptied it.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use super::error::BuildError;
use crate::ledger::{Boot, PART, Saved, StateStore, Timestamp};
use crate::platform;

/// The file's name in its directory.
const NAME: &str = "quotum.state";

/// The temporary name of the file while it is being created.
const NEW_NAME: &str = "quotum.state.new";

/// The open file, locked until the process ends.
#[derive(Debug)]
pub(super) struct StateFile {
    file: File,
    /// Why the latest failed write has failed.
    error: String,
}

/// A state file that was just opened, with the state that it held and the current boot id.
pub(super) struct Opened {
    pub(super) file: StateFile,
    pub(super) saved: Option<Saved>,
    pub(super) boot: Boot,
    /// Whether the machine may have lost power since the file was written.
    pub(super) is_rebooted: bool,
}

impl StateFile {
    /// Opens the state file in `folder`, creating the directory if needed.
    pub(super) fn open(folder: &Path, now: Timestamp) -> Result<Opened, BuildError> {
        let unusable = |why: String| BuildError::State { folder: folder.display().to_string(), why };
        let io_error = |error: std::io::Error| unusable(error.to_string());

        let boot = platform::boot_id().map_err(io_error)?.to_le_bytes();
        fs::create_dir_all(folder).map_err(io_error)?;
        let (mut file, is_new) = open_locked(folder, boot).map_err(|error| match error {
            TryLockError::WouldBlock => {
                unusable("another process has it locked. Give each pod its own state directory".into())
            }
            TryLockError::Error(error) => io_error(error),
        })?;

        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(io_error)?;
        let is_unwritten = is_new || (predates_boot(&file) && bytes.iter().all(|byte| *byte == 0));
        let saved = if is_unwritten { None } else { Saved::recover(&bytes, boot, now) };

        // A file from another boot gives no result if it has no usage.
        let is_rebooted = !is_new && saved.as_ref().is_none_or(|saved| saved.is_of_other_boot);
        Ok(Opened { file: Self { file, error: String::new() }, saved, boot, is_rebooted })
    }

    /// Returns a second handle, which keeps `folder` locked after the ledger has dropped this one.
    pub(super) fn share_lock(&self, folder: &Path) -> Result<File, BuildError> {
        self.file
            .try_clone()
            .map_err(|error| BuildError::State { folder: folder.display().to_string(), why: error.to_string() })
    }
}

/// Opens and locks the file, creating it if needed. Also returns whether it was created.
fn open_locked(folder: &Path, boot: Boot) -> Result<(File, bool), TryLockError> {
    let path = folder.join(NAME);
    let new_path = folder.join(NEW_NAME);
    let open = |path: &Path, create: bool| {
        let file = OpenOptions::new().read(true).write(true).create(create).truncate(false).open(path);
        let file = file.map_err(TryLockError::Error)?;
        file.try_lock().map(|()| file)
    };

    match open(&path, false) {
        Err(TryLockError::Error(error)) if error.kind() == ErrorKind::NotFound => {}
        opened => return opened.map(|file| (file, false)),
    }

    let file = open(&new_path, true)?;
    if path.try_exists().map_err(TryLockError::Error)? {
        // Another process has created it in the meantime.
        let _ = fs::remove_file(&new_path);
        return open(&path, false).map(|file| (file, false));
    }

    // On a full disk this fails, and so does the ledger's first write, which reports it.
    let _ = file.write_all_at(&Saved::initial(boot), 0);
    fs::rename(&new_path, &path).map_err(TryLockError::Error)?;
    Ok((file, true))
}

/// Returns whether the file was last modified before boot. A power loss can leave such a file empty or partly written.
fn predates_boot(file: &File) -> bool {
    file.metadata().is_ok_and(|file| file.mtime() < platform::boot_time())
}

impl StateStore for StateFile {
    fn write(&mut self, index: usize, part: &[u8; PART]) -> bool {
        self.file.write_all_at(part, (index * PART) as u64).map_err(|error| self.error = error.to_string()).is_ok()
    }

    fn set_outdated(&mut self, is_outdated: bool) {
        if let Ok(length) = self.file.metadata().map(|found| found.len()) {
            let wanted = length - length % PART as u64 + u64::from(is_outdated);
            // If the length cannot be changed either, nothing in the directory can.
            if wanted != length {
                let _ = self.file.set_len(wanted);
            }
        }
    }

    fn error(&self) -> String {
        self.error.clone()
    }
}
