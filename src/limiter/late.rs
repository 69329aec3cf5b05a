//! The move of a reservation whose request is sent after its window has ended, and can no longer be stopped.
//!
//! Invariant: the whole claim stays charged throughout. The new windows are charged before the old ones are refunded.

use std::borrow::Cow;

use super::permit::Permit;
use super::shared::{Handle, unlock_and_wake};
use crate::ledger::{Claim, Timestamp};
use crate::wallet::Counter;

impl Permit<'static> {
    /// Moves the reservation to the windows in which a request sent now arrives. What they lack becomes a debt.
    pub(crate) fn move_to_current_windows(&mut self) {
        if self.is_current() {
            return;
        }

        let (handle, now) = self.handle.open_current_windows(self.claim);
        let before = Vec::from_iter(self.handle.charges(self.claim, self.at));
        let after = Vec::from_iter(handle.charges(self.claim, now));

        for &(counter, number, amount) in &after {
            if !has_window(&before, counter, number) && counter.ring.charge(number, amount).is_none() {
                handle.settle_closed(counter, now, number, 0, amount);
            }
        }
        for &(counter, number, amount) in &before {
            if !has_window(&after, counter, number) && counter.ring.refund(number, amount).is_none() {
                self.handle.settle_closed(counter, self.at, number, amount, 0);
            }
        }

        handle.recheck();
        self.handle = Cow::Owned(handle);
        self.at = now;
    }
}

impl Handle {
    /// Opens the windows of a request that is sent now. Returns a handle for the quotas in force, and the time.
    fn open_current_windows(&self, claim: Claim) -> (Self, Timestamp) {
        let mut core = self.deployment.inner.lock();
        let handle = self.current();
        let deployment = &handle.deployment;

        let now = deployment.inner.clock.now();
        let (now, counters) = core.ledger.open_current(deployment.limit, deployment.class, deployment.edge, claim, now);
        unlock_and_wake(core);

        (handle.with_counters(counters).into_owned(), now)
    }
}

fn has_window(charges: &[(&Counter, u64, u64)], counter: &Counter, number: u64) -> bool {
    charges.iter().any(|(other, its_number, _)| other.number == counter.number && *its_number == number)
}
