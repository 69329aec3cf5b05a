//! The time at which an API key or a rule expires.

use jiff::Timestamp;

/// Parses an RFC 3339 time, or a date, which stands for the start of that day in UTC.
///
/// # Errors
/// If the text is neither. The message does not repeat it.
pub fn parse_expiry(text: &str) -> Result<Timestamp, &'static str> {
    let text = text.trim();
    let time = text.parse::<Timestamp>().or_else(|_| format!("{text}T00:00:00Z").parse());
    time.map_err(|_| "is not a date, or a time with an offset. Write 2027-03-31 or 2027-03-31T17:00:00Z")
}
