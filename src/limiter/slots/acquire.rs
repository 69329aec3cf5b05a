//! A slot, and the future that waits for one.
//!
//! Invariant: a dropped slot or future holds no slot.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use super::error::SlotDenied;
use super::registry::Source;
use crate::protocols::slots::{Outcome, Rejection, RequestId};

/// The right to have one request in flight. Dropping it releases the slot.
///
/// Drop it when the upstream's response has ended, and before you send the last byte to your caller. The caller's next
/// request may reach another replica immediately.
#[must_use = "the slot is released when it is dropped"]
pub struct Slot(pub(super) Source);

impl Slot {
    /// Returns whether the fleet has more requests in flight than a limit in `observe` mode allows. Peers' requests are
    /// known as of the last gossip interval. Always false if the limit is enforced.
    pub fn is_over_limit(&self) -> bool {
        let limit = self.0.limit();
        let key = self.0.key();
        let in_flight = || self.0.inner().lock().ledger.slots(self.0.scope()).figures(key..=key).fleet_running;
        !limit.is_enforced && in_flight() > limit.slots.into()
    }

    pub(super) fn of(source: &Source, decision: Result<(), Rejection>) -> Result<Self, SlotDenied> {
        decision.map(|()| Self(source.clone())).map_err(|why| SlotDenied::new(source.limit().slots, why))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.inner().with_core(|core, now| core.ledger.use_slots_of(self.0.scope(), now).release(self.0.key(), now));
    }
}

impl fmt::Debug for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slot").field("of", self.0.name()).finish()
    }
}

/// The future returned by [`Slots::acquire`](crate::Slots::acquire).
///
/// # Panics
/// Panics if polled after it has completed.
#[must_use = "futures do nothing unless polled"]
pub struct AcquireSlot {
    pub(super) source: Source,
    wait: Duration,
    /// Whether it waits for as long as the fleet may need to continue without a silent peer.
    awaits_recovery: bool,
    is_tentative: bool,
    state: State,
}

enum State {
    New,
    Queued(RequestId),
    Done,
}

impl AcquireSlot {
    pub(super) const fn new(source: Source, wait: Duration, awaits_recovery: bool) -> Self {
        Self { source, wait, awaits_recovery, is_tentative: false, state: State::New }
    }

    /// Sets how long the request may queue for a slot. With zero, it only waits for the peers' replies, up to 3 s.
    pub const fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self.awaits_recovery &= !wait.is_zero();
        self
    }

    /// Use this if you will try another deployment after a rejection. The rejection is not counted in the metrics (see
    /// [`Slots::count_rejection`](crate::Slots::count_rejection)).
    pub const fn tentative(mut self) -> Self {
        self.is_tentative = true;
        self
    }
}

impl Future for AcquireSlot {
    type Output = Result<Slot, SlotDenied>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        assert!(!matches!(self.state, State::Done), "AcquireSlot was polled after it completed");

        // The clone lends the limiter while the closure replaces `source`.
        let first = self.source.clone();
        let Self { source, wait, state, awaits_recovery, .. } = &mut *self;
        let outcome = first.inner().with_core(|core, now| {
            let outcome = match *state {
                State::Queued(id) => core.slot_waiters.remove(&id).map_or(Outcome::Queued(id), Outcome::Decided),
                _ => {
                    // Reconfiguration takes the same lock, so the limit cannot change before it is applied.
                    *source = source.current();
                    let wait = core.ledger.is_driven().then_some(*wait);
                    let slots = core.ledger.use_slots_of(source.scope(), now);
                    let outcome = slots.acquire(source.key(), source.limit(), wait, now);
                    if let Outcome::Queued(id) = outcome
                        && *awaits_recovery
                    {
                        slots.await_recovery(id);
                    }
                    outcome
                }
            };

            if let Outcome::Queued(id) = outcome {
                core.slot_waiters.park(id, cx.waker());
            }
            outcome
        });

        match outcome {
            Outcome::Queued(id) => {
                self.state = State::Queued(id);
                Poll::Pending
            }
            Outcome::Decided(decision) => {
                self.state = State::Done;
                let slot = Slot::of(&self.source, decision);
                if !self.is_tentative
                    && let Err(denied) = &slot
                {
                    self.source.count_denied(denied);
                }
                Poll::Ready(slot)
            }
        }
    }
}

impl Drop for AcquireSlot {
    fn drop(&mut self) {
        let State::Queued(id) = self.state else { return };
        self.source.inner().with_core(|core, now| {
            let slots = core.ledger.use_slots_of(self.source.scope(), now);
            let decision = core.slot_waiters.remove(&id).or_else(|| slots.cancel(id, now));
            if decision == Some(Ok(())) {
                slots.release(self.source.key(), now);
            }
        });
    }
}

impl fmt::Debug for AcquireSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AcquireSlot").field("of", self.source.name()).field("wait", &self.wait).finish_non_exhaustive()
    }
}
