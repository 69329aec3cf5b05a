//! A request's hold on its caller's limits, from admission through all its attempts.
//!
//! Invariant: a request holds all of its caller's slots and reservations, or none.

use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use super::choose::MAX_HOLD;
use super::metrics::Metrics;
use crate::layer::estimate::demand::{Capacity, Demand};
use crate::layer::observer::Observer;
use crate::layer::price::blocked::Owner;
use crate::layer::price::spend::BudgetPayer;
use crate::layer::refusal::{self, Family, Refusal};
use crate::layer::response::caller_charge::{Attempt, CallerLabels, CallerReservation, Payer, observe, reserve_for};
use crate::layer::response::charge::Charge;
use crate::layer::response::observation::Ending;
use crate::layer::response::settle::Settle;
use crate::{Caller, Slot, Slots, Standing, Unit, Usd};

/// Maximum number of times that a request reserves again because its window ended before it was sent. Once is usually
/// enough.
pub const MAX_RENEWALS: u32 = 8;

/// How long a response may be delayed to fetch its caller's fleet-wide usage.
const FLEET_USAGE_TIMEOUT: Duration = Duration::from_millis(50);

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
        let only_observed = observed.iter().filter(|payer| enforced.iter().all(|other| other.shown != payer.shown));
        for shown in enforced.iter().chain(only_observed).map(|payer| &payer.shown).chain(&self.without_rate_limits()) {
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
        let callers = || self.enforced.iter().map(|payer| (&payer.caller, Capacity::of(payer.caller.quotas())));
        let is_spent = callers().any(|(caller, capacity)| caller.is_short_of(|quota| uncounted.least(capacity, quota)))
            || self.budgets.iter().any(|payer| payer.is_short_of(&least_cost));
        is_spent && callers().all(|(_, capacity)| capacity.fits(uncounted.alone(capacity)))
    }

    /// Returns the quota status of each enforced limit.
    pub fn standings(&self) -> impl Iterator<Item = Standing> {
        self.enforced.iter().flat_map(|payer| payer.caller.standings())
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
    /// The requested model and the API's error format, for rejections.
    model: &'a str,
    family: Family,
    metrics: &'a dyn Metrics,
    /// Empty while an attempt has them.
    reservations: Vec<CallerReservation>,
    slots: Vec<Slot>,
    /// The observed limits that would have rejected the request. `None` is a limit on requests in flight.
    pub exceeded: Vec<(Owner, Option<crate::Quota>)>,
}

// Futures are boxed where they would otherwise enlarge the future of requests without such limits.
impl<'a> CallerAdmission<'a> {
    /// Acquires the caller's slots, and reserves in its limits. It does not queue.
    ///
    /// # Errors
    /// The response of the limit that rejected the request.
    pub async fn new(
        payers: &'a Payers,
        demand: Demand,
        model: &'a str,
        family: Family,
        metrics: &'a dyn Metrics,
    ) -> Result<Self, Refusal> {
        let mut this = Self {
            payers,
            demand,
            model,
            family,
            metrics,
            reservations: Vec::new(),
            slots: Vec::new(),
            exceeded: Vec::new(),
        };
        for caller in this.take_slots().await? {
            this.would_refuse(caller, None);
        }
        this.reserve_enforced(Attempt::First).await?;
        if !payers.observed.is_empty() {
            for (caller, quota) in Box::pin(observe(&payers.observed, &demand, &mut this.reservations)).await {
                this.would_refuse(caller, Some(quota));
            }
        }
        Ok(this)
    }

    /// Returns the observed limits that have no free slot.
    async fn take_slots(&mut self) -> Result<Vec<&'a CallerLabels>, Refusal> {
        let (is_free, mut exceeded) = (self.demand.is_free, Vec::new());
        for (slots, caller) in self.payers.slots.iter().filter(|_| !is_free) {
            let slot = Box::pin(slots.acquire()).await.map_err(|denied| {
                self.metrics.refused_to(&caller.each, &caller.who);
                refusal::no_caller_slot(&denied, self.model, &caller.each)
            })?;
            exceeded.extend(slot.is_over_limit().then_some(caller));
            self.slots.push(slot);
        }
        Ok(exceeded)
    }

    /// Awaits a deployment's decision. After a minute the request releases its caller's slots and quota, and takes them
    /// again when it is admitted.
    ///
    /// # Errors
    /// As [`CallerAdmission::new`].
    pub async fn until_turn<T>(
        &mut self,
        mut decision: Pin<&mut impl Future<Output = Option<T>>>,
    ) -> Result<Option<T>, Refusal> {
        if self.slots.is_empty() && self.reservations.is_empty() {
            return Ok(decision.await);
        }
        if let Poll::Ready(decided) = std::future::poll_fn(|cx| Poll::Ready(decision.as_mut().poll(cx))).await {
            return Ok(decided);
        }
        Box::pin(async {
            if let Ok(decided) = tokio::time::timeout(MAX_HOLD, decision.as_mut()).await {
                return Ok(decided);
            }
            self.reservations.clear();
            self.slots.clear();
            let Some(granted) = decision.await else { return Ok(None) };
            self.take_slots().await?;
            self.reserve_again(Attempt::First).await.map(|()| Some(granted))
        })
        .await
    }

    fn would_refuse(&mut self, caller: &CallerLabels, quota: Option<crate::Quota>) {
        let owner = Owner::Caller(caller.clone());
        self.metrics.would_refuse(&owner, quota);
        self.exceeded.push((owner, quota));
    }

    async fn reserve_enforced(&mut self, attempt: Attempt) -> Result<(), Refusal> {
        match reserve_for(attempt, &self.payers.enforced, &self.demand, self.metrics).await {
            Ok(reservations) => self.reservations = reservations,
            Err((mut rejected, claim)) => {
                Box::pin(rejected.denied.refresh(&self.payers.callers(), FLEET_USAGE_TIMEOUT)).await;
                return Err(refusal::denied_caller(&rejected, self.model, claim, self.family));
            }
        }
        Ok(())
    }

    /// Reserves for another attempt, after an upstream's error. A reservation that is still held is refunded first.
    ///
    /// # Errors
    /// As [`CallerAdmission::new`].
    pub async fn renew(&mut self) -> Result<(), Refusal> {
        self.reserve_again(Attempt::Further).await
    }

    async fn reserve_again(&mut self, attempt: Attempt) -> Result<(), Refusal> {
        self.reservations.clear();
        self.reserve_enforced(attempt).await?;
        observe(&self.payers.observed, &self.demand, &mut self.reservations).await;
        Ok(())
    }

    /// Returns whether a request sent now is covered by the windows that it reserved in. If not, drop `charge` and
    /// reserve at the deployment again. The caller's own reservations are renewed here.
    ///
    /// # Errors
    /// If the caller's window ended and its limit rejects the request in the new window.
    pub async fn is_in_time(&mut self, charge: &Charge) -> Result<bool, Refusal> {
        let is_current = |this: &Self| this.reservations.iter().all(CallerReservation::is_current);
        if charge.is_current() && is_current(self) {
            return Ok(true);
        }
        self.metrics.late();
        if !is_current(self) {
            Box::pin(self.reserve_again(Attempt::First)).await?;
        }
        Ok(charge.is_current() && is_current(self))
    }

    /// Starts an attempt. From here on the caller is charged together with the deployment, even if it disconnects.
    pub fn start_attempt(&mut self, charge: &mut Charge) {
        charge.attach_callers(std::mem::take(&mut self.reservations));
        if !self.demand.is_free {
            charge.report_usage_of(self.payers.without_rate_limits(), self.demand);
        }
    }

    /// Settles an attempt. If it was not sent, the caller keeps its reservations for the next one.
    pub fn end_attempt(&mut self, charge: &mut Charge, ending: Ending) {
        if ending == Ending::Unsent {
            self.reservations = charge.take_callers();
        }
        charge.finish(ending);
    }

    /// Refunds what no attempt has taken, and updates [`Payers::standings`] with the fleet's usage. Returns the slots,
    /// which the response must hold.
    pub async fn into_slots(mut self) -> Vec<Slot> {
        self.reservations.clear();
        if !self.payers.enforced.is_empty() {
            Box::pin(Caller::refresh_all(&self.payers.callers(), FLEET_USAGE_TIMEOUT)).await;
        }
        self.slots
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layer::dialect::Call;
    use crate::layer::estimate::prompt_bound::Prompts;

    #[tokio::test(start_paused = true)]
    async fn a_slot_is_free_after_a_minute_in_the_queue_and_taken_again_at_the_turn() {
        let slots = crate::Limiter::builder().build().unwrap().caller_slots("key", 1).unwrap().caller(["a"]);
        let labels = CallerLabels { each: "key".into(), who: "a".into() };
        let payers = Payers { slots: vec![(slots.clone(), labels)], ..Payers::default() };
        let (model, body) = Default::default();
        let call = Call { model, prompt: 10, cap: Some(10), choices: 1, body, hide_usage: false };
        let demand = Demand::new((&call, &Prompts::new(&call)), std::iter::empty());
        let mut held = CallerAdmission::new(&payers, demand, "m", Family::Anthropic, &()).await.unwrap();
        let queued = async {
            tokio::time::sleep(Duration::from_secs(59)).await;
            let is_free_early = slots.try_acquire().is_ok();
            tokio::time::sleep(Duration::from_secs(2)).await;
            Some((is_free_early, slots.try_acquire().is_ok()))
        };
        assert_eq!(held.until_turn(std::pin::pin!(queued)).await.unwrap(), Some((false, true)));
        assert!(slots.try_acquire().is_err());
    }
}
