//! All-or-nothing reservation of one attempt in its budgets, and its settlement (docs/decisions/0064).
//!
//! Invariant: of a budget's requests whose longest output is known, at most one per pod has reserved less than its bound.

use std::sync::Arc;

use super::blocked::{Blocked, Owner};
use super::quote::Quote;
use crate::layer::estimate::callers::{CallerEstimates, Ticket};
use crate::layer::observer::Observer;
use crate::layer::poll_queue::PollQueue;
use crate::layer::precedence::{Need, Overtaking, Precedence};
use crate::layer::response::caller_charge::counts_until;
use crate::layer::response::caller_debt::{owe_for_span, repay};
use crate::layer::response::charged_window::ChargedWindow;
use crate::layer::response::payer::CallerLabels;
use crate::layer::response::settlement::Cost;
use crate::layer::tuning::{FIRST_OUTPUT, FIRST_OUTPUT_DIVISOR, REMAINDER_DIVISOR, SMALL_REQUEST_DIVISOR};
use crate::limiter::InFlight;
use crate::{
    BudgetAccount, BudgetDenied, BudgetPermit, BudgetReason, BudgetStanding, Caller, CallerDenied, Claim, Quota, Usd,
};

/// The percentage of a caller's budget at which operators are warned.
const WARNING_PERCENT: u64 = 80;

/// An account that a request's cost is charged to.
#[derive(Clone, Debug)]
pub struct BudgetPayer {
    /// The account of all budgets of one owner.
    pub account: BudgetAccount,
    /// Whose budgets they are.
    pub owner: Owner,
    /// Whether they are in `observe` mode, in which they are charged but reject nothing.
    pub is_observed: bool,
    /// Tracks which of this pod's requests reserve an estimate. Without it, none does.
    pub estimates: Option<Arc<CallerEstimates>>,
}

/// A request's price at one deployment, and its reservations. Dropping it refunds them.
#[derive(Debug)]
pub struct Spend {
    pub(in crate::layer) quote: Quote,
    held: Vec<Held>,
}

/// The dollars that an attempt is charged.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::layer) struct Dollars {
    /// The charge to the deployment's budgets.
    pub(in crate::layer) total: Usd,
    /// A caller's budget is charged what it reserved, lowered to `caller_max` and then raised to `caller_min`.
    pub(in crate::layer) caller_min: Usd,
    pub(in crate::layer) caller_max: Usd,
}

/// A request's reservation in one payer's budgets. The fields are dropped in this order, so the refund comes first.
#[derive(Debug)]
struct Held {
    /// An error if an observed budget would have rejected the request.
    permit: Result<BudgetPermit, BudgetDenied>,
    in_flight: Option<InFlight>,
    overtaking: Overtaking,
    ticket: Option<Ticket>,
    payer: BudgetPayer,
}

impl Spend {
    /// Describes a request without reserving anything.
    pub fn new(quote: Quote) -> Box<Self> {
        Box::new(Self { quote, held: Vec::new() })
    }

    /// Reserves in the budgets of all payers, after the queued requests that are `ahead` in each.
    ///
    /// # Errors
    /// The budget that rejected the request. Nothing is charged.
    pub(in crate::layer) async fn reserve(
        mut self: Box<Self>,
        payers: [&[BudgetPayer]; 2],
        ahead: impl Fn(&BudgetPayer) -> Precedence,
    ) -> Result<Box<Self>, Box<Blocked>> {
        for payer in payers.into_iter().flatten() {
            let caller = &payer.account.0;
            let mut ticket = payer.estimates.as_ref().map(|estimates| estimates.enter(caller));
            // An observed budget rejects nothing. Its rejection is kept, and the cost is charged at the settlement.
            let (permit, mut overtaking) = match payer.acquire(&self.quote, ticket.as_mut(), &ahead(payer)).await {
                Err(
                    Blocked::Denied(_, denied, ..) | Blocked::BehindOwn(_, denied, _) | Blocked::InDebt(_, denied, _),
                ) if payer.is_observed => (Err(denied), Overtaking::default()),
                decided => decided.map(|(permit, overtaking)| (Ok(permit), overtaking))?,
            };

            if let Ok(permit) = &permit {
                overtaking.hold(permit.0.claim());
            }
            let in_flight = permit.as_ref().ok().and_then(|permit| permit.0.in_flight());
            self.held.push(Held { permit, in_flight, overtaking, ticket, payer: payer.clone() });
        }
        Ok(self)
    }

    pub(in crate::layer) fn has_budgets(&self) -> bool {
        !self.held.is_empty()
    }

    /// Returns the observed budgets that would have rejected the request.
    pub fn exceeded(&self) -> impl Iterator<Item = (&Owner, Quota)> {
        self.held.iter().filter_map(|held| Some((&held.payer.owner, held.permit.as_ref().err()?.inner.denied.by())))
    }

    /// Returns whether none of the windows that the reservations were charged to has ended.
    pub(in crate::layer) fn is_current(&self) -> bool {
        self.held.iter().flat_map(|held| &held.permit).all(|permit| permit.0.is_current())
    }

    /// Returns the budgets and their windows that a settlement now would be charged to.
    pub(in crate::layer) fn windows(&self) -> impl Iterator<Item = ((Owner, Quota), ChargedWindow)> {
        self.held.iter().flat_map(|Held { permit, payer, .. }| {
            let windows = ChargedWindow::all(&payer.account.0, permit.as_ref().ok().map(|permit| &permit.0));
            windows.map(|(quota, window)| ((payer.owner.clone(), quota), window))
        })
    }

    /// Replaces all reservations. `is_final` is false if the amount may be corrected later.
    pub(in crate::layer) fn settle(&mut self, dollars: Dollars, is_final: bool, observer: &dyn Observer) -> Cost {
        let of_callers = self.held.drain(..).filter_map(|held| held.settle(dollars, is_final, observer));
        Cost { total: dollars.total, caller: of_callers.max() }
    }
}

impl Held {
    /// Charges the account, and returns the amount if the account is a caller's.
    fn settle(self, dollars: Dollars, is_final: bool, observer: &dyn Observer) -> Option<Usd> {
        let Self { permit, in_flight, overtaking, ticket, payer: BudgetPayer { account, owner, .. } } = self;
        let reserved = permit.as_ref().map_or_else(BudgetDenied::requested, BudgetPermit::reserved);
        let caller = if let Owner::Caller(labels) = &owner { Some(labels) } else { None };
        let cost = caller.map_or(dollars.total, |_| reserved.min(dollars.caller_max).max(dollars.caller_min));

        match (permit, &ticket) {
            // An excess in a sliding window or a bucket becomes a debt that later slices repay.
            (Ok(permit), Some(ticket)) if is_final && cost > reserved => {
                permit.0.settle_or_owe(Claim::tokens(cost.micros()), |limit, quota, debt| {
                    owe_for_span(limit, ticket, quota, debt)
                });
            }
            (Ok(permit), _) => permit.settle(cost),
            (Err(_), _) => account.charge(cost),
        }
        drop((in_flight, overtaking));

        if let (Some(labels), Some(ticket)) = (caller, &ticket) {
            warn_if_nearly_spent(&account.0, labels, ticket, observer);
        }
        if let Some(ticket) = ticket {
            ticket.finish();
        }
        caller.map(|_| cost)
    }
}

/// Warns once on each pod when a caller's settled usage has passed [`WARNING_PERCENT`] of a budget.
fn warn_if_nearly_spent(caller: &Caller, labels: &CallerLabels, ticket: &Ticket, observer: &dyn Observer) {
    for (standing, reserved) in caller.standings().iter().zip(caller.reserved()) {
        let spent = standing.used.saturating_add(standing.debt).saturating_sub(reserved.in_flight);
        let is_high = spent.saturating_mul(100) >= standing.limit.saturating_mul(WARNING_PERCENT);
        if ticket.set_warned(standing, is_high) {
            tracing::warn!(
                event = "budget_nearly_spent",
                each = &*labels.each,
                caller = &*labels.who,
                budget = standing.quota.readable_in_dollars(),
                spent = Usd::from_micros(spent).dollars(),
                "a caller has spent {WARNING_PERCENT}% of its budget"
            );
            observer.nearly_spent(&labels.each, &labels.who);
        }
    }
}

impl BudgetPayer {
    /// Returns the queue of a caller's requests for these budgets, at any deployment.
    pub(in crate::layer) fn queue(&self) -> Option<PollQueue<'_>> {
        Some(self.callers_estimates()?.poll_queues.of(self.account.0.id()))
    }

    /// Returns `estimates`, unless the budget is a deployment's, whose requests queue separately for each sender.
    pub(in crate::layer) fn callers_estimates(&self) -> Option<&CallerEstimates> {
        self.estimates.as_deref().filter(|_| matches!(self.owner, Owner::Caller(_)))
    }

    /// Returns a part of the smallest budget.
    fn part(&self, divisor: u64) -> Usd {
        let smallest = self.account.0.quotas().filter_map(Quota::for_callers).map(|slice| slice.amount()).min();
        Usd::from_micros(smallest.unwrap_or(0) / divisor)
    }

    /// Returns whether an enforced budget has too little left even for an estimate of this cost.
    pub(in crate::layer) fn is_short_of(&self, cost: impl Fn() -> Usd) -> bool {
        let most = self.part(REMAINDER_DIVISOR);
        let lacks = |amount: Usd| self.account.0.is_short_of(|_| amount.micros());
        if self.is_observed || !lacks(most) {
            return false;
        }

        let estimate = cost().min(most);
        estimate.micros() > 0 && lacks(estimate)
    }

    /// Reserves the upper bound. If a large one does not fit, the holder of the budget's turn reserves an estimate.
    async fn acquire(
        &self,
        quote: &Quote,
        ticket: Option<&mut Ticket>,
        ahead: &Precedence,
    ) -> Result<(BudgetPermit, Overtaking), Blocked> {
        let caller = &self.account.0;
        let cap = quote.known_cap().unwrap_or(quote.cap);
        // A guess is reserved as far as it fits. With `reserve: bound` it must fit, unless it exceeds the whole budget.
        let wanted = quote.bound_with_guesses(cap);
        let required_guess = if quote.is_strict { wanted.min(self.part(1)) } else { Usd::default() };
        let most = quote.upper_bound(cap).max(required_guess);
        let has_bound = quote.known_cap().is_some() || quote.is_strict;
        let least = if has_bound { most } else { self.least_without_bound(quote).min(most) };
        // An estimate needs the turn, which only a ticket can take.
        let has_ticket = ticket.is_some();
        let estimate = || if has_ticket { self.estimate(quote, most) } else { None };

        let need = |denied: &CallerDenied| Need {
            quota: denied.denied.by(),
            amount: least.micros(),
            with_turn: estimate().map(Usd::micros),
        };
        let blocked = |denied: BudgetDenied| {
            if let Some(until) = caller.fleet_debts().filter_map(|debt| debt.leaves(1)).max() {
                return Blocked::InDebt(self.owner.clone(), denied, until.since(caller.now()));
            }
            let need = need(&denied.inner);
            Blocked::Denied(self.owner.clone(), denied, quote.upper_bound(1), need.into())
        };
        let behind_own = |denied: BudgetDenied| {
            let need = need(&denied.inner);
            Blocked::BehindOwn(self.owner.clone(), denied, need.into())
        };
        let overtake = |requested: Usd| {
            let is_turn_free = || ticket.as_ref().is_some_and(|ticket| ticket.is_turn_free(caller.now()));
            let overtaking = ahead.overtake(caller, Claim::tokens(requested.micros()), is_turn_free);
            overtaking.map_err(|inner| BudgetDenied { inner, requested })
        };

        // Debts are repaid before the reservation, and again afterwards, because a new slice can have begun meanwhile.
        let in_debt = |inner: CallerDenied| blocked(BudgetDenied { inner, requested: most });
        if let Some(ticket) = &ticket {
            repay(caller, ticket).await.map_err(in_debt)?;
        }

        let (denied, is_behind_older) = match overtake(most) {
            Ok(overtaking) => match self.acquire_between(least, wanted).await {
                Ok(permit) => {
                    if let Some(ticket) = &ticket {
                        repay(caller, ticket).await.map_err(in_debt)?;
                    }
                    return Ok((permit, overtaking));
                }
                Err(denied) => (denied, false),
            },
            Err(denied) => (denied, true),
        };

        // The bound does not fit, so only an estimate can admit the request, and that needs the budget's turn.
        let Some(estimate) = estimate() else {
            return Err(if is_behind_older { behind_own(denied) } else { blocked(denied) });
        };
        let overtaking = overtake(estimate).map_err(behind_own)?;
        let Some(ticket) = ticket.filter(|ticket| !ahead.wants_turn() && ticket.take_turn(caller.now())) else {
            return Err(behind_own(denied));
        };

        let permit = self.account.acquire_enforced(estimate).await.map_err(blocked)?;
        repay(caller, ticket).await.map_err(in_debt)?;
        ticket.hold(permit.0.claim(), counts_until(&permit.0, caller.now()));
        Ok((permit, overtaking))
    }

    /// Returns what a request whose bound is `most` reserves with the budget's turn, if it may take that.
    fn estimate(&self, quote: &Quote, most: Usd) -> Option<Usd> {
        let [least, estimate] = quote.estimates();
        let small = self.part(SMALL_REQUEST_DIVISOR);
        // A client that sets no `max_tokens` has not asked for the longest output, so it may use the end of a budget too.
        let has_long_output =
            quote.known_cap().is_some_and(|cap| cap > FIRST_OUTPUT) && (most > small || !quote.is_capped);
        let is_large = has_long_output || (quote.of_files > 0 && quote.upper_bound(1) > small);
        (is_large && !quote.is_strict && least <= self.part(1))
            .then(|| estimate.min(self.part(REMAINDER_DIVISOR)).max(Usd::from_micros(1)))
    }

    /// Returns the least reservation of a request without `max_tokens`, at a model whose longest output is unknown.
    fn least_without_bound(&self, quote: &Quote) -> Usd {
        self.part(FIRST_OUTPUT_DIVISOR).min(quote.upper_bound(FIRST_OUTPUT)).max(quote.upper_bound(1))
    }

    /// Reserves `wanted`. If that does not fit, it reserves nearly all that is left, so that no other request runs beside it.
    async fn acquire_between(&self, least: Usd, wanted: Usd) -> Result<BudgetPermit, BudgetDenied> {
        let account = &self.account;
        // Too little stays behind for a similar request. Collecting the very last units from peers would be slow.
        let rest = |left: Usd| Usd::from_micros((left.micros() + 1).saturating_sub(least.micros())).max(least);

        let mut tried = wanted;
        let mut was_unavailable = false;
        loop {
            let denied = match account.acquire_enforced(tried).await {
                Err(denied) if tried > least && !was_unavailable => denied,
                decided => return decided,
            };

            // Other pods may hold the rest back, so make one more attempt with half.
            was_unavailable = denied.reason() == BudgetReason::Unavailable;
            let left = account.standings().iter().chain([&denied.standing()]).map(BudgetStanding::remaining).min();
            let below = if was_unavailable { tried.micros() / 2 } else { tried.micros() - 1 };
            tried = rest(left.unwrap_or_default()).min(Usd::from_micros(below)).max(least);
        }
    }
}
