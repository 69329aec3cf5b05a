//! All-or-nothing reservation of a request in its per-caller limits.
//!
//! A request reserves its upper bound. Only the request that holds its caller's turn on this pod may reserve an
//! estimate instead (`estimate/callers.rs`, docs/decisions/0057). A request without `max_tokens` has no true bound, and
//! may reserve less under slow start.

use std::sync::Arc;
use std::time::Duration;

use super::caller_debt::{self, repay};
use super::caller_slow_start::{Seen, Uncapped, is_short};
use super::charged_window::ChargedWindow;
use crate::layer::backlog::Room;
use crate::layer::estimate::callers::{CallerEstimates, Ticket, span};
use crate::layer::estimate::demand::{Capacity, Demand};
use crate::layer::observer::Observer;
use crate::layer::rejected::Rejected;
use crate::layer::tuning::REMAINDER_DIVISOR;
use crate::limiter::InFlight;
use crate::{Caller, CallerDenied, CallerPermit, Claim, Denied, Quota, Standing, Timestamp, Unit};

/// Retry delay when a request is blocked by the same caller's requests in flight.
const RETRY_BEHIND_OWN: Duration = Duration::from_secs(1);

/// A caller whose limits a request is charged to.
#[derive(Clone, Debug)]
pub struct Payer {
    /// The caller's identity and limits.
    pub caller: Caller,
    /// The estimates of this pod's callers.
    pub estimates: Arc<CallerEstimates>,
    /// The caller's kind and display name, for metrics and status.
    pub shown: CallerLabels,
}

/// Labels that identify a caller to operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallerLabels {
    /// The kind of caller, such as `key` or `team x model`.
    pub each: Arc<str>,
    /// The caller's display name. For an API key, it contains no part of the secret.
    pub who: Arc<str>,
}

/// A request's reservation in one payer's limits.
#[derive(Debug)]
pub struct CallerReservation {
    /// Declared before `ticket`, so that on drop it is refunded before the turn is freed.
    held: Held,
    /// Declared after `held`, so that the report it makes on drop includes the refund.
    _in_flight: Option<InFlight>,
    uncapped: Option<Box<Uncapped>>,
    /// `None` if the payer has no token limits.
    ticket: Option<Ticket>,
    pub(super) demand: Demand,
    /// `None` if another reservation of the request reports this caller's usage.
    shown: Option<CallerLabels>,
}

#[derive(Debug)]
enum Held {
    Permit(CallerPermit),
    /// A permit of an observed limit. It need not be renewed when its window ends.
    Observed(CallerPermit),
    /// An observed limit would have rejected this claim. The caller is charged when its usage is known.
    Exceeded(Caller, Claim),
}

const BEHIND_OWN: &str = "Requests of this caller that are still in flight hold part of the limit. A concurrent request \
                          reserves the upper bound of its prompt plus max_tokens. Wait for a response, or lower max_tokens.";
const BEHIND_OWN_BY_PROMPT: &str = "Requests of this caller that are still in flight hold part of the limit. A \
                                    concurrent request reserves the upper bound of its prompt. Wait for a response.";
const BEHIND_QUEUED: &str = "The request would have to wait, and this caller's queued requests are expected to use the \
                             rest of the limit. Send fewer at once.";
const STRICT: &str = "With `reserve: bound`, a request reserves the upper bound of its prompt plus max_tokens.";

/// A rejection by one of a request's payers. It is not counted and has no turn in a backlog, because the request may
/// still wait.
#[derive(Debug)]
pub struct CallerRejection<'a> {
    pub(in crate::layer) payer: &'a Payer,
    /// The payers that were not asked.
    later: &'a [Payer],
    demand: Demand,
    pub(in crate::layer) rejected: Rejected,
    claim: Claim,
}

impl<'a> CallerRejection<'a> {
    /// Returns the rejection of a request that its caller has no quota left to queue.
    pub(in crate::layer) fn behind_queued(
        payer: &'a Payer,
        demand: Demand,
        denied: CallerDenied,
        claim: Claim,
    ) -> Box<Self> {
        Box::new(Self {
            payer,
            later: &[],
            demand,
            rejected: Rejected { denied, explanation: Some(BEHIND_QUEUED) },
            claim,
        })
    }

    pub(in crate::layer) fn denied(&self) -> &Denied {
        &self.rejected.denied.denied
    }

    /// Returns whether the request may fit once the caller's requests in flight have ended.
    pub(in crate::layer) fn awaits_refunds(&self) -> bool {
        let (caller, Denied::Exhausted { standing, .. }) = (&self.payer.caller, self.denied()) else { return false };
        let alone = self.demand.alone(Capacity::of(caller.quotas())).amount(standing.quota.unit());
        let needed = if self.demand.is_strict { alone } else { alone.min(last_part(standing)) };
        let is_behind_own = matches!(self.rejected.explanation, Some(BEHIND_OWN | BEHIND_OWN_BY_PROMPT));
        caller.unspent().any(|(it, unspent, in_flight)| {
            it.quota == standing.quota && unspent >= needed.max(1) && (in_flight > 0 || is_behind_own)
        })
    }

    /// Returns whether tokens are missing that no pod has reported yet. Usually a peer has just reserved them.
    pub(in crate::layer) fn awaits_report(&self) -> bool {
        matches!(self.denied(), Denied::Exhausted { standing, retry_after }
            if standing.quota.unit() != Unit::Requests && standing.margin_unreachable > 0 && *retry_after < standing.resets_in)
    }

    /// Postpones the retry until the request's deployments have room.
    pub fn not_before(&mut self, delay: Duration) {
        if let Denied::Exhausted { retry_after, .. } | Denied::Unreachable { retry_after, .. } =
            &mut self.rejected.denied.denied
        {
            *retry_after = delay.max(*retry_after);
        }
    }

    /// Makes the rejection final: counts it, and sets its retry time. Returns it with the claim that did not fit.
    pub fn finish(self, observer: &dyn Observer) -> (Rejected, Claim) {
        let Self { payer, later, demand, rejected, claim } = self;
        observer.refused_to(&payer.shown.each, &payer.shown.who);
        (payer.with_retry_time(rejected, later, &demand), claim)
    }
}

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
    try_reserve(payers, demand).await.map_err(|rejection| rejection.finish(observer))
}

/// Like [`reserve`], for a request that may wait after a rejection.
pub(in crate::layer) async fn try_reserve<'a>(
    payers: &'a [Payer],
    demand: &Demand,
) -> Result<Vec<CallerReservation>, Box<CallerRejection<'a>>> {
    let mut paid = Vec::with_capacity(payers.len());
    if demand.is_free {
        return Ok(paid);
    }
    for (index, payer) in payers.iter().enumerate() {
        let shown = &payer.shown;
        let mut uncapped = None;
        let ((permit, _in_flight), ticket) =
            payer.reserve(demand, Some(&mut uncapped)).await.map_err(|(rejected, claim)| {
                Box::new(CallerRejection { payer, later: &payers[index + 1..], demand: *demand, rejected, claim })
            })?;
        paid.push(CallerReservation {
            _in_flight,
            held: Held::Permit(permit),
            uncapped,
            ticket,
            demand: *demand,
            shown: Some(shown.clone()),
        });
    }
    Ok(paid)
}

/// Like [`reserve`] for limits in `observe` mode, which reject nothing. Adds the reservations to `paid`, and returns
/// the limits that would have rejected the request. If it `may_wait`, they exclude those that it would have waited for.
pub async fn observe<'a>(
    payers: &'a [Payer],
    demand: &Demand,
    paid: &mut Vec<CallerReservation>,
    may_wait: bool,
) -> Vec<(&'a CallerLabels, Quota)> {
    let mut exceeded = Vec::new();
    for payer in payers.iter().filter(|_| !demand.is_free) {
        let (_in_flight, held, ticket) = match payer.reserve(demand, None).await {
            Ok(((permit, in_flight), ticket)) => (in_flight, Held::Observed(permit), ticket),
            Err((rejected, claim)) => {
                let rejection = CallerRejection { payer, later: &[], demand: *demand, rejected, claim };
                if !(may_wait && rejection.awaits_refunds()) {
                    exceeded.push((&payer.shown, rejection.denied().by()));
                }
                (None, Held::Exceeded(payer.caller.clone(), claim), None)
            }
        };
        let is_shown = paid.iter().flat_map(|it| &it.shown).any(|shown| shown.each == payer.shown.each);
        let shown = (!is_shown).then(|| payer.shown.clone());
        paid.push(CallerReservation { held, _in_flight, uncapped: None, ticket, demand: *demand, shown });
    }
    exceeded
}

impl Payer {
    /// Gives a rejection its turn in the caller's backlog, or replaces it if a later payer's limit is spent for longer.
    fn with_retry_time(&self, mut rejected: Rejected, later: &[Self], demand: &Demand) -> Rejected {
        let (caller, standing) = (&self.caller, *rejected.denied.denied.standing());
        let (estimate, share) =
            (demand.estimate(Capacity::of(caller.quotas())), standing.limit.div_ceil(caller.pods()));
        // Any pod can fetch what the requests in flight leave of this window.
        let unspent = caller.unspent().find(|(it, ..)| it.quota == standing.quota).map_or(0, |(_, unspent, _)| unspent);
        let room = Room { usage: estimate.amount(standing.quota.unit()), now: unspent.max(share), per_slice: share };
        self.estimates.backlogs.spread(caller.id(), &mut rejected.denied.denied, room, caller.now());
        let least = |quota: Quota| {
            estimate
                .amount(quota.unit())
                .min(quota.for_callers().map_or(0, |it| it.amount() / REMAINDER_DIVISOR))
                .max(1)
        };
        let denied = later.iter().fold(rejected.denied.clone(), |denied, payer| payer.caller.or_later(denied, least));
        if denied == rejected.denied { rejected } else { denied.into() }
    }

    /// Reserves for a request. Slow start applies only if there is a place for its state, `uncapped`.
    async fn reserve(
        &self,
        demand: &Demand,
        uncapped: Option<&mut Option<Box<Uncapped>>>,
    ) -> Result<((CallerPermit, Option<InFlight>), Option<Ticket>), (Rejected, Claim)> {
        let (caller, capacity) = (&self.caller, Capacity::of(self.caller.quotas()));
        let (bound, alone) = (demand.bound(capacity), demand.alone(capacity));
        if !capacity.limits_tokens() || !capacity.fits(alone) {
            let explain = |denied: CallerDenied| {
                let is_too_large = matches!(denied.denied, Denied::TooLarge { .. });
                (Rejected { denied, explanation: (demand.is_strict && is_too_large).then_some(STRICT) }, alone)
            };
            return caller.acquire_in_flight(alone).await.map(|reserved| (reserved, None)).map_err(explain);
        }
        let now = caller.now();
        let mut ticket = self.estimates.enter(caller.id(), now);
        if ticket.debt().is_some() {
            // Boxed, so that this rare path does not enlarge every request's future.
            Box::pin(repay(caller, &ticket))
                .await
                .map_err(|denied| (caller_debt::rejection(denied, caller, &ticket), alone))?;
        }
        let mut uncapped = uncapped.and_then(|place| Some(place.insert(Uncapped::begin(caller, demand, &mut ticket)?)));
        let may_estimate = !demand.is_strict && !capacity.is_small(bound);
        let has_turn = may_estimate && ticket.take_turn(now);
        let proven = uncapped.as_mut().and_then(|uncapped| {
            // The turn's estimate also covers a large prompt.
            uncapped.proven = uncapped.proven.filter(|_| !has_turn);
            uncapped.proven
        });
        let mut claim = if has_turn { alone } else { proven.unwrap_or(bound) };
        let mut tried = claim;
        loop {
            let decision = match uncapped.as_mut().filter(|it| it.proven.is_some()) {
                Some(uncapped) => Box::pin(uncapped.acquire(tried, demand)).await,
                None => caller.acquire_in_flight(tried).await,
            };
            let denied = match decision {
                Ok((permit, in_flight)) => {
                    ticket.hold(tried, counts_until(&permit, caller.now()));
                    return Ok(((permit, in_flight), Some(ticket)));
                }
                Err(denied) => denied,
            };
            let standing = denied.denied.standing();
            // Near the end of a long window, the reservation without slow start may still fit.
            if let Some(uncapped) = uncapped.as_mut().filter(|it| it.proven.is_some() && !is_short(standing.quota)) {
                (uncapped.proven, claim, tried) = (None, bound, bound);
                continue;
            }
            let unit = standing.quota.unit();
            if unit == Unit::Requests || matches!(denied.denied, Denied::Unreachable { .. }) {
                return Err((denied.into(), claim));
            }
            let min = if may_estimate { alone.amount(unit).min(last_part(standing)) } else { alone.amount(unit) };
            if !has_turn || tried.amount(unit) <= min {
                let in_flight = ticket.in_flight().amount(unit);
                let may_fit = standing.remaining().saturating_add(in_flight).saturating_sub(standing.debt) >= min;
                let is_behind_own = may_fit && (in_flight > 0 || (may_estimate && !has_turn));
                // Report the upper bound as Requested only if the request would fit once the caller's other requests
                // end.
                let fits_prompt = unit == Unit::OutputTokens || demand.prompt < standing.remaining();
                let advice = is_behind_own.then_some(if fits_prompt { BEHIND_OWN } else { BEHIND_OWN_BY_PROMPT });
                return Err((exhausted(denied, advice), if is_behind_own { claim } else { alone }));
            }
            // The estimate does not fit, so try to reserve the remaining quota instead. That amount may be stale.
            let left = Some(standing.remaining()).filter(|left| *left < tried.amount(unit));
            tried = tried.with(unit, left.unwrap_or(0).max(min));
        }
    }
}

/// Returns the remaining quota at or above which the turn's holder is admitted, however large its estimate.
fn last_part(standing: &Standing) -> u64 {
    (standing.limit / REMAINDER_DIVISOR).max(1)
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
    let ends = of_tokens.map(|(quota, start)| match quota.for_callers().filter(|_| quota.lookback().is_zero()) {
        Some(window) => window.window_at(start).end(),
        None => now.plus(span(quota)),
    });
    ends.max().unwrap_or(now)
}

impl CallerReservation {
    /// Returns the reserved amounts.
    pub fn claim(&self) -> Claim {
        match &self.held {
            Held::Permit(permit) | Held::Observed(permit) => permit.claim(),
            Held::Exceeded(_, claim) => *claim,
        }
    }

    /// Returns whether all enforced windows that the reservation was charged to are still current.
    pub(crate) fn is_current(&self) -> bool {
        !matches!(&self.held, Held::Permit(permit) if !permit.is_current())
            && self.uncapped.as_deref().is_none_or(Uncapped::is_current)
    }

    /// Returns the windows of token limits that a settlement now would be charged to.
    pub(super) fn windows(&self) -> Vec<ChargedWindow> {
        let permit = match &self.held {
            Held::Permit(permit) | Held::Observed(permit) => permit,
            Held::Exceeded(caller, _) => return ChargedWindow::of_tokens(caller, None, false),
        };
        let proven = self.uncapped.as_deref().filter(|uncapped| uncapped.proven.is_some());
        let long = proven.and_then(|uncapped| uncapped.long.as_ref()).map(|(permit, _)| (permit, false));
        let permits = [(permit, proven.is_some())].into_iter().chain(long);
        permits
            .filter_map(|(it, owes)| Some(ChargedWindow::of_tokens(&it.caller()?, Some(it), owes)))
            .flatten()
            .collect()
    }

    /// Replaces the reservation with the actual usage.
    pub(super) fn settle(self, actual: Claim, seen: Seen, observer: &dyn Observer) {
        self.shown.inspect(|shown| observer.used_by(&shown.each, &shown.who, actual));
        match (self.held, &self.ticket) {
            (Held::Permit(permit) | Held::Observed(permit), Some(ticket)) => match self.uncapped {
                Some(uncapped) => uncapped.settle(permit, ticket, actual, seen),
                None => permit.settle_or_owe(actual, |quota, amount, now| ticket.owe(quota, amount, now)),
            },
            (Held::Permit(permit) | Held::Observed(permit), None) => permit.settle_claim(actual),
            (Held::Exceeded(caller, _), _) => caller.charge(actual),
        }
    }
}
