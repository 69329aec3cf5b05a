//! One try to take all that a request needs at one deployment: its caller's quota, dollars, a slot and the deployment's
//! quota.
//!
//! Invariant: a request gets all of them or none, and holds none while it waits for longer than a transfer from peers.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use super::callers::{CallerAdmission, CallerHold};
use super::candidate::{Availability, Bill, Candidate, Granted, Rejection, Request};
use super::metrics::Metrics;
use super::wait_time::{MaxWaits, Stopwatch};
use crate::layer::estimate::meter::sizing::Sizing;
use crate::layer::poll_queue::Place;
use crate::layer::price::blocked::Owner;
use crate::layer::price::spend::{BudgetPayer, Spend};
use crate::protocols::deployments::queue::WaitLength;
use crate::{Handle, Mode, Permit, Slot, Usd};

/// The requested model, or one of its fallbacks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Model<'a> {
    pub name: &'a str,
    /// The order of preference, which is 0 for the requested model.
    pub rank: usize,
}

/// A candidate, as a deployment of one model.
#[derive(Debug)]
pub(super) struct Target<'a, C> {
    pub(super) candidate: &'a C,
    pub(super) model: Model<'a>,
    /// The handle of the request's class. It is chosen once, because each choice counts towards being a heavy hitter.
    pub(super) handle: Option<&'a Handle>,
}

/// How a try gets the deployment's quota.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum QuotaWait {
    /// Only from this pod.
    None,
    /// Also from peers, which takes a few milliseconds.
    Peers,
    /// Like `Peers`, but before anything else is taken, because the deployment is probably still full.
    PeersFirst,
    /// In the deployment's queue, up to `wait` or `burst_wait`.
    Queue,
}

/// All that a request needs besides the deployment's quota.
struct Extras<'a> {
    callers: Option<CallerHold<'a>>,
    spend: Option<Box<Spend>>,
    slot: Option<Slot>,
}

/// The state of one request that all its tries share.
#[derive(Debug)]
pub(super) struct Reserver<'a> {
    pub(super) request: Request<'a>,
    pub(super) bill: Option<Bill<'a>>,
    pub(super) callers: Option<&'a CallerAdmission<'a>>,
    pub(super) metrics: &'a dyn Metrics,
    pub(super) stopwatch: Stopwatch,
    pub(super) was_queued: AtomicBool,
    /// Whether an observed rate limit of the caller would have rejected the request.
    pub(super) is_waived: bool,
}

// Futures are boxed where they would otherwise enlarge the future of requests without such limits.
impl<'a> Reserver<'a> {
    /// Takes everything. The upstream must be available, or in a state that `tolerates` accepts. The request may bring
    /// a `slot` that it has waited for, and a `place` in another queue, which it gives up if it queues for quota.
    pub(super) async fn reserve<C: Candidate>(
        &self,
        target: &mut Target<'a, C>,
        wait: QuotaWait,
        slot: Option<Slot>,
        place: &mut Option<Place<'a>>,
        tolerates: impl Fn(Availability) -> bool,
    ) -> Result<Granted<'a, C>, Rejection<'a>> {
        let Target { candidate, model, .. } = *target;
        check(candidate.availability(&self.request, model.name), &tolerates)?;

        let mut extras = match wait {
            QuotaWait::PeersFirst => None,
            _ => Some(self.reserve_extras(candidate, model, slot).await?),
        };
        // A request that queues for quota holds nothing else, and takes the rest again once it has the quota.
        let release = || {
            extras = None;
            *place = None;
            self.enqueue(candidate, model)
        };
        let (handle, permit) = self.reserve_quota(target, wait, release).await?;
        let Extras { callers, spend, slot } = match extras {
            Some(extras) => extras,
            // The upstream may have begun to fail, or asked for a pause, while the request waited for quota.
            None => {
                check(candidate.availability(&self.request, model.name), &tolerates)?;
                self.reserve_extras(candidate, model, None).await?
            }
        };

        // This comes after all reservations, because it may claim a circuit breaker's single probe.
        check(candidate.enter(&self.request, model.name, !self.stopwatch.waited().is_zero()), &tolerates)?;
        // Only a limit in `observe` mode grants a slot beyond its maximum.
        if slot.as_ref().is_some_and(Slot::is_over_limit) {
            self.metrics.would_refuse(&Owner::Deployment(limit_id(candidate).into()), None);
        }
        if let Some(callers) = callers {
            callers.keep(&permit);
        }
        Ok(Granted { candidate, handle, permit, spend, slot })
    }

    /// Starts a wait at a candidate.
    ///
    /// # Errors
    /// If the caller has already queued all that its limits allow.
    pub(super) fn enqueue(&self, candidate: &impl Candidate, model: Model<'a>) -> Result<(), Rejection<'a>> {
        if let Some(callers) = self.callers {
            // While it is queued, the request counts against its caller's limits and budgets with its expected usage.
            let output = candidate.deployment().meter.mean_output();
            let quote = || self.quote(candidate, model).ok().flatten();
            let cost = || quote().map_or(Usd::default(), |spend| spend.quote.while_queued(output));
            // A request with a deadline has already queued for its caller's slots.
            let is_new = !self.was_queued() && callers.deadline.is_none();
            callers.enqueue(output, cost, self.stopwatch.waited(), is_new)?;
        }
        self.was_queued.store(true, Ordering::Relaxed);
        self.stopwatch.start();
        Ok(())
    }

    pub(super) fn was_queued(&self) -> bool {
        self.was_queued.load(Ordering::Relaxed)
    }

    /// Prices the request at a candidate. Returns `None` if no budget is charged for it.
    fn quote(&self, candidate: &impl Candidate, model: Model<'a>) -> Result<Option<Box<Spend>>, Rejection<'a>> {
        let Some(bill) = self.bill else { return Ok(None) };
        candidate.quote(&self.request, Bill { model: model.name, ..bill }).map_err(Rejection::Budget)
    }

    /// Takes the caller's quota, the dollars and a slot, unless the request brings a `slot`.
    ///
    /// The caller's limits and the budgets come first, so that a request never queues for what it cannot pay.
    async fn reserve_extras(
        &self,
        candidate: &'a impl Candidate,
        model: Model<'a>,
        slot: Option<Slot>,
    ) -> Result<Extras<'a>, Rejection<'a>> {
        let mut extras = Extras { callers: None, spend: None, slot };
        let arrived = self.stopwatch.arrival_if_waited();
        if let Some(callers) = self.callers {
            extras.callers = callers.hold(arrived).await.map_err(Rejection::Caller)?;
        }

        if let Some((quote, bill)) = self.quote(candidate, model)?.zip(self.bill.as_ref()) {
            // Older requests that wait for a budget come first. A caller's budget has its own queue of them.
            let of_deployment = candidate.deployment().budget_queue(self.request.sender);
            let ahead = |payer: &BudgetPayer| payer.queue().unwrap_or(of_deployment).ahead_of(arrived);
            let reserved = Box::pin(quote.reserve([bill.payers, candidate.budgets()], ahead)).await;
            extras.spend = Some(reserved.map_err(Rejection::Budget)?);
        }

        // A request that only counts tokens takes no slot.
        if extras.slot.is_none()
            && !self.request.prompts.are_only_counted()
            && let Some(slots) = candidate.deployment().handle.slots()
        {
            // This waits only for peers. The wait in the queue for slots is in `wait.rs`, where nothing else is held.
            let mut acquire = slots.acquire().wait(Duration::ZERO).tentative();
            let decision = match poll_once(&mut acquire).await {
                Poll::Ready(decision) => decision,
                Poll::Pending => {
                    self.stopwatch.start();
                    acquire.await
                }
            };
            extras.slot = Some(decision.map_err(|denied| Rejection::NoSlot(slots, denied))?);
        }

        Ok(extras)
    }

    /// Reserves in the deployment's limits. It calls `on_queued` before any wait that is not brief.
    async fn reserve_quota<C: Candidate>(
        &self,
        target: &mut Target<'a, C>,
        wait: QuotaWait,
        on_queued: impl FnOnce() -> Result<(), Rejection<'a>>,
    ) -> Result<(&'a Handle, Permit<'static>), Rejection<'a>> {
        let deployment = target.candidate.deployment();
        let Request { call, prompts, caller, .. } = self.request;
        let estimate = deployment.meter.estimate(call, prompts);
        let choose_handle = || deployment.handle_for(target.candidate.class(&self.request), caller, estimate);
        let handle = *target.handle.get_or_insert_with(choose_handle);

        // The claim is the estimate, plus any surcharge by which slow start allows for unexpectedly long responses.
        let sizing = Sizing::new(&deployment.meter, call, prompts, handle.class_index());
        let claim = sizing.claim(estimate);
        let outlook = || sizing.outlook();

        // A request that its caller's limits would have rejected would never have reached the deployment.
        let is_observed = handle.policy().mode == Mode::Observe;
        if is_observed && self.is_waived {
            return Ok((handle, handle.waived_permit(claim, handle.now(), None).into_owned()));
        }
        // An observed limit decides on the first try, so that must include the quota of peers.
        let wait = if is_observed && wait == QuotaWait::None { QuotaWait::Peers } else { wait };

        let begun = Instant::now();
        // The larger claim is optional, so it is taken only if this pod has that much now.
        let preferred = sizing.preferred_claim(estimate).and_then(|claim| handle.probe(claim).ok());
        let decision = if preferred.is_some() || wait == QuotaWait::None {
            let decision = preferred.map_or_else(|| handle.probe(claim), Ok);
            self.metrics.decided(begun.elapsed());
            decision
        } else {
            // Neither counts a rejection, which `Selector::rejection` does once for the whole request.
            // `tentative` waits only briefly, for quota from peers.
            let mut acquire = match (wait, handle.acquire(claim)) {
                (QuotaWait::Queue, acquire) => {
                    let max = MaxWaits::at(deployment);
                    let wait = self.stopwatch.ordinary_wait(max);
                    let burst_wait = self.stopwatch.extended(deployment.burst_wait, max);
                    acquire.after(self.stopwatch.waited(), wait).wait_in_burst(burst_wait, &outlook)
                }
                (_, acquire) => acquire.tentative(),
            };
            // The first poll shows whether the request has to wait, and for how long.
            if let Poll::Ready(decision) = poll_once(&mut acquire).await {
                self.metrics.decided(begun.elapsed());
                decision
            } else {
                let length = acquire.wait_length();
                if length != Some(WaitLength::Brief) {
                    on_queued()?;
                }
                self.stopwatch.start();
                let decision = (&mut acquire).await;
                // The time spent waiting for a burst's refunds must not use up the `wait` for a later obstacle.
                if length == Some(WaitLength::Burst) && decision.is_ok() {
                    self.stopwatch.count_as_burst();
                }
                decision
            }
        };

        let mut permit = decision.map_err(|denied| Rejection::Denied(handle, claim, denied))?.into_owned();
        sizing.admitted(&mut permit);
        Ok((handle, permit))
    }
}

/// Turns an availability into a rejection, unless the upstream is available or `tolerates` accepts its state.
fn check<'a>(availability: Availability, tolerates: impl Fn(Availability) -> bool) -> Result<(), Rejection<'a>> {
    match availability {
        Availability::Available => Ok(()),
        _ if tolerates(availability) => Ok(()),
        Availability::Cooldown => Err(Rejection::Cooldown),
        Availability::Paused(left) => Err(Rejection::Paused(left)),
        Availability::Unreachable(left) => Err(Rejection::Unreachable(left)),
    }
}

fn poll_once<F: Future + Unpin>(future: &mut F) -> impl Future<Output = Poll<F::Output>> {
    poll_fn(|cx| Poll::Ready(Pin::new(&mut *future).poll(cx)))
}

/// Returns the id of a candidate's limits, which several deployments may share. The default is its own id.
pub(super) fn limit_id(candidate: &impl Candidate) -> &str {
    let handle = &candidate.deployment().handle;
    handle.policy().limit_id.as_deref().unwrap_or(handle.deployment())
}
