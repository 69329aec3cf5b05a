//! The per-caller quotas whose windows are longer than a minute. [`crate::protocols::long_windows`] counts them.

use std::sync::Arc;

use super::Period;
use crate::quota::{LimitId, Quota, Timestamp, WindowLength};

/// One such quota, without its amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LongQuota {
    pub(crate) limit: LimitId,
    /// The windows in which it is counted.
    slice: Quota,
    /// Distinguishes the quotas of one limit whose windows coincide, such as a calendar day and 24 hours.
    number: u8,
}

impl LongQuota {
    /// Returns `None` if the windows of `slice` last a minute or less. `earlier` are the limit's quotas before this one.
    pub(crate) fn new(limit: LimitId, slice: Quota, earlier: &[Quota]) -> Option<Self> {
        // Two time zones may agree in winter or in summer only. The instants are in January and July of 2026.
        let instants = [1_768_435_200_000, 1_784_073_600_000].map(Timestamp::from_unix_ms);
        let span = |quota: Quota, at| (quota.unit(), quota.window_at(at).start(), quota.window_at(at).end());
        let coinciding =
            earlier.iter().filter(|other| instants.iter().any(|at| span(**other, *at) == span(slice, *at)));
        // The amount is replaced by a constant, so that a quota stays equal to itself when its amount changes.
        Self::is_long(slice).then(|| Self { limit, slice: slice.with_amount(1), number: coinciding.count() as u8 })
    }

    pub(crate) fn is_long(slice: Quota) -> bool {
        slice.window() > WindowLength::MINUTE
    }

    pub(crate) const fn slice(&self) -> Quota {
        self.slice
    }

    /// Returns the name of the window that contains `at`. It is stored and sent, so it must never change.
    pub(crate) fn period_at(&self, at: Timestamp) -> Period {
        let window = self.slice.window_at(at);
        // The low four bits are the unit. The high four keep quotas with coinciding windows in separate accounts.
        let unit = self.slice.unit() as u8 | self.number << 4;
        Period { limit: self.limit.bits(), unit, start: window.start(), end: window.end() }
    }
}

/// The state of the per-caller windows that are longer than a minute, as one pod sees it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LongWindows {
    /// Since when the fleet has counted. Usage before that was lost in a restart of all pods, if there was any.
    pub counted_since: Timestamp,
    /// The number of accounts, each of which is one caller in one window of one quota.
    pub accounts: usize,
    /// Whether this pod has a share. Without one it borrows from its peers for every request.
    pub has_share: bool,
    /// The quotas that have been defined on this pod.
    pub limits: Vec<LongLimit>,
}

/// The number of callers in the current window of one quota.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LongLimit {
    /// The name of the per-caller limit or budget.
    pub name: Arc<str>,
    /// The name of the unit, which is `usd` for a budget.
    pub unit: &'static str,
    /// The nominal length of a window.
    pub window: WindowLength,
    /// The number of callers that have used the quota, on any pod.
    pub callers: usize,
    /// The number of callers from which new ones are rejected.
    pub max_callers: usize,
}
