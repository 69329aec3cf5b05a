//! Repayment of what a caller has used above its limit, from its later windows.

use std::time::Duration;

use crate::layer::estimate::callers::{Ticket, span};
use crate::layer::rejected::Rejected;
use crate::layer::tuning::SUSPENSION_WINDOWS;
use crate::{Caller, CallerDenied, Claim, Denied, Quota, Standing, Timestamp};

const IN_DEBT: &str = "This caller has a debt: its earlier requests used more than expected, and what they used above the \
                       limit is being repaid.";

/// The shortest time between two repayments: a few ticks of the limiter's coarse clock.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// Repays the caller's debts on this pod from the current windows or slices of its limits.
pub(in crate::layer) async fn repay(caller: &Caller, ticket: &Ticket) -> Result<(), CallerDenied> {
    while let Some(debt) = ticket.debts.find(|debt| debt.due(caller.now()) > 0) {
        match caller.only(debt.quota) {
            Some(limit) => repay_from(&limit, debt.quota, ticket).await?,
            // The limit has been removed from the configuration.
            None => ticket.debts.discard(debt.quota),
        }
    }
    Ok(())
}

/// Repays what is due of the debts that arose under `quota`, from the current window of one limit.
async fn repay_from(limit: &Caller, quota: Quota, ticket: &Ticket) -> Result<(), CallerDenied> {
    loop {
        let now = limit.now();
        let Some(debt) = ticket.debts.find(|debt| debt.quota == quota && debt.due(now) > 0) else { return Ok(()) };
        // Repay what is due, but no more than the window has left.
        let left = limit.standings().iter().map(Standing::remaining).fold(debt.due(now), u64::min);
        // Claim at least 1, so that a spent window ends the loop with a rejection and its retry time.
        let amount = left.max(1);
        let claim = |amount| Claim::NOTHING.with(quota.unit(), amount);

        match limit.acquire_once(claim(amount)).await {
            // A concurrent request may have repaid some of the debt in the meantime.
            Ok(permit) => permit.settle_claim(claim(ticket.debts.repay(quota, amount, now))),
            // Less is left than this pod had assumed, so try again with that.
            Err(denied) if (1..amount).contains(&denied.denied.standing().remaining()) => {}
            Err(denied) => return Err(denied),
        }
    }
}

/// Records usage that exceeded a sliding window or a token bucket. It is forgotten once it no longer counts there.
pub(in crate::layer) fn owe_for_span(caller: &Caller, ticket: &Ticket, quota: Quota, amount: u64) {
    owe(caller, ticket, quota, amount, caller.now().plus(span(quota)));
}

/// Records a debt that is forgotten at `until`, and starts its repayment.
pub(super) fn owe(caller: &Caller, ticket: &Ticket, quota: Quota, amount: u64, until: Timestamp) {
    // `owe` returns true only for a new debt. One that has only grown already has its task.
    if ticket.debts.owe(quota, amount, until)
        && let Some(runtime) = &ticket.runtime
    {
        runtime.spawn(repay_until_done(caller.clone(), quota, until, ticket.sibling(caller.now())));
    }
}

/// Repays one debt from each new window. It does not depend on requests, so a caller cannot avoid its debt by moving to
/// another pod, and one that waits for its retry time repays at its limit's rate.
async fn repay_until_done(caller: Caller, quota: Quota, until: Timestamp, ticket: Ticket) {
    let (tolerated, suspended) = SUSPENSION_WINDOWS;
    let left = || ticket.debts.find(|debt| (debt.quota, debt.until) == (quota, until) && caller.now() < until);
    let Some(first) = left() else { return };

    // A debt that begins later has its own task.
    while let Some(debt) = left().filter(|debt| debt.since == first.since) {
        // The repayment opens each window, which would otherwise keep an amount that has been lowered since.
        let Some(limit) = caller.only_with_amount(debt.in_force).or_else(|| caller.only(quota)) else { return };
        let now = caller.now();
        // A caller whose debt lasts this long loses its slow start for a while.
        if now.since(first.since) > span(quota) * tolerated {
            ticket.debts.suspend(quota, now.plus(span(quota) * suspended));
        }

        let delay = match repay_from(&limit, quota, &ticket).await {
            Ok(()) if left().is_none() => return,
            // This window has repaid its part, so continue in the next one.
            Ok(()) => first.slice().window_at(now).end().since(caller.now()),
            Err(CallerDenied { denied, .. }) => denied.retry_after().unwrap_or_default(),
        };
        tokio::time::sleep(delay.min(span(quota)).max(MIN_INTERVAL)).await;
    }
}

/// Returns the rejection of a request whose caller's debts have taken the rest of a window.
pub(super) fn rejection(denied: CallerDenied, caller: &Caller) -> Rejected {
    after_debts(caller.or_later(denied, |_| 1).into(), caller, |_| 1)
}

/// Postpones a retry until the caller's debts at all pods leave what the request needs, and names them as the cause.
pub(super) fn after_debts(mut rejected: Rejected, caller: &Caller, needed: impl Fn(Quota) -> u64) -> Rejected {
    for debt in caller.fleet_debts() {
        let quota = debt.standing.quota;
        // This is the time until the debt leaves what the request needs, or zero if it may do so now.
        let delay = debt.leaves(needed(quota)).unwrap_or_default().since(caller.now());
        let by_debt = caller.exhausted(debt.standing, delay);
        let is_same_limit = rejected.denied.template == by_debt.template && rejected.denied.denied.by() == quota;

        // A debt in the rejecting limit postpones the retry. One in another limit is reported if it lasts longer.
        match &mut rejected.denied.denied {
            Denied::Exhausted { retry_after, .. } if is_same_limit => *retry_after = delay.max(*retry_after),
            other if other.retry_after().is_some_and(|after| after < delay) => rejected.denied = by_debt,
            _ => continue,
        }
        // A debt that delays nothing does not replace another explanation.
        if !delay.is_zero() || rejected.explanation.is_none() {
            rejected.explanation = Some(IN_DEBT);
        }
    }
    rejected
}
