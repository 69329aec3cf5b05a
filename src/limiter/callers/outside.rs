//! Charges from outside: somebody else admits a caller's requests, and tells what they use.

use std::sync::atomic::Ordering;

use super::template::Caller;
use crate::limiter::shared::Limiter;
use crate::quota::Claim;

impl Limiter {
    /// Returns how much was to be given back since the start that nobody was charged ([`Caller::give_back`]).
    pub fn unplaced(&self) -> u64 {
        self.inner.callers.unplaced.load(Ordering::Relaxed)
    }
}

impl Caller {
    /// Charges in all the caller's limits, in the running window, whether or not there are rights for it: it was used already.
    /// What no rights cover is owed, and stops the caller until the window ends.
    ///
    /// [`Caller::give_back`] reverses it. It also refunds usage that a permit holds, so do not refund one request both ways.
    pub fn charge(&self, claim: Claim) {
        for limited in &self.of.limits {
            let (caller, amount) = ((self.id, limited.amount), claim.amount(limited.quota.unit()));
            self.of.inner.on(&limited.table, self.id, |part, fleet, now| {
                part.accounts.charge(caller, amount, fleet, now);
            });
        }
    }

    /// Gives back what was charged and not used, in the running window, wherever it was charged. Never more than was charged
    /// there.
    pub fn give_back(&self, claim: Claim) {
        for limited in &self.of.limits {
            let (caller, amount) = ((self.id, limited.amount), claim.amount(limited.quota.unit()));
            self.of.inner.on(&limited.table, self.id, |part, fleet, now| {
                part.accounts.give_back(caller, amount, fleet, now);
            });
        }
    }
}
