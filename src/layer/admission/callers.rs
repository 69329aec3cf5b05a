//! A request's hold on its caller's limits, from admission through all its attempts.
//!
//! Invariant: a queued request keeps its caller's slots, and holds none of its quota.

use std::mem::take;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use super::candidate::Rejection;
use super::deployment::Deployment;
use super::metrics::Metrics;
use super::slot_wait::SlotWait;
use super::wait_step::{Cause, Situation, WaitStep};
use super::wait_time::{MaxWaits, Stopwatch};
use crate::layer::dialect::Call;
use crate::layer::estimate::demand::{Capacity, Demand};
use crate::layer::estimate::prompt_bound::Prompts;
use crate::layer::observer::Observer;
use crate::layer::price::blocked::{Blocked, Owner};
use crate::layer::price::spend::BudgetPayer;
use crate::layer::queued_usage::QueuedAmounts;
use crate::layer::refusal::{self, Family, Refusal};
use crate::layer::response::caller_charge::{observe, try_reserve};
use crate::layer::response::caller_rejection::CallerRejection;
use crate::layer::response::caller_reservation::CallerReservation;
use crate::layer::response::charge::Charge;
use crate::layer::response::observation::Ending;
use crate::layer::response::payer::{CallerLabels, Payer};
use crate::layer::response::settle::Settle;
use crate::poison::IgnorePoison;
use crate::{BudgetDenied, Caller, Claim, Permit, Slot, Slots, Standing, Unit, Usd};

/// Maximum number of times that a request reserves again because its window ended before it was sent. Once is usually
/// enough.
pub const MAX_RENEWALS: u32 = 8;

/// How long a response may be delayed to fetch its caller's fleet-wide usage.
const FLEET_USAGE_TIMEOUT: Duration = Duration::from_millis(50);

/// How long a queued request keeps waiting after its limit has begun to look spent. Quota in transit and a peer's newest
/// reservation look like settled usage until the next report, and a rejected pod asks again only after a second.
const STALE_USAGE: Duration = Duration::from_millis(1_500);

/// The per-caller limits that apply to a request.
#[derive(Debug, Default)]
pub struct Payers {
    /// The limits on requests in flight, in the order in which they are acquired.
    pub slots: Vec<(Slots, CallerLabels)>,
    /// The limits on tokens and requests.
    pub enforced: Vec<Payer>,
    /// Those in `observe` mode.
    pub observed: Vec<Payer>,
    /// Each attempt reserves in these once its deployment, and so its price, is known.
    pub budgets: Vec<BudgetPayer>,
}

impl Payers {
    /// Counts a request that some limit rejected, for each caller that it would have been charged to.
    pub fn count_rejection(&self, observer: &dyn Observer) {
        let Self { enforced, observed, .. } = self;
        // A caller counts once, even if it has both enforced and observed limits.
        let only_observed = observed.iter().filter(|payer| enforced.iter().all(|other| other.shown != payer.shown));
        let with_rate_limits = enforced.iter().chain(only_observed).map(|payer| &payer.shown);
        for shown in with_rate_limits.chain(&self.without_rate_limits()) {
            observer.refused_by_any(&shown.each, &shown.who);
        }
    }

    /// Returns the callers that have only budgets or slots, once each.
    fn without_rate_limits(&self) -> Vec<CallerLabels> {
        let with_budgets = self.budgets.iter().filter_map(|payer| match &payer.owner {
            Owner::Caller(caller) => Some(caller),
            Owner::Deployment(_) => None,
        });

        let mut found = Vec::new();
        for caller in with_budgets.chain(self.slots.iter().map(|(_, caller)| caller)) {
            let has_rate_limit = self.enforced.iter().chain(&self.observed).any(|payer| payer.shown == *caller);
            if !has_rate_limit && !found.contains(caller) {
                found.push(caller.clone());
            }
        }
        found
    }

    /// Returns whether any of the limits counts the tokens of a prompt.
    pub fn count_tokens(&self) -> bool {
        let mut quotas = self.enforced.iter().chain(&self.observed).flat_map(|payer| payer.caller.quotas());
        !self.budgets.is_empty() || quotas.any(|quota| matches!(quota.unit(), Unit::Tokens | Unit::InputTokens))
    }

    /// Returns whether a spent limit rejects a request whatever a tokenizer counts, and none finds its bytes too large.
    pub fn reject_any_count(&self, uncounted: &Demand, least_cost: impl Fn() -> Usd) -> bool {
        // `uncounted` is the demand by the prompt's bytes, before any tokenizer has run.
        let callers = || self.enforced.iter().map(|payer| (&payer.caller, Capacity::of(payer.caller.quotas())));
        let lacks_quota =
            callers().any(|(caller, capacity)| caller.is_short_of(|quota| uncounted.least(capacity, quota)));
        let is_spent = lacks_quota || self.budgets.iter().any(|payer| payer.is_short_of(&least_cost));
        // A request that is too large by its bytes needs a count, because it may only have to retry later.
        is_spent && callers().all(|(_, capacity)| capacity.fits(uncounted.alone(capacity)))
    }

    /// Returns the quota status of each enforced limit.
    pub fn standings(&self) -> impl Iterator<Item = Standing> {
        self.enforced.iter().flat_map(|payer| payer.caller.standings())
    }

    /// Returns whether some budget lacks even the smallest amount, a millionth of a dollar.
    fn has_spent_budget(&self) -> bool {
        self.budgets.iter().any(|payer| payer.is_short_of(|| Usd::from_micros(1)))
    }

    fn callers(&self) -> Vec<&Caller> {
        self.enforced.iter().map(|payer| &payer.caller).collect()
    }
}

/// The slots and reservations that a request holds in its caller's limits. Dropping it releases and refunds them.
#[derive(Debug)]
pub struct CallerAdmission<'a> {
    payers: &'a Payers,
    demand: Demand,
    metrics: &'a dyn Metrics,
    /// The request waits at several deployments at once, and each of those waits may reserve.
    state: Mutex<State>,
    /// How long the request has waited for its caller's quota before it tried any deployment.
    pub(super) waited: Duration,
    pub(crate) slot_wait: SlotWait,
    /// Whether the request has been in the queue for its caller's slots.
    pub(crate) was_queued: bool,
    /// The end of its caller's `wait`, if it has found those slots taken.
    pub(crate) deadline: Option<Instant>,
    /// The observed limits that would have rejected the request. `None` is a limit on requests in flight.
    pub exceeded: Vec<(Owner, Option<crate::Quota>)>,
    /// Whether one of them is a rate limit. The request then takes no quota from any observed rate limit.
    pub(super) is_waived: bool,
}

#[derive(Debug, Default)]
struct State {
    /// Empty while an attempt has them, and while the request is queued.
    reservations: Vec<CallerReservation>,
    slots: Vec<Slot>,
    /// The request's part of its caller's queued usage, while it is queued.
    queued: Option<Vec<QueuedAmounts>>,
}

/// The caller's reservations while the request tries one deployment. Dropping it leaves them for the next deployment,
/// unless the request is queued.
pub(super) struct CallerHold<'a> {
    admission: &'a CallerAdmission<'a>,
    reservations: Vec<CallerReservation>,
}

impl CallerHold<'_> {
    /// Keeps the reservations for the attempt of a request that has been admitted with this `permit`.
    pub(super) fn keep(mut self, permit: &Permit<'_>) {
        if self.admission.is_waived || permit.exceeded().is_some() {
            self.reservations.iter_mut().for_each(CallerReservation::waive);
        }
        self.admission.state().queued = None;
    }
}

impl Drop for CallerHold<'_> {
    fn drop(&mut self) {
        let mut state = self.admission.state();
        if state.queued.is_none() && state.reservations.is_empty() {
            // Only one set is kept. If another wait has already left one, this set is refunded.
            state.reservations = take(&mut self.reservations);
        }
    }
}

// Futures are boxed where they would otherwise enlarge the future of requests without such limits.
impl<'a> CallerAdmission<'a> {
    /// Creates the admission of a request that has these `reservations` so far.
    pub fn of(
        payers: &'a Payers,
        demand: Demand,
        reservations: Vec<CallerReservation>,
        metrics: &'a dyn Metrics,
    ) -> Self {
        let is_waived = reservations.iter().any(CallerReservation::is_waived);
        let state = Mutex::new(State { reservations, ..State::default() });
        Self {
            payers,
            demand,
            metrics,
            state,
            waited: Duration::ZERO,
            slot_wait: SlotWait::default(),
            was_queued: false,
            deadline: None,
            exceeded: Vec::new(),
            is_waived,
        }
    }

    /// Does [`CallerAdmission::reserve`] for a new request that has its slots, and that these `deployments` may serve.
    ///
    /// # Errors
    /// The response of the limit that rejected the request.
    pub async fn begin<'d, I: Iterator<Item = &'d Deployment>>(
        &mut self,
        (call, prompts): (&Call, &Prompts),
        family: Family,
        deployments: impl Fn() -> I,
    ) -> Result<(), Refusal> {
        let model = &call.model;
        let Err(mut rejection) = self.reserve(|| MaxWaits::of(deployments())).await else { return Ok(()) };

        // A retry is useless until one of the deployments has room too.
        let deployments_full_for = deployments().map(|deployment| deployment.full_for(call, prompts)).min();
        rejection.not_before(deployments_full_for.unwrap_or_default());

        // A request that is too large is rejected without asking any peer, so its figures may be outdated.
        let (mut rejected, claim) = rejection.finish(self.metrics);
        Box::pin(rejected.denied.refresh(&self.payers.callers(), FLEET_USAGE_TIMEOUT)).await;
        let mut refusal = refusal::denied_caller(&rejected, model, claim, family);
        refusal::set_wait(&mut refusal.headers, self.waited + self.slot_wait.waited);
        Err(refusal)
    }

    /// Acquires those of the caller's slots that the request has not `kept` from before a reload.
    ///
    /// # Errors
    /// If the caller has its maximum number of requests.
    pub async fn acquire_slots(
        &mut self,
        mut kept: Vec<Slot>,
        model: &str,
        max: impl Fn() -> MaxWaits,
    ) -> Result<(), Refusal> {
        // A request that only counts tokens is free, and takes no slot.
        let limits = if self.demand.is_free { &[][..] } else { &self.payers.slots };
        for (slots, caller) in limits {
            if let Some(index) = kept.iter().position(|slot| slots.includes(slot)) {
                self.state().slots.push(kept.swap_remove(index));
                continue;
            }
            // `caller.each` is the kind of caller, such as a key or a team, and `caller.who` is its name.
            let decision = self.slot_wait.acquire(slots, &caller.each, !max().for_peers.is_zero()).await;
            let slot = decision.map_err(|denied| {
                self.metrics.refused_to(&caller.each, &caller.who);
                let mut refusal = refusal::no_caller_slot(&denied, model, &caller.each);
                refusal::set_wait(&mut refusal.headers, self.slot_wait.waited);
                refusal
            })?;
            // Only a limit in `observe` mode grants a slot beyond its maximum.
            if slot.is_over_limit() {
                self.would_refuse(caller, None);
            }
            self.state().slots.push(slot);
        }

        // A reload may have removed the limit that the request was queued for.
        self.slot_wait.end();
        self.was_queued = !self.slot_wait.waited.is_zero();
        self.deadline = self.slot_wait.deadline(&self.payers.slots);
        Ok(())
    }

    /// Reserves for a new request. It waits for quota that the caller's requests in flight or a stalled peer hold. After
    /// a queue for the caller's slots, it also waits for later windows.
    ///
    /// # Errors
    /// If a limit is spent, or the refunds do not come in time.
    pub async fn reserve(&mut self, max: impl Fn() -> MaxWaits) -> Result<(), Box<CallerRejection<'a>>> {
        let Self { payers, demand, .. } = *self;
        let mut reservations = match try_reserve(&payers.enforced, &demand, None).await {
            Ok(reservations) => reservations,
            Err(rejection) => Box::pin(self.wait_for_quota(rejection, max())).await?,
        };

        if !payers.observed.is_empty() {
            // A request that an enforced limit would only have delayed is not reported as one that it would reject.
            let may_wait = !max().burst_wait.is_zero();
            let exceeded = Box::pin(observe(&payers.observed, &demand, &mut reservations, may_wait)).await;
            if let Some((caller, quota)) = exceeded {
                self.is_waived = true;
                self.would_refuse(caller, Some(quota));
            }
        }
        self.state().reservations = reservations;
        Ok(())
    }

    /// Polls the caller's limits until they admit the request, or waiting can no longer help. Sets `self.waited`.
    async fn wait_for_quota(
        &mut self,
        mut rejection: Box<CallerRejection<'a>>,
        max: MaxWaits,
    ) -> Result<Vec<CallerReservation>, Box<CallerRejection<'a>>> {
        rejection.report_if_held_by_bounds(self.metrics);
        let mut stopwatch = Stopwatch::default();
        stopwatch.set_caller_deadline(self.deadline);
        // Only a request that has queued for its caller's slots has a deadline, and may wait for the caller's next
        // window. A wait for refunds alone does not entitle it to that.
        let was_queued = self.deadline.is_some();
        let mut awaits_peer = false;
        let mut place = None;
        // The request's part of its caller's queued usage. It is `None` until the request first waits here.
        let mut queued = None;
        let mut refunds_seen_at = None;

        let decision = loop {
            // In a fleet, a limit can look spent until the peers' next reports. So the wait for refunds continues for
            // `STALE_USAGE` after any were last expected.
            let awaits_refunds = rejection.awaits_refunds();
            if awaits_refunds && rejection.payer.caller.pods() > 1 {
                refunds_seen_at = Some(Instant::now());
            }
            let is_for_refunds = awaits_refunds || refunds_seen_at.is_some_and(|at| at.elapsed() < STALE_USAGE);

            let queue = rejection.queue();
            // Overload rejects only a request that is not in the queue yet.
            let is_overloaded = queued.is_none() && max.is_overloaded(queue);
            awaits_peer = rejection.awaits_peer(awaits_peer);
            // The cause sets the longest wait. Any deployment's `wait` allows waiting for a silent peer, whereas a
            // spent limit is waited for only until the caller's deadline.
            let wait_left = stopwatch.left(max, false);
            let (cause, wait_left) = if is_for_refunds {
                (Cause::Refunds { is_overloaded }, wait_left)
            } else if rejection.awaits_report() && !wait_left.is_zero() {
                (Cause::Report { is_overloaded }, wait_left)
            } else if awaits_peer {
                (Cause::Peer, wait_left.max(max.for_peers.saturating_sub(stopwatch.waited())))
            } else {
                (Cause::Closed, wait_left.min(stopwatch.caller_wait_left()))
            };

            let situation = Situation {
                cause,
                ends_in: rejection.denied().retry_after().unwrap_or(Duration::MAX),
                wait_left,
                burst_wait_left: stopwatch.left(max, true),
                was_queued,
                is_final: was_queued && self.payers.has_spent_budget(),
                can_queue: rejection.payer.caller.can_queue(),
            };
            // All deployments share this obstacle, so there is no other to wait for, and any other step is a rejection.
            let (WaitStep::Poll(left) | WaitStep::PollForRefunds(left)) = situation.next_step() else {
                break Err(rejection);
            };

            // It is rejected if the caller's queued requests are expected to use up a limit, or the queue is full.
            if queued.is_none() {
                queued = self.count_as_queued(None, Duration::ZERO, !was_queued).ok();
            }
            place = queued.as_ref().and_then(|_| queue.join(place, stopwatch.arrival()));
            let Some(place) = &mut place else { break Err(rejection) };

            stopwatch.start();
            _ = tokio::time::timeout(left, place.next_check()).await;
            if is_for_refunds {
                stopwatch.count_as_burst();
            }

            match try_reserve(&self.payers.enforced, &self.demand, Some(stopwatch.arrival())).await {
                Err(again) => rejection = again,
                reserved => break reserved,
            }
        };

        self.waited = stopwatch.stop().inspect(|waited| self.metrics.waited(*waited)).unwrap_or_default();
        decision
    }

    /// Returns the request's reservations, and reserves again if it has none. `None` if it needs none.
    pub(super) async fn hold(
        &'a self,
        arrived: Option<Instant>,
    ) -> Result<Option<CallerHold<'a>>, Box<CallerRejection<'a>>> {
        let Payers { enforced, observed, budgets, .. } = self.payers;
        if enforced.is_empty() && observed.is_empty() {
            // With only budgets the hold is empty, but `CallerHold::keep` must still remove the request's queued usage.
            return Ok((!budgets.is_empty()).then(|| CallerHold { admission: self, reservations: Vec::new() }));
        }

        let mut reservations = self.take_reservations();
        if reservations.is_empty() {
            reservations = Box::pin(try_reserve(enforced, &self.demand, arrived)).await?;
            // The result is ignored, because observed limits report a request only at its first reservation.
            Box::pin(observe(observed, &self.demand, &mut reservations, true)).await;
        }
        Ok(Some(CallerHold { admission: self, reservations }))
    }

    /// Refunds the reservations of a request that has to wait, and counts its expected usage and `cost` instead.
    ///
    /// # Errors
    /// If the request `is_new` to the queue, and the caller's queued requests are expected to use up a limit.
    pub(super) fn enqueue(
        &self,
        mean_output: Option<u64>,
        cost: impl Fn() -> Usd,
        waited: Duration,
        is_new: bool,
    ) -> Result<(), Rejection<'a>> {
        // The request waits at several deployments at once, but counts only once.
        if self.state().queued.is_some() {
            return Ok(());
        }

        drop(self.take_reservations());
        let mut amounts = self.count_as_queued(mean_output, waited, is_new).map_err(Rejection::Caller)?;
        for payer @ BudgetPayer { account, owner, .. } in self.payers.budgets.iter().filter(|payer| !payer.is_observed)
        {
            let requested = cost();
            let Some(estimates) = payer.callers_estimates() else { continue };
            // A budget's account counts millionths of a dollar as tokens.
            let blocked = |inner| Box::new(Blocked::BehindQueued(owner.clone(), BudgetDenied { inner, requested }));
            let added = estimates.queued.add(&account.0, Claim::tokens(requested.micros()), waited, is_new);
            amounts.push(added.map_err(blocked).map_err(Rejection::Budget)?);
        }

        self.state().queued = Some(amounts);
        Ok(())
    }

    /// Adds the request to the queued usage of each enforced limit, until the result is dropped. This fails if the
    /// request `is_new`, and is not expected to fit beside the caller's other queued requests.
    fn count_as_queued(
        &self,
        mean_output: Option<u64>,
        waited: Duration,
        is_new: bool,
    ) -> Result<Vec<QueuedAmounts>, Box<CallerRejection<'a>>> {
        if self.demand.is_free {
            return Ok(Vec::new());
        }

        let add = |payer: &'a Payer| {
            let usage = payer.usage_while_queued(&self.demand, mean_output);
            let added = payer.estimates.queued.add(&payer.caller, usage, waited, is_new);
            added.map_err(|denied| CallerRejection::behind_queued(payer, self.demand, denied, usage))
        };
        self.payers.enforced.iter().map(add).collect()
    }

    /// Records that a limit in `observe` mode would have rejected the request. `None` is a limit on requests in flight.
    fn would_refuse(&mut self, caller: &CallerLabels, quota: Option<crate::Quota>) {
        let owner = Owner::Caller(caller.clone());
        self.metrics.would_refuse(&owner, quota);
        self.exceeded.push((owner, quota));
    }

    /// Returns whether a request sent now is covered by the windows that it reserved in. If not, drop `charge` and
    /// select a deployment again, which also renews the caller's reservations.
    pub fn is_in_time(&self, charge: &Charge) -> bool {
        let is_current = self.state().reservations.iter().all(CallerReservation::is_current);
        if is_current && charge.is_current() {
            return true;
        }

        self.metrics.late();
        // If only the windows of `charge` have ended, the caller keeps its reservations for the next try.
        if !is_current {
            drop(self.take_reservations());
        }
        false
    }

    /// Starts an attempt. From here on the caller is charged together with the deployment, even if it disconnects.
    pub fn start_attempt(&self, charge: &mut Charge) {
        charge.attach_callers(self.take_reservations());
        if !self.demand.is_free {
            charge.report_usage_of(self.payers.without_rate_limits(), self.demand);
        }
    }

    /// Settles an attempt. If it was not sent, the caller keeps its reservations for the next one.
    pub fn end_attempt(&self, charge: &mut Charge, ending: Ending) {
        if ending == Ending::Unsent {
            self.state().reservations = charge.take_callers();
        }
        charge.finish(ending);
    }

    /// Takes the reservations that no attempt has. Dropping them refunds them.
    pub fn take_reservations(&self) -> Vec<CallerReservation> {
        take(&mut self.state().reservations)
    }

    /// Takes the caller's slots. Dropping them releases them.
    pub fn take_slots(&self) -> Vec<Slot> {
        take(&mut self.state().slots)
    }

    /// Refunds what no attempt has taken, and updates [`Payers::standings`] with the fleet's usage. Returns the slots,
    /// which the response must hold.
    pub async fn finish(&self) -> Vec<Slot> {
        let State { slots, .. } = take(&mut *self.state());
        if !self.payers.enforced.is_empty() {
            Box::pin(Caller::refresh_all(&self.payers.callers(), FLEET_USAGE_TIMEOUT)).await;
        }
        slots
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().ignore_poison()
    }
}
