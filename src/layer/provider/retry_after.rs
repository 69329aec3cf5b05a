//! Parsing of `retry-after` and the providers' rate limit reset headers into a backoff time.
//!
//! Invariant: a time that cannot be parsed, or is not in the future, causes no pause.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::{HeaderMap, Response, StatusCode, header};

use super::limit_headers::remainder;
use crate::layer::date::parse_go_duration;

/// Cap on a pause derived from a limit's reset time. Providers refill limits continuously, so capacity is available
/// long before the limit is full again.
const LONGEST_RESET: Duration = Duration::from_secs(60);

/// Numbers from this value up are Unix timestamps in seconds (2001 and later), or in milliseconds if 1,000 times
/// larger. No pause is that long.
const EPOCH_SECONDS: f64 = 1e9;

/// Prefixes of the providers' rate limit headers.
const PREFIXES: [&str; 2] = ["x-ratelimit-", "anthropic-ratelimit-"];

/// How long to wait for the body of a 429, which may have its delay.
pub const BODY_WAIT: Duration = Duration::from_secs(1);

/// Returns whether a response is a 429 whose headers give no delay.
pub fn is_missing<B>(response: &Response<B>) -> bool {
    response.status() == StatusCode::TOO_MANY_REQUESTS
        && !response.headers().contains_key(header::RETRY_AFTER)
        && of(response).is_none()
}

/// Sets a missing delay from the body: Gemini's `retryDelay`, or the time in OpenAI's or Azure's message.
pub fn copy_from_body<B>(response: &mut Response<B>, body: &str) {
    if !is_missing(response) {
        return;
    }
    let Some(delay) = in_body(body) else { return };
    let Ok(ms) = u64::try_from(delay.as_millis()) else { return };

    response.headers_mut().insert(header::RETRY_AFTER, ms.div_ceil(1_000).into());
    response.headers_mut().insert("retry-after-ms", ms.into());
}

fn in_body(body: &str) -> Option<Duration> {
    let body: serde_json::Value = serde_json::from_str(body).ok()?;
    // The error may be the first element of an array.
    let error = &body.get(0).unwrap_or(&body)["error"];

    let mut details = error["details"].as_array().into_iter().flatten();
    if let Some(delay) = details.find_map(|detail| parse_go_duration(detail["retryDelay"].as_str()?))
        && !delay.is_zero()
    {
        return Some(delay);
    }

    // This turns "7 seconds" into "7s", which is a duration in Go's format.
    let message = error["message"].as_str()?.to_ascii_lowercase().replace(" second", "s ");
    let (_, rest) =
        ["try again in ", "retry in ", "retry after "].iter().find_map(|phrase| message.split_once(phrase))?;
    parse_go_duration(rest.split(' ').next()?.trim_end_matches(['.', ',']))
}

/// Returns how long to back off after a 429, 503 or 529 response.
///
/// Uses `retry-after-ms` or `retry-after`, or else the reset time of the exhausted limits. Without any of these there
/// is no pause, because the upstream may have rejected just one request for its size.
pub fn of<B>(response: &Response<B>) -> Option<Duration> {
    // 529 is Anthropic's "overloaded".
    let is_overloaded = matches!(response.status(), StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE)
        || response.status().as_u16() == 529;
    if !is_overloaded {
        return None;
    }

    let headers = response.headers();
    let now = now(headers);
    let pause = retry_after(headers, now).or_else(|| reset(headers, now));
    pause.filter(|pause| !pause.is_zero())
}

/// Returns whether a response's headers show that one of the provider's limits is exhausted. A `retry-after` alone does
/// not, because providers also send it for a single request that is too large.
pub fn shows_exhaustion<B>(response: &Response<B>) -> bool {
    exhausted(response.headers()).next().is_some()
}

/// Returns the names of the rate limit headers that report 0 remaining.
fn exhausted(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let zero = headers.iter().filter(|(_, left)| left.to_str().is_ok_and(|left| remainder(left) == Some(0)));
    // OpenAI has `remaining-tokens`, Anthropic `tokens-remaining`.
    let is_remainder =
        |name: &str| PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && name.contains("remaining");
    zero.map(|(name, _)| name.as_str()).filter(move |name| is_remainder(name))
}

fn retry_after(headers: &HeaderMap, now: Duration) -> Option<Duration> {
    let ms = text(headers, "retry-after-ms").and_then(|text| number(text, 0.001, now));
    ms.or_else(|| time(text(headers, header::RETRY_AFTER.as_str())?, now))
}

/// Returns the time until all exhausted limits have reset.
fn reset(headers: &HeaderMap, now: Duration) -> Option<Duration> {
    let resets = exhausted(headers).filter_map(|name| time(text(headers, &name.replace("remaining", "reset"))?, now));
    resets.max().map(|reset| reset.min(LONGEST_RESET))
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok().map(str::trim)
}

/// Returns the current Unix time by the upstream's `date` header, since its clock may differ from ours. Falls back to
/// the local clock.
fn now(headers: &HeaderMap) -> Duration {
    let theirs = text(headers, header::DATE.as_str()).and_then(http_date);
    theirs.unwrap_or_else(|| SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Parses an HTTP date into the time since the Unix epoch.
fn http_date(text: &str) -> Option<Duration> {
    httpdate::parse_http_date(text).ok()?.duration_since(UNIX_EPOCH).ok()
}

/// Parses a delay or a point in time into the time remaining. Accepts `7`, `1.5`, `84ms`, `6m0s`, Unix time in seconds
/// or milliseconds, an HTTP date, or RFC 3339.
fn time(text: &str, now: Duration) -> Option<Duration> {
    if let Some(left) = number(text, 1.0, now).or_else(|| parse_go_duration(text)) {
        return Some(left);
    }

    let until = http_date(text).or_else(|| {
        let at: jiff::Timestamp = text.parse().ok()?;
        Some(Duration::from_millis(at.as_millisecond().try_into().ok()?))
    });
    until?.checked_sub(now)
}

/// Parses a number as a Unix timestamp if it is large enough, and otherwise as a delay in units of `seconds` seconds.
fn number(text: &str, seconds: f64, now: Duration) -> Option<Duration> {
    let number: f64 = text.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0)?;
    if number < EPOCH_SECONDS {
        return Duration::try_from_secs_f64(number * seconds).ok();
    }

    let until = if number >= EPOCH_SECONDS * 1_000.0 { number / 1_000.0 } else { number };
    Duration::try_from_secs_f64(until).ok()?.checked_sub(now)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DATE: (&str, &str) = ("date", "Sun, 06 Nov 1994 08:49:37 GMT");

    fn answer(status: u16, headers: &[(&str, &str)]) -> Response<()> {
        let answer = headers
            .iter()
            .fold(Response::builder().status(status), |answer, (name, value)| answer.header(*name, *value));
        answer.body(()).unwrap()
    }

    /// Returns the pause, in milliseconds, for a 429 with these headers.
    fn ms(headers: &[(&str, &str)]) -> Option<u128> {
        of(&answer(429, &[&[DATE], headers].concat())).map(|pause| pause.as_millis())
    }

    #[test]
    fn all_time_formats_are_parsed() {
        for (text, expected) in [
            ("7", 7_000),
            (" 7 ", 7_000),
            ("1.5", 1_500),
            ("20s", 20_000),
            ("6m0s", 360_000),
            ("84ms", 84),
            ("1.146s", 1_146),
            ("1h2m3s", 3_723_000),
            ("Sun, 06 Nov 1994 08:50:07 GMT", 30_000),
            ("1994-11-06T08:50:07Z", 30_000),
            ("1994-11-06T09:50:07.500+01:00", 30_500),
        ] {
            assert_eq!(ms(&[("retry-after", text)]), Some(expected), "{text}");
        }
        let now = ("date", "Sun, 09 Sep 2001 01:46:40 GMT");
        for until in ["1000000030", "1000000030000"] {
            assert_eq!(of(&answer(429, &[now, ("retry-after", until)])), Some(Duration::from_secs(30)), "{until}");
        }
    }

    #[test]
    fn retry_after_ms_takes_precedence() {
        assert_eq!(ms(&[("retry-after", "7"), ("retry-after-ms", "6400")]), Some(6_400));
        assert_eq!(ms(&[("retry-after", "7"), ("retry-after-ms", "soon")]), Some(7_000));
    }

    #[test]
    fn exhausted_limit_pauses_until_its_reset() {
        let openai = [
            ("x-ratelimit-remaining-requests", "0"),
            ("x-ratelimit-reset-requests", "1.2s"),
            ("x-ratelimit-remaining-tokens", "5000"),
            ("x-ratelimit-reset-tokens", "30s"),
        ];
        assert_eq!(ms(&openai), Some(1_200));
        let anthropic = [
            ("anthropic-ratelimit-tokens-remaining", "0"),
            ("anthropic-ratelimit-tokens-reset", "1994-11-06T08:49:47Z"),
        ];
        assert_eq!(ms(&anthropic), Some(10_000));
        let full = [("x-ratelimit-remaining-tokens", "0"), ("x-ratelimit-reset-tokens", "6m0s")];
        assert_eq!(ms(&full), Some(60_000), "capped, because limits refill continuously");
        assert_eq!(ms(&[&full[..], &[("retry-after", "7")]].concat()), Some(7_000));
        // A request rejected for its size: no limit is exhausted.
        assert_eq!(ms(&openai[2..]), None);
    }

    #[test]
    fn invalid_times_cause_no_pause() {
        for nonsense in
            ["", "soon", "-1", "0", "0s", "NaN", "inf", "1e400", "s", "5parsecs", "1m-", DATE.1, "1994-11-06"]
        {
            assert_eq!(ms(&[("retry-after", nonsense)]), None, "{nonsense}");
        }
        assert_eq!(ms(&[]), None);
    }

    #[test]
    fn only_overload_statuses_cause_a_pause() {
        let asks = |status: u16| of(&answer(status, &[("retry-after", "7")])).is_some();
        assert!([429, 503, 529].into_iter().all(asks));
        assert!(![200, 400, 500, 502].into_iter().any(asks));
    }

    proptest! {
        #[test]
        fn nothing_panics(text in "\\PC{0,30}", near in "[0-9.]{0,400}[a-z]{0,2}[0-9.]{0,20}[a-zµ]{0,3}") {
            for text in [text, near] {
                let _ = time(&text, Duration::from_secs(1));
            }
        }
    }
}
