//! Charges and refunds without a permit, for requests that an external proxy admits and reports.

use std::sync::atomic::Ordering;

use super::long;
use super::template::{Accounts, Caller, CallerLimit, CallerQuota};
use crate::limiter::shared::Limiter;
use crate::quota::{CallerId, Claim, Timestamp};

impl Limiter {
    /// Returns the total amount passed to [`Caller::give_back`] since startup that did not match any charge.
    pub fn unplaced(&self) -> u64 {
        self.inner.callers.unplaced.load(Ordering::Relaxed).saturating_add(self.inner.lock().ledger.usage().unplaced())
    }
}

impl Caller {
    /// Charges usage that has already happened to all of the caller's quotas in the current window, even if it exceeds
    /// them. Any excess becomes debt, which blocks the caller until the window ends.
    ///
    /// [`Caller::give_back`] reverses a charge. It can also refund usage held by a permit, so do not refund the same
    /// request both ways.
    pub fn charge(&self, claim: Claim) {
        for limited in &self.of.limits {
            charge_now(&self.of, limited, self.id, claim.amount(limited.quota.unit()));
        }
    }

    /// Refunds unused quota in the current window, whichever replica it was charged on. It never refunds more than was
    /// charged in that window.
    pub fn give_back(&self, claim: Claim) {
        for limited in &self.of.limits {
            let amount = claim.amount(limited.quota.unit());

            match &limited.accounts {
                Accounts::Short(table) => self.of.inner.with_shard(table, self.id, |part, fleet, now| {
                    part.accounts.give_back(self.id, limited.amount, amount, fleet, now);
                }),
                Accounts::Long(_) if amount == 0 => {}
                Accounts::Long(quota) => self.of.inner.with_core(|core, now| {
                    let key = long::account(quota, self.id, self.of.inner.now_for_callers());
                    core.ledger.usage_mut().give_back(key, limited.amount, amount, now);
                }),
            }
        }
    }
}

/// Charges one quota of a caller, even beyond its amount. Returns the start of the window that was charged.
pub(super) fn charge_now(of: &CallerLimit, limited: &CallerQuota, caller: CallerId, amount: u64) -> Timestamp {
    let now = match &limited.accounts {
        Accounts::Short(table) => of.inner.with_shard(table, caller, |part, fleet, now| {
            part.accounts.charge(caller, limited.amount, amount, fleet, now);
            now
        }),
        Accounts::Long(_) if amount == 0 => of.inner.now_for_callers(),
        Accounts::Long(quota) => of.inner.with_core(|core, now| {
            let window_time = of.inner.now_for_callers();
            core.ledger.usage_mut().charge(long::account(quota, caller, window_time), limited.amount, amount, now);
            window_time
        }),
    };
    limited.window_at(now).start()
}
