//! A usage log in memory, for the simulator. The real one has threads, so it is not deterministic.

use super::Ledger;
use crate::protocols::long_windows::{LogState, Record};
use crate::quota::Timestamp;

/// The rows that a pod has written, in order.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct MemoryLog {
    records: Vec<Record>,
    share: Vec<u8>,
}

impl MemoryLog {
    /// Restores the rows to a ledger that is not in use yet, and has it list its later changes.
    pub fn open(&self, ledger: &mut Ledger, now: Timestamp) {
        ledger.usage.restore_share(&self.share);
        for record in &self.records {
            ledger.usage.restore(*record, now);
        }
        ledger.usage.enable_log();
        ledger.usage.trust_log(LogState::Whole, now);
    }

    /// Appends the changed rows that requests depend on, and up to `max` others.
    pub fn append(&mut self, ledger: &mut Ledger, max: usize) {
        let (records, batch) = ledger.usage.take_records(max);
        self.records.extend(records);
        ledger.usage.stored_share().clone_into(&mut self.share);
        ledger.usage.handle_logged(batch);
    }
}
