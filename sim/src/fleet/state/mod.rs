//! A simulated `node.state_dir`: the state that a process leaves for the next process at its address, like a file on a
//! tmpfs.

mod steps;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quotum::ledger::{PART, StateStore};

use crate::life::{Damage, FullDisk};

#[derive(Clone, Debug, Default)]
struct File {
    bytes: Vec<u8>,
    is_created: bool,
    full_disk: Option<FullDisk>,
}

/// An in-memory state file, shared by the successive processes at one address.
#[derive(Clone, Debug, Default)]
pub(super) struct MemoryStore(Arc<Mutex<File>>);

impl MemoryStore {
    fn file(&self) -> MutexGuard<'_, File> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a separate file with the same contents.
    fn copy(&self) -> Self {
        Self(Arc::new(Mutex::new(self.file().clone())))
    }

    /// Fills the disk, or with `None` clears it.
    pub(super) fn set_full(&self, full_disk: Option<FullDisk>) {
        self.file().full_disk = full_disk;
    }

    /// Damages the file. `position` selects the bit that changes.
    pub(super) fn damage(&self, damage: Damage, position: usize) {
        let bytes = &mut self.file().bytes;
        let records = bytes.len() / PART;
        let record = match damage {
            Damage::Header if records > 0 => 0,
            Damage::Record if records > 1 => 1 + position % (records - 1),
            _ => return bytes.clear(),
        };
        bytes[record * PART + position % PART] ^= 1;
    }
}

impl StateStore for MemoryStore {
    fn write(&mut self, index: usize, part: &[u8; PART]) -> bool {
        let File { bytes, full_disk, .. } = &mut *self.file();
        let end = (index + 1) * PART;
        let is_append = bytes.len() < end;
        if full_disk.is_some_and(|full_disk| is_append || full_disk == FullDisk::RejectsWrites) {
            return false;
        }

        if is_append {
            bytes.resize(end, 0);
        }
        bytes[end - PART..end].copy_from_slice(part);
        true
    }

    fn set_outdated(&mut self, is_outdated: bool) {
        let bytes = &mut self.file().bytes;
        bytes.resize(bytes.len() / PART * PART + usize::from(is_outdated), 0);
    }
}
