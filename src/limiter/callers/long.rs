//! Reservations in per-caller windows longer than a minute, which [`crate::protocols::long_windows`] counts.
//!
//! These take the limiter's lock. They have no lock-free wallet, because a pod's share changes with every peer's usage.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use crate::ledger::LongQuota;
use crate::limiter::shared::{Core, Inner};
use crate::protocols::long_windows::{AccountKey, Outcome, Rejection, Request, Ticket};
use crate::quota::{CallerId, Timestamp};

/// Returns the name of a caller's account in the window that contains `at`.
pub(super) fn account(quota: &LongQuota, caller: CallerId, at: Timestamp) -> AccountKey {
    AccountKey { caller: [(caller.bits() >> 64) as u64, caller.bits() as u64], period: quota.period_at(at) }
}

impl Inner {
    /// Reserves from an account. Returns a future if the request has to wait for a loan.
    pub(super) fn reserve_long(&self, request: Request) -> Result<Option<Decision<'_>>, Rejection> {
        self.with_core(|core, now| {
            // Only a background loop ends a wait, so without one the request must not be queued.
            let may_wait = request.may_wait && core.ledger.is_driven();
            match core.ledger.usage_mut().reserve(Request { may_wait, ..request }, now) {
                Outcome::Admitted => Ok(None),
                Outcome::Denied(why) => Err(why),
                Outcome::Queued(ticket) => Ok(Some(Decision::new(self, core, ticket, Some(request)))),
            }
        })
    }

    /// Starts to wait until the reservations so far are on a second pod and in the log. `None` if there is no need to.
    pub(super) fn await_backup(&self) -> Option<Decision<'_>> {
        self.with_core(|core, now| {
            // Without a background loop, nothing would time the wait out.
            if !core.ledger.is_driven() {
                return None;
            }
            let ticket = core.ledger.usage_mut().await_backup(now)?;
            Some(Decision::new(self, core, ticket, None))
        })
    }
}

/// A future for the result of a request that waits. Dropping it cancels or refunds the reservation, if it is one.
pub(super) struct Decision<'a> {
    inner: &'a Inner,
    /// `None` once the result has been returned.
    ticket: Option<Ticket>,
    request: Option<Request>,
}

impl<'a> Decision<'a> {
    fn new(inner: &'a Inner, core: &mut Core, ticket: Ticket, request: Option<Request>) -> Self {
        // Register under the same lock, or a decision before the first poll would be lost. That poll sets the waker.
        core.usage_waiters.park(ticket, Waker::noop());
        Self { inner, ticket: Some(ticket), request }
    }
}

impl Future for Decision<'_> {
    type Output = Result<(), Rejection>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(ticket) = self.ticket else { return Poll::Pending };
        let decision = ready!(self.inner.lock().usage_waiters.poll(ticket, cx.waker()));
        self.ticket = None;

        // From here on, the permit's holder reports whether the reservation is in flight.
        if let (Ok(()), Some(Request { key, cost, .. })) = (decision, self.request) {
            self.inner.with_core(|core, _| core.ledger.usage_mut().track(key, cost, false));
        }
        Poll::Ready(decision)
    }
}

impl Drop for Decision<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.ticket else { return };
        // A reservation that was admitted but never returned is refunded. A wait for a backup has nothing to undo.
        self.inner.with_core(|core, now| match (core.usage_waiters.remove(&ticket), self.request) {
            (Some(Ok(())), Some(Request { key, limit, cost, .. })) => {
                core.ledger.usage_mut().settle(key, limit, cost, 0, now);
                core.ledger.usage_mut().track(key, cost, false);
            }
            (_, Some(request)) => core.ledger.usage_mut().cancel(request.key, ticket),
            (_, None) => {}
        });
    }
}
