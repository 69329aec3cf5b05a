//! The next step of a request's wait for its caller's limits or at one candidate, as a pure function.
//! docs/charging.md states it for users.

use std::time::Duration;

use super::choose::STEP_WAIT;

/// The kinds of obstacle that are waited for in different ways.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    /// The deployment has too little quota.
    Quota,
    /// The deployment has no free slot.
    Slot,
    /// Requests in flight hold what is needed of a budget or a caller's limit.
    Refunds {
        /// Whether the queue for them moves so slowly that a new request is lasting overload.
        is_overloaded: bool,
    },
    /// A caller's tokens are missing, and no pod has reported them yet.
    Report { is_overloaded: bool },
    /// A pod that has stopped replying holds the caller's quota.
    Peer,
    /// The provider has asked for a pause, or another pod holds the dollars.
    Delay,
    /// The caller's limit is spent, or the upstream is failing.
    Closed,
}

/// All that decides the next step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Situation {
    pub(super) cause: Cause,
    /// When the obstacle is expected to end, which is [`Duration::MAX`] if it never does.
    pub(super) ends_in: Duration,
    /// What is left of the request's `wait`, and of its `burst_wait`.
    pub(super) wait_left: Duration,
    pub(super) burst_wait_left: Duration,
    /// Whether the request has been queued before, for any obstacle.
    pub(super) was_queued: bool,
    /// Whether the candidate's own queue has already rejected it, or a spent budget is going to.
    pub(super) is_final: bool,
    /// False in a pod that is shutting down.
    pub(super) can_queue: bool,
}

/// What a request does before it tries a candidate again. A duration is the longest time for that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitStep {
    /// Join the deployment's queue for quota, which makes its own forecast.
    QueueForQuota,
    QueueForSlot(Duration),
    /// Check at intervals. The time counts only against `burst_wait`.
    PollForRefunds(Duration),
    /// Check at intervals.
    Poll(Duration),
    /// The candidate is not expected to serve in time. Check it only while the request waits for another one.
    Watch,
    /// Do not try the candidate again.
    GiveUp,
}

impl WaitStep {
    /// Returns whether the candidate is expected to serve the request in time.
    pub(super) fn is_expected(self) -> bool {
        !matches!(self, Self::Watch | Self::GiveUp)
    }
}

impl Situation {
    /// Returns the step for this situation. The first rule that matches applies.
    pub(super) fn next_step(self) -> WaitStep {
        let Self { ends_in, wait_left, burst_wait_left, was_queued, .. } = self;
        // Nothing can change for an obstacle that never ends, and a pod that is shutting down lets no request wait.
        if ends_in == Duration::MAX || !self.can_queue {
            return WaitStep::GiveUp;
        }
        if self.is_final {
            return WaitStep::Watch;
        }

        match self.cause {
            Cause::Quota => WaitStep::QueueForQuota,
            Cause::Slot if !wait_left.is_zero() => WaitStep::QueueForSlot(wait_left),
            // Each try itself waits this long for the peer.
            Cause::Peer if wait_left > STEP_WAIT => WaitStep::Poll(wait_left.saturating_sub(STEP_WAIT)),
            // Lasting overload rejects new requests, but not those that are already queued.
            Cause::Refunds { is_overloaded } if !burst_wait_left.is_zero() && (was_queued || !is_overloaded) => {
                WaitStep::PollForRefunds(burst_wait_left)
            }
            Cause::Report { is_overloaded } if !wait_left.is_zero() && (was_queued || !is_overloaded) => {
                WaitStep::Poll(wait_left)
            }
            Cause::Delay if ends_in < wait_left => WaitStep::Poll(wait_left),
            // This rejects a new request at once, but does not empty a queue.
            Cause::Closed if was_queued && ends_in < wait_left => WaitStep::Poll(wait_left),
            _ => WaitStep::Watch,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::WaitStep::*;
    use super::*;
    use crate::layer::admission::choose::{BURST_WAIT, WAIT};

    /// The rows are those of "What a request waits for" in docs/charging.md, and of "Waiting for other pods" in
    /// docs/internals/reservations.md.
    #[test]
    fn each_obstacle_has_its_documented_wait() {
        let soon = Duration::from_secs(1);
        let for_peer = Poll(WAIT.saturating_sub(STEP_WAIT));
        for (cause, ends_in, if_new, if_queued) in [
            (Cause::Quota, BURST_WAIT, QueueForQuota, QueueForQuota),
            (Cause::Slot, soon, QueueForSlot(WAIT), QueueForSlot(WAIT)),
            (Cause::Delay, soon, Poll(WAIT), Poll(WAIT)),
            (Cause::Delay, WAIT, Watch, Watch),
            (Cause::Refunds { is_overloaded: false }, soon, PollForRefunds(BURST_WAIT), PollForRefunds(BURST_WAIT)),
            (Cause::Refunds { is_overloaded: true }, soon, Watch, PollForRefunds(BURST_WAIT)),
            (Cause::Report { is_overloaded: false }, soon, Poll(WAIT), Poll(WAIT)),
            (Cause::Report { is_overloaded: true }, soon, Watch, Poll(WAIT)),
            (Cause::Peer, BURST_WAIT, for_peer, for_peer),
            (Cause::Closed, soon, Watch, Poll(WAIT)),
            (Cause::Closed, WAIT, Watch, Watch),
            (Cause::Delay, Duration::MAX, GiveUp, GiveUp),
        ] {
            let new = Situation {
                cause,
                ends_in,
                wait_left: WAIT,
                burst_wait_left: BURST_WAIT,
                was_queued: false,
                is_final: false,
                can_queue: true,
            };
            let queued = Situation { was_queued: true, ..new };
            assert_eq!([new.next_step(), queued.next_step()], [if_new, if_queued], "{cause:?}");
            assert_eq!(Situation { can_queue: false, ..queued }.next_step(), GiveUp);
            assert!(!Situation { is_final: true, ..queued }.next_step().is_expected());
            let late = Situation { wait_left: Duration::ZERO, burst_wait_left: Duration::ZERO, ..queued };
            assert_eq!(late.next_step().is_expected(), if_new == QueueForQuota, "{cause:?}");
        }
    }
}
