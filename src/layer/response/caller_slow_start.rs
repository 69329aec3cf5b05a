//! A caller's request that reserves by slow start in its short windows: one without `max_tokens`, or any with
//! `overruns: repay` (docs/decisions/0087 and 0093).
//!
//! Invariant: what it is known to use beyond its reservation is taken from the caller's limit, however late.

use super::caller_debt::owe;
use super::payer::Payer;
use crate::layer::estimate::caller_history::{Forecast, Overruns};
use crate::layer::estimate::callers::Ticket;
use crate::layer::estimate::demand::{Capacity, Demand};
use crate::layer::estimate::meter::TOKENS;
use crate::layer::tuning::{CALLER_HISTORY, OVERRUN_FACTOR};
use crate::{Caller, Claim, Quota, Timestamp, Unit};

/// One such request, whose overrun is repaid.
#[derive(Debug)]
pub(super) struct Repaid {
    /// The caller's short windows.
    pub(super) caller: Caller,
    /// The request's demand in them.
    pub(super) expected: Demand,
    /// What it would reserve without any history.
    without_history: Claim,
    began: Timestamp,
    /// The overrun that has been charged so far.
    owed: Claim,
}

/// The tokens that a response has reported or delivered, as opposed to those that are guessed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Seen {
    /// The prompt, less its discount for cached tokens.
    pub(super) prompt: Option<u64>,
    pub(super) output: u64,
    /// What the deployment is charged for an output that goes on without its client. It is no debt, but it raises the
    /// caller's reservations, or a small limit could cost the deployment many such outputs in every window.
    pub(super) abandoned_output: u64,
    /// Whether the upstream has probably read the prompt, because it returned no error.
    pub(super) was_read: bool,
    /// Whether the response was complete, and reported them.
    pub(super) is_reported: bool,
    /// Whether the prompt was never reported, and is charged as a cache hit.
    pub(super) is_assumed_hit: bool,
}

/// Returns whether a quota's window is at most a minute. A caller's slow start applies only in those.
pub(super) fn is_short(quota: Quota) -> bool {
    quota.window().duration() <= CALLER_HISTORY
}

impl Repaid {
    /// Returns `None` if the request reserves its bound.
    pub(super) fn begin(payer: &Payer, demand: &Demand, ticket: &mut Ticket) -> Option<Box<Self>> {
        let overruns = payer.estimates.overruns();
        // Without a runtime, no task could repay a debt.
        if demand.is_strict || ticket.runtime.is_none() || (demand.is_capped && overruns == Overruns::Prevent) {
            return None;
        }

        let caller = payer.caller.subset(is_short)?;
        let capacity = Capacity::of(caller.quotas());
        if !capacity.limits_tokens() {
            return None;
        }

        let began = caller.now();
        let expected = demand.expected(capacity, overruns, ticket.forecast(demand.choices, began));
        let without_history = demand.expected(capacity, overruns, Forecast::default()).bound(capacity);
        Some(Box::new(Self { caller, expected, without_history, began, owed: Claim::NOTHING }))
    }

    /// Charges an overrun to the current windows, and what they lack to the next ones.
    pub(super) fn owe(&mut self, overrun: Claim, ticket: &Ticket) {
        self.owed = self.owed.zip_with(overrun, u64::saturating_add);
        self.caller.pay_or_owe(overrun, |limit, quota, debt| owe(limit, ticket, quota, debt, Timestamp::NEVER));
    }

    /// Records the response in the caller's history, and charges its known overrun. Returns the rest of `actual`, which
    /// replaces the reservation. Usage that is only guessed thus ends with its window.
    pub(super) fn settle(
        mut self,
        demand: &Demand,
        reserved: Claim,
        actual: Claim,
        seen: Seen,
        ticket: &Ticket,
    ) -> Claim {
        // Without a final report, only what the response has shown is known. An unreported prompt counts as reserved.
        let shown = Claim::prompt_and_output(seen.prompt.unwrap_or(reserved.amount(Unit::InputTokens)), seen.output);
        let known = if seen.is_reported { actual } else { actual.zip_with(shown, u64::min) };
        self.learn(demand, known, seen, ticket);

        // A stream that has reported its prompt may already have been charged part of the overrun.
        let paid = reserved.zip_with(self.owed, u64::saturating_add);
        self.owe(known.zip_with(paid, u64::saturating_sub), ticket);
        actual.zip_with(self.owed, u64::saturating_sub)
    }

    /// Records a response in the caller's history. `known` is the usage that is not only guessed.
    fn learn(&self, demand: &Demand, known: Claim, seen: Seen, ticket: &Ticket) {
        let now = self.caller.now();
        // An assumed hit is only a guess, so it uses up one of the caller's few and teaches nothing.
        if seen.is_assumed_hit {
            ticket.update_history(|history| history.record_assumed_hit(now));
            return;
        }

        let known = known.zip_with(Claim::prompt_and_output(0, seen.abandoned_output), u64::max);
        let prompt = known.amount(Unit::InputTokens);
        let output = known.amount(Unit::OutputTokens);
        let exceeds =
            |used: Claim| TOKENS.into_iter().any(|unit| used.amount(unit) > self.without_history.amount(unit));

        // An unfinished response shows only a lower bound, so it must not lower any reservation.
        let is_informative = seen.is_reported || exceeds(known);
        let is_large =
            !Capacity::of(self.caller.quotas()).is_small(Claim::prompt_and_output(demand.likely_prompt(), 0));
        // A large prompt that was read but never reported is recorded as a cache miss.
        let is_unreported = is_large && seen.was_read && seen.prompt.is_none() && !seen.is_reported;
        if !is_informative && !is_unreported {
            return;
        }

        ticket.update_history(|history| {
            if seen.prompt.is_some() {
                history.prompts.record(demand.parts, prompt);
            } else if is_unreported {
                history.prompts.record_unreported(demand.parts, history.is_unreported);
            }
            if is_large {
                // Only large prompts change this flag, so a small request in between cannot clear it.
                history.is_unreported = is_unreported;
            }
            if is_informative {
                history.record_output(output.div_ceil(demand.choices.max(1)), now);
            }
            // An expensive history must outlast the debt, or the caller would repeat the same excess afterwards.
            if is_unreported || exceeds(known) {
                history.keep(now);
            }
            // Only a complete response near its estimate is evidence for slow start.
            if seen.is_reported && output <= self.expected.output().saturating_mul(OVERRUN_FACTOR) {
                history.responses.record(demand.choices, self.began, now);
            }
        });
    }
}
