//! A copy of a limit's current and pending quotas, so that reservations can be sized without the ledger's lock.

use std::ops::Range;
use std::sync::RwLock;

use crate::poison::IgnorePoison;
use crate::quota::{Quota, Timestamp};

/// Each quota with the period in which it is in force. Only a change of the quotas writes it.
#[derive(Debug, Default)]
pub(super) struct Schedule(RwLock<Vec<(Range<Timestamp>, Quota)>>);

impl Schedule {
    pub(super) fn set(&self, quotas: impl Iterator<Item = (Range<Timestamp>, Quota)>) {
        *self.0.write().ignore_poison() = quotas.collect();
    }

    /// Returns the smallest `measure` of the quotas in force.
    pub(super) fn min_at(&self, now: Timestamp, measure: impl Fn(Quota) -> Option<u64>) -> Option<u64> {
        let quotas = self.0.read().ignore_poison();
        quotas.iter().filter(|(period, _)| period.contains(&now)).filter_map(|(_, quota)| measure(*quota)).min()
    }
}
