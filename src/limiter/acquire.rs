//! The future that waits for quota.
//!
//! It tracks one request from the time it is queued until it is decided or dropped.
//!
//! Invariant: a dropped future holds no quota.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use super::permit::Permit;
use super::shared::{Handle, unlock_and_wake};
use crate::ledger::{
    Admission, BurstWait, Claim, Denied, MAX_TRANSFER_WAIT, Ticket, Timestamp, UsageEstimate, WaitPolicy,
};

/// The future returned by [`Handle::acquire`].
///
/// # Panics
/// Panics if polled after it has completed.
#[must_use = "futures do nothing unless polled"]
pub struct Acquire<'a> {
    handle: &'a Handle,
    claim: Claim,
    policy: WaitPolicy,
    state: Waiting,
    requested_at: Timestamp,
    /// How long the request has waited before, and how long it may wait in total, if that is not up to the policy.
    resumed: Option<ResumedWait>,
    wait_in_burst: Option<(Duration, &'a EstimateFn<'a>)>,
}

type EstimateFn<'a> = dyn Fn() -> UsageEstimate + Sync + 'a;

enum Waiting {
    NotAsked,
    Parked(Ticket),
    Done,
}

/// A request that may be queued.
#[derive(Clone, Copy)]
pub(super) struct Waiter<'a> {
    pub(super) waker: &'a Waker,
    pub(super) resumed: Option<ResumedWait>,
}

/// A wait that began before the request came to this queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResumedWait {
    /// The wait so far.
    pub(super) waited: Duration,
    /// The maximum wait.
    pub(super) wait: Duration,
}

/// The result of the slow path.
pub(super) struct Decided<'a> {
    /// The deployment's latest handle.
    pub(super) handle: &'a Handle,
    /// The time of the decision.
    pub(super) at: Timestamp,
    pub(super) admission: Admission,
}

impl<'a> Acquire<'a> {
    pub(super) fn new(handle: &'a Handle, claim: Claim) -> Self {
        Self {
            handle,
            claim,
            policy: WaitPolicy::Only { is_counted: true },
            state: Waiting::NotAsked,
            requested_at: Timestamp::ZERO,
            resumed: None,
            wait_in_burst: None,
        }
    }

    /// Use this if you will try another deployment after a rejection. The request only waits for quota from peers, and
    /// a rejection is not counted in the metrics (see [`Handle::probe`]).
    pub fn tentative(mut self) -> Self {
        self.policy = WaitPolicy::Tentative;
        self
    }

    /// Returns how long the request may stay queued, or `None` if it is not queued.
    #[cfg(feature = "tower")]
    pub(crate) fn wait_length(&self) -> Option<crate::protocols::deployments::queue::WaitLength> {
        if let Waiting::Parked(ticket) = self.state { Some(ticket.length) } else { None }
    }

    /// Continues a request that has `waited` for part of its `wait`, ahead of those that arrived after it.
    #[cfg(feature = "tower")]
    pub(crate) fn after(mut self, waited: Duration, wait: Duration) -> Self {
        self.resumed = Some(ResumedWait { waited, wait });
        self
    }

    /// Use this for the last deployment you will try. If [`Policy::wait`](crate::Policy::wait) exceeds 250 ms, the
    /// request may also wait for refunds and later windows, provided that it is likely to be admitted in time. A
    /// rejection is not counted in the metrics (see [`Handle::count_refusal`]).
    pub fn wait_for_refunds(mut self) -> Self {
        self.policy = WaitPolicy::Last;
        self
    }

    /// Like [`wait_for_refunds`](Self::wait_for_refunds), but waits up to `wait` during a burst. In a burst, the limit
    /// is full of reservations whose refunds are likely to make room. A `wait` of 250 ms or less has no additional
    /// effect.
    ///
    /// The callback returns the request's current usage estimate. It is called only if the request does not fit
    /// immediately, and then four times per second while it waits. Each call during a burst wait replaces the claim, so
    /// use [`Permit::claim`] to find out what was reserved.
    ///
    /// Peers stop waiting for this replica's refunds once all its owned permits are settled. So call
    /// [`Permit::into_owned`] either on all permits of the deployment or on none.
    #[doc(hidden)]
    pub fn wait_in_burst(mut self, wait: Duration, estimate: &'a (impl Fn() -> UsageEstimate + Sync)) -> Self {
        self.wait_in_burst = (wait > MAX_TRANSFER_WAIT).then_some((wait, estimate));
        self.wait_for_refunds()
    }

    /// Passes the queued request's latest usage estimate to the ledger.
    fn revise(&mut self, ticket: Ticket) {
        let Some((_, estimate)) = self.wait_in_burst else { return };
        let estimate = estimate();
        let deployment = &self.handle.deployment;

        let mut core = deployment.inner.lock();
        if core.ledger.revise(deployment.limit, ticket, estimate, deployment.inner.clock.now()) {
            self.claim = estimate.claim;
        }

        unlock_and_wake(core);
    }
}

impl<'a> Future for Acquire<'a> {
    type Output = Result<Permit<'a>, Denied>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let handle = this.handle;

        let (requested_at, admission) = match this.state {
            Waiting::NotAsked => {
                // A reconfiguration may have replaced the deployment, and a replaced one has no fast path.
                let handle = handle.current();
                this.handle = handle;
                let now = handle.deployment.inner.clock.now();
                if handle.take(this.claim, now) {
                    this.state = Waiting::Done;
                    return Poll::Ready(Ok(handle.permit(this.claim, now)));
                }

                let policy = this.wait_in_burst.map_or(this.policy, |(wait, estimate)| {
                    WaitPolicy::Burst(BurstWait { wait, estimate: estimate(), is_last: this.policy.is_last() })
                });
                let waiter = Waiter { waker: cx.waker(), resumed: this.resumed };
                let Decided { handle, at: requested_at, admission } = handle.admit(this.claim, Some(waiter), policy);
                this.handle = handle;

                // NotAsked => Parked
                if let Admission::Queued(ticket) = admission {
                    this.state = Waiting::Parked(ticket);
                    this.requested_at = requested_at;
                    return Poll::Pending;
                }
                (requested_at, admission)
            }

            Waiting::Parked(ticket) => {
                this.revise(ticket);
                let mut core = handle.deployment.inner.lock();
                let admission = ready!(core.waiters.poll(ticket, cx.waker()));
                (this.requested_at, admission)
            }

            Waiting::Done => panic!("Acquire polled after completion"),
        };

        // (NotAsked | Parked) => Done
        this.state = Waiting::Done;
        let mut permit = match admission {
            Admission::Admitted(at, charged) => this.handle.permit_charged(this.claim, at, charged),
            Admission::Waived(at, quota) => this.handle.waived_permit(this.claim, at, Some(quota)),
            Admission::Denied(denied) => return Poll::Ready(Err(denied)),
            Admission::Queued(_) => unreachable!("handled above"),
        };

        let waited = handle.deployment.inner.clock.now().since(requested_at);
        permit.waited_ms = waited.as_millis().min(u128::from(u32::MAX)) as u32;
        Poll::Ready(Ok(permit))
    }
}

impl Drop for Acquire<'_> {
    fn drop(&mut self) {
        let Waiting::Parked(ticket) = self.state else { return };
        let handle = self.handle;
        let now = handle.deployment.inner.clock.now();

        let mut core = handle.deployment.inner.lock();
        let decided = core.waiters.remove(&ticket);
        core.ledger.cancel(handle.deployment.limit, ticket, now);
        unlock_and_wake(core);

        if let Some(Admission::Admitted(at, charged)) = decided {
            // The request was admitted, but the permit was never returned. Refund it so that the next waiter can use
            // it.
            drop(handle.permit_charged(self.claim, at, charged));
        }
    }
}

impl fmt::Debug for Acquire<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acquire").field("claim", &self.claim).finish_non_exhaustive()
    }
}
