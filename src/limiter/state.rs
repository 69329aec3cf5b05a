//! The file that the next process in this one's place goes on with.
//!
//! Knows where it is and whose it is. Must not know what it says. The invariants it keeps: one
//! process at a time has it; and once something could not be written, nothing of it is read again.
//!
//! Nothing waits for a disk: what a process has written is there for the next one, killed or not. What
//! a machine that fails had not put on its disk is lost, so a file from before its start is void.
//!
//! A file gets its name only after its first part is written. So one that is empty or unreadable, and was changed since
//! the machine started, is damaged: it may have recorded shares of any running window.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use super::error::BuildError;
use crate::ledger::{Boot, Keep, PART, Saved, Timestamp};

/// The file's name in its directory.
const NAME: &str = "quotum.state";

/// Its name while it is created.
const NEW_NAME: &str = "quotum.state.new";

/// Its line `btime` has the second at which the machine started.
const STAT: &str = "/proc/stat";

/// Linux draws another one at each start of the machine.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The open file, locked until the process ends.
#[derive(Debug)]
pub(super) struct StateFile(File);

impl StateFile {
    /// Opens the file in a directory, which is made if it is missing, and returns what stands in it.
    pub(super) fn open(folder: &Path, now: Timestamp) -> Result<(Self, Option<Saved>, Boot), BuildError> {
        let unusable = |why: String| BuildError::State { folder: folder.display().to_string(), why };
        let said = |error: std::io::Error| unusable(error.to_string());
        let boot = fs::read_to_string(BOOT_ID).map_err(|error| unusable(format!("{BOOT_ID}: {error}")))?;
        let boot = boot_of(&boot).ok_or_else(|| unusable(format!("{BOOT_ID} holds no id")))?;
        fs::create_dir_all(folder).map_err(said)?;
        let (mut file, is_new) = open_locked(folder, boot).map_err(|error| match error {
            TryLockError::WouldBlock => unusable("another process has it; give each pod its own".into()),
            TryLockError::Error(error) => said(error),
        })?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(said)?;
        let saved = Saved::read(&bytes, boot).or_else(|| {
            let is_void = is_new || Saved::is_readable(&bytes) || predates_boot(&file);
            (!is_void).then(|| Saved::unreadable(now))
        });
        Ok((Self(file), saved, boot))
    }
}

/// Opens and locks the file, and creates it if it is missing. Returns whether it was created, too.
fn open_locked(folder: &Path, boot: Boot) -> Result<(File, bool), TryLockError> {
    let (path, new_path) = (folder.join(NAME), folder.join(NEW_NAME));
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

/// Returns whether a file was last changed before the machine started. A power loss can leave it empty or torn.
fn predates_boot(file: &File) -> bool {
    let stat = fs::read_to_string(STAT).unwrap_or_default();
    let booted = stat.lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse::<i64>().ok());
    booted.zip(file.metadata().ok()).is_some_and(|(booted, file)| file.mtime() < booted)
}

impl Keep for StateFile {
    fn write(&mut self, place: usize, part: &[u8; PART]) -> bool {
        let is_written = self.0.write_all_at(part, (place * PART) as u64).is_ok();
        if !is_written {
            // An older part says more than is left. To make a file shorter takes no room.
            let _ = self.0.set_len(0);
        }
        is_written
    }
}

fn boot_of(text: &str) -> Option<Boot> {
    let digits: String = text.trim().chars().filter(|c| *c != '-').collect();
    (digits.len() == 32).then(|| u128::from_str_radix(&digits, 16).ok().map(u128::to_le_bytes)).flatten()
}
