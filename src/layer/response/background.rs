//! A background response that was charged its bound in dollars, until a poll reports its usage.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::settlement::{Cost, Outcome, Settlement, TokenCounts};
use crate::Usd;
use crate::layer::dialect::Report;
use crate::layer::price::quote::Quote;
use crate::layer::price::spend::ChargedWindow;

/// The charge of a background response. Dropping it leaves the bound charged.
#[derive(Debug)]
pub struct Background {
    pub(super) quote: Quote,
    pub(super) windows: Vec<ChargedWindow>,
    pub(super) settlement: Settlement,
}

/// A polled response, or an event that wraps one.
#[derive(Deserialize)]
struct Polled {
    status: Option<String>,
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

    /// Returns whether a polled response or event shows the final cost. `report` is the usage in it.
    pub fn is_final(json: &[u8], report: Report) -> bool {
        let Ok(outer) = serde_json::from_slice::<Polled>(json) else { return false };
        let Polled { status, output, .. } = outer.response.as_deref().unwrap_or(&outer);
        let has_usage = matches!(report, Report::Told(tally) if tally.usage().is_some_and(|usage| usage.total > 0));
        match status.as_deref() {
            Some("completed" | "incomplete" | "cancelled") => has_usage,
            Some("failed") => has_usage || output.as_ref().is_none_or(Vec::is_empty),
            _ => false,
        }
    }

    /// Replaces the bound with the cost of a response for which [`Background::is_final`] holds.
    pub fn correct(&mut self, json: &[u8], report: Report) {
        self.quote.read(json, report);
        let (mut total, mut tokens, mut outcome) = (Usd::default(), TokenCounts::default(), Outcome::Failed);
        if let Report::Told(tally) = report
            && let Some(usage) = tally.usage()
        {
            let cache_write = self.quote.cache_use().1.min(usage.prompt - usage.cached);
            tokens =
                TokenCounts { input: usage.prompt, cached_input: usage.cached, cache_write, output: usage.completion };
            (total, outcome) = (self.quote.cost_of(usage), Outcome::Reported);
        }
        let before = self.settlement.cost.unwrap_or_default();
        self.windows.iter().for_each(|window| window.correct(before.total, total));
        let cost = Some(Cost { total, caller: before.caller.map(|_| total) });
        self.settlement = Settlement { outcome, tokens, cost, ..self.settlement };
    }
}
