//! Selection of the deployment that admits a request (docs/decisions/0055).
//!
//! A request first tries the deployments in order, then waits at the full ones, and is finally rejected. A rejection is
//! counted once, and names the deployment that will have capacity first.

mod long_wait;
mod response;
mod retry;
mod slots;

use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use http::HeaderMap;
use tokio::time::Instant;

use super::choose::{MAX_HOLD, Step, Steps};
use super::deployment::Deployment;
use super::metrics::Metrics;
use crate::layer::dialect::Bulk;
use crate::layer::dialect::Call;
use crate::layer::estimate::meter::sizing::Sizing;
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::price::blocked::Blocked;
use crate::layer::price::spend::{BudgetPayer, Spend};
use crate::{Acquire, Claim, Denied, Handle, Permit, Slot, SlotDenied, Slots, Timestamp};

/// Rejections that end within this time of one another keep their order, because the clock can tick between them.
const TIE: Duration = Duration::from_millis(20);

/// The parts of a request that admission needs.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    pub call: &'a Call,
    pub prompts: &'a Prompts,
    /// The caller's class, if it has one.
    pub class: Option<&'a str>,
    /// The caller's identity within its class.
    pub caller: Option<&'a [u8]>,
    /// The identity to which candidates attribute this request's upstream failures, if they track health per sender.
    pub sender: u64,
    /// The provider account whose credential the request brings, for candidates that pass it on.
    pub account: u64,
    /// The request's headers, if its sender is a gateway that may name a class in them.
    pub gateway_headers: Option<&'a HeaderMap>,
}

/// The parts of a request that budgets need.
#[derive(Clone, Copy, Debug)]
pub struct Bill<'a> {
    /// The accounts of the caller's budgets.
    pub payers: &'a [BudgetPayer],
    /// The model name that selected the candidates: the requested one, or a fallback.
    pub model: &'a str,
    /// The endpoint, relative to the API's base URL.
    pub path: &'a str,
    /// The long values of the request's body.
    pub bulk: &'a Bulk,
}

/// Whether an upstream should get requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Availability {
    Available,
    /// The upstream has been returning errors. It is used only as a last resort.
    Cooldown,
    /// The upstream asked for a pause. Holds the remaining time.
    Paused(Duration),
    /// It cannot be reached, and is tried again after this time.
    Unreachable(Duration),
}

/// A deployment that may serve a request. The default methods suit implementations that do not track upstream health.
pub trait Candidate {
    fn deployment(&self) -> &Deployment;

    /// Returns whether the upstream has the API of a dialect's path.
    fn serves(&self, _path: &str) -> bool {
        true
    }

    /// Returns the request's class at this deployment.
    fn class<'r>(&self, request: &Request<'r>) -> Option<&'r str> {
        request.class
    }

    /// Returns the accounts of the deployment's own budgets.
    fn budgets(&self) -> &[BudgetPayer] {
        &[]
    }

    /// Prices a request. Returns `None` if no budget is charged for it.
    ///
    /// # Errors
    /// If a budget applies and the request has no price.
    fn quote(&self, _request: &Request<'_>, _bill: Bill<'_>) -> Result<Option<Box<Spend>>, Box<Blocked>> {
        Ok(None)
    }

    /// Returns the upstream's availability. Called before reserving.
    fn availability(&self, _request: &Request<'_>) -> Availability {
        Availability::Available
    }

    /// Checks availability again after reserving, and may claim a circuit breaker's single probe. `has_waited` is true
    /// if the request has been queued, so that the result of [`Candidate::availability`] may be stale.
    fn enter(&self, _request: &Request<'_>, _has_waited: bool) -> Availability {
        Availability::Available
    }
}

/// A reservation, and the deployment that it is for.
#[derive(Debug)]
#[non_exhaustive]
pub struct Granted<'a, C> {
    pub candidate: &'a C,
    /// The handle of the request's class.
    pub handle: &'a Handle,
    pub permit: Permit<'static>,
    /// The reservations in budgets, if any applies.
    pub spend: Option<Box<Spend>>,
    /// The deployment's slot, if it limits requests in flight. Keep it until the upstream request has ended.
    pub slot: Option<Slot>,
}

/// Why a deployment does not admit a request.
#[derive(Debug)]
#[non_exhaustive]
pub enum Rejection<'a> {
    /// The deployment's limits have no capacity for this claim in this handle's class.
    Denied(&'a Handle, Claim, Denied),
    /// See [`Availability::Paused`].
    Paused(Duration),
    /// See [`Availability::Unreachable`].
    Unreachable(Duration),
    /// A budget of the deployment or the caller does not admit the request.
    Budget(Box<Blocked>),
    /// The deployment has its maximum number of requests in flight.
    NoSlot(Slots, SlotDenied),
}

impl Rejection<'_> {
    fn ends_in(&self) -> Duration {
        match self {
            Self::Denied(_, _, denied) => denied.retry_after().unwrap_or(Duration::MAX),
            Self::Paused(left) | Self::Unreachable(left) => *left,
            Self::Budget(blocked) => blocked.retry_after().unwrap_or(Duration::MAX),
            Self::NoSlot(_, denied) => denied.retry_after(),
        }
    }

    /// Returns whether a budget is spent, or needs a price that is missing.
    fn is_out_of_budget(&self) -> bool {
        matches!(self, Self::Budget(blocked) if blocked.retry_after().is_none())
    }
}

/// How long a reservation may wait.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitPolicy {
    None,
    /// A few milliseconds, for quota from peers.
    Peers,
    /// Up to `wait` or `burst_wait`, also for refunds and the next window.
    Full,
}

/// The selection for one request. It can continue after an upstream has failed.
///
/// `L` yields the levels in order of preference, and `I` the candidates of one level.
#[derive(Debug)]
pub struct Selector<'a, C, L, I: Iterator<Item = &'a C>> {
    request: Request<'a>,
    bill: Option<Bill<'a>>,
    metrics: &'a dyn Metrics,
    steps: Steps<L, I>,
    /// The first candidate in cooldown.
    last_resort: Option<&'a C>,
    /// The latest rejection by each candidate and the time at which it expires, earliest first.
    rejections: Vec<(&'a C, Rejection<'a>, Timestamp)>,
    waited: Duration,
    is_sole_option: bool,
}

impl<'a, C, L, I> Selector<'a, C, L, I>
where
    C: Candidate,
    L: Iterator<Item: IntoIterator<IntoIter = I>>,
    I: ExactSizeIterator<Item = &'a C>,
{
    /// Creates a selector. Decision and wait times are recorded in `metrics`.
    pub fn new(levels: L, request: Request<'a>, metrics: Option<&'a dyn Metrics>) -> Self {
        let metrics = metrics.unwrap_or(&());
        let (steps, rejections, waited) = (Steps::new(levels), Vec::new(), Duration::ZERO);
        Self { request, bill: None, metrics, steps, last_resort: None, rejections, waited, is_sole_option: false }
    }

    /// Declares that there is one candidate and no fallback, so that [`Selector::next`] does all the waiting.
    pub fn sole_option(self, is_sole_option: bool) -> Self {
        Self { is_sole_option, ..self }
    }

    /// Makes each reservation include the budgets of the candidate and the caller.
    pub fn with_budgets(self, bill: Bill<'a>) -> Self {
        Self { bill: Some(bill), ..self }
    }

    /// Returns whether the rejection that expires first is that of a spent budget or a missing price, or `None` if
    /// there was no rejection.
    pub fn is_out_of_budget(&self) -> Option<bool> {
        self.rejections.first().map(|(_, rejection, _)| rejection.is_out_of_budget())
    }

    /// Returns how long the request has waited so far.
    pub fn waited(&self) -> Duration {
        self.waited
    }

    /// Reserves at the next candidate that has capacity. Returns `None` if no remaining candidate does.
    pub async fn next(&mut self) -> Option<Granted<'a, C>> {
        while let Some(step) = self.steps.next() {
            let (candidate, wait_policy) = match step {
                Step::Probe(candidate) => (candidate, WaitPolicy::None),
                Step::Wait(candidate) if self.is_sole_option => (candidate, WaitPolicy::Full),
                Step::Wait(candidate) => (candidate, WaitPolicy::Peers),
            };
            if self.bill.is_some_and(|bill| !candidate.serves(bill.path))
                || !self.check_availability(candidate, candidate.availability(&self.request))
            {
                continue;
            }
            let reserved = if self.needs_slot(candidate) {
                // Boxed, so that this future does not enlarge the future of requests without slots.
                Box::pin(self.reserve_with_slot(candidate, wait_policy)).await
            } else {
                self.reserve(candidate, wait_policy).await
            };
            match reserved {
                Ok(granted) if self.enter(candidate) => return Some(granted),
                // Dropping the permit refunds it.
                Ok(_) => {}
                Err(Rejection::Denied(_, _, denied)) if !self.steps.record_rejection(step, &denied) => {}
                Err(rejection) => self.reject(candidate, rejection),
            }
        }
        // Use an upstream in cooldown only if no healthy one will have capacity later.
        let frees_up =
            |soonest: &Rejection<'_>| !matches!(soonest, Rejection::Unreachable(_)) && !soonest.is_out_of_budget();
        if let Some(candidate) = self.last_resort.take()
            && !self.rejections.first().is_some_and(|(_, soonest, _)| frees_up(soonest))
            && let Some(granted) = self.again(candidate).await
        {
            return Some(granted);
        }
        if self.is_sole_option && self.involves_slots() {
            return Box::pin(self.wait_with_slots()).await;
        }
        None
    }

    /// Waits at the full candidates after [`Selector::next`] has returned `None`, starting with the one that frees up
    /// first. Further candidates are tried while their `burst_wait` allows, so that a burst fills all of them.
    /// Candidates without a free slot are waited for first, all at once.
    pub async fn wait(&mut self) -> Option<Granted<'a, C>> {
        if self.is_sole_option {
            None
        } else if self.involves_slots() {
            Box::pin(self.wait_with_slots()).await
        } else {
            self.wait_for_quota().await
        }
    }

    async fn wait_for_quota(&mut self) -> Option<Granted<'a, C>> {
        let soonest = self.rejections.iter().find(|(_, rejection, _)| !matches!(rejection, Rejection::NoSlot(..)));
        let is_full = |candidate: &C, rejection: &Rejection<'_>| match rejection {
            Rejection::Denied(_, _, denied) => !matches!(denied, Denied::TooLarge { .. }),
            Rejection::Budget(_) => waits_long(candidate) && !rejection.is_out_of_budget(),
            _ => false,
        };
        soonest.filter(|(candidate, rejection, _)| is_full(candidate, rejection))?;
        let full = self.rejections.iter().filter(|(candidate, rejection, _)| is_full(candidate, rejection));
        let full: Vec<&'a C> = full.map(|(candidate, ..)| *candidate).collect();
        for (turn, candidate) in full.into_iter().enumerate() {
            let deployment = candidate.deployment();
            if turn > 0 && self.waited.saturating_add(deployment.handle.policy().wait) >= deployment.burst_wait {
                continue;
            }
            if let Some(granted) = self.reserve_or_reject(candidate, WaitPolicy::Full).await
                && self.enter(candidate)
            {
                return Some(granted);
            }
        }
        // If every candidate that had capacity is in cooldown, use one of them.
        let candidate = self.last_resort.take().filter(|_| self.rejections.is_empty())?;
        self.again(candidate).await
    }

    /// Reserves at one candidate regardless of its health, waiting only for quota from peers.
    pub async fn again(&mut self, candidate: &'a C) -> Option<Granted<'a, C>> {
        self.reserve_or_reject(candidate, WaitPolicy::Peers).await
    }

    /// Reserves at a candidate that [`Selector::again`] found full, waiting as long as its settings allow. If it has no
    /// slots, its health is ignored.
    pub async fn wait_at(&mut self, candidate: &'a C) -> Option<Granted<'a, C>> {
        if self.needs_slot(candidate) {
            return Box::pin(self.wait_with_slots()).await;
        }
        self.reserve_or_reject(candidate, WaitPolicy::Full).await
    }

    /// Returns the rejection that expires first, or `None` if there was none. A rejection by a limit is counted in the
    /// metrics.
    pub fn rejection(&mut self) -> Option<(&'a C, Rejection<'a>)> {
        let (candidate, mut rejection, _) = self.rejections.drain(..).next()?;
        match &mut rejection {
            Rejection::Denied(handle, _, denied) => {
                handle.count_refusal(denied);
                retry::correct(denied, candidate.deployment(), handle, &self.request);
            }
            Rejection::NoSlot(slots, _) => slots.count_rejection(),
            _ => {}
        }
        Some((candidate, rejection))
    }

    async fn reserve_or_reject(&mut self, candidate: &'a C, wait_policy: WaitPolicy) -> Option<Granted<'a, C>> {
        let reserved = match wait_policy {
            _ if !self.needs_slot(candidate) => self.reserve(candidate, wait_policy).await,
            WaitPolicy::Full => Box::pin(self.reserve_before_slot(candidate)).await,
            _ => Box::pin(self.reserve_with_slot(candidate, wait_policy)).await,
        };
        reserved.map_err(|rejection| self.reject(candidate, rejection)).ok()
    }

    /// Reserves in the candidate's budgets and limits, without a slot.
    async fn reserve(&mut self, candidate: &'a C, wait_policy: WaitPolicy) -> Result<Granted<'a, C>, Rejection<'a>> {
        // Budgets come first, so that a request never queues at a deployment that it cannot pay for.
        let spend = self.reserve_dollars(candidate).await;
        if wait_policy == WaitPolicy::Full && !matches!(spend, Ok(None)) && waits_long(candidate) {
            return Box::pin(self.reserve_at_turn(candidate, spend)).await;
        }
        let spend = spend?;
        Ok(Granted { spend, ..self.reserve_quota(candidate, wait_policy, || ()).await? })
    }

    async fn reserve_dollars(&mut self, candidate: &'a C) -> Result<Option<Box<Spend>>, Rejection<'a>> {
        let Some(bill) = self.bill else { return Ok(None) };
        let Some(quote) = candidate.quote(&self.request, bill).map_err(Rejection::Budget)? else { return Ok(None) };
        // Boxed, so that this future does not enlarge the future of requests without budgets.
        Box::pin(quote.reserve([bill.payers, candidate.budgets()])).await.map(Some).map_err(Rejection::Budget)
    }

    /// Reserves in the candidate's limits. It calls `on_queued` if the request has to wait.
    async fn reserve_quota(
        &mut self,
        candidate: &'a C,
        wait_policy: WaitPolicy,
        on_queued: impl FnOnce(),
    ) -> Result<Granted<'a, C>, Rejection<'a>> {
        let (deployment, Request { call, prompts, caller, .. }) = (candidate.deployment(), self.request);
        let (sizing, estimate) =
            (Sizing::new(&deployment.meter, call, prompts), deployment.meter.estimate(call, prompts));
        let handle = deployment.handle_for(candidate.class(&self.request), caller, estimate);
        let (claim, outlook) = (sizing.claim(estimate), || sizing.outlook());
        let begun = std::time::Instant::now();
        let preferred = sizing.preferred_claim(estimate).and_then(|claim| handle.probe(claim).ok());
        let decision = if preferred.is_some() || wait_policy == WaitPolicy::None {
            let decision = preferred.map_or_else(|| handle.probe(claim), Ok);
            self.metrics.decided(begun.elapsed());
            decision.map(Permit::into_owned)
        } else {
            let acquire = match wait_policy {
                WaitPolicy::Full if !deployment.waits_for_refunds => handle.acquire(claim).uncounted(),
                WaitPolicy::Full => {
                    let waited = if waits_long(candidate) { self.waited } else { Duration::ZERO };
                    handle
                        .acquire(claim)
                        .after(waited)
                        .wait_in_burst(deployment.burst_wait.saturating_sub(self.waited), &outlook)
                }
                _ => handle.acquire(claim).tentative(),
            };
            self.timed(acquire, on_queued).await
        };
        let mut permit = decision.map_err(|denied| Rejection::Denied(handle, claim, denied))?;
        sizing.admitted(&mut permit);
        self.clear_rejection(candidate);
        Ok(Granted { candidate, handle, permit, spend: None, slot: None })
    }

    /// Awaits a reservation. Records its decision time if it completes immediately, and its queueing time otherwise.
    async fn timed(&mut self, acquire: Acquire<'_>, on_queued: impl FnOnce()) -> Result<Permit<'static>, Denied> {
        let mut acquire = pin!(acquire);
        let begun = std::time::Instant::now();
        if let Poll::Ready(decision) = std::future::poll_fn(|cx| Poll::Ready(acquire.as_mut().poll(cx))).await {
            self.metrics.decided(begun.elapsed());
            return decision.map(Permit::into_owned);
        }
        on_queued();
        let queued_at = Instant::now();
        let decision = acquire.await;
        let waited = queued_at.elapsed();
        self.metrics.waited(waited);
        self.waited += waited;
        decision.map(Permit::into_owned)
    }

    fn enter(&mut self, candidate: &'a C) -> bool {
        self.check_availability(candidate, candidate.enter(&self.request, !self.waited.is_zero()))
    }

    /// Returns whether a candidate is available, and records the reason if it is not.
    fn check_availability(&mut self, candidate: &'a C, availability: Availability) -> bool {
        match availability {
            Availability::Available => return true,
            Availability::Cooldown => _ = self.last_resort.get_or_insert(candidate),
            Availability::Paused(left) => self.reject(candidate, Rejection::Paused(left)),
            Availability::Unreachable(left) => self.reject(candidate, Rejection::Unreachable(left)),
        }
        false
    }

    fn reject(&mut self, candidate: &'a C, rejection: Rejection<'a>) {
        self.clear_rejection(candidate);
        let end = candidate.deployment().handle.now().plus(rejection.ends_in());
        let later = self.rejections.iter().position(|(.., other)| *other > end.plus(TIE));
        self.rejections.insert(later.unwrap_or(self.rejections.len()), (candidate, rejection, end));
    }

    fn clear_rejection(&mut self, candidate: &C) {
        self.rejections.retain(|(other, ..)| !std::ptr::eq(*other, candidate));
    }
}

/// Returns whether a candidate's requests may wait for longer than they may hold anything.
fn waits_long(candidate: &impl Candidate) -> bool {
    let deployment = candidate.deployment();
    deployment.waits_for_refunds && deployment.handle.policy().wait > MAX_HOLD
}

#[cfg(all(test, feature = "pod"))]
mod tests;
