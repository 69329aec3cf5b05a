//! The rows of all accounts, with the hashes by which two pods find the rows in which they differ.

use std::collections::{BTreeMap, BTreeSet};

use super::journal::Journal;
use super::key::{AccountKey, Period, Record, Writer};
use super::message::Range;
use super::rule::{Row, Rows};
use crate::quota::Timestamp;

/// The hashes of ranges of this depth are kept up to date. Those of smaller ranges are computed from their rows.
pub(super) const HASHED_DEPTH: u8 = 3;
const SHIFT: u32 = 64 - 4 * HASHED_DEPTH as u32;

/// All accounts of the fleet.
#[derive(Clone, Debug, Default)]
pub(super) struct Table {
    accounts: BTreeMap<AccountKey, Rows>,
    /// For each range of depth [`HASHED_DEPTH`], the sum of its rows' hashes. Empty until there is a row.
    hashes: Vec<u64>,
    /// The number of accounts in each window.
    counts: BTreeMap<Period, usize>,
    /// The number of rows in all accounts.
    pub(super) rows: usize,
    /// Every writer that has had a row.
    writers: BTreeSet<Writer>,
    /// The time at which the first of the windows expires.
    expires: Option<Timestamp>,
    /// The account from which the search for expired ones continues.
    swept: Option<AccountKey>,
    /// Set if rows are written to a log.
    pub(super) journal: Option<Journal>,
}

impl Table {
    pub(super) fn get(&self, key: &AccountKey) -> Option<&Rows> {
        self.accounts.get(key)
    }

    /// Returns a writer's row, which is empty if there is none.
    pub(super) fn row(&self, key: &AccountKey, writer: Writer) -> Row {
        self.get(key).map_or(Row { writer, ..Row::default() }, |rows| rows.get(writer))
    }

    #[cfg(feature = "server")]
    pub(super) fn keys(&self) -> impl Iterator<Item = &AccountKey> {
        self.accounts.keys()
    }

    pub(super) fn len(&self) -> usize {
        self.accounts.len()
    }

    /// Returns the number of accounts in a window.
    pub(super) fn count(&self, period: &Period) -> usize {
        self.counts.get(period).copied().unwrap_or(0)
    }

    /// Returns the windows that have accounts.
    pub(super) fn periods(&self) -> impl Iterator<Item = &Period> {
        self.counts.keys()
    }

    pub(super) const fn writers(&self) -> &BTreeSet<Writer> {
        &self.writers
    }

    /// Runs `change` on an account's rows. It may change the counters of `writer` only. `is_urgent` says whether a
    /// request of this pod depends on the change.
    pub(super) fn edit<R>(
        &mut self,
        key: AccountKey,
        writer: Writer,
        is_urgent: bool,
        change: impl FnOnce(&mut Rows) -> R,
    ) -> R {
        // A missing account is created only if `change` writes something to it.
        let mut new = Rows::default();
        let rows = self.accounts.get_mut(&key).unwrap_or(&mut new);
        let before = record(key, &rows.get(writer));
        let result = change(rows);
        let after = record(key, &rows.get(writer));
        if after == before {
            return result;
        }

        // `change` has written to `new`, so the account did not exist.
        if new != Rows::default() {
            self.accounts.insert(key, new);
            *self.counts.entry(key.period).or_default() += 1;
            self.expires = self.expires.into_iter().chain([key.period.expires()]).min();
        }

        // A row with both counters at zero is not stored, so this change has created it.
        self.rows += usize::from(before.charged == 0 && before.refunded == 0);
        self.writers.insert(writer);
        // A range's hash is the sum of its rows' hashes, so the difference updates it.
        self.add_hash(&key, after.hash().wrapping_sub(before.hash()));
        if let Some(journal) = &mut self.journal {
            journal.add((key, writer), is_urgent);
        }
        result
    }

    /// Returns the rows of a range in order.
    pub(super) fn records(&self, range: Range) -> impl Iterator<Item = Record> {
        let (low, high) = range.bounds();
        let lowest = AccountKey::first_at(low);
        let first = range.after.map_or(lowest, |(key, _)| lowest.max(key));

        let accounts = self.accounts.range(first..).take_while(move |(key, _)| key.caller[0] <= high);
        let records = accounts.flat_map(|(key, rows)| rows.iter().map(|row| record(*key, row)));
        records.skip_while(move |record| range.after.is_some_and(|after| (record.key, record.writer) <= after))
    }

    /// Returns the hash of a range's rows, which is zero if it has none.
    pub(super) fn hash(&self, range: Range) -> u64 {
        if range.depth > HASHED_DEPTH {
            return self.records(Range { after: None, ..range }).fold(0, |sum, row| sum.wrapping_add(row.hash()));
        }

        let (low, high) = range.bounds();
        let hashes = self.hashes.get((low >> SHIFT) as usize..=(high >> SHIFT) as usize).unwrap_or_default();
        hashes.iter().fold(0, |sum, hash| sum.wrapping_add(*hash))
    }

    /// Visits up to `max` accounts if some window has expired, and deletes the expired ones. Returns their keys.
    pub(super) fn sweep(&mut self, max: usize, now: Timestamp) -> Vec<AccountKey> {
        if self.expires.is_none_or(|expires| now < expires) {
            return Vec::new();
        }

        // Continue where the previous call stopped. At the end of the table, `swept` becomes `None` and the scan
        // restarts.
        let mut keys = self.accounts.range(self.swept.unwrap_or(AccountKey::first_at(0))..).map(|(key, _)| *key);
        let expired: Vec<AccountKey> = keys.by_ref().take(max).filter(|key| key.period.expires() <= now).collect();
        self.swept = keys.next();

        for key in &expired {
            let rows = self.accounts.remove(key).unwrap_or_default();
            for row in rows.iter() {
                // Subtract the row's hash from the sum of its range.
                self.add_hash(key, record(*key, row).hash().wrapping_neg());
            }
            self.rows -= rows.iter().count();

            self.counts.entry(key.period).and_modify(|count| *count -= 1);
            if self.count(&key.period) == 0 {
                self.counts.remove(&key.period);
                self.expires = self.counts.keys().map(Period::expires).min();
            }
        }
        expired
    }

    fn add_hash(&mut self, key: &AccountKey, difference: u64) {
        self.hashes.resize(1 << (4 * HASHED_DEPTH), 0);
        let sum = &mut self.hashes[(key.caller[0] >> SHIFT) as usize];
        *sum = sum.wrapping_add(difference);
    }
}

pub(super) const fn record(key: AccountKey, row: &Row) -> Record {
    Record { key, writer: row.writer, charged: row.charged, refunded: row.refunded }
}
