//! The interface to the usage log, which stores rows and this pod's share on disk.
//!
//! After a restart, a share is of use only with its pending usage. So the log also has the *level* of each of this
//! pod's rows: `charged` minus the pending usage. It only grows, so an outdated level errs on the safe side.

use super::LongWindowState;
use super::fleet::FLEET;
use crate::protocols::long_windows::journal::Journal;
use crate::protocols::long_windows::key::{AccountKey, Period, Record};
use crate::protocols::long_windows::members::NO_WRITER;
use crate::protocols::long_windows::message::Range;
use crate::protocols::long_windows::share::StoredShare;
use crate::protocols::long_windows::table::record;
use crate::quota::Timestamp;

impl LongWindowState {
    /// Starts to list changed rows for [`LongWindowState::take_records`]. Call it after restoring the stored rows.
    pub(crate) fn enable_log(&mut self) {
        self.table.journal.get_or_insert_with(Journal::default);
    }

    /// Sets the share that the previous process had. Call it before restoring the rows.
    pub(crate) fn restore_share(&mut self, encoded: &[u8]) {
        self.claim = StoredShare::decode(encoded);
        self.stored_share = encoded.to_vec();
    }

    /// Merges a stored row or level. A log cannot show that a writer id is free: another pod may have taken the id
    /// since, and died with rows that only its own log has.
    pub(crate) fn restore(&mut self, record: Record, now: Timestamp) {
        self.advance(now);
        // A record whose window ends at time zero is a level, and has the real end in `refunded`.
        if record.key.period.end != Timestamp::ZERO {
            // In the fleet's account, `refunded` marks a writer id as free for reuse, so that flag is not restored.
            self.merge_record(if record.key == FLEET { Record { refunded: 0, ..record } } else { record });
        } else if self.claim.as_ref().is_some_and(|claim| claim.writer == record.writer) {
            // Only the levels of the share that may be resumed are needed.
            let key = ending_at(record.key, Timestamp::from_unix_ms(record.refunded));
            let level = self.levels.entry(key).or_default();
            *level = record.charged.max(*level);
        }
    }

    /// Returns the share to store with the latest batch. It is empty if a restarted process must not resume any.
    pub(crate) fn stored_share(&self) -> &[u8] {
        &self.stored_share
    }

    /// Returns the wall-clock time, or the time up to which rows have been deleted if that is later.
    pub(crate) fn log_time(&self) -> Timestamp {
        self.clock.wall.max(self.swept_at)
    }

    /// Returns whether a row that a request of this pod depends on has yet to be taken for writing.
    pub(crate) fn has_urgent_records(&self) -> bool {
        self.table.journal.as_ref().is_some_and(Journal::has_urgent)
    }

    /// Returns whether a request is waiting for its row to be copied or written.
    pub(crate) fn has_barriers(&self) -> bool {
        !self.barriers.is_empty()
    }

    /// Returns whether any changed row has yet to be taken for writing.
    pub(crate) fn has_records(&self) -> bool {
        self.table.journal.as_ref().is_some_and(|journal| !journal.is_empty())
    }

    /// Returns an upper bound on the number of records in a log without outdated ones.
    pub(crate) fn needed_records(&self) -> usize {
        self.table.rows + self.open.len() + self.levels.len()
    }

    /// Takes the changed rows that requests depend on, and up to `max` others. Also returns the number to pass to
    /// [`LongWindowState::handle_logged`].
    pub(crate) fn take_records(&mut self, max: usize) -> (Vec<Record>, u64) {
        let (rows, batch) = self.table.journal.as_mut().map(|journal| journal.take(max)).unwrap_or_default();
        let records = rows.into_iter().map(|(key, writer)| record(key, &self.table.row(&key, writer)));
        // A row is empty if its account has been deleted since it changed.
        let records = records.filter(|record| record.charged > 0 || record.refunded > 0);
        (records.flat_map(|row| self.level(&row).into_iter().chain([row])).collect(), batch)
    }

    /// Records that a batch and all before it have been written, or cannot be.
    pub(crate) fn handle_logged(&mut self, batch: u64) {
        if let Some(journal) = &mut self.table.journal {
            journal.set_written(batch);
        }
        self.release_barriers();
    }

    /// Returns up to `max` rows in order, starting after `last`, or at the first row. A row with pending usage comes
    /// after its level.
    pub(crate) fn records_after(&self, last: Option<&Record>, max: usize) -> Vec<Record> {
        let range = Range { after: last.map(|last| (last.key, last.writer)), ..Range::default() };
        let with_level = |row| self.level(&row).filter(|level| level.charged < row.charged).into_iter().chain([row]);
        self.table.records(range).take(max).flat_map(with_level).collect()
    }

    /// Has the share written if it has changed, together with all rows so far.
    pub(super) fn store_share(&mut self) {
        let (Some(node), Some(journal)) = (self.node, &mut self.table.journal) else { return };

        let holder = self.members.me;
        let writer = self.members.writer();
        let own =
            self.members.resumable_share().map(|share| StoredShare { holder, node, writer, share: share.clone() });
        // A peer that outlives this pod may divide up its share, so a restarted process must not resume it.
        let stored = if self.members.is_survived() { None } else { own.as_ref().or(self.claim.as_ref()) };
        let encoded = stored.map(StoredShare::encode).unwrap_or_default();

        if encoded != self.stored_share {
            self.stored_share = encoded;
            // The share is stored only with a batch of rows. Marking this row as changed ensures that there is one.
            journal.add((FLEET, NO_WRITER), true);
            journal.hurry();
        }
    }

    /// Returns a row's level as a record whose window ends at time zero.
    fn level(&self, row: &Record) -> Option<Record> {
        // A pod that is not part of a fleet stores no share, and so needs no levels.
        if self.node.is_none() || self.table.journal.is_none() {
            return None;
        }

        // Only two writers have levels: the previous process while its share may be resumed, and this pod.
        let charged = if self.claim.as_ref().is_some_and(|claim| claim.writer == row.writer) {
            *self.levels.get(&row.key)?
        } else if row.writer == self.members.writer() {
            row.charged.saturating_sub(self.read(&row.key, |rows, own| own.pending(rows, row.writer)))
        } else {
            return None;
        };

        // The window's real end is stored in place of the refunds, from where `restore` reads it.
        let key = ending_at(row.key, Timestamp::ZERO);
        let refunded = row.key.period.end.unix_ms();
        Some(Record { key, charged, refunded, ..*row })
    }
}

const fn ending_at(key: AccountKey, end: Timestamp) -> AccountKey {
    AccountKey { period: Period { end, ..key.period }, ..key }
}
