//! Parsing of the rate limits that upstreams report in response headers or in the text of a 429.
//!
//! Invariant: unparsable values and limits that are not per minute are ignored.

use std::time::Duration;

use http::HeaderMap;

use crate::layer::date::parse_go_duration;
use crate::ledger::ProviderLimit;
use crate::{Timestamp, Unit};

/// The format in which a provider reports its rate limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitFormat {
    /// No rate-limit headers. Only 429s reveal the limit.
    Nothing,
    /// `x-ratelimit-*` headers with the limit and the remaining amount.
    RateLimits {
        /// Whether the request headers describe a per-minute limit rather than a daily one.
        requests: bool,
    },
    /// `anthropic-ratelimit-*`.
    Anthropic,
    /// Utilization of the provisioned capacity, in percent.
    Utilization,
}

/// The names of the limit and remaining headers for each unit.
const RATE_LIMITS: [(Unit, &str, &str); 2] = [
    (Unit::Tokens, "x-ratelimit-limit-tokens", "x-ratelimit-remaining-tokens"),
    (Unit::Requests, "x-ratelimit-limit-requests", "x-ratelimit-remaining-requests"),
];

/// OpenAI sends these too if the key's project has its own limit.
const PROJECT: (Unit, &str, &str) =
    (Unit::Tokens, "x-ratelimit-limit-project-tokens", "x-ratelimit-remaining-project-tokens");

const ANTHROPIC: [(Unit, &str, &str); 4] = [
    (Unit::Tokens, "anthropic-ratelimit-tokens-limit", "anthropic-ratelimit-tokens-remaining"),
    (Unit::Requests, "anthropic-ratelimit-requests-limit", "anthropic-ratelimit-requests-remaining"),
    (Unit::InputTokens, "anthropic-ratelimit-input-tokens-limit", "anthropic-ratelimit-input-tokens-remaining"),
    (Unit::OutputTokens, "anthropic-ratelimit-output-tokens-limit", "anthropic-ratelimit-output-tokens-remaining"),
];

/// A per-minute limit resets within this time, even if it is overdrawn.
const LONGEST_RESET: Duration = Duration::from_secs(120);

/// Offsets within a minute that are too far from the minute boundary to be due to rounding, latency or clock skew.
const OFF_THE_MINUTE_MS: std::ops::Range<u64> = 3_000..57_000;

impl LimitFormat {
    /// Parses the limits in a response's headers. `provisioned` is the capacity in tokens per minute, for providers
    /// that report only a percentage.
    pub fn in_headers(self, headers: &HeaderMap, refills: bool, provisioned: u64) -> Vec<ProviderLimit> {
        let parse = |(unit, limit, left): &(Unit, &str, &str)| {
            let limit = number_in(headers, limit).filter(|limit| *limit > 0 && is_per_minute(headers, *unit))?;
            Some(ProviderLimit { unit: *unit, limit, left: remainder(headers.get(*left)?.to_str().ok()?)?, refills })
        };

        match self {
            Self::Nothing => Vec::new(),
            Self::RateLimits { requests } => {
                let [of_tokens, of_requests] = &RATE_LIMITS;
                let tokens = [of_tokens, &PROJECT].into_iter().filter_map(parse).min_by_key(|limit| limit.left);
                let requests = if requests { parse(of_requests) } else { None };
                tokens.into_iter().chain(requests).collect()
            }
            Self::Anthropic => ANTHROPIC.iter().filter_map(parse).collect(),
            Self::Utilization => {
                // Azure passes a request on to another deployment when the provisioned capacity is full.
                let spilled = headers.get("x-ms-is-spilled-over").is_some_and(|value| value.as_bytes() == b"true");
                let used = headers.get("azure-openai-deployment-utilization").and_then(|value| value.to_str().ok());
                let used = used.and_then(|used| used.trim().trim_end_matches('%').trim_end().parse::<f64>().ok());
                let used = if spilled { Some(100.0) } else { used.filter(|used| used.is_finite()) };

                let Some(used) = used else { return Vec::new() };

                let left = (provisioned as f64 * (100.0 - used).clamp(0.0, 100.0) / 100.0) as u64;
                vec![ProviderLimit { unit: Unit::Tokens, limit: provisioned, left, refills }]
            }
        }
    }

    /// Parses the limit in the text of a 429, such as "on tokens per min (TPM): Limit 30000, Used 29000, Requested
    /// 1500".
    pub fn in_rejection(self, text: &str, refills: bool) -> Option<ProviderLimit> {
        let Self::RateLimits { .. } = self else { return None };
        let unit = if text.contains("(TPM)") {
            Unit::Tokens
        } else if text.contains("(RPM)") {
            Unit::Requests
        } else {
            return None;
        };

        let limit = after("Limit", text).filter(|limit| *limit > 0)?;
        Some(ProviderLimit { unit, limit, left: limit.saturating_sub(after("Used", text)?), refills })
    }
}

/// Returns whether a unit's headers describe a per-minute limit. That is assumed unless they state another period (as
/// Azure and quotum do) or a reset that is too far away (as for daily limits).
fn is_per_minute(headers: &HeaderMap, unit: Unit) -> bool {
    let [period, reset] = time_headers(unit);
    match seconds_in(headers, period) {
        Some(period) => period == Duration::from_secs(60),
        // A reset without a unit is ignored: providers use seconds, milliseconds and Unix time.
        None => duration_in(headers, reset).is_none_or(|reset| reset <= LONGEST_RESET),
    }
}

/// Returns whether a unit's limit resets at another time than the end of a clock minute, for a request sent at `sent`.
pub(in crate::layer) fn resets_off_the_minute(headers: &HeaderMap, unit: Unit, sent: Timestamp) -> bool {
    let [_, reset] = time_headers(unit);
    seconds_in(headers, reset).is_some_and(|reset| OFF_THE_MINUTE_MS.contains(&(sent.plus(reset).unix_ms() % 60_000)))
}

/// Returns the names of a unit's period and reset headers.
const fn time_headers(unit: Unit) -> [&'static str; 2] {
    match unit {
        Unit::Tokens => ["x-ratelimit-renewalperiod-tokens", "x-ratelimit-reset-tokens"],
        Unit::Requests => ["x-ratelimit-renewalperiod-requests", "x-ratelimit-reset-requests"],
        Unit::InputTokens => ["x-ratelimit-renewalperiod-input-tokens", "x-ratelimit-reset-input-tokens"],
        Unit::OutputTokens => ["x-ratelimit-renewalperiod-output-tokens", "x-ratelimit-reset-output-tokens"],
    }
}

/// Reads a number of seconds, or a duration with a unit.
fn seconds_in(headers: &HeaderMap, name: &str) -> Option<Duration> {
    number_in(headers, name).map(Duration::from_secs).or_else(|| duration_in(headers, name))
}

fn duration_in(headers: &HeaderMap, name: &str) -> Option<Duration> {
    parse_go_duration(headers.get(name)?.to_str().ok()?.trim())
}

/// Reads the amount in a header.
fn number_in(headers: &HeaderMap, name: &str) -> Option<u64> {
    amount(headers.get(name)?.to_str().ok()?)
}

/// Reads what is left of a limit. Azure writes an overdraft as a negative number, but -1 if it does not know.
pub(super) fn remainder(text: &str) -> Option<u64> {
    text.trim().strip_prefix('-').map_or_else(|| amount(text), |overdraft| (amount(overdraft)? > 1).then_some(0))
}

/// Parses the amount that follows `word` in `text`.
fn after(word: &str, text: &str) -> Option<u64> {
    let rest = text.split_once(word)?.1.trim_start_matches([':', ' ']);
    amount(rest.split([',', '.', ' ']).next()?)
}

/// Reads an amount. Some providers write it as a number with a fraction.
fn amount(text: &str) -> Option<u64> {
    let amount: f64 = text.trim().parse().ok()?;
    (0.0..=crate::Quota::MAX_AMOUNT as f64).contains(&amount).then_some(amount as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &str)]) -> HeaderMap {
        lines.iter().map(|(name, value)| ((*name).parse().unwrap(), value.parse().unwrap())).collect()
    }

    fn told(unit: Unit, limit: u64, left: u64) -> ProviderLimit {
        ProviderLimit { unit, limit, left, refills: true }
    }

    #[test]
    fn each_providers_headers_are_parsed() {
        let openai = headers(&[
            ("x-ratelimit-limit-tokens", "150000"),
            ("x-ratelimit-remaining-tokens", "149984"),
            ("x-ratelimit-limit-requests", "60"),
            ("x-ratelimit-remaining-requests", "59"),
        ]);
        let all = [told(Unit::Tokens, 150_000, 149_984), told(Unit::Requests, 60, 59)];
        assert_eq!(LimitFormat::RateLimits { requests: true }.in_headers(&openai, true, 9), all);
        assert_eq!(
            LimitFormat::RateLimits { requests: false }.in_headers(&openai, true, 9),
            all[..1],
            "daily request limits are ignored"
        );
        assert_eq!(LimitFormat::Nothing.in_headers(&openai, true, 9), []);
        let anthropic = headers(&[
            ("anthropic-ratelimit-input-tokens-limit", "50000"),
            ("anthropic-ratelimit-input-tokens-remaining", "49000"),
            ("anthropic-ratelimit-output-tokens-limit", "10000"),
        ]);
        assert_eq!(LimitFormat::Anthropic.in_headers(&anthropic, true, 9), [told(Unit::InputTokens, 50_000, 49_000)]);
        let provisioned = headers(&[("azure-openai-deployment-utilization", "88.5%")]);
        assert_eq!(LimitFormat::Utilization.in_headers(&provisioned, true, 1_000), [told(Unit::Tokens, 1_000, 115)]);
        let spilled = headers(&[("azure-openai-deployment-utilization", "12%"), ("x-ms-is-spilled-over", "true")]);
        assert_eq!(LimitFormat::Utilization.in_headers(&spilled, true, 1_000), [told(Unit::Tokens, 1_000, 0)]);
    }

    #[test]
    fn project_limit_applies_if_it_has_less_left() {
        for (left, expected) in [("900", told(Unit::Tokens, 100, 50)), ("9", told(Unit::Tokens, 1_000, 9))] {
            let (_, limit, remaining) = RATE_LIMITS[0];
            let both = headers(&[(limit, "1000"), (remaining, left), (PROJECT.1, "100"), (PROJECT.2, "50")]);
            assert_eq!(LimitFormat::RateLimits { requests: true }.in_headers(&both, true, 0), [expected]);
        }
    }

    #[test]
    fn only_per_minute_limits_are_read() {
        let (period, reset) = ("x-ratelimit-renewalperiod-requests", "x-ratelimit-reset-requests");
        for (name, value, is_read) in [
            (period, "60", true),
            (period, "60.0", true),
            (period, "1m", true),
            (period, "-1", true),
            (period, "10", false),
            (period, "10s", false),
            (period, "0.25", false),
            (period, "86400", false),
            (reset, "1m0.5s", true),
            (reset, "1700000000", true),
            (reset, "2m59.56s", false),
            (reset, "7h12m0s", false),
        ] {
            let lines = headers(&[
                ("x-ratelimit-limit-tokens", "900"),
                ("x-ratelimit-remaining-tokens", "800"),
                ("x-ratelimit-limit-requests", "100"),
                ("x-ratelimit-remaining-requests", "7"),
                ("anthropic-ratelimit-requests-limit", "100"),
                ("anthropic-ratelimit-requests-remaining", "7"),
                (name, value),
            ]);
            let all = [told(Unit::Tokens, 900, 800), told(Unit::Requests, 100, 7)];
            let expected = &all[..1 + usize::from(is_read)];
            assert_eq!(
                LimitFormat::RateLimits { requests: true }.in_headers(&lines, true, 9),
                expected,
                "{name}: {value}"
            );
            assert_eq!(LimitFormat::Anthropic.in_headers(&lines, true, 9), expected[1..], "{name}: {value}");
        }
    }

    #[test]
    fn invalid_values_are_ignored() {
        for (limit, left) in [("0", "0"), ("-1", "5"), ("100", "-1"), ("many", "5"), ("100", "NaN"), ("1e40", "5")] {
            let lines = [("x-ratelimit-limit-tokens", limit), ("x-ratelimit-remaining-tokens", left)];
            assert_eq!(
                LimitFormat::RateLimits { requests: true }.in_headers(&headers(&lines), true, 9),
                [],
                "{limit} {left}"
            );
        }
        let lines = headers(&[("azure-openai-deployment-utilization", "NaN%")]);
        assert_eq!(LimitFormat::Utilization.in_headers(&lines, true, 9), []);
    }

    #[test]
    fn limit_is_parsed_from_429_text() {
        let says = LimitFormat::RateLimits { requests: true };
        let text = "Rate limit reached for gpt-4o on tokens per min (TPM): Limit 30000, Used 29000, Requested 1500. Please try again in 1s.";
        assert_eq!(says.in_rejection(text, true), Some(told(Unit::Tokens, 30_000, 1_000)));
        let text = "on requests per min (RPM): Limit 3, Used 3, Requested 1.";
        assert_eq!(says.in_rejection(text, true), Some(told(Unit::Requests, 3, 0)));
        for text in [
            "",
            "Limit 3, Used 3",
            "(TPM): Limit x, Used 3",
            "(TPM): Limit 0, Used 0",
            "(TPM) Limit",
            "per day (RPD): Limit 3, Used 3",
        ] {
            assert_eq!(says.in_rejection(text, true), None, "{text}");
        }
    }
}
