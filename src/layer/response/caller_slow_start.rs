//! Reservation and settlement of a caller's request without `max_tokens`, under slow start (docs/decisions/0087).
//!
//! Invariant: what a proven request uses beyond its reservation is taken from the caller's limit, however late.

use tokio::runtime::Handle;

use super::caller_debt::repay_until_done;
use crate::layer::estimate::callers::Ticket;
use crate::layer::estimate::demand::{Capacity, Demand};
use crate::layer::tuning::{CALLER_HISTORY, OVERRUN_FACTOR};
use crate::limiter::InFlight;
use crate::{Caller, CallerDenied, CallerPermit, Claim, Quota, Timestamp, Unit};

/// One such request, in the limits of one caller.
#[derive(Debug)]
pub(super) struct Uncapped {
    caller: Caller,
    began: Timestamp,
    /// Runs the repayment of a debt. A request can be settled on any thread.
    runtime: Handle,
    /// The request's claim in short windows, if it is proven and that is less than its bound.
    pub(super) proven: Option<Claim>,
    /// A proven request's bound in the caller's longer windows.
    pub(super) long: Option<(CallerPermit, Option<InFlight>)>,
}

/// The token counts that a response has shown.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    pub(super) tokens: Claim,
    /// Whether the response was complete, and reported them.
    pub(super) is_reported: bool,
}

pub(super) fn is_short(quota: Quota) -> bool {
    quota.window().duration() <= CALLER_HISTORY
}

impl Uncapped {
    /// Returns `None` if slow start does not apply to the request.
    pub(super) fn begin(caller: &Caller, demand: &Demand, ticket: &mut Ticket) -> Option<Box<Self>> {
        if demand.is_capped || demand.is_strict {
            return None;
        }
        let capacity =
            Some(Capacity::of(caller.quotas().filter(|it| is_short(*it)))).filter(|it| it.limits_tokens())?;
        let (runtime, began) = (Handle::try_current().ok()?, caller.now());
        let bound = demand.bound(Capacity::of(caller.quotas())).amount(Unit::Tokens);
        let proven = ticket.begin_uncapped(demand.choices, began).map(|output| demand.proven(capacity, output));
        let proven = proven.filter(|claim| claim.amount(Unit::Tokens) < bound);
        Some(Box::new(Self { caller: caller.clone(), began, runtime, proven, long: None }))
    }

    /// Reserves the `proven` claim in the short windows, whose permit it returns, and in the others what the request
    /// would reserve if they were the caller's only limits.
    pub(super) async fn acquire(
        &mut self,
        proven: Claim,
        demand: &Demand,
    ) -> Result<(CallerPermit, Option<InFlight>), CallerDenied> {
        let Some(long) = self.caller.subset(|quota| !is_short(quota)) else {
            return self.caller.acquire_in_flight(proven).await;
        };
        let (short, bound) = (self.caller.subset(is_short), demand.bound(Capacity::of(long.quotas())));
        let needed = |quota: Quota| proven.amount(quota.unit());
        let short = short.as_ref().unwrap_or(&self.caller);
        let reserved = short.acquire_in_flight(proven).await.map_err(|it| long.or_later(it, needed))?;
        self.long = Some(long.acquire_in_flight(bound).await?);
        Ok(reserved)
    }

    pub(super) fn is_current(&self) -> bool {
        self.long.as_ref().is_none_or(|(permit, _)| permit.is_current())
    }

    /// Charges `actual`, and records the response in the caller's history.
    pub(super) fn settle(self, permit: CallerPermit, ticket: &Ticket, actual: Claim, seen: Seen) {
        let reserved = permit.claim();
        if seen.is_reported {
            let [output, expected] = [seen.tokens, reserved].map(|claim| claim.amount(Unit::OutputTokens));
            let is_evidence = output <= expected.saturating_mul(OVERRUN_FACTOR);
            ticket.record_response(output, is_evidence.then_some(self.began), self.caller.now());
        }
        let owe = |quota, amount, now| ticket.owe(quota, amount, now);
        if self.proven.is_none() {
            return permit.settle_or_owe(actual, owe);
        }
        if let Some((long, _in_flight)) = self.long {
            long.settle_or_owe(actual, owe);
        }
        permit.settle_or_owe_in(
            |_| true,
            actual,
            |quota, amount, now| {
                // A stopped stream is charged a bound that it has probably not used. That part ends with the window.
                let lasting =
                    amount.min(seen.tokens.amount(quota.unit()).saturating_sub(reserved.amount(quota.unit())));
                ticket.owe_until(quota, amount - lasting, quota.grid().window_at(now).end());
                if ticket.owe_until(quota, lasting, Timestamp::NEVER) {
                    self.runtime.spawn(repay_until_done(self.caller.clone(), quota, ticket.sibling(now)));
                }
            },
        );
    }
}
