//! A request's reservation in one payer's limits, and its settlement.

use super::caller_debt::owe_for_span;
use super::caller_slow_start::{Repaid, Seen, is_short};
use super::charged_window::ChargedWindow;
use super::payer::{CallerLabels, Payer};
use crate::layer::estimate::callers::Ticket;
use crate::layer::estimate::demand::{Capacity, Demand};
use crate::layer::observer::Observer;
use crate::layer::precedence::Overtaking;
use crate::limiter::InFlight;
use crate::{CallerPermit, Claim, Unit};

/// A request's reservation in one payer's limits. On drop, it is refunded before the ticket frees the turn.
#[derive(Debug)]
pub struct CallerReservation {
    /// Only an observed limit admits a request without a reservation.
    pub(super) part: Result<Part, Unreserved>,
    /// The bound in windows of over a minute, if `part` covers only the others because they are `repaid`.
    pub(super) long: Option<Box<Part>>,
    pub(super) repaid: Option<Box<Repaid>>,
    /// `None` if the payer has no token limits.
    pub(super) ticket: Option<Ticket>,
    pub(super) demand: Demand,
    /// The reservation of an observed limit need not be renewed when its window ends.
    pub(super) is_observed: bool,
    /// `None` if another reservation of the request reports this caller's usage.
    pub(super) shown: Option<CallerLabels>,
}

/// The claim of a request that observed limits have let through without quota.
#[derive(Debug)]
pub(super) struct Unreserved {
    pub(super) claim: Claim,
    /// The caller for whose quota the request would have waited, and who is charged once its usage is known. `None` if
    /// the request is waived: it would have been rejected, and so takes no quota.
    pub(super) awaited: Option<Payer>,
}

/// One claim in some of a caller's limits.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) permit: CallerPermit,
    /// Declared after `permit`, so that the report it makes on drop includes the refund.
    in_flight: Option<InFlight>,
    overtaking: Overtaking,
}

impl Part {
    pub(super) fn new((permit, in_flight): (CallerPermit, Option<InFlight>), mut overtaking: Overtaking) -> Self {
        overtaking.hold(permit.claim());
        Self { permit, in_flight, overtaking }
    }

    /// Replaces the prompt's part of the reservation. Returns the tokens that it lacks unless it `may_grow`.
    fn settle_prompt(&mut self, prompt: u64, min_tokens: u64, may_grow: bool) -> Claim {
        let reserved = self.permit.claim();
        let tokens = prompt.saturating_add(reserved.amount(Unit::OutputTokens));
        // `min_tokens` is what a provider has counted on arrival. It limits the refund, but never adds to the claim.
        let tokens = tokens.max(min_tokens.min(reserved.amount(Unit::Tokens)));
        let wanted = reserved.with(Unit::InputTokens, prompt).with(Unit::Tokens, tokens);
        let claim = if may_grow { wanted } else { wanted.zip_with(reserved, u64::min) };

        self.permit.resize(claim);
        // The fleet's figures and the older requests that this one has overtaken must see the new amount.
        self.in_flight = self.permit.in_flight();
        self.overtaking.hold(claim);
        wanted.zip_with(claim, u64::saturating_sub)
    }

    /// Replaces the claim with `actual`. With a ticket, an excess in a sliding window or a bucket becomes a debt that
    /// later slices repay.
    fn settle(self, actual: Claim, ticket: Option<&Ticket>) {
        match ticket {
            Some(ticket) => {
                self.permit.settle_or_owe(actual, |limit, quota, debt| owe_for_span(limit, ticket, quota, debt))
            }
            None => self.permit.settle_claim(actual),
        }
    }
}

impl CallerReservation {
    pub(super) fn new(payer: &Payer, demand: &Demand, part: Result<Part, Unreserved>) -> Self {
        let shown = Some(payer.shown.clone());
        Self { part, long: None, repaid: None, ticket: None, demand: *demand, is_observed: false, shown }
    }

    /// Returns the reserved amounts.
    pub fn claim(&self) -> Claim {
        self.part.as_ref().map_or_else(|unreserved| unreserved.claim, |part| part.permit.claim())
    }

    /// Returns whether an observed rate limit would have rejected the request.
    pub(in crate::layer) fn is_waived(&self) -> bool {
        self.part.as_ref().is_err_and(|unreserved| unreserved.awaited.is_none())
    }

    /// Refunds the reservation of an observed limit for good, because the request would have been rejected.
    pub(in crate::layer) fn waive(&mut self) {
        if !self.is_observed {
            return;
        }

        self.part = Err(Unreserved { claim: self.claim(), awaited: None });
        self.long = None;
        self.repaid = None;
        self.ticket = None;
    }

    /// Returns whether the request would have waited for its caller's refunds in vain, and reports it if so. Ask when
    /// its response has ended, because by then the requests ahead of it have usually settled.
    pub(super) fn report_vain_wait(&self, observer: &dyn Observer) -> bool {
        let Err(Unreserved { awaited: Some(Payer { caller, shown, .. }), .. }) = &self.part else { return false };
        let capacity = Capacity::of(caller.quotas());
        let Some(quota) = caller.short_quota(|quota| self.demand.least(capacity, quota)) else { return false };

        observer.would_wait_in_vain(&shown.each, &shown.who, quota);
        true
    }

    /// Returns whether the caller's history takes an unreported prompt for a cache hit, or `None` if none is kept.
    pub(super) fn may_assume_hit(&self) -> Option<bool> {
        let now = self.repaid.as_ref()?.caller.now();
        Some(self.ticket.as_ref()?.may_assume_hit(self.demand.parts, now))
    }

    fn permits(&self) -> impl Iterator<Item = &CallerPermit> {
        self.part.iter().chain(self.long.as_deref()).map(|part| &part.permit)
    }

    /// Returns whether all enforced windows that the reservation was charged to are still current.
    pub fn is_current(&self) -> bool {
        self.is_observed || self.permits().all(CallerPermit::is_current)
    }

    /// Moves the charges of windows that have ended to the current ones.
    pub(super) fn move_to_current_windows(&mut self) {
        for part in self.part.iter_mut().chain(self.long.as_deref_mut()) {
            part.permit.move_to_current_windows();
            part.in_flight = part.permit.in_flight();
        }
    }

    /// Returns the windows of token limits that a settlement now would be charged to.
    pub(super) fn windows(&self) -> Vec<ChargedWindow> {
        if let Err(Unreserved { awaited: Some(payer), .. }) = &self.part {
            return ChargedWindow::of_tokens(&payer.caller, None);
        }
        self.permits()
            .filter_map(|permit| Some(ChargedWindow::of_tokens(&permit.caller()?, Some(permit))))
            .flatten()
            .collect()
    }

    /// Replaces the prompt's reservation by the tokens that a running stream has reported. `min_tokens` stay reserved.
    pub(super) fn settle_prompt(&mut self, prompt: u64, min_tokens: u64) {
        let (Ok(part), Some(ticket)) = (&mut self.part, &mut self.ticket) else { return };
        // With `reserve: bound`, the whole bound stays reserved until the response ends.
        if self.demand.is_strict {
            return;
        }

        // Only short fixed windows can go into debt and then take a refund. The others are charged at the end.
        let can_owe = part.permit.charged().all(|(quota, _)| is_short(quota) && quota.lookback().is_zero());
        // If the request's overrun is repaid, its reservation does not grow, and the excess is owed below instead.
        let overrun = part.settle_prompt(prompt, min_tokens, can_owe && self.repaid.is_none());
        if let Some(long) = &mut self.long {
            long.settle_prompt(prompt, min_tokens, false);
        }
        if let Some(repaid) = &mut self.repaid {
            repaid.owe(overrun, ticket);
        }

        ticket.resize(part.permit.claim());
        ticket.wake_queue();
    }

    /// Replaces the reservation with the actual usage.
    pub(super) fn settle(self, actual: Claim, seen: Seen, observer: &dyn Observer) {
        if let Some(shown) = self.shown {
            observer.used_by(&shown.each, &shown.who, actual);
        }

        let ticket = self.ticket.as_ref();
        match (self.part, self.repaid.zip(ticket)) {
            (Err(Unreserved { awaited: Some(payer), .. }), _) => payer.caller.charge(actual),
            (Err(_), _) => {}
            (Ok(part), None) => part.settle(actual, ticket),
            (Ok(part), Some((repaid, own))) => {
                // The known overrun is charged separately, so the reservation is settled with only the rest.
                let rest = repaid.settle(&self.demand, part.permit.claim(), actual, seen, own);
                part.settle(rest, ticket);
            }
        }

        if let Some(long) = self.long {
            long.settle(actual, ticket);
        }
        if let Some(ticket) = self.ticket {
            ticket.finish();
        }
    }
}
