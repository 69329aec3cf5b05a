//! Prefetching of the next window's quota for *sticky* callers, whose requests all reach this replica. Their first
//! request in that window then does not wait for a transfer.
//!
//! Only half of a light caller's limit is prefetched, so that the other half survives the loss of this replica
//! (docs/decisions/0103).
//!
//! Invariant: a prefetch is an ordinary request, sent once. If it is lost, the caller's requests fetch quota as usual.

use super::Accounts;
use super::request::{RightsRequest, request_rights};
use crate::membership::roster::Snapshot;
use crate::protocols::short_windows::account::Account;
use crate::protocols::short_windows::table::AccountKey;
use crate::quota::{CallerId, Timestamp, Window};

/// For the work budget of prefetching, scanning this many accounts counts as much as requesting one caller's quota.
const SCANS_PER_PREFETCH: usize = 16;

/// The second half is requested once less than a tenth of the limit is left of the first.
const TOP_UP_DIVISOR: u64 = 10;

/// Requests that cannot wait find rights for a burst of this many times the previous window's reservations.
const BURST_GROWTH: u64 = 10;

/// What a sticky caller's current window says about its next one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sticky {
    caller: CallerId,
    limit: u64,
    cannot_wait: bool,
    /// Half of the limit is expected to be enough.
    pub(crate) is_light: bool,
}

impl Sticky {
    fn new(name: AccountKey, account: &Account) -> Self {
        let limit = account.local_limit;
        let used = account.own_usage(name.start).used;
        // The caller is light if one half of the limit covers this window's usage with a margin. Normally that is the
        // rest at which the second half would be requested.
        // A request that cannot wait is rejected while the second half is fetched, so such callers get a larger margin.
        let expected = if account.cannot_wait {
            used.max(account.peak).saturating_mul(BURST_GROWTH)
        } else {
            used.saturating_add(limit.div_ceil(TOP_UP_DIVISOR))
        };

        Self { caller: name.caller, limit, cannot_wait: account.cannot_wait, is_light: expected <= limit / 2 }
    }
}

impl Accounts {
    /// Returns the callers whose quota for the `next` window should be requested in advance, and deducts the work from
    /// `budget`. Returns them once per window, shortly before `next` starts, provided that some budget is left.
    pub(crate) fn take_sticky_callers(&mut self, next: Window, budget: &mut usize, now: Timestamp) -> Vec<Sticky> {
        let now = self.advance(now);

        // Peers accept messages about a window only from a short lead time before its start. Let a quarter of that lead
        // time pass first, for peers whose clocks are behind.
        let is_due = now >= next.opens().plus(self.key.quota.window().lead() / 4) && now < next.start();
        if !is_due || *budget == 0 || self.last_prefetched >= next.start() {
            return Vec::new();
        }

        self.last_prefetched = next.start();
        let callers = self.accounts.callers(self.current.start(), Account::is_sticky);
        let scan_work = self.accounts.len(self.current.start()) / SCANS_PER_PREFETCH;
        *budget = budget.saturating_sub(callers.len().max(scan_work));

        let names = callers.into_iter().map(|caller| AccountKey { start: self.current.start(), caller });
        names.filter_map(|name| Some(Sticky::new(name, self.accounts.get(name)?))).collect()
    }

    /// Requests the quota of these callers for the `next` window.
    pub(crate) fn prefetch(&mut self, callers: &[Sticky], next: Window, fleet: &Snapshot) {
        for &Sticky { caller, limit, cannot_wait, is_light } in callers {
            let name = AccountKey { start: next.start(), caller };
            // A leaving replica that has begun its handoff gathers no more rights.
            if self.shares.is_closed || !self.open(name, limit, fleet) {
                continue;
            }
            // `local_limit` is 0 until the window has had a request here.
            let Some(account) = self.accounts.get_mut(name).filter(|account| account.local_limit == 0) else {
                continue;
            };

            account.prefetched_limit = limit;
            account.cannot_wait = cannot_wait;
            account.top_up_below = if is_light { limit.div_ceil(TOP_UP_DIVISOR) } else { 0 };

            let missing = account.shortfall(if is_light { limit / 2 } else { limit });
            self.request_ahead(name, missing, fleet);
        }
    }

    /// Requests the second half of the limit for a caller that was light and has nearly spent the first.
    pub(super) fn top_up(&mut self, name: AccountKey, fleet: &Snapshot) {
        let Some(account) = self.accounts.get_mut(name) else { return };
        if account.free() >= account.top_up_below {
            return;
        }

        // The second half is requested at most once. A caller that other replicas serve too fetches rights on demand.
        account.top_up_below = 0;
        if !account.is_shared && !account.is_contended() && !self.shares.is_closed {
            // The smallest request is enough, because a sole requester gets all that the primary has.
            self.request_ahead(name, 1, fleet);
        }
    }

    /// Requests rights that no request waits for yet.
    fn request_ahead(&mut self, name: AccountKey, amount: u64, fleet: &Snapshot) {
        let Some(account) = self.accounts.get_mut(name) else { return };
        if amount == 0 {
            return;
        }

        let request = RightsRequest { need: amount, want: amount, is_retry: false };
        let mut messages = Vec::new();
        request_rights(account, name, request, self.now, fleet, &mut messages);
        self.send_all(name, messages, fleet);
    }
}
