//! The wait of a request that no candidate admits now (docs/decisions/0086).
//!
//! At every candidate at once, the request waits for its obstacle and then tries again to take everything. It is rejected
//! when no candidate is expected to serve it in time. Until then, even one that is not expected to can end the wait.
//!
//! Invariant: a request is in one deployment's queue for quota at a time, so it counts once in forecasts and slow start.

use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until, timeout};

use super::candidate::{Availability, Candidate, Granted, Rejection};
use super::choose::STEP_WAIT;
use super::reserve::{QuotaWait, Reserver, Target};
use super::wait_step::{Cause, Situation, WaitStep};
use super::wait_time::MaxWaits;
use crate::layer::poll_queue::{Place, PollQueue};
use crate::layer::price::spend::BudgetPayer;
use crate::{Slot, Timestamp};

/// Keeps a deadline from overflowing if a program sets an endless `wait`: one year.
const LONGEST_WAIT: Duration = Duration::from_secs(365 * 86_400);

/// The latest reason why one candidate has not admitted a request.
#[derive(Debug)]
pub(super) struct Obstacle<'a, C> {
    pub(super) target: Target<'a, C>,
    pub(super) rejection: Rejection<'a>,
    /// When it is expected to end.
    pub(super) end: Timestamp,
    /// Whether the candidate's queue has rejected the request, so that it does not queue there again.
    pub(super) is_final: bool,
    /// Whether the rejection is so old that a wait starts with another try.
    pub(super) is_stale: bool,
    /// Whether the candidate was chosen despite its cooldown.
    pub(super) is_last_resort: bool,
}

impl<'a, C: Candidate> Obstacle<'a, C> {
    pub(super) fn new(target: Target<'a, C>, rejection: Rejection<'a>, wait: QuotaWait) -> Self {
        let end = target.candidate.deployment().handle.now().plus(rejection.ends_in());
        // The queue for quota makes its own forecast, so its rejection means that waiting there does not help.
        let is_final = wait == QuotaWait::Queue && matches!(rejection, Rejection::Denied(..));
        Self { target, rejection, end, is_final, is_stale: false, is_last_resort: false }
    }

    /// Replaces the rejection with that of a new try. The obstacle stays final, or a last resort, if it was.
    fn update(&mut self, rejection: Rejection<'a>, wait: QuotaWait) {
        let new = Self::new(Target { ..self.target }, rejection, wait);
        *self = Self { is_final: self.is_final || new.is_final, is_last_resort: self.is_last_resort, ..new };
    }
}

/// The state that a request's waits at all candidates share.
struct Waits<'r, 'a> {
    reserver: &'r Reserver<'a>,
    /// The number of candidates that are expected to serve the request in time.
    expected: AtomicUsize,
    /// The one permit to queue for a deployment's quota. Candidates get it in order.
    quota_queue: Semaphore,
}

/// Waits at all candidates, of which there must be at least one. Returns the index of the one that admitted the request,
/// or that was the last to reject it.
pub(super) async fn wait<'a, C: Candidate>(
    reserver: &Reserver<'a>,
    obstacles: &mut [Obstacle<'a, C>],
) -> (usize, Option<Granted<'a, C>>) {
    // Every candidate counts as expected to serve in time, until it has chosen its first step.
    let shared = Waits { reserver, expected: obstacles.len().into(), quota_queue: Semaphore::new(1) };
    let mut waits: Vec<_> =
        obstacles.iter_mut().map(|obstacle| Box::pin(CandidateWait::new(&shared, obstacle).run())).collect();
    // The waits are polled in order of preference. The first to end decides, and the others are dropped.
    poll_fn(|cx| {
        let mut polled =
            waits.iter_mut().enumerate().map(|(index, wait)| wait.as_mut().poll(cx).map(|granted| (index, granted)));
        polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}

/// A request's wait at one candidate.
struct CandidateWait<'w, 'a, C> {
    shared: &'w Waits<'w, 'a>,
    obstacle: &'w mut Obstacle<'a, C>,
    /// Whether this candidate counts in [`Waits::expected`].
    is_expected: bool,
    /// The place from which the request checks its obstacle.
    place: Option<Place<'a>>,
    /// The earliest time at which it may queue for a slot again.
    slot_queue_opens: Option<Instant>,
    /// Whether the latest obstacle is a peer that holds the caller's quota.
    awaits_peer: bool,
}

/// What a step of the wait has obtained for the next try.
enum Obtained<'w> {
    Nothing,
    Slot(Slot),
    QuotaQueue(SemaphorePermit<'w>),
}

impl<'w, 'a, C: Candidate> CandidateWait<'w, 'a, C> {
    fn new(shared: &'w Waits<'w, 'a>, obstacle: &'w mut Obstacle<'a, C>) -> Self {
        Self { shared, obstacle, is_expected: true, place: None, slot_queue_opens: None, awaits_peer: false }
    }

    /// Waits until this candidate admits the request, or no candidate is expected to.
    async fn run(mut self) -> Option<Granted<'a, C>> {
        // A stale rejection is outdated, so the request may queue at this candidate again.
        self.obstacle.is_final &= !self.obstacle.is_stale;
        loop {
            let obtained = if self.obstacle.is_stale { Obtained::Nothing } else { self.until_next_try().await? };
            if let Some(granted) = self.try_again(obtained).await {
                return Some(granted);
            }
        }
    }

    /// Waits until another try is due. Returns `None` if no candidate is expected to serve the request in time.
    async fn until_next_try(&mut self) -> Option<Obtained<'w>> {
        let Waits { reserver, expected, quota_queue } = self.shared;
        loop {
            let step = self.begin_step();
            // Replace this candidate's part of the count.
            expected.fetch_add(step.is_expected().into(), Relaxed);
            expected.fetch_sub(self.is_expected.into(), Relaxed);
            self.is_expected = step.is_expected();
            if expected.load(Relaxed) == 0 {
                return None;
            }

            match step {
                // While the request is in another candidate's queue for quota, it polls this one instead.
                WaitStep::QueueForQuota => tokio::select! {
                    biased;
                    Ok(permit) = quota_queue.acquire() => return Some(Obtained::QuotaQueue(permit)),
                    () = next_check(&mut self.place) => {}
                },
                WaitStep::QueueForSlot(left) => match self.queue_for_slot(left).await {
                    Some(slot) => return Some(Obtained::Slot(slot)),
                    // The rejection is final, so the next step no longer counts this candidate as expected.
                    None => continue,
                },
                WaitStep::PollForRefunds(left) => {
                    _ = timeout(left, next_check(&mut self.place)).await;
                    reserver.stopwatch.count_as_burst();
                }
                WaitStep::Poll(left) => _ = timeout(left, next_check(&mut self.place)).await,
                // These need no timeout, because the wait at another candidate ends this one too.
                WaitStep::Watch | WaitStep::GiveUp => next_check(&mut self.place).await,
            }
            return Some(Obtained::Nothing);
        }
    }

    /// Waits in the deployment's queue for slots. A rejection there is final.
    async fn queue_for_slot(&mut self, left: Duration) -> Option<Slot> {
        // Without this interval, the requests in the queues for slots and for quota could pass the last slot and the
        // last quota around for ever, with no request having both.
        let deadline = Instant::now() + left;
        if let Some(opens) = self.slot_queue_opens.filter(|opens| *opens > Instant::now()) {
            sleep_until(deadline.min(opens)).await;
        }
        self.slot_queue_opens = Some(Instant::now() + STEP_WAIT);

        if let Rejection::NoSlot(slots, reason) = &mut self.obstacle.rejection {
            match slots.acquire().wait(deadline - Instant::now()).tentative().await {
                Ok(slot) => return Some(slot),
                Err(denied) => *reason = denied,
            }
        }
        // The client gets this rejection, because it names what the request has waited for. An end of zero puts it
        // before the model's other obstacles.
        self.obstacle.end = Timestamp::ZERO;
        self.obstacle.is_final = true;
        None
    }

    /// Tries to take everything, and otherwise records the new obstacle.
    async fn try_again(&mut self, obtained: Obtained<'w>) -> Option<Granted<'a, C>> {
        let Self { shared: Waits { reserver, expected, quota_queue }, obstacle, is_expected, place, .. } = self;
        // Without the permit to queue for quota, the try waits only for quota from peers.
        let if_free = || {
            let permit = quota_queue.try_acquire().ok()?;
            (*is_expected && !obstacle.is_final).then_some(permit)
        };
        let (slot, quota_queue) = match obtained {
            Obtained::Nothing => (None, if_free()),
            Obtained::Slot(slot) => (Some(slot), if_free()),
            Obtained::QuotaQueue(permit) => (None, Some(permit)),
        };
        let wait = if quota_queue.is_some() {
            QuotaWait::Queue
        } else if matches!(obstacle.rejection, Rejection::Denied(..)) {
            QuotaWait::PeersFirst
        } else {
            QuotaWait::Peers
        };

        // When a pause ends, it does so for the whole queue, which need not wait for this request's round trips.
        let Target { candidate, model, .. } = obstacle.target;
        if matches!(obstacle.rejection, Rejection::Paused(_))
            && candidate.availability(&reserver.request, model.name) == Availability::Available
        {
            *place = None;
        }

        let was_last_resort = obstacle.is_last_resort;
        // A cooldown is tolerated if the candidate was chosen despite it, or is the only one still expected to serve.
        let is_last_resort = |availability| {
            availability == Availability::Cooldown && (was_last_resort || *is_expected && expected.load(Relaxed) == 1)
        };
        let decision = reserver.reserve(&mut obstacle.target, wait, slot, place, is_last_resort).await;
        decision.map_err(|rejection| obstacle.update(rejection, wait)).ok()
    }

    /// Chooses the next step, and joins its queues. If they are full, the request only watches the candidate.
    fn begin_step(&mut self) -> WaitStep {
        let reserver = self.shared.reserver;
        let queue = self.poll_queue();
        // The previous value matters, because only a request that already waits for a lost peer continues to.
        self.awaits_peer =
            matches!(&self.obstacle.rejection, Rejection::Caller(rejection) if rejection.awaits_peer(self.awaits_peer));
        let step = self.situation(queue).next_step();

        // The wait for a slot does not poll, because slots have a queue of their own.
        self.place = match step {
            WaitStep::GiveUp | WaitStep::QueueForSlot(_) => None,
            _ => queue.join(self.place.take(), reserver.stopwatch.arrival()),
        };

        match step {
            // A wait for quota is counted by `Reserver::reserve`, once the request is in the deployment's queue.
            WaitStep::QueueForQuota | WaitStep::Watch | WaitStep::GiveUp => step,
            WaitStep::PollForRefunds(_) | WaitStep::Poll(_) if self.place.is_none() => WaitStep::Watch,
            _ => {
                let Target { candidate, model, .. } = self.obstacle.target;
                // Any other wait counts as the caller's queued usage, which fails if the caller has queued too much.
                let Err(rejection) = reserver.enqueue(candidate, model) else { return step };
                self.obstacle.update(rejection, QuotaWait::None);
                WaitStep::Watch
            }
        }
    }

    /// Collects the facts that decide the next step. `queue` is the queue for the present obstacle.
    fn situation(&self, queue: PollQueue<'_>) -> Situation {
        let Obstacle { target, rejection, is_final, .. } = &*self.obstacle;
        let reserver = self.shared.reserver;
        let deployment = target.candidate.deployment();
        let max = MaxWaits::at(deployment);
        Situation {
            cause: match rejection {
                Rejection::Denied(..) => Cause::Quota,
                Rejection::NoSlot(..) => Cause::Slot,
                // These two come first, because a budget or a caller's limit that only looks spent is worth a wait.
                _ if rejection.awaits_refunds() => Cause::Refunds { is_overloaded: max.is_overloaded(queue) },
                _ if self.awaits_peer => Cause::Peer,
                Rejection::Paused(_) | Rejection::Budget(_) => Cause::Delay,
                Rejection::Caller(_) | Rejection::Unreachable(_) | Rejection::Cooldown => Cause::Closed,
            },
            ends_in: rejection.ends_in(),
            wait_left: reserver.stopwatch.left(max, false).min(LONGEST_WAIT),
            burst_wait_left: reserver.stopwatch.left(max, true).min(LONGEST_WAIT),
            was_queued: reserver.was_queued() || reserver.callers.is_some_and(|callers| callers.was_queued),
            is_final: *is_final,
            can_queue: deployment.handle.can_queue(),
        }
    }

    /// Returns the queue of the requests that have the same obstacle, so that none waits behind another caller's.
    fn poll_queue(&self) -> PollQueue<'a> {
        let Reserver { request, bill, .. } = self.shared.reserver;
        let obstacle = &*self.obstacle;
        let deployment = obstacle.target.candidate.deployment();
        let queues = &deployment.poll_queues;
        match &obstacle.rejection {
            Rejection::Caller(rejection) => rejection.queue(),
            Rejection::Budget(blocked) => {
                // Only a caller's budget is among the bill's payers. Otherwise the budget is the deployment's.
                let payer =
                    bill.iter().flat_map(|bill| bill.payers).find(|payer| Some(&payer.owner) == blocked.owner());
                payer
                    .and_then(BudgetPayer::queue)
                    .unwrap_or(deployment.budget_queue(request.sender))
                    .needing(blocked.need())
            }
            // Each class has its own queue, which the address of its handle identifies.
            Rejection::Denied(class, ..) => queues.of(("quota", std::ptr::from_ref(*class))),
            Rejection::NoSlot(..) => queues.of("slot"),
            // A pause or a cooldown may apply to only one sender, provider account or model.
            _ => queues.of(("upstream", request.sender, request.account, obstacle.target.model.name)),
        }
    }
}

/// Waits until the request should check its obstacle. Without a place in a queue, that never happens.
async fn next_check(place: &mut Option<Place<'_>>) {
    match place {
        Some(place) => place.next_check().await,
        None => pending().await,
    }
}
