//! The times and token counts in a trace's cells.

use jiff::Timestamp;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;

/// The most tokens of a prompt or a response.
const MAX_TOKENS: f64 = 1e6;

/// The formats of a date, once its punctuation has become spaces.
const DATES: [&str; 6] = ["%Y %m %d", "%m %d %Y", "%d %m %Y", "%b %d %Y", "%B %d %Y", "%d %b %Y"];
const TIMES: [&str; 4] = ["%H:%M:%S%.f", "%H:%M", "%I:%M:%S%.f %p", "%I:%M %p"];

/// A larger number is a Unix time in a smaller unit than seconds.
const MAX_SECONDS: f64 = 1e11;

pub(super) fn starts_with_digit(cell: &str) -> bool {
    cell.starts_with(|char: char| char.is_ascii_digit())
}

/// Reads a whole number, which may have separators for thousands.
pub(super) fn tokens(cell: &str) -> Result<f64, &'static str> {
    let groups: Vec<&str> = cell.split(['.', ',', '\'', ' ', '\u{a0}', '\u{202f}']).collect();
    let is_grouped = matches!(groups[0].parse(), Ok(1..=999_u16)) && groups[1..].iter().all(|group| group.len() == 3);
    // `5.000` could be 5 or 5,000. Other digits there must be thousands, because tokens are whole numbers.
    if is_grouped && groups.len() == 2 && cell.ends_with(".000") {
        return Err("may have decimals or a separator for thousands. Export plain numbers");
    }

    let plain = if is_grouped { groups.concat() } else { cell.replace(',', ".") };
    match plain.parse::<f64>() {
        Ok(number) if number.fract() == 0.0 && (0.0..=MAX_TOKENS).contains(&number) => Ok(number),
        _ => Err("is not a whole number from 0 to a million"),
    }
}

/// Reads a column of times as seconds, or returns the index of a cell that is none. Where days and months could be
/// exchanged, the reading that gives the shortest trace applies.
pub(super) fn times(cells: &[&str], is_in_ms: bool) -> Result<Vec<f64>, usize> {
    let read = |parse: &dyn Fn(&str) -> Option<f64>| -> Result<Vec<f64>, usize> {
        cells.iter().enumerate().map(|(row, cell)| parse(cell).ok_or(row)).collect()
    };
    let mut readings = vec![read(&|cell| number(cell, is_in_ms)), read(&standard)];
    readings.extend(DATES.map(|format| read(&|cell| local(cell, format))));

    let length = |times: &[f64]| times.iter().map(|time| (time - times[0]).abs()).fold(0.0, f64::max);
    // If no format fits every cell, report the cell at which the most successful one fails.
    let furthest = readings.iter().filter_map(|reading| reading.as_ref().err().copied()).max().unwrap_or(0);
    readings.into_iter().flatten().min_by(|one, other| length(one).total_cmp(&length(other))).ok_or(furthest)
}

/// Reads a number as seconds, guessing its unit from its size. 14 digits are first tried as `YYYYMMDDhhmmss`.
fn number(cell: &str, is_in_ms: bool) -> Option<f64> {
    if cell.len() == "20260101100000".len()
        && let Ok(time) = Timestamp::strptime("%Y%m%d%H%M%S %z", format!("{cell} +0000"))
    {
        return Some(seconds(time));
    }

    let number = cell.replace(',', ".").parse::<f64>().ok()? / if is_in_ms { 1e3 } else { 1.0 };
    [1.0, 1e3, 1e6, 1e9].map(|unit| number / unit).into_iter().find(|seconds| seconds.abs() < MAX_SECONDS)
}

/// Reads the formats of ISO 8601, of HTTP and of web servers' logs.
fn standard(cell: &str) -> Option<f64> {
    let cell = cell.trim_matches(['[', ']']).trim_end_matches(" UTC");
    let time = cell.parse().or_else(|_| format!("{cell}Z").parse());
    let time = time.or_else(|_| Timestamp::strptime("%d/%b/%Y:%H:%M:%S %z", cell));
    let time = time.or_else(|_| Timestamp::strptime("%Y-%m-%d %H:%M:%S%.f %z", cell));
    time.ok().or_else(|| httpdate::parse_http_date(cell).ok()?.try_into().ok()).map(seconds)
}

/// Reads a time of day, after a date in this format or alone.
fn local(cell: &str, format: &str) -> Option<f64> {
    let (date, time) = cell.split_at(cell[..cell.find(':')?].rfind(' ').unwrap_or(0));
    let date = Vec::from_iter(date.split(|char: char| !char.is_alphanumeric()).filter(|part| !part.is_empty()));
    let date = if date.is_empty() { Date::default() } else { Date::strptime(format, date.join(" ")).ok()? };

    let time = time.trim().replace('\u{202f}', " ");
    let time = TIMES.iter().find_map(|format| Time::strptime(format, &time).ok())?;

    TimeZone::UTC.to_timestamp(date.to_datetime(time)).ok().map(seconds)
}

fn seconds(time: Timestamp) -> f64 {
    time.as_millisecond() as f64 / 1_000.0
}
