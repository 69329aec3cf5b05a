//! Which rows changed lately, so that they can be passed on.

use std::collections::VecDeque;

use super::index::Actor;
use crate::quota::KeyNo;

/// How many changes are remembered: 0.1 MB. A fleet of ten that changes 30 rows at every tick needs
/// 1,000 until each peer had its turn. What a peer was not sent before it is forgotten here reaches it
/// when all rows are resent in turn, and by chitchat.
const REMEMBERED: usize = 4_096;

/// Where a row stands: the account of a replica in a window of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::ledger) struct RowAt {
    pub(in crate::ledger) key: KeyNo,
    pub(in crate::ledger) window: u64,
    pub(in crate::ledger) actor: Actor,
}

/// The latest changes of rows, in order.
#[derive(Debug)]
pub(in crate::ledger) struct Changes {
    /// The number of the latest change.
    latest: u64,
    rows: VecDeque<RowAt>,
}

impl Changes {
    pub(in crate::ledger) const fn none() -> Self {
        Self { latest: 0, rows: VecDeque::new() }
    }

    /// Returns the number of the latest change. It rises with each.
    pub(in crate::ledger) const fn latest(&self) -> u64 {
        self.latest
    }

    /// Counts a change, and returns its number for the row.
    pub(in crate::ledger) fn note(&mut self, row: RowAt) -> u64 {
        if self.rows.len() == REMEMBERED {
            self.rows.pop_front();
        }
        self.rows.push_back(row);
        self.latest += 1;
        self.latest
    }

    /// Returns the remembered changes after this one, with their numbers.
    pub(in crate::ledger) fn after(&self, change: u64) -> impl Iterator<Item = (u64, RowAt)> + '_ {
        let first = self.latest + 1 - self.rows.len() as u64;
        let skipped = (change + 1).saturating_sub(first) as usize;
        (first..).zip(self.rows.iter().copied()).skip(skipped)
    }
}
