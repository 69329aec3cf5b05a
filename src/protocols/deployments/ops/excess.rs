//! Detection of usage above a limit, in the current window or a recent one.
//!
//! Usage is compared with the quota as it is configured. A slice of a sliding window or a bucket can be overdrawn
//! without exceeding that. The result is advice for operators, and no admission decision depends on it.

use crate::protocols::deployments::Deployments;
use crate::quota::{KeyNo, LimitId, Quota, Timestamp, Window, WindowKind};

/// The fleet's usage above a quota.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(feature = "pod"), allow(dead_code, reason = "only a pod's status reports it"))]
pub(crate) struct Excess {
    pub(crate) quota: Quota,
    pub(crate) amount: u64,
    /// The start of the window or slice in which the excess was largest.
    pub(crate) at: Timestamp,
}

impl Excess {
    /// Returns the excess as a percentage of the quota's amount, rounded down.
    pub(crate) fn percent(&self) -> u64 {
        self.amount.saturating_mul(100) / self.quota.amount()
    }
}

impl Deployments {
    /// Returns the largest recent excess over any quota of a limit. Open reservations count as used.
    pub(crate) fn excess(&self, limit: &str, now: Timestamp) -> Option<Excess> {
        let limit = self.limits.number_of(LimitId::of(limit))?;
        let excesses = self.limits.in_force(limit, now).filter_map(|key| {
            let state = &self.limits.keys[key];
            let version = state.version_at(now);
            // Windows under another amount are left out, because they would be compared with the wrong one.
            let open = state.open.values().filter(|account| account.key == version);
            let open = open.map(|account| (account.window, account.used_against_amount(&state.ring)));
            let mut windows = Vec::from_iter(self.recent.of(&version, now).chain(open));
            // Usage in a dry run is not meant to stay within the limit.
            windows.retain(|(window, _)| window.start() >= self.limits[limit].dry_run_until);
            largest_excess(version.quota, &windows)
        });
        excesses.max_by_key(Excess::percent)
    }

    /// Records the usage of a request that reserved at `at`, and settled after the window `number` had closed. Peers do
    /// not receive it.
    pub(crate) fn settle_closed(&mut self, key: KeyNo, at: Timestamp, number: u64, reserved: u64, actual: u64) {
        self.recent.settle(&self.limits.keys[key].version_at(at), number, reserved, actual);
    }
}

/// Returns the largest excess, given the usage of a quota's slices in order. Unused slices may be missing.
fn largest_excess(quota: Quota, slices: &[(Window, u64)]) -> Option<Excess> {
    let length = quota.window().duration();
    let refill = |from: Timestamp, to: Timestamp| {
        let refill = (u128::from(quota.amount()) * to.since(from).as_millis()).div_ceil(length.as_millis());
        u64::try_from(refill).unwrap_or(u64::MAX)
    };

    // The amount that is missing from a full bucket at the end of the previous slice.
    let mut missing = 0_u64;
    let mut previous_end = Timestamp::ZERO;
    let excesses = slices.iter().enumerate().map(|(index, (slice, used))| {
        let amount = match quota.kind() {
            WindowKind::Bucket { burst } => {
                let at_start = missing.saturating_sub(refill(previous_end, slice.start()));
                missing = at_start.saturating_add(*used).saturating_sub(refill(slice.start(), slice.end()));
                previous_end = slice.end();
                missing.saturating_sub(burst.get())
            }
            WindowKind::Sliding { .. } => {
                let latest_first = slices[..=index].iter().rev();
                let within = latest_first.take_while(|(earlier, _)| slice.end().since(earlier.start()) <= length);
                within.map(|(_, used)| *used).fold(0, u64::saturating_add).saturating_sub(quota.amount())
            }
            _ => used.saturating_sub(quota.amount()),
        };
        Excess { quota, amount, at: slice.start() }
    });

    // Unlike `max_by_key`, this picks the earliest of equal excesses.
    excesses.filter(|excess| excess.amount > 0).min_by_key(|excess| std::cmp::Reverse(excess.amount))
}
