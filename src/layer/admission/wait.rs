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

use tokio::time::{Instant, sleep_until, timeout};

use super::candidate::{Availability, Candidate, Granted, Rejection};
use super::choose::STEP_WAIT;
use super::reserve::{QuotaWait, Reserver, Target};
use super::wait_time::MaxWaits;
use crate::Timestamp;
use crate::layer::poll_queue::{Place, PollQueue};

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
        let is_final = wait == QuotaWait::Queue && matches!(rejection, Rejection::Denied(..));
        Self { target, rejection, end, is_final, is_stale: false, is_last_resort: false }
    }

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
    quota_queue: tokio::sync::Semaphore,
}

/// Waits at all candidates, of which there must be at least one. Returns the index of the one that admitted the request,
/// or that was the last to reject it.
pub(super) async fn wait<'a, C: Candidate>(
    reserver: &Reserver<'a>,
    obstacles: &mut [Obstacle<'a, C>],
) -> (usize, Option<Granted<'a, C>>) {
    let shared = Waits { reserver, expected: obstacles.len().into(), quota_queue: tokio::sync::Semaphore::new(1) };
    let mut waits: Vec<_> = obstacles.iter_mut().map(|obstacle| Box::pin(shared.wait_at(obstacle))).collect();
    poll_fn(|cx| {
        let mut polled = waits.iter_mut().enumerate().map(|(index, wait)| wait.as_mut().poll(cx).map(|it| (index, it)));
        polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}

impl<'a> Waits<'_, 'a> {
    /// Waits until this candidate admits the request, or no candidate is expected to.
    async fn wait_at<C: Candidate>(&self, obstacle: &mut Obstacle<'a, C>) -> Option<Granted<'a, C>> {
        let (reserver, candidate) = (self.reserver, obstacle.target.candidate);
        let (mut is_expected, mut place, mut slot_queue_opens) = (true, None, None);
        loop {
            let (mut slot, mut quota_queue) = (None, None);
            if obstacle.is_stale {
                obstacle.is_final = false;
            } else {
                let left = self.prepare(obstacle, &mut place);
                self.expected.fetch_add(left.is_some().into(), Relaxed);
                self.expected.fetch_sub(std::mem::replace(&mut is_expected, left.is_some()).into(), Relaxed);
                if self.expected.load(Relaxed) == 0 {
                    return None;
                }
                match (&obstacle.rejection, left) {
                    (Rejection::Denied(..), Some(_)) => tokio::select! {
                        biased;
                        permit = self.quota_queue.acquire() => quota_queue = permit.ok(),
                        () = next_check(&mut place) => {}
                    },
                    (Rejection::NoSlot(slots, _), Some(left)) => {
                        // Without this interval, the requests in the queues for slots and for quota could pass the
                        // last slot and the last quota around for ever, with no request having both.
                        let deadline = Instant::now() + left;
                        if let Some(opens) = slot_queue_opens.filter(|opens| *opens > Instant::now()) {
                            sleep_until(deadline.min(opens)).await;
                        }
                        slot_queue_opens = Some(Instant::now() + STEP_WAIT);
                        match slots.acquire().wait(deadline - Instant::now()).tentative().await {
                            Ok(free) => slot = Some(free),
                            Err(denied) => {
                                // The client gets this rejection, because it names what the request has waited for.
                                obstacle.rejection = Rejection::NoSlot(slots.clone(), denied);
                                (obstacle.end, obstacle.is_final) = (Timestamp::ZERO, true);
                                continue;
                            }
                        }
                    }
                    (rejection, Some(left)) => {
                        let is_for_refunds = rejection.awaits_refunds();
                        _ = timeout(left, next_check(&mut place)).await;
                        if is_for_refunds {
                            reserver.stopwatch.count_as_burst();
                        }
                    }
                    (_, None) => next_check(&mut place).await,
                }
            }
            let may_queue = is_expected && !obstacle.is_final;
            let quota_queue = quota_queue.or_else(|| self.quota_queue.try_acquire().ok().filter(|_| may_queue));
            let wait = match obstacle.rejection {
                _ if quota_queue.is_some() => QuotaWait::Queue,
                Rejection::Denied(..) => QuotaWait::PeersFirst,
                _ => QuotaWait::Peers,
            };
            // When a pause ends, it does so for the whole queue, which need not wait for this request's round trips.
            if matches!(obstacle.rejection, Rejection::Paused(_))
                && candidate.availability(&reserver.request, obstacle.target.model.name) == Availability::Available
            {
                place = None;
            }
            let was_last_resort = obstacle.is_last_resort;
            let is_last_resort = |availability| {
                availability == Availability::Cooldown
                    && (was_last_resort || is_expected && self.expected.load(Relaxed) == 1)
            };
            match reserver.reserve(&mut obstacle.target, wait, (slot, &mut place), is_last_resort).await {
                Ok(granted) => return Some(granted),
                Err(rejection) => obstacle.update(rejection, wait),
            }
        }
    }

    /// Takes the `place` from which the request checks its obstacle. Returns how long it may wait, if the candidate is
    /// expected to serve it in that time.
    fn prepare<C: Candidate>(&self, obstacle: &mut Obstacle<'a, C>, place: &mut Option<Place<'a>>) -> Option<Duration> {
        let (reserver, previous) = (self.reserver, place.take());
        let Target { candidate, model, .. } = obstacle.target;
        let can_queue = candidate.deployment().handle.can_queue();
        if obstacle.rejection.ends_in() == Duration::MAX || !can_queue {
            return None;
        }
        let queue = self.poll_queue(obstacle);
        let left = self.time_left(obstacle, queue).filter(|_| !obstacle.is_final);
        if !matches!((&obstacle.rejection, left), (Rejection::NoSlot(..), Some(_))) {
            *place = queue.join(previous, reserver.stopwatch.waited());
        }
        match obstacle.rejection {
            // The deployment's queue makes its own forecast.
            Rejection::Denied(..) => return left,
            Rejection::NoSlot(..) => left?,
            _ => left.filter(|_| place.is_some())?,
        };
        let Err(rejection) = reserver.enqueue(candidate, model) else { return left };
        obstacle.update(rejection, QuotaWait::None);
        None
    }

    /// Returns how long the request may wait for an obstacle, if that is expected to end in time.
    fn time_left<C: Candidate>(&self, obstacle: &Obstacle<'a, C>, queue: PollQueue<'_>) -> Option<Duration> {
        let (deployment, rejection) = (obstacle.target.candidate.deployment(), &obstacle.rejection);
        let (max, was_queued) = (MaxWaits::at(deployment), self.reserver.was_queued());
        let is_for_refunds = rejection.awaits_refunds();
        let left = self.reserver.stopwatch.left(max, is_for_refunds).min(LONGEST_WAIT);
        let ends_in_time = match rejection {
            Rejection::Denied(..) => true,
            Rejection::NoSlot(..) => !left.is_zero(),
            _ if !was_queued && !deployment.waits_for_refunds => false,
            _ if is_for_refunds => !left.is_zero() && (was_queued || !max.is_overloaded(queue)),
            Rejection::Paused(_) | Rejection::Budget(_) => rejection.ends_in() < left,
            // A spent limit or a failing upstream rejects a new request at once, but does not empty a queue.
            _ => was_queued && rejection.ends_in() < left,
        };
        ends_in_time.then_some(left)
    }

    /// Returns the queue of the requests that have the same obstacle, so that none waits behind another caller's.
    fn poll_queue<C: Candidate>(&self, obstacle: &Obstacle<'a, C>) -> PollQueue<'a> {
        let (Reserver { request, bill, .. }, queues) =
            (self.reserver, &obstacle.target.candidate.deployment().poll_queues);
        match &obstacle.rejection {
            Rejection::Caller(rejection) => rejection.payer.estimates.poll_queues.of(rejection.payer.caller.id()),
            Rejection::Budget(blocked) => {
                let payer = bill.iter().flat_map(|bill| bill.payers).find(|it| Some(&it.owner) == blocked.owner());
                queues.of(("budget", payer.map(|payer| payer.account.0.id()).ok_or(request.sender)))
            }
            Rejection::Denied(class, ..) => queues.of(("quota", std::ptr::from_ref(*class))),
            Rejection::NoSlot(..) => queues.of("slot"),
            _ => queues.of(("upstream", request.sender, request.account, obstacle.target.model.name)),
        }
    }
}

async fn next_check(place: &mut Option<Place<'_>>) {
    match place {
        Some(place) => place.next_check().await,
        None => pending().await,
    }
}
