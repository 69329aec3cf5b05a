//! Prefetching of the next window's quota for *sticky* callers, whose requests all reach this replica. Their first
//! request in that window then does not wait for a transfer.
//!
//! Invariant: a prefetch is an ordinary request for the caller's whole limit, sent once. If it is lost, the caller's
//! first request fetches quota as usual.

use super::Accounts;
use super::request::request_rights;
use crate::membership::roster::Snapshot;
use crate::protocols::short_windows::account::Account;
use crate::protocols::short_windows::table::AccountKey;
use crate::quota::{CallerId, Timestamp, Window};

/// For the work budget of prefetching, scanning this many accounts counts as much as requesting one caller's quota.
const SCANS_PER_PREFETCH: usize = 16;

impl Accounts {
    /// Returns the callers whose quota for the `next` window should be requested in advance, and deducts the work from
    /// `budget`. Returns them once per window, shortly before `next` starts, provided that some budget is left.
    pub(crate) fn take_sticky_callers(&mut self, next: Window, budget: &mut usize, now: Timestamp) -> Vec<CallerId> {
        let now = self.advance(now);
        // Peers accept messages about a window only from a short lead time before its start. Let a quarter of that lead
        // time pass first, for peers whose clocks are behind.
        let is_due = now >= next.opens().plus(self.key.quota.window().lead() / 4) && now < next.start();
        if !is_due || *budget == 0 || self.last_prefetched >= next.start() {
            return Vec::new();
        }
        self.last_prefetched = next.start();
        let callers = self.accounts.callers(self.current.start(), Account::is_sticky);
        *budget =
            budget.saturating_sub(callers.len().max(self.accounts.len(self.current.start()) / SCANS_PER_PREFETCH));
        callers
    }

    /// Requests the whole limit of each of these callers for the `next` window.
    pub(crate) fn prefetch(&mut self, callers: &[CallerId], next: Window, fleet: &Snapshot) {
        let before = self.start_before(next.start());
        for &caller in callers {
            let name = AccountKey { start: next.start(), caller };
            let Some(limit) =
                self.accounts.get(AccountKey { start: before, caller }).map(|account| account.local_limit)
            else {
                continue;
            };
            if self.shares.is_closed || !self.open(name, limit, fleet) {
                continue;
            }
            let Some(account) = self.accounts.get_mut(name).filter(|account| account.local_limit == 0) else {
                continue;
            };
            account.prefetched_limit = limit;
            let missing = account.shortfall(limit);
            let mut say = Vec::new();
            if missing > 0 {
                request_rights(account, name, (missing, missing), (false, self.now), fleet, &mut say);
            }
            say.into_iter().for_each(|(index, say)| self.send(name, index, say, fleet));
        }
    }
}
