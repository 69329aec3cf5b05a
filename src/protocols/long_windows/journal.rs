//! The list of rows that have changed since they were last written to the usage log.
//!
//! It names each row once, so it stays bounded however long the disk stalls.

use std::collections::BTreeSet;

use super::key::{AccountKey, Writer};

/// The rows to write, in numbered batches.
#[derive(Clone, Debug, Default)]
pub(super) struct Journal {
    /// Rows that a request of this pod depends on.
    urgent: BTreeSet<(AccountKey, Writer)>,
    others: BTreeSet<(AccountKey, Writer)>,
    /// The number of the latest batch that was taken, and of the latest that was written.
    taken: u64,
    written: u64,
}

impl Journal {
    pub(super) fn add(&mut self, row: (AccountKey, Writer), is_urgent: bool) {
        let rows = if is_urgent { &mut self.urgent } else { &mut self.others };
        rows.insert(row);
    }

    /// Puts all rows so far into the next batch.
    pub(super) fn hurry(&mut self) {
        self.urgent.extend(std::mem::take(&mut self.others));
    }

    pub(super) fn has_urgent(&self) -> bool {
        !self.urgent.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.others.is_empty()
    }

    /// Returns the batch that will contain all urgent rows so far.
    pub(super) fn awaited_batch(&self) -> u64 {
        self.taken + u64::from(self.has_urgent())
    }

    pub(super) const fn is_written(&self, batch: u64) -> bool {
        self.written >= batch
    }

    /// Takes the next batch and its number: all urgent rows, and up to `max` others.
    pub(super) fn take(&mut self, max: usize) -> (Vec<(AccountKey, Writer)>, u64) {
        let urgent = std::mem::take(&mut self.urgent);
        let others = std::iter::from_fn(|| self.others.pop_first()).take(max).filter(|row| !urgent.contains(row));
        let rows: Vec<_> = urgent.iter().copied().chain(others).collect();
        self.taken += u64::from(!rows.is_empty());
        (rows, self.taken)
    }

    pub(super) fn set_written(&mut self, batch: u64) {
        self.written = self.written.max(batch);
    }
}
