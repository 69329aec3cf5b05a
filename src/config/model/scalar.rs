//! Scalar values of the config file: durations, sizes, addresses and secrets.
//!
//! Invariants: a value is either parsed exactly or rejected with an example, and a secret is never printed.

use std::fmt;
use std::net::SocketAddr;

use serde::Deserialize;
use serde::de::Deserializer;

pub use crate::pod::duration;

/// Parses a whole amount, such as `100000` or `100k`.
///
/// # Errors
/// If it is no such amount, or is outside `range`.
pub fn amount(text: &str, range: std::ops::RangeInclusive<u64>) -> Result<u64, String> {
    let amount = text.parse().ok().or_else(|| crate::pod::quantity::whole_amount(text)?.try_into().ok());
    let amount = amount.ok_or("write a whole number, such as 100000 or 100k")?;
    if range.contains(&amount) { Ok(amount) } else { Err(format!("{amount} is not in {range:?}")) }
}

/// Text that must not appear in logs, metrics, status pages or errors.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the secret text. Call this only where the secret is sent.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self)
    }
}

/// The characters around a variable name in Python, as in `os.environ["NAME"]`.
const QUOTES: [char; 4] = ['"', '\'', ']', ')'];

/// Returns an error message if a value looks like a variable reference in another program's syntax, such as `${NAME}`.
/// quotum would not expand it, and would send it literally.
pub(crate) fn placeholder(key: &str) -> Option<String> {
    let brackets = [("${", "}"), ("{{", "}}"), ("%", "%"), ("$env:", ""), ("$", ""), ("env/", ""), ("env:", "")];
    let name = brackets.into_iter().find_map(|(start, end)| key.strip_prefix(start)?.strip_suffix(end));
    let name = name.or_else(|| {
        // `os.environ["NAME"]`, and `os.envrion/NAME`.
        let (_, name) = key.strip_prefix("os.")?.split_once(['/', '[', '('])?;
        Some(name.trim_matches(QUOTES))
    })?;

    // Reduce `{{ env.NAME }}` and `${NAME:-default}` to the name.
    let name = name.trim().trim_start_matches("env.").split([':', '-']).next().unwrap_or_default();
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    is_name.then(|| format!("would be sent literally. To read an environment variable, write os.environ/{name}"))
}

/// Parses a size in bytes: `512`, `512KiB`, `32MiB` or `1GiB`.
pub fn size(text: &str) -> Result<usize, String> {
    let (digits, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    let number: u64 = digits.parse().map_err(|_| size_error(text))?;
    let shift = match unit.trim_start() {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        _ => return Err(size_error(text)),
    };

    let bytes = number.checked_mul(1 << shift).and_then(|bytes| usize::try_from(bytes).ok());
    bytes.filter(|bytes| *bytes > 0).ok_or_else(|| format!("`{text}` is zero or too large"))
}

fn size_error(text: &str) -> String {
    format!("`{text}` is not a size. Write a whole number and a unit, such as 512KiB, 32MiB or 1GiB")
}

/// Parses an IP address with a port.
pub fn address(text: &str) -> Result<SocketAddr, String> {
    text.parse()
        .map_err(|_| format!("`{text}` is not an address. Write an IP and a port, such as 10.0.0.7:7946 or [::]:7946"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_powers_of_1024() {
        assert_eq!(size("32MiB"), Ok(32 << 20));
        assert_eq!(size("512"), Ok(512));
        for wrong in ["", "0", "MiB", "-1MiB", "1MB", "99999999999GiB"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn secret_is_redacted_in_debug_output() {
        assert_eq!(format!("{:?}", Some(Secret::new("sk-1"))), "Some(Secret(..))");
    }
}
