//! The state file, from which a restarted process resumes.
//!
//! This module opens, locks and writes the file. The ledger defines its contents.
//!
//! Invariants: only one process has the file at a time, and after a failed write none of its contents are read again.
//!
//! Writes are not synced to disk. They survive a killed process but not a machine failure, so a file from before the
//! last boot gives no rights. Only its records of the fleet's usage are read.
//!
//! A new file is renamed into place only after its first record is written. An empty or unreadable file that was
//! modified since boot is therefore corrupt, and may have recorded shares of any current window.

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
pub(super) struct StateFile(File);

/// A state file that was just opened, with the state that it held and the current boot id.
pub(super) struct Opened {
    pub(super) file: StateFile,
    pub(super) saved: Option<Saved>,
    pub(super) boot: Boot,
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
        // A readable file without a result is from another boot. A corrupt file from this boot is not ignored, because
        // it may have recorded shares of the current windows.
        let saved = Saved::read(&bytes, boot).or_else(|| {
            let is_corrupt = !is_new && !Saved::is_readable(&bytes) && !predates_boot(&file);
            if is_corrupt { Some(Saved::unreadable(now)) } else { Saved::of_other_boot(&bytes, None) }
        });
        Ok(Opened { file: Self(file), saved, boot })
    }

    /// Returns a second handle, which keeps `folder` locked even if this one is dropped after a failed write.
    pub(super) fn share_lock(&self, folder: &Path) -> Result<File, BuildError> {
        self.0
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
        let is_written = self.0.write_all_at(part, (index * PART) as u64).is_ok();
        if !is_written {
            // The old record would overstate the remaining quota, so truncate the file. That works even on a full disk.
            let _ = self.0.set_len(0);
        }
        is_written
    }
}
