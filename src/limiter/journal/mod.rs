//! `usage.log`, the file in the state directory that keeps the usage of long per-caller windows across a restart of all
//! pods (decision 66).
//!
//! Invariants: a failing disk never fails or blocks a request. The state directory stays locked until the log is
//! closed. The writer's threads do not keep the limiter alive.

mod file;
mod format;
pub(crate) mod fuzz;
mod health;
mod retention;
mod rows;
mod seal;
#[cfg(test)]
mod tests;
mod writer;

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::task::Wake;
use std::time::Instant;

use self::file::{LogFile, NAME, NEW_NAME};
use self::health::Health;
pub use self::health::UsageLogStatus;
use self::retention::TrustedTime;
use self::seal::Seal;
use self::writer::lock;
pub(super) use self::writer::{Rows, Writer};
use super::error::BuildError;
use crate::protocols::long_windows::{LogState, LongWindowState};
use crate::quota::Timestamp;

/// The last resort for a log that cannot be used.
const DISCARD: &str = "move the file away while another pod runs, which then supplies the usage";

/// A state directory that this process has locked.
pub(super) struct Locked {
    pub(super) folder: PathBuf,
    pub(super) lock: File,
    /// Whether the machine may have lost power since the directory was written.
    pub(super) is_rebooted: bool,
}

/// The open log. Dropping it writes and syncs the remaining rows.
pub(super) struct Journal {
    writer: Arc<Writer>,
    /// The lock on the state directory.
    folder_lock: Mutex<Option<File>>,
    /// The process in which the writer's threads run. A forked child has none.
    process: u32,
}

impl Journal {
    /// Restores the rows in `folder` to `usage`, and has its later changes written there. The writer reaches `usage`
    /// through `rows`.
    ///
    /// # Errors
    /// If the file cannot be read or is of a newer version, because its usage would count from zero.
    pub(super) fn open(
        Locked { folder, lock: folder_lock, is_rebooted }: Locked,
        usage: &mut LongWindowState,
        rows: Box<dyn Rows>,
        now: Timestamp,
    ) -> Result<Self, BuildError> {
        // The process may change its working directory later.
        let folder = std::path::absolute(&folder).unwrap_or(folder);
        let path = folder.join(NAME);

        // The seal is a second file. It records the log's identity after the last write, and the pod's share of the
        // long windows. The share is valid only if nothing has changed the log since. An empty one means that there is
        // none.
        let seal = Seal::read(&folder);
        let found = fs::metadata(&path).ok();
        let intact = seal.as_ref().zip(found.as_ref()).filter(|(seal, log)| seal.matches(log));
        usage.restore_share(intact.map_or(&[], |(seal, _)| &seal.share));
        #[cfg(feature = "cluster")]
        if seal.is_some() && found.is_some() && intact.is_none() {
            health::log_seal_mismatch(&path);
        }

        let mut latest_start = None;
        let read = file::read(&folder, |record| {
            latest_start = latest_start.max(Some(record.key.period.start));
            usage.restore(record, now);
        });
        // The share is resumed only with a log that was read completely.
        if !matches!(read, Ok(Some(format::Contents { damaged_blocks: 0, newer_version: None, .. }))) {
            usage.restore_share(&[]);
        }

        // `last_run` is how far time had certainly advanced in the previous run. It protects the rows against a clock
        // that has jumped ahead since. The log may have been written to since it was sealed.
        let sealed_at = seal.as_ref().map(|seal| seal.time);
        let last_run = if intact.is_some() { sealed_at } else { sealed_at.max(latest_start) };

        // A log that is shorter than its seal records was truncated, which counts as damage.
        let missing = seal.zip(found).map_or(0, |(seal, log)| seal.log_bytes.saturating_sub(log.len()));
        let has_file = matches!(read, Ok(Some(_)));
        let unusable = |why: String| BuildError::State { folder: folder.display().to_string(), why };
        let contents = read
            .map(Option::unwrap_or_default)
            .map_err(|error| unusable(format!("{NAME} cannot be read: {error}. Fix its permissions, or {DISCARD}")))?;
        if let Some(version) = contents.newer_version {
            return Err(unusable(format!(
                "{NAME} has the newer format version {version}. Upgrade the pod, or {DISCARD}"
            )));
        }

        // The previous process may have been killed during a rewrite.
        let _ = fs::remove_file(folder.join(NEW_NAME));
        usage.enable_log();

        // A power failure leaves the end of the file missing or zeroed, which loses only the last second.
        let damaged_blocks = contents.damaged_blocks + missing.div_ceil(format::BLOCK_BYTES as u64);
        let has_lost_usage = if is_rebooted { contents.is_corrupt } else { contents.lacks_records || missing > 0 };
        let state = match (Seal::exists(&folder), has_lost_usage) {
            (false, _) => LogState::Accepted,
            (true, true) => LogState::Damaged,
            (true, false) => LogState::Whole,
        };
        usage.trust_log(state, now);
        let health = Health::new(&path, contents.end, damaged_blocks);

        let share = usage.stored_share().to_vec();
        let time = TrustedTime::new(last_run.unwrap_or(now), now, Instant::now());
        let writer = Arc::new(Writer::new(folder, LogFile::after(contents), health, rows, share, time));
        if has_file {
            // It may need a rewrite even if no row changes.
            writer.wake_by_ref();
        }

        let folder_lock = Mutex::new(Some(folder_lock));
        Ok(Self { writer, folder_lock, process: std::process::id() })
    }

    pub(super) fn writer(&self) -> Arc<Writer> {
        Arc::clone(&self.writer)
    }

    /// Writes and syncs the remaining rows within a time limit, and unlocks the directory.
    pub(super) fn close(&self) {
        if self.process == std::process::id() {
            self.writer.close();
            // A forked child shares the descriptor, so closing it may not release the lock.
            if let Some(file) = &lock(&self.folder_lock).take() {
                _ = file.unlock();
            }
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.close();
    }
}
