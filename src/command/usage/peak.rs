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

/// The attempts of each window, its tokens and millionths of a dollar, and those two as callers' limits count them.
#[derive(Debug, Default)]
pub(super) struct Windows(HashMap<i64, [u64; 5]>);

impl Windows {
    pub(super) fn add(&mut self, window: i64, record: &Record) {
        let (tokens, cost) = (record.charged_tokens, record.cost_usd.unwrap_or_default());
        let callers_tokens = record.caller_charged_tokens.unwrap_or(tokens);
        let amounts = [1, tokens, cost.micros(), callers_tokens, record.caller_charged_usd.unwrap_or(cost).micros()];
        for (sum, amount) in self.0.entry(window).or_default().iter_mut().zip(amounts) {
            *sum = sum.saturating_add(amount);
        }
    }

    /// Returns the highest of each amount. They may be of different windows.
    pub(super) fn peaks(&self) -> [u128; 5] {
        std::array::from_fn(|index| self.0.values().map(|sums| sums[index]).max().unwrap_or(0).into())
    }
}
