//! Parsing and formatting of the dates and durations used in API headers.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::Offset;

/// The seconds in 400 years, after which the calendar repeats.
const CYCLE_SECONDS: u64 = 146_097 * 86_400;

/// Parses a duration in Go's format, such as `6m0s`.
pub fn parse_go_duration(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut sum = Duration::ZERO;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, unit_on) = rest.split_at(digits);
        let (unit, after) = unit_on.split_at(unit_on.find(|c: char| c.is_ascii_digit()).unwrap_or(unit_on.len()));

        let seconds = match unit {
            "d" => 86_400.0,
            "h" => 3_600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            "us" | "µs" => 1e-6,
            "ns" => 1e-9,
            _ => return None,
        };

        let number: f64 = number.parse().ok()?;
        sum = sum.checked_add(Duration::try_from_secs_f64(number * seconds).ok()?)?;
        rest = after;
    }
    (!text.is_empty()).then_some(sum)
}

/// Formats a time as RFC 3339, in UTC and whole seconds.
pub(super) fn rfc3339(unix_ms: u64) -> String {
    // jiff's times end in the year 9999, so it gets only the time within a cycle.
    let seconds = unix_ms / 1_000;
    let in_cycle = Timestamp::from_second((seconds % CYCLE_SECONDS) as i64).expect("it is before the year 2370");
    let time = Offset::UTC.to_datetime(in_cycle);

    let year = time.year() as u64 + 400 * (seconds / CYCLE_SECONDS);
    format!(
        "{year}-{:02}-{:02}T{:02}:{:02}:{:02}Z",
        time.month(),
        time.day(),
        time.hour(),
        time.minute(),
        time.second()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_formatted() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_400_000, "2000-02-29T00:00:00Z"),
            (1_700_000_010_999, "2023-11-14T22:13:30Z"),
            (4_102_444_799_000, "2099-12-31T23:59:59Z"),
            (12_622_780_799_999, "2369-12-31T23:59:59Z"),
            (12_622_780_800_000, "2370-01-01T00:00:00Z"),
            (253_402_300_800_000, "10000-01-01T00:00:00Z"),
            (u64::MAX, "584556019-04-03T14:25:51Z"),
        ] {
            assert_eq!(rfc3339(ms), text);
        }
    }
}
