//! The totals of earlier fleets, which come from state files. They are rows of the history, so that every later replica
//! reads them. Their unit is one that no quota has, so a recount ignores them.

use std::collections::BTreeSet;

use super::History;
use crate::message::ReplicaId;
use crate::message::history::{RowKey, WindowKey};
use crate::quota::{Quota, Timestamp};

/// The number that is added to the unit of a total's row.
const TOTAL_UNIT: u64 = 64;

/// The usage of one window by all replicas, as one of them knew it at some time.
///
/// Totals overlap each other and the rows, so they are never added up. A total and the rows of newer replicas do not
/// overlap, and their sum is a lower bound of the usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Total {
    pub(crate) used: u64,
    /// No replica that started after this time is included.
    pub(crate) newest: Timestamp,
}

impl Total {
    /// Stands for the usage of pods that kept no record of it, such as those with `lost_pods: keep`.
    pub(crate) const UNRECORDED: Self = Self { used: Quota::MAX_AMOUNT, newest: Timestamp::ZERO };

    pub(crate) fn new(used: u64, newest: Timestamp) -> Self {
        // `MAX_AMOUNT` is reserved for `UNRECORDED`.
        Self { used: used.min(Quota::MAX_AMOUNT - 1), newest }
    }
}

impl History {
    pub(crate) fn record_total(&mut self, window: WindowKey, total: Total, now: Timestamp) {
        // A total belongs to no replica, so that field of the key stores `newest`.
        let row = RowKey { window: of_totals(window), replica: total.newest.unix_ms().into() };
        self.record(row, [total.used, 0], now);
    }

    pub(crate) fn totals(&self, window: WindowKey) -> impl Iterator<Item = Total> {
        let rows = self.of(of_totals(window));
        rows.map(|(row, [used, _])| Total { used: *used, newest: Timestamp::from_unix_ms(row.replica as u64) })
    }

    /// Returns the usage in the rows of some replicas.
    pub(crate) fn used_by(&self, window: WindowKey, is_included: impl Fn(ReplicaId) -> bool) -> u64 {
        let rows = self.of(window).filter(|(row, _)| is_included(row.id()));
        rows.map(|(_, [reserved, refunded])| reserved.saturating_sub(*refunded)).fold(0, u64::saturating_add)
    }

    /// Returns the recorded usage of a window of which this replica has no account.
    pub(crate) fn usage(&self, window: WindowKey) -> u64 {
        let totals = self.totals(window).filter(|total| *total != Total::UNRECORDED);
        let bounds =
            totals.map(|total| total.used.saturating_add(self.used_by(window, |id| id.started() > total.newest)));
        bounds.fold(self.used_by(window, |_| true), u64::max)
    }

    /// Returns the windows that have rows or totals, and the same limit and unit as this one.
    pub(crate) fn windows_of_unit(&self, window: WindowKey) -> BTreeSet<WindowKey> {
        let rows = self.of_unit(window).chain(self.of_unit(of_totals(window)));
        rows.map(|(row, _)| WindowKey { unit: window.unit, ..row.window }).collect()
    }
}

const fn of_totals(window: WindowKey) -> WindowKey {
    WindowKey { unit: window.unit + TOTAL_UNIT, ..window }
}
