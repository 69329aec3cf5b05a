//! A simulated `node.state_dir`: the state that a process leaves for the next process at its address, like a file on a
//! tmpfs.

mod steps;

use std::sync::{Arc, Mutex, PoisonError};

use quotum::ledger::{PART, StateStore};

/// An in-memory state file, shared by the successive processes at one address.
#[derive(Clone, Debug, Default)]
pub(super) struct MemoryStore(Arc<Mutex<Vec<u8>>>);

impl MemoryStore {
    /// Returns a separate file with the same contents.
    fn copy(&self) -> Self {
        let bytes = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Self(Arc::new(Mutex::new(bytes)))
    }
}

impl StateStore for MemoryStore {
    fn write(&mut self, index: usize, part: &[u8; PART]) -> bool {
        let mut bytes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let end = (index + 1) * PART;
        if bytes.len() < end {
            bytes.resize(end, 0);
        }
        bytes[end - PART..end].copy_from_slice(part);
        true
    }
}
