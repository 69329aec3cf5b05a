//! Parsing of durations and amounts in settings. A spelling is accepted only if it has one meaning.

use std::time::Duration;

/// The units of durations: the symbol, the milliseconds, and the names, which may also be plural or in upper case.
const UNITS: [(&str, u64, &[&str]); 5] = [
    ("ms", 1, &["msec", "millisecond"]),
    ("s", 1_000, &["sec", "second"]),
    ("m", 60_000, &["min", "minute"]),
    ("h", 3_600_000, &["hr", "hour"]),
    ("d", 86_400_000, &["day"]),
];

/// The largest amount that is certain to be exact as a float.
const MAX_EXACT: f64 = 9e15;

/// Parses a duration such as `100ms`, `60s`, `0.5s`, `1min`, `2 hours` or `day`.
///
/// # Errors
/// If the text is malformed or the value overflows. The message is meant for users.
pub fn duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = text.split_at(text.bytes().take_while(|c| c.is_ascii_digit() || *c == b'.').count());
    let unit = unit.trim();
    let name = unit.to_ascii_lowercase();
    // Without a number, only a singular name such as `day` is accepted, and it means one of that unit.
    let found = UNITS.iter().find(|(symbol, _, names)| match number {
        "" => names.contains(&&*name),
        _ => *symbol == unit || names.contains(&name.strip_suffix('s').unwrap_or(&name)),
    });
    let (_, ms_per_unit, _) = found.ok_or_else(|| no_duration(text))?;
    if is_grouped(number) {
        return Err(no_duration(text));
    }

    // Integer arithmetic keeps fractions exact: `1.5s` is 15 * 1,000 / 10 ms.
    let (whole, fraction) = number.split_once('.').unwrap_or((if number.is_empty() { "1" } else { number }, ""));
    let digits = format!("{whole}{fraction}").parse::<u64>().ok();
    let scale = u32::try_from(fraction.len()).ok().and_then(|places| 10_u64.checked_pow(places));
    let (digits, scale) = digits.zip(scale).ok_or_else(|| no_duration(text))?;

    let scaled = digits.checked_mul(*ms_per_unit).ok_or_else(|| format!("the duration `{text}` is too long"))?;
    if scaled % scale != 0 {
        return Err(format!("`{text}` is not a whole number of milliseconds"));
    }
    Ok(Duration::from_millis(scaled / scale))
}

fn no_duration(text: &str) -> String {
    let calendar = ["week", "month", "year"].into_iter().find(|name| text.to_ascii_lowercase().contains(name));
    let advice = calendar.map(|name| format!(". For a limit per calendar {name}, write `kind: {name}` instead"));
    format!(
        "`{text}` is not a duration. Write a whole number and a unit, such as 100ms, 60s, 5m, 1h or 1d{}",
        advice.unwrap_or_default()
    )
}

/// Returns whether a dot may separate thousands, as in `100.000`.
fn is_grouped(number: &str) -> bool {
    number.split_once('.').is_some_and(|(whole, fraction)| {
        !whole.trim_start_matches('0').is_empty() && fraction.len() == 3 && fraction.bytes().all(|c| c.is_ascii_digit())
    })
}

/// Parses an amount such as `0.5`, `100_000`, `100k`, `1.5M` or `1e5`. `m` is rejected, because it also means 0.001.
pub(crate) fn amount(text: &str) -> Option<f64> {
    let text = text.trim().replace('_', "");
    // An exponent gives exactly 1100 for `1.1k`, which a multiplication would not.
    let scaled = |suffix: &[char], exponent: u8| Some(format!("{}e{exponent}", text.strip_suffix(suffix)?.trim_end()));
    let scaled = scaled(&['k', 'K'], 3).or_else(|| scaled(&['M'], 6));
    scaled.unwrap_or(text).parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses an [`amount`] that is a whole number.
pub(crate) fn whole_amount(text: &str) -> Option<i64> {
    if is_grouped(text.trim()) {
        return None;
    }
    let number = amount(text)?;
    (number.fract() == 0.0 && number.abs() < MAX_EXACT).then_some(number as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_with_one_meaning_are_accepted() {
        for minute in ["60000ms", "60s", "60 seconds", "60sec", "1m", "1min", "1 Minute", "minute", "1.0m"] {
            assert_eq!(duration(minute), Ok(Duration::from_secs(60)), "{minute}");
        }
        for (text, ms) in [("0.5s", 500), ("0.001s", 1), ("1.5h", 5_400_000), ("day", 86_400_000), ("2hrs", 7_200_000)]
        {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        let too_long = ["99999999999999999999s", "18446744073709551615d"];
        let malformed = ["", "5", "s", ".s", "minutes", "-1s", "1M", "1.000ms", "0.5ms", "1.2.3s", "5 parsecs"];
        for wrong in malformed.into_iter().chain(too_long) {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
        assert!(duration("month").unwrap_err().contains("`kind: month`"));
    }

    #[test]
    fn amounts_with_one_meaning_are_accepted() {
        for text in ["100000", "100_000", "100k", "100 K", "0.1M", "1e5", "1.0E+5", "100000.0"] {
            assert_eq!(whole_amount(text), Some(100_000), "{text}");
        }
        assert_eq!((whole_amount("1.1k"), whole_amount("4.35M")), (Some(1_100), Some(4_350_000)));
        for wrong in ["", "k", "2m", "100.000", "100,000", "1.5", "0.0001k", "1e3k", "1e99", "inf", "NaN", "100Ki"] {
            assert_eq!(whole_amount(wrong), None, "{wrong}");
        }
    }
}
