//! Detection of limits that fill up with reservations although actual usage is low.
//!
//! The result is advice for operators. No admission decision depends on it.

use super::rollover::closes;
use crate::membership::Fleet;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::queue::AdmissionRequest;
use crate::protocols::deployments::windows::account::Account;
use crate::quota::{KeyNo, LimitId, LimitNo, Timestamp, Unit};

/// A window counts as full once this percentage of its quota is reserved or used. It is below 100 because the remainder
/// may be spread over pods in amounts too small for a request.
const FULL_PERCENT: u128 = 75;

/// A window that was filled by reservations is reported as underused if its actual usage ends up below this percentage
/// of the limit.
const UNDERUSED_PERCENT: u128 = 50;

impl Deployments {
    /// Returns the used percentage of a recent window that reservations filled, if it is low. `None` while a peer is
    /// unreachable, because its usage may be missing.
    pub(crate) fn underused_percent(&self, fleet: &Fleet, limit: &str, now: Timestamp) -> Option<u8> {
        let now = fleet.time.now.max(now);
        let limit = self.limits.number_of(LimitId::of(limit))?;
        let percent = self.limits.in_force(limit, now).filter_map(|key| self.used_percent_if_full(key, now)).max()?;

        let is_known = || fleet.roster.sharing_peers().all(|id| fleet.is_reachable(id, now));
        (percent < UNDERUSED_PERCENT && is_known()).then_some(percent as u8)
    }

    /// Records that the current window is full, for each of a limit's token quotas that cannot fit the request and is
    /// at least `FULL_PERCENT` percent used or reserved. This is later used to detect windows that reservations filled
    /// but responses left mostly unused. Token buckets are skipped.
    pub(crate) fn mark_full(&mut self, limit: LimitNo, request: &AdmissionRequest, now: Timestamp) {
        for position in 0..self.limits[limit].keys.len() {
            let key = self.limits[limit].keys[position];
            let state = &mut self.limits.keys[key];
            let unit = state.key.quota.unit();
            let number = state.window_at(now).number();
            // Skip token buckets. Unused quota carries over between their time slices, so the usage of one slice says
            // nothing about whether the limit is full.
            // Responses refund no requests, so a limit on them cannot be underused.
            if unit == Unit::Requests || state.carry.is_some() {
                continue;
            }

            let is_short = state.balance_of(request.class, number, now) < request.claim.amount(unit) as i64;
            if is_short
                && let Some(account) = state.open.get_mut(&number)
                && !account.was_full
            {
                account.was_full = u128::from(account.used(&state.ring)) * 100 >= capacity(account) * FULL_PERCENT;
            }
        }
    }

    /// Returns the fleet's usage of a recent window as a percentage of the limit, if reservations filled that window.
    /// It uses the latest window whose responses have had time to finish. Unsettled reservations count as used, so the
    /// result is never too low.
    fn used_percent_if_full(&self, key: KeyNo, now: Timestamp) -> Option<u128> {
        let state = &self.limits.keys[key];
        let settled = state.open.values().filter(|account| {
            let end = account.window.end();
            let closes = closes(account.window, state.slices.settle_slices);
            // Give responses time to settle before judging the window. For a one-minute window, that is 30 s after its
            // end.
            (end.plus(closes.since(end) / 4)..closes).contains(&now)
        });
        let settled: Vec<&Account> = settled.collect();

        // A sliding window is accounted as several short windows (slices), so sum all that fall within its length.
        let from = settled.last()?.window.end().minus(state.key.quota.window().duration());
        let slices = || settled.iter().filter(|account| account.window.end() > from);
        let used: u128 = slices().map(|account| u128::from(account.used(&state.ring))).sum();
        let capacity: u128 = slices().map(|account| capacity(account)).sum();

        slices().any(|account| account.was_full).then(|| used * 100 / capacity.max(1))
    }
}

fn capacity(account: &Account) -> u128 {
    account.key.quota.slices().amount.into()
}
