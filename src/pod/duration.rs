//! Parsing of durations in settings: an integer followed by a unit.

use std::time::Duration;

/// Parses a duration such as `100ms`, `60s`, `5m`, `1h` or `1d`.
///
/// # Errors
/// If the text is malformed or the value overflows. The message is meant for users.
pub fn duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = split(text).ok_or_else(|| no_duration(text))?;
    let ms_per_unit = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err(no_duration(text)),
    };
    let ms = number.checked_mul(ms_per_unit).ok_or_else(|| format!("the duration `{text}` is too long"))?;
    Ok(Duration::from_millis(ms))
}

fn no_duration(text: &str) -> String {
    format!("`{text}` is not a duration. Write a whole number and a unit, such as 100ms, 60s, 5m, 1h or 1d")
}

/// Splits `text` into its leading integer and the unit that follows.
pub(crate) fn split(text: &str) -> Option<(u64, &str)> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    Some((text[..digits].parse().ok()?, text[digits..].trim_start()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_whole_numbers_with_a_unit() {
        assert_eq!(duration("100ms"), Ok(Duration::from_millis(100)));
        assert_eq!(duration("5m"), Ok(Duration::from_secs(300)));
        for wrong in ["", "5", "s", "-1s", "1.5s", "5 parsecs", "99999999999999999999s", "18446744073709551615d"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
