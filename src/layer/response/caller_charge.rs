//! All-or-nothing reservation of a request in its per-caller limits.
//!
//! A request reserves its upper bound. Only the request that holds its caller's turn on this pod may reserve an
//! estimate instead (`estimate/callers.rs`, docs/decisions/0057). In windows that repay its overrun, its expected usage
//! takes the place of that bound (`caller_slow_start.rs`).

use tokio::time::Instant;

use super::caller_debt::{self, repay};
use super::caller_rejection::{CallerRejection, last_part, least_of};
use super::caller_reservation::{CallerReservation, Part, Unreserved};
use super::caller_slow_start::{Repaid, is_short};
use super::payer::{CallerLabels, Payer};
use crate::layer::estimate::callers::{Ticket, span};
use crate::layer::estimate::demand::{Capacity, Demand};
use crate::layer::observer::Observer;
use crate::layer::precedence::{Need, Precedence, RETRY_BEHIND_OWN};
use crate::layer::rejected::Rejected;
use crate::{Caller, CallerDenied, CallerPermit, Claim, Denied, Quota, Timestamp, Unit};

const BEHIND_OWN: &str = "Requests of this caller that are still in flight hold part of the limit. A concurrent request \
                          reserves the upper bound of its prompt plus max_tokens. Wait for a response, or lower max_tokens.";
const BEHIND_OWN_BY_PROMPT: &str = "Requests of this caller that are still in flight hold part of the limit. A \
                                    concurrent request reserves the upper bound of its prompt. Wait for a response.";
const BEHIND_OWN_ESTIMATES: &str =
    "Requests of this caller that are still in flight hold part of the limit. Wait for a response.";
const BEHIND_OLDER: &str = "Older requests of this caller are waiting for what is left of the limit.";
const STRICT: &str = "With `reserve: bound`, a request reserves the upper bound of its prompt plus max_tokens.";

/// Reserves in the limits of all payers of a request. Reservations that are dropped before the request is sent are
/// refunded.
///
/// # Errors
/// Returns the limit that rejected the request, and the claim made against it. Nothing is charged.
pub async fn reserve(
    payers: &[Payer],
    demand: &Demand,
    observer: &dyn Observer,
) -> Result<Vec<CallerReservation>, (Rejected, Claim)> {
    try_reserve(payers, demand, None).await.map_err(|rejection| rejection.finish(observer))
}

/// Like [`reserve`], for a request that may wait after a rejection. `arrived` is `None` if it has not waited yet.
pub(in crate::layer) async fn try_reserve<'a>(
    payers: &'a [Payer],
    demand: &Demand,
    arrived: Option<Instant>,
) -> Result<Vec<CallerReservation>, Box<CallerRejection<'a>>> {
    let mut paid = Vec::with_capacity(payers.len());
    if demand.is_free {
        return Ok(paid);
    }

    for (index, payer) in payers.iter().enumerate() {
        paid.push(payer.reserve(demand, arrived).await.map_err(|mut rejection| {
            // The payers that were not asked may have to postpone the retry time.
            rejection.later = &payers[index + 1..];
            rejection
        })?);
    }
    Ok(paid)
}

/// Like [`reserve`] for limits in `observe` mode, which reject nothing. Adds the reservations to `paid`, and returns
/// the limit that would have rejected the request, in which case they take no quota. If the request `may_wait`, a limit
/// that it would have waited for decides at its settlement.
pub async fn observe<'a>(
    payers: &'a [Payer],
    demand: &Demand,
    paid: &mut Vec<CallerReservation>,
    may_wait: bool,
) -> Option<(&'a CallerLabels, Quota)> {
    if demand.is_free {
        return None;
    }

    let mut exceeded = None;
    for payer in payers {
        let mut reservation = payer.reserve(demand, None).await.unwrap_or_else(|rejection| {
            if !(may_wait && (rejection.awaits_refunds() || rejection.awaits_peer(false))) {
                exceeded.get_or_insert((&payer.shown, rejection.denied().by()));
            }
            let unreserved = Unreserved { claim: rejection.claim, awaited: Some(payer.clone()) };
            CallerReservation::new(payer, demand, Err(unreserved))
        });
        reservation.is_observed = true;

        // Usage is reported only once for each kind of caller.
        let mut reported = paid.iter().flat_map(|earlier| &earlier.shown);
        reservation.shown.take_if(|own| reported.any(|shown| shown.each == own.each));
        paid.push(reservation);
    }

    if exceeded.is_some() {
        paid.iter_mut().for_each(CallerReservation::waive);
    }
    exceeded
}

impl Payer {
    /// Returns what a queued request counts as. A deployment's `mean_output` can only lower it.
    pub(in crate::layer) fn usage_while_queued(&self, demand: &Demand, mean_output: Option<u64>) -> Claim {
        // If its overrun would be repaid, the request counts by its expected demand. The ticket is dropped at once.
        let repaid = Repaid::begin(self, demand, &mut self.estimates.enter(&self.caller));
        repaid.map_or(*demand, |repaid| repaid.expected).while_queued(Capacity::of(self.caller.quotas()), mean_output)
    }

    /// Repays the caller's due debts, and then reserves in its limits. If the request's overrun will be repaid, the
    /// short windows reserve for its expected demand, and the long ones separately for its whole demand.
    async fn reserve(
        &self,
        demand: &Demand,
        arrived: Option<Instant>,
    ) -> Result<CallerReservation, Box<CallerRejection<'_>>> {
        let caller = &self.caller;
        let capacity = Capacity::of(caller.quotas());
        if !capacity.limits_tokens() {
            return self.reserve_plainly(demand, demand.alone(capacity)).await;
        }

        let mut ticket = self.estimates.enter(caller);
        for quota in caller.quotas() {
            ticket.debts.set_in_force(quota);
        }

        let repaid = Repaid::begin(self, demand, &mut ticket);
        let (first_limits, expected) =
            repaid.as_ref().map_or((caller, demand), |repaid| (&repaid.caller, &repaid.expected));
        // This is what the request reserves if its caller has no other request in flight.
        let alone = expected.alone(capacity);
        // The rare paths are boxed, so that they do not enlarge every request's future.
        if !capacity.fits(alone) {
            return Box::pin(self.reserve_plainly(demand, alone)).await;
        }

        // Debts are repaid first, so a caller gets nothing from a window whose repayment is still due.
        if ticket.debts.is_due() {
            Box::pin(self.repay_debts(&ticket, expected, alone)).await?;
        }

        let ahead = self.estimates.poll_queues.of(caller.id()).ahead_of(arrived);
        let long_limits = repaid.as_ref().and_then(|_| caller.subset(|quota| !is_short(quota)));
        let part = self.reserve_in(first_limits, expected, &ticket, &ahead).await.map_err(|mut rejection| {
            // Such a request reserves no upper bound, so the explanation must not mention one.
            if repaid.is_some() && matches!(rejection.rejected.explanation, Some(BEHIND_OWN | BEHIND_OWN_BY_PROMPT)) {
                rejection.rejected.explanation = Some(BEHIND_OWN_ESTIMATES);
            }
            // The long windows have not been tried yet. If one of them is spent for longer, its rejection is reported.
            let denied = &rejection.rejected.denied;
            match long_limits.as_ref().map(|long| long.or_later(denied.clone(), |quota| least_of(alone, quota))) {
                Some(later) if later != *denied => CallerRejection::new(self, *demand, later.into(), alone),
                _ => rejection,
            }
        })?;

        let long = match &long_limits {
            Some(limits) => Some(Box::new(Box::pin(self.reserve_in(limits, demand, &ticket, &ahead)).await?)),
            None => None,
        };

        // A new window can have begun during the reservation.
        if ticket.debts.is_due() {
            Box::pin(self.repay_debts(&ticket, expected, alone)).await?;
        }

        // If the request has the turn, it keeps it at most until neither reservation counts in any window.
        let until = |part: &Part| counts_until(&part.permit, caller.now());
        ticket.hold(part.permit.claim(), long.as_deref().map_or(Timestamp::ZERO, until).max(until(&part)));
        Ok(CallerReservation { long, repaid, ticket: Some(ticket), ..CallerReservation::new(self, demand, Ok(part)) })
    }

    /// Repays the caller's due debts, and rejects the request if they take the rest of a window.
    async fn repay_debts(
        &self,
        ticket: &Ticket,
        demand: &Demand,
        alone: Claim,
    ) -> Result<(), Box<CallerRejection<'_>>> {
        let Err(denied) = repay(&self.caller, ticket).await else { return Ok(()) };

        let mut rejection = CallerRejection::new(self, *demand, caller_debt::rejection(denied, &self.caller), alone);
        rejection.debt = ticket.debts.lasting(rejection.denied().by().unit());
        Err(rejection)
    }

    /// Reserves a claim that no refund can make room for, because tokens are not limited or it is too large.
    async fn reserve_plainly(
        &self,
        demand: &Demand,
        claim: Claim,
    ) -> Result<CallerReservation, Box<CallerRejection<'_>>> {
        let reserved = self.caller.acquire_in_flight(claim).await.map_err(|denied| {
            let explanation = (demand.is_strict && matches!(denied.denied, Denied::TooLarge { .. })).then_some(STRICT);
            CallerRejection::new(self, *demand, Rejected { denied, explanation }, claim)
        })?;
        Ok(CallerReservation::new(self, demand, Ok(Part::new(reserved, Default::default()))))
    }

    /// Reserves the bound in these `limits` of the caller, or with its turn an estimate.
    async fn reserve_in(
        &self,
        limits: &Caller,
        demand: &Demand,
        ticket: &Ticket,
        ahead: &Precedence,
    ) -> Result<Part, Box<CallerRejection<'_>>> {
        let capacity = Capacity::of(limits.quotas());
        let bound = demand.bound(capacity);
        let alone = demand.alone(capacity);
        // A small bound is reserved in full, so it needs no turn. Older requests get the turn first.
        let may_estimate = !demand.is_strict && !capacity.is_small(bound);
        let has_turn = may_estimate && !ahead.wants_turn() && ticket.take_turn(limits.now());
        let claim = if has_turn { alone } else { bound };

        let mut tried = claim;
        loop {
            let (denied, is_behind_older) = match ahead.overtake(limits, tried, || ticket.is_turn_free(limits.now())) {
                Ok(overtaking) => match limits.acquire_in_flight(tried).await {
                    Ok(reserved) => return Ok(Part::new(reserved, overtaking)),
                    Err(denied) => (denied, false),
                },
                Err(denied) => (denied, true),
            };

            let standing = *denied.denied.standing();
            let unit = standing.quota.unit();
            // These rejections are passed on unchanged, because a smaller claim of tokens would not help.
            if unit == Unit::Requests || matches!(denied.denied, Denied::Unreachable { .. }) || !capacity.fits(alone) {
                return Err(CallerRejection::new(self, *demand, denied.into(), claim));
            }
            // This is the least that the request can reserve. An estimate is admitted while 10% of the limit is left.
            let min = if may_estimate { alone.amount(unit).min(last_part(&standing)) } else { alone.amount(unit) };
            if has_turn && tried.amount(unit) > min {
                // The estimate does not fit, so try to reserve the remaining quota instead. That amount may be stale.
                let left = Some(standing.remaining()).filter(|left| *left < tried.amount(unit));
                tried = tried.with(unit, left.unwrap_or(0).max(min));
                continue;
            }

            let in_flight = ticket.in_flight().amount(unit);
            // The request may fit if the caller's requests in flight on this pod refund all that they hold.
            let may_fit = standing.remaining().saturating_add(in_flight).saturating_sub(standing.debt) >= min;
            // The caller's other requests are the obstacle if they are older, hold quota, or have the turn.
            let is_behind_own = may_fit && (is_behind_older || in_flight > 0 || (may_estimate && !has_turn));
            // A lower `max_tokens` is advised only if it can help, which it cannot if the prompt alone does not fit.
            let advice = if is_behind_older {
                BEHIND_OLDER
            } else if unit == Unit::OutputTokens || demand.prompt < standing.remaining() {
                BEHIND_OWN
            } else {
                BEHIND_OWN_BY_PROMPT
            };

            // Report the upper bound as Requested only if the request would fit once the caller's other requests end.
            let rejected = exhausted(denied, is_behind_own.then_some(advice));
            let mut rejection =
                CallerRejection::new(self, *demand, rejected, if is_behind_own { claim } else { alone });
            rejection.need = Some(Need {
                quota: standing.quota,
                amount: bound.amount(unit),
                with_turn: may_estimate.then_some(min),
            });
            rejection.is_behind_own = is_behind_own;
            return Err(rejection);
        }
    }
}

/// Builds the rejection of a request that would fit the limit on its own. It is reported as `Exhausted`, never as
/// `TooLarge`. There is `advice` if it may fit once the caller's other requests end.
fn exhausted(CallerDenied { template, denied }: CallerDenied, advice: Option<&'static str>) -> Rejected {
    let standing = Box::new(*denied.standing());
    let later = denied.retry_after().unwrap_or(standing.resets_in);
    let retry_after = if advice.is_some() { later.min(RETRY_BEHIND_OWN) } else { later };
    let denied = CallerDenied { template, denied: Denied::Exhausted { standing, retry_after } };
    Rejected { denied, explanation: advice }
}

/// Returns the time at which a reservation made now stops counting against any token limit.
pub(in crate::layer) fn counts_until(permit: &CallerPermit, now: Timestamp) -> Timestamp {
    let of_tokens = permit.charged().filter(|(quota, _)| quota.unit() != Unit::Requests);
    // Usage in a fixed window ends with it. In a sliding window or a bucket, it counts for a whole span from now.
    let ends = of_tokens.map(|(quota, start)| match quota.for_callers() {
        Some(window) if quota.lookback().is_zero() => window.window_at(start).end(),
        _ => now.plus(span(quota)),
    });
    ends.max().unwrap_or(now)
}
