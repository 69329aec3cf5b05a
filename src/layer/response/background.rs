//! A background response that was charged its bound, until a poll reports its usage.

use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::time::Instant;

use super::amounts::{unseen_output, with_min_tokens};
use super::charged_window::ChargedWindow;
use super::generated::has_generated_text;
use super::settlement::{Cost, Outcome, Settlement, TokenCounts};
use crate::layer::dialect::{Report, Usage};
use crate::layer::estimate::meter::Metering;
use crate::layer::price::blocked::Owner;
use crate::layer::price::quote::Quote;
use crate::{Claim, Quota, Unit, Usd};

/// The values of `status` before a response has ended.
const RUNNING: [&str; 3] = ["queued", "in_progress", "cancelling"];

/// The charge of a background response. Dropping it leaves the bound charged.
#[derive(Debug)]
pub struct Background {
    pub(super) id: String,
    /// `None` if no price is known.
    pub(super) quote: Option<Quote>,
    pub(super) budgets: Vec<(Owner, Quota)>,
    pub(super) windows: Vec<ChargedWindow>,
    pub(super) caller: CallerTokens,
    pub(super) metering: Metering,
    pub(super) settlement: Settlement,
    /// When this process got the response, and its age at that time.
    pub(super) began: (Instant, Duration),
}

/// The charge to the caller's token limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallerTokens {
    pub(super) charged: Claim,
    /// The total that stays charged whatever is reported.
    pub(super) min: u64,
}

/// A response, or an event that wraps one.
#[derive(Deserialize)]
struct Polled {
    id: Option<String>,
    status: Option<String>,
    #[serde(alias = "steps", alias = "outputs")]
    output: Option<Vec<IgnoredAny>>,
    #[serde(alias = "interaction")]
    response: Option<Box<Self>>,
}

impl Polled {
    /// Parses a response, and unwraps it if it is inside an event.
    fn parse(json: &[u8]) -> Option<Self> {
        let mut outer = serde_json::from_slice::<Self>(json).ok()?;
        Some(outer.response.take().map_or(outer, |inner| *inner))
    }
}

/// Returns the id of a response, unless it is empty or longer than 256 bytes.
pub(super) fn id(json: &[u8]) -> Option<String> {
    Polled::parse(json)?.id.filter(|id| (1..=256).contains(&id.len()))
}

pub(super) fn is_running(json: &[u8]) -> bool {
    Polled::parse(json).and_then(|polled| polled.status).is_some_and(|status| RUNNING.contains(&&*status))
}

impl Background {
    /// Returns the id under which the response is polled.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the time since the response was created.
    pub fn age(&self) -> Duration {
        let (received_at, age_then) = self.began;
        received_at.elapsed().saturating_add(age_then)
    }

    /// Returns the budgets that this process has charged for it.
    pub fn budgets(&self) -> &[(Owner, Quota)] {
        &self.budgets
    }

    /// Returns what the response is charged now.
    pub fn settlement(&self) -> Settlement {
        self.settlement
    }

    /// Returns how a polled response or event has ended, or `None` if it shows no end. `report` is the usage in it.
    pub fn outcome(json: &[u8], report: Report) -> Option<Outcome> {
        let Polled { status, output, .. } = Polled::parse(json)?;
        let has_usage = matches!(report, Report::Told(tally) if tally.usage().is_some_and(|usage| usage.total > 0));
        // Without usage, a failure before any output is free, whereas a later one or a cancellation has a cost.
        match status.as_deref()? {
            status if RUNNING.contains(&status) => None,
            _ if has_usage => Some(Outcome::Reported),
            "failed" if output.as_ref().is_none_or(Vec::is_empty) => Some(Outcome::Failed),
            "failed" | "cancelled" => Some(Outcome::Cut),
            _ => None,
        }
    }

    /// Returns whether a poll shows a response that has not ended.
    pub fn is_running(json: &[u8]) -> bool {
        is_running(json)
    }

    /// Returns the usage of a polled response. A count that is missing keeps its bound.
    fn usage(&self, json: &[u8], report: Report) -> Option<Usage> {
        let Report::Told(tally) = report else { return None };
        let tally = tally.without_missing(true, has_generated_text(json));

        let [input, output] = [Unit::InputTokens, Unit::OutputTokens].map(|unit| self.caller.charged.amount(unit));
        let prompt = tally.prompt().unwrap_or(self.quote.as_ref().map_or(input, |quote| quote.prompt));
        let completion = tally.output().unwrap_or(self.quote.as_ref().map_or(output, Quote::longest_output));
        let assumed = Usage { prompt, cached: tally.cached(), completion, total: prompt.saturating_add(completion) };
        Some(tally.usage().unwrap_or(assumed))
    }

    /// Replaces the bound with the cost of a response that has this [`Background::outcome`].
    pub fn correct(&mut self, outcome: Outcome, json: &[u8], report: Report) {
        if let Some(quote) = &mut self.quote {
            quote.read(json, report);
        }

        let quote = self.quote.as_ref();
        // `before` is the settlement that charged the bound. The caller's tokens change only with reported usage.
        let before = self.settlement;
        let bound = before.cost.unwrap_or_default().total;
        let mut caller = self.caller.charged;
        let usage = self.usage(json, report);
        let (total, tokens) = match (outcome, usage, quote) {
            (Outcome::Reported, Some(usage), _) => {
                let Usage { prompt: input, cached: cached_input, completion: output, .. } = usage;
                let cache_write =
                    quote.map(Quote::cache_use).map_or(0, |cache| cache.written.min(input - cached_input));
                caller = with_min_tokens(self.metering.discounted(usage), self.caller.min);
                (
                    quote.map_or(bound, |quote| quote.cost_of(usage)),
                    TokenCounts { input, cached_input, cache_write, output },
                )
            }
            // None of its output need have passed this pod, whether or not the model reasons.
            (Outcome::Cut, _, Some(quote)) if !quote.is_strict && !quote.has_other_models() => {
                let input = quote.likely_prompt;
                let output = unseen_output(self.age(), quote.choices).min(quote.longest_output());
                (quote.cost(input, output), TokenCounts { input, output, ..TokenCounts::default() })
            }
            // The bound stays with `reserve: bound`, with other models whose work is unknown, or without a price.
            (Outcome::Cut, ..) => (bound, before.tokens),
            // A response that failed before any output costs no dollars.
            _ => (Usd::default(), TokenCounts::default()),
        };

        for window in self.windows.drain(..) {
            match window.unit {
                Some(unit) => window.correct(self.caller.charged.amount(unit), caller.amount(unit)),
                // A window without a unit is a budget's.
                None => window.correct(bound.micros(), total.micros()),
            }
        }
        self.budgets.clear();

        let cost = before.cost.map(|cost| Cost { total, caller: cost.caller.map(|_| total) });
        let charged_to_caller = before.charged_to_caller.map(|_| caller.amount(Unit::Tokens));
        self.settlement = Settlement { outcome, tokens, cost, charged_to_caller, ..before };
    }
}
