//! A background response that was charged its bound in dollars, until a poll reports its usage.

use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::time::Instant;

use super::amounts::stopped_output;
use super::settlement::{Cost, Outcome, Settlement, TokenCounts};
use crate::Usd;
use crate::layer::dialect::{Report, Usage};
use crate::layer::price::quote::Quote;
use crate::layer::price::spend::ChargedWindow;

/// The charge of a background response. Dropping it leaves the bound charged.
#[derive(Debug)]
pub struct Background {
    pub(super) quote: Quote,
    pub(super) windows: Vec<ChargedWindow>,
    pub(super) settlement: Settlement,
    pub(super) began: Instant,
}

/// A polled response, or an event that wraps one.
#[derive(Deserialize)]
struct Polled {
    status: Option<String>,
    #[serde(alias = "steps", alias = "outputs")]
    output: Option<Vec<IgnoredAny>>,
    response: Option<Box<Self>>,
}

impl Background {
    /// Returns the id under which the response is polled.
    pub fn id(&self) -> &str {
        self.quote.response_id()
    }

    /// Returns what the response is charged now.
    pub fn settlement(&self) -> Settlement {
        self.settlement
    }

    /// Returns how a polled response or event has ended, or `None` if it shows no end. `report` is the usage in it.
    pub fn outcome(json: &[u8], report: Report) -> Option<Outcome> {
        let outer = serde_json::from_slice::<Polled>(json).ok()?;
        let Polled { status, output, .. } = outer.response.as_deref().unwrap_or(&outer);
        let has_usage = matches!(report, Report::Told(tally) if tally.usage().is_some_and(|usage| usage.total > 0));
        match status.as_deref()? {
            "queued" | "in_progress" | "cancelling" => None,
            _ if has_usage => Some(Outcome::Reported),
            "failed" if output.as_ref().is_none_or(Vec::is_empty) => Some(Outcome::Failed),
            "failed" | "cancelled" => Some(Outcome::Cut),
            _ => None,
        }
    }

    /// Replaces the bound with the cost of a response that has this [`Background::outcome`].
    pub fn correct(&mut self, outcome: Outcome, json: &[u8], report: Report) {
        self.quote.read(json, report);
        let (quote, before) = (&self.quote, self.settlement.cost.unwrap_or_default());
        let usage = if let Report::Told(tally) = report { tally.usage() } else { None };
        let (total, tokens) = match (outcome, usage) {
            (Outcome::Reported, Some(usage)) => {
                let Usage { prompt: input, cached: cached_input, completion: output, .. } = usage;
                let cache_write = quote.cache_use().1.min(input - cached_input);
                (quote.cost_of(usage), TokenCounts { input, cached_input, cache_write, output })
            }
            (Outcome::Cut, _) if quote.is_strict || quote.has_other_models() => (before.total, self.settlement.tokens),
            // None of its output need have passed this pod, whether or not the model reasons.
            (Outcome::Cut, _) => {
                let (input, output) = (quote.likely_prompt, stopped_output(quote, 0, self.began.elapsed()));
                (quote.cost(input, output), TokenCounts { input, output, ..TokenCounts::default() })
            }
            _ => (Usd::default(), TokenCounts::default()),
        };
        self.windows.iter().for_each(|window| window.correct(before.total, total));
        let cost = Some(Cost { total, caller: before.caller.map(|_| total) });
        self.settlement = Settlement { outcome, tokens, cost, ..self.settlement };
    }
}
