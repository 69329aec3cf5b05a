//! The rejection of a request by one of its caller's limits, and whether waiting can end it.

use std::time::Duration;

use super::caller_debt::after_debts;
use super::caller_slow_start::is_short;
use super::payer::Payer;
use crate::layer::backlog::Room;
use crate::layer::estimate::demand::{Capacity, Demand};
use crate::layer::observer::Observer;
use crate::layer::poll_queue::PollQueue;
use crate::layer::precedence::Need;
use crate::layer::rejected::Rejected;
use crate::layer::tuning::REMAINDER_DIVISOR;
use crate::membership::liveness::UNREACHABLE_AFTER;
use crate::{CallerDenied, Claim, Denied, Obstacle, Quota, Standing, Unit};

const BEHIND_QUEUED: &str = "The request would have to wait, and this caller's queued requests are expected to use the \
                             rest of the limit. Send fewer at once.";

/// A rejection by one of a request's payers. It is not counted and has no turn in a backlog, because the request may
/// still wait.
#[derive(Debug)]
pub struct CallerRejection<'a> {
    pub(in crate::layer) payer: &'a Payer,
    /// The payers that were not asked.
    pub(super) later: &'a [Payer],
    demand: Demand,
    pub(in crate::layer) rejected: Rejected,
    pub(super) claim: Claim,
    /// Set if the request lacks tokens.
    pub(super) need: Option<Need>,
    /// Whether it would fit without the caller's other requests on this pod.
    pub(super) is_behind_own: bool,
    /// The caller's debt on this pod, which gets any refund first.
    pub(super) debt: u64,
}

impl<'a> CallerRejection<'a> {
    pub(super) fn new(payer: &'a Payer, demand: Demand, rejected: Rejected, claim: Claim) -> Box<Self> {
        Box::new(Self { payer, later: &[], demand, rejected, claim, need: None, is_behind_own: false, debt: 0 })
    }

    /// Returns the rejection of a request that its caller has no quota left to queue.
    pub(in crate::layer) fn behind_queued(
        payer: &'a Payer,
        demand: Demand,
        denied: CallerDenied,
        claim: Claim,
    ) -> Box<Self> {
        Self::new(payer, demand, Rejected { denied, explanation: Some(BEHIND_QUEUED) }, claim)
    }

    /// Returns the queue in which the request waits for the caller's quota.
    pub(in crate::layer) fn queue(&self) -> PollQueue<'a> {
        self.payer.estimates.poll_queues.of(self.payer.caller.id()).needing(self.need)
    }

    /// Reports a request that is held back only by reservations that `overruns: repay` would lower.
    pub(in crate::layer) fn report_if_held_by_bounds(&self, observer: &dyn Observer) {
        let Payer { caller, estimates, shown } = self.payer;
        // `overruns: repay` changes nothing with `reserve: bound`, or in windows of over a minute.
        let has_remedy = estimates.could_repay() && !self.demand.is_strict;
        let fits_long_windows = || {
            caller.standings().iter().all(|standing| {
                is_short(standing.quota) || self.claim.amount(standing.quota.unit()) <= standing.remaining()
            })
        };

        if has_remedy
            && fits_long_windows()
            && self.need.is_some_and(|need| is_short(need.quota))
            && self.awaits_refunds()
        {
            observer.held_by_bounds(&shown.each, &shown.who);
        }
    }

    pub(in crate::layer) fn denied(&self) -> &Denied {
        &self.rejected.denied.denied
    }

    /// Returns whether the request may fit once the caller's requests in flight have ended.
    pub(in crate::layer) fn awaits_refunds(&self) -> bool {
        let Denied::Exhausted { standing, .. } = self.denied() else { return false };
        let caller = &self.payer.caller;

        // With its caller's turn, a request needs only its estimate, or at most 10% of the limit.
        let alone = self.demand.alone(Capacity::of(caller.quotas())).amount(standing.quota.unit());
        let needed = if self.demand.is_strict { alone } else { alone.min(last_part(standing)) };
        // `unspent.amount` is what settled usage leaves of the quota, and the debt gets any refund first.
        caller.unspent().any(|unspent| {
            unspent.standing.quota == standing.quota
                && unspent.amount.saturating_sub(self.debt) >= needed.max(1)
                && (unspent.in_flight > 0 || self.is_behind_own)
        })
    }

    /// Returns whether tokens are missing that no pod has reported yet. Usually a peer has just reserved them.
    pub(in crate::layer) fn awaits_report(&self) -> bool {
        // Such tokens appear as `margin_unreachable`, and the limiter then advises a retry before the window ends.
        matches!(self.denied(), Denied::Exhausted { standing, retry_after }
            if standing.quota.unit() != Unit::Requests && standing.margin_unreachable > 0 && *retry_after < standing.resets_in)
    }

    /// Returns whether the request may fit once a peer replies again, or another takes its place. A new request does not
    /// wait for a peer that has been lost for a while, but one that `is_waiting` for it continues.
    pub(in crate::layer) fn awaits_peer(&self, is_waiting: bool) -> bool {
        let may_return = || is_waiting || self.payer.caller.has_stalled_peer();
        match self.denied() {
            // In a short window, only a peer that still counts as reachable is asked. In a long one, the retry is
            // soon unless a peer is lost.
            Denied::Unreachable { why: Obstacle::PeersSilent, standing, retry_after } => {
                is_short(standing.quota) || *retry_after < UNREACHABLE_AFTER || may_return()
            }
            // A peer's reply cannot help a request that is rejected because of the caller's queued requests.
            Denied::Exhausted { standing, .. } if self.rejected.explanation != Some(BEHIND_QUEUED) => {
                let needed = least_of(self.claim, standing.quota).saturating_add(self.debt);
                // The usage leaves room for the request, but part of the quota is at a peer that cannot be reached.
                let is_missing =
                    standing.margin_unreachable > 0 && standing.used.saturating_add(needed) <= standing.limit;

                // A primary that has just resumed takes its peers for silent, and its rejection is cached for a second.
                let reachable = standing.spendable.saturating_add(standing.margin_reachable);
                let claim = self.claim.amount(standing.quota.unit()).saturating_add(self.debt);
                let is_outdated = !self.is_behind_own && reachable >= claim.max(1);
                // Near the limit, it is more likely the figures that are outdated.
                (is_outdated && reachable >= standing.limit / 2) || ((is_missing || is_outdated) && may_return())
            }
            _ => false,
        }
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
        let Self { payer, later, demand, rejected, claim, .. } = self;
        payer.caller.attribute(&rejected.denied.denied, claim);
        observer.refused_to(&payer.shown.each, &payer.shown.who);
        (payer.with_retry_time(rejected, later, &demand), claim)
    }
}

impl Payer {
    /// Gives a rejection its turn in the caller's backlog, or replaces it if a later payer's limit is spent for longer.
    fn with_retry_time(&self, rejected: Rejected, later: &[Self], demand: &Demand) -> Rejected {
        let mut rejected = self.after_debts(rejected, demand);

        let caller = &self.caller;
        let standing = *rejected.denied.denied.standing();
        let estimate = demand.estimate(Capacity::of(caller.quotas()));
        // Each pod spreads only its own rejections, so it plans with its share of each later slice.
        let share = standing.limit.div_ceil(caller.pods());
        // Any pod can fetch what the requests in flight leave of this window.
        let unspent =
            caller.unspent().find(|other| other.standing.quota == standing.quota).map_or(0, |unspent| unspent.amount);
        let room = Room { usage: estimate.amount(standing.quota.unit()), now: unspent.max(share), per_slice: share };
        self.estimates.backlogs.spread(caller.id(), &mut rejected.denied.denied, room, caller.now());

        // The later payers were not asked, but a retry is useless before their limits and debts leave room too.
        let least = |quota| least_of(estimate, quota);
        let denied = later.iter().fold(rejected.denied.clone(), |denied, payer| payer.caller.or_later(denied, least));
        let rejected = if denied == rejected.denied { rejected } else { denied.into() };
        later.iter().fold(rejected, |rejected, payer| payer.after_debts(rejected, demand))
    }

    /// Postpones the retry until this caller's debts leave enough for the request.
    fn after_debts(&self, rejected: Rejected, demand: &Demand) -> Rejected {
        after_debts(rejected, &self.caller, |quota| {
            // With `reserve: bound` the whole reservation must fit, and otherwise at most 10% of the limit.
            let alone = demand.alone(Capacity::of(self.caller.quotas()));
            if demand.is_strict { alone.amount(quota.unit()) } else { least_of(alone, quota) }
        })
    }
}

/// Returns the least that must be left of a quota for a request with this estimate.
pub(super) fn least_of(estimate: Claim, quota: Quota) -> u64 {
    let remainder = quota.for_callers().map_or(0, |window| window.amount() / REMAINDER_DIVISOR);
    estimate.amount(quota.unit()).min(remainder).max(1)
}

/// Returns the remaining quota at or above which the turn's holder is admitted, however large its estimate.
pub(super) fn last_part(standing: &Standing) -> u64 {
    (standing.limit / REMAINDER_DIVISOR).max(1)
}
