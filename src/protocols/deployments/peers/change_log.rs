//! Log of recently changed usage reports (rows), used to relay them to peers.

use std::collections::VecDeque;

use super::index::ReplicaIndex;
use crate::quota::KeyNo;

/// Capacity of the log: 0.1 MB. Changes are relayed to one peer per tick, so a fleet of ten that changes 30 usage
/// reports (rows) per tick needs 1,000 entries until each peer has had its turn. A change that is evicted before it is
/// relayed reaches the peer through the periodic resend of all rows, or through anti-entropy gossip (`chitchat`).
const CAPACITY: usize = 4_096;

/// Identifies a row: one replica's usage report for one window of one quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowId {
    pub(crate) key: KeyNo,
    pub(crate) window: u64,
    pub(crate) actor: ReplicaIndex,
}

/// A bounded log of which usage reports (rows) changed most recently, oldest first.
#[derive(Debug)]
pub(crate) struct ChangeLog {
    /// The sequence number of the latest change.
    latest: u64,
    rows: VecDeque<RowId>,
}

impl ChangeLog {
    pub(crate) const fn new() -> Self {
        Self { latest: 0, rows: VecDeque::new() }
    }

    /// Returns the sequence number of the latest change.
    pub(crate) const fn latest(&self) -> u64 {
        self.latest
    }

    /// Records that a usage report changed, and returns the change's sequence number.
    pub(crate) fn record(&mut self, row: RowId) -> u64 {
        if self.rows.len() == CAPACITY {
            self.rows.pop_front();
        }
        self.rows.push_back(row);
        self.latest += 1;
        self.latest
    }

    /// Returns the logged changes with a sequence number above `change`, each with its number.
    pub(crate) fn after(&self, change: u64) -> impl Iterator<Item = (u64, RowId)> + '_ {
        let first = self.latest + 1 - self.rows.len() as u64;
        let skipped = (change + 1).saturating_sub(first) as usize;
        (first..).zip(self.rows.iter().copied()).skip(skipped)
    }
}
