//! Permits for a deployment's limit.
//!
//! Invariant: a permit is settled exactly once, in the windows that it was charged to.

use std::borrow::Cow;
use std::time::Duration;

use super::shared::Handle;
use crate::ledger::{Claim, Timestamp, Unit};

/// A reservation of quota for one request.
///
/// Settle or refund it when the request ends. Dropping it refunds the reservation, unless [`start`](Self::start) was
/// called.
#[derive(Debug)]
#[must_use = "dropping a permit immediately refunds its reservation"]
pub struct Permit<'a> {
    pub(super) handle: Cow<'a, Handle>,
    pub(super) claim: Claim,
    /// The time of the reservation, which determines the windows that were charged.
    pub(super) at: Timestamp,
    /// The time spent queued. With a `Duration`, `Result<Permit, Denied>` would store its tag in the niche of the
    /// nanoseconds field, and every move would become a series of unaligned copies.
    pub(super) waited_ms: u32,
    pub(super) state: Charge,
    /// Whether it is in its limit's count of open permits.
    pub(super) is_counted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Charge {
    Reserved,
    Started,
    Settled,
}

impl Permit<'_> {
    /// Marks the request as sent. Call this before it can reach the upstream. If the permit is dropped afterwards, the
    /// whole reservation stays charged.
    pub fn start(&mut self) {
        self.state = Charge::Started;
    }

    /// Replaces the reserved total tokens with the actual usage. Any excess is charged immediately to the reservation's
    /// window, and covered with quota from peers.
    ///
    /// Input and output tokens stay charged as reserved. If you limit them separately, use [`Permit::settle_claim`].
    ///
    /// Once the window has closed, nothing is refunded, and any excess is counted as uncovered usage. A fixed window
    /// closes two window lengths after its end, or after ten minutes if that is sooner.
    #[inline]
    pub fn settle(mut self, total_tokens: u64) {
        self.state = Charge::Settled;
        if total_tokens != self.claim.amount(Unit::Tokens) {
            self.handle.replace(self.claim, self.at, self.claim.with(Unit::Tokens, total_tokens));
        }
    }

    /// Replaces the reservation with the actual usage in every unit. Units that `actual` omits count as unused.
    /// [`Claim::tokens`] omits input and output tokens and so refunds them in full, while [`Claim::prompt_and_output`]
    /// sets all units. See [`Permit::settle`] for what happens after the window has closed.
    pub fn settle_claim(mut self, actual: Claim) {
        self.state = Charge::Settled;
        self.handle.replace(self.claim, self.at, actual);
    }

    /// Replaces the reserved amounts as [`Permit::settle_claim`] does, but keeps the permit open.
    #[cfg(feature = "tower")]
    pub(crate) fn resize(&mut self, claim: Claim) {
        let reserved = std::mem::replace(&mut self.claim, claim);
        self.handle.replace(reserved, self.at, claim);
    }

    /// Refunds the whole reservation. Use this if the request never reached the upstream.
    pub fn refund(mut self) {
        // `Drop` performs the refund in this state.
        self.state = Charge::Reserved;
    }

    /// Returns the reserved amounts.
    pub const fn claim(&self) -> Claim {
        self.claim
    }

    /// Returns the time of the reservation.
    pub const fn reserved_at(&self) -> Timestamp {
        self.at
    }

    /// Returns whether a request sent now would arrive in a window that this permit was charged to.
    #[cfg(feature = "tower")]
    pub(crate) fn is_current(&self) -> bool {
        let deployment = &self.handle.deployment;
        let now = self.handle.now();
        deployment.counters.iter().all(|counter| {
            let last_window = |at| counter.windows(at, deployment.edge).last();
            last_window(now) <= last_window(self.at)
        })
    }

    /// Returns how long the request was queued.
    pub const fn waited(&self) -> Duration {
        Duration::from_millis(self.waited_ms as u64)
    }

    /// Converts the permit into one that does not borrow its handle, for example to store it in a response body.
    pub fn into_owned(mut self) -> Permit<'static> {
        let handle = Cow::Owned(self.handle.as_ref().clone());
        // `self` is dropped on return. Marking it as settled and uncounted leaves both duties to the new permit.
        let state = std::mem::replace(&mut self.state, Charge::Settled);

        let was_counted = std::mem::take(&mut self.is_counted);
        if !was_counted {
            self.handle.deployment.pause.open_permits.open();
        }

        Permit { handle, claim: self.claim, at: self.at, waited_ms: self.waited_ms, state, is_counted: true }
    }
}

impl Drop for Permit<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.state == Charge::Reserved {
            self.handle.replace(self.claim, self.at, Claim::NOTHING);
        }
        if self.is_counted {
            self.handle.deployment.pause.open_permits.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::Denied;

    #[test]
    fn result_of_permit_and_denied_is_no_larger_than_a_permit() {
        assert!(size_of::<Denied>() <= size_of::<Permit<'_>>());
        assert_eq!(size_of::<Result<Permit<'_>, Denied>>(), size_of::<Permit<'_>>());
    }
}
