//! The highest usage in any one minute, hour or day, for `--peak`.

use std::collections::HashMap;

use clap::ValueEnum;
use jiff::tz::TimeZone;
use quotum::record_reader::Record;

/// The outcomes of requests that were never sent.
const REJECTIONS: [&str; 5] = ["refused", "expired", "forbidden", "blocked", "unavailable"];

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Length {
    #[value(name = "1m", aliases = ["60s", "1min", "minute"])]
    Minute,
    #[value(name = "1h", aliases = ["60m", "hour"])]
    Hour,
    #[value(name = "1d", aliases = ["24h", "day"])]
    Day,
}

impl Length {
    pub(super) const fn noun(self) -> &'static str {
        match self {
            Self::Minute => "minute",
            Self::Hour => "hour",
            Self::Day => "day",
        }
    }

    /// Returns a number for the window in which an attempt was sent, or `None` for a rejection.
    pub(super) fn window_of(self, record: &Record, zone: &TimeZone) -> Option<i64> {
        let sent = record.time.checked_sub(record.sent_ago).unwrap_or(record.time);
        let local = sent.as_second() + i64::from(zone.to_offset(sent).seconds());

        (!REJECTIONS.contains(&&*record.outcome)).then(|| match self {
            Self::Minute => sent.as_second().div_euclid(60),
            // An hour that is repeated when the clocks go back is two windows.
            Self::Hour => sent.as_second() - local.rem_euclid(3_600),
            Self::Day => local.div_euclid(86_400),
        })
    }
}

/// The usage in one window. Costs are in millionths of a dollar.
#[derive(Debug, Default)]
pub(super) struct Amounts {
    pub(super) attempts: u64,
    pub(super) tokens: u64,
    pub(super) micros: u64,
    /// The tokens and the cost as callers' limits count them.
    pub(super) callers_tokens: u64,
    pub(super) callers_micros: u64,
}

/// The usage in each window, by the number from [`Length::window_of`].
#[derive(Debug, Default)]
pub(super) struct Windows(HashMap<i64, Amounts>);

impl Windows {
    pub(super) fn add(&mut self, window: i64, record: &Record) {
        let tokens = record.charged_tokens;
        let cost = record.cost_usd.unwrap_or_default();
        let callers_tokens = record.caller_charged_tokens.unwrap_or(tokens);
        let callers_cost = record.caller_charged_usd.unwrap_or(cost);

        let sums = self.0.entry(window).or_default();
        sums.attempts = sums.attempts.saturating_add(1);
        sums.tokens = sums.tokens.saturating_add(tokens);
        sums.micros = sums.micros.saturating_add(cost.micros());
        sums.callers_tokens = sums.callers_tokens.saturating_add(callers_tokens);
        sums.callers_micros = sums.callers_micros.saturating_add(callers_cost.micros());
    }

    /// Returns the highest of each amount. They may be of different windows.
    pub(super) fn peaks(&self) -> Amounts {
        let highest = |amount: fn(&Amounts) -> u64| self.0.values().map(amount).max().unwrap_or(0);
        Amounts {
            attempts: highest(|sums| sums.attempts),
            tokens: highest(|sums| sums.tokens),
            micros: highest(|sums| sums.micros),
            callers_tokens: highest(|sums| sums.callers_tokens),
            callers_micros: highest(|sums| sums.callers_micros),
        }
    }
}
