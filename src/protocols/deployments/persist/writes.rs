//! Writes to the state store, which are repeated until they succeed.
//!
//! Invariant: a failed write destroys nothing. While the store has a record that should have been overwritten, it is
//! marked as outdated, so that a restarted process takes its usage but none of its quota.

use std::collections::BTreeMap;
use std::fmt;

use super::format::PART;

/// Storage that outlives the process.
pub trait StateStore: fmt::Debug + Send {
    /// Overwrites the record at this index and returns whether that succeeded. A failure leaves the store unchanged.
    fn write(&mut self, index: usize, part: &[u8; PART]) -> bool;

    /// Adds or removes one byte after the last record, which marks the store as outdated. That needs no free space.
    fn set_outdated(&mut self, _is_outdated: bool) {}

    /// Returns why the latest failed write has failed.
    fn error(&self) -> String {
        "the write has failed".into()
    }
}

#[derive(Debug)]
pub(super) struct Writes {
    store: Box<dyn StateStore>,
    /// The latest version of each record that the store lacks.
    pending: BTreeMap<usize, [u8; PART]>,
    /// The number of records that the store is known to have, in any version.
    stored: usize,
    is_outdated: bool,
}

impl Writes {
    pub(super) const fn new(store: Box<dyn StateStore>, stored: usize) -> Self {
        // The previous process may have left the mark, so the first `retry` removes it.
        Self { store, pending: BTreeMap::new(), stored, is_outdated: true }
    }

    /// Returns why the store lacks some records, if it does.
    pub(super) fn failure(&self) -> Option<String> {
        (!self.pending.is_empty()).then(|| self.store.error())
    }

    /// Writes a record now, or else keeps it for [`Writes::retry`].
    pub(super) fn write(&mut self, index: usize, part: &[u8; PART]) {
        if self.attempt(index, part) {
            self.pending.remove(&index);
        } else {
            self.pending.insert(index, *part);
        }

        // A record that is only missing needs no mark, because the header counts it. An append overwrites the mark.
        if self.lacks_overwrite() {
            self.is_outdated = true;
            self.store.set_outdated(true);
        }
    }

    /// Writes the records that the store lacks, until one fails again. Removes the mark once it has all their changes.
    pub(super) fn retry(&mut self) {
        while let Some((&index, &part)) = self.pending.first_key_value()
            && self.attempt(index, &part)
        {
            self.pending.remove(&index);
        }

        if self.is_outdated && !self.lacks_overwrite() {
            self.is_outdated = false;
            self.store.set_outdated(false);
        }
    }

    fn lacks_overwrite(&self) -> bool {
        self.pending.first_key_value().is_some_and(|(index, _)| *index < self.stored)
    }

    fn attempt(&mut self, index: usize, part: &[u8; PART]) -> bool {
        let is_written = self.store.write(index, part);
        if is_written {
            self.stored = self.stored.max(index + 1);
        }
        is_written
    }
}
