//! Formatting of the numbers, durations and quotas in the commands' output.

use std::time::Duration;

use crate::telemetry::{LimitUsage, Peer, PodStatus};

/// Amounts from this on are abbreviated.
const MILLION: u64 = 1_000_000;

/// Returns whether a peer counts as one of the fleet's pods, reachable or not.
pub(super) const fn is_in_fleet(peer: &Peer) -> bool {
    peer.gone_from_unix_ms.is_none() && peer.replaced_by.is_none()
}

/// Returns the suffix that marks a figure as covering only this pod. Empty if the pod has no peers.
pub(super) fn this_pod_only(status: &PodStatus) -> String {
    match status.peers.iter().filter(|peer| is_in_fleet(peer)).count() {
        0 => String::new(),
        peers => format!(" (this pod only, 1 of {})", peers + 1),
    }
}

pub(super) fn format_requests(count: u64) -> String {
    format!("{} request{}", grouped(count), if count == 1 { "" } else { "s" })
}

/// Returns the percentage of a limit that is used, rounded down.
pub fn percent(usage: &LimitUsage) -> u64 {
    // The small addition keeps floating-point error from rounding an exact percentage down.
    (usage.used * 100.0 / usage.limit + 1e-9) as u64
}

/// Formats an amount: `20,000`, or in dollars `$1,200.50`. Only amounts below a dollar show fractions of a cent.
/// Others are rounded down, so that a budget never looks spent or untouched when it is not.
pub fn format_amount(amount: f64, unit: &str) -> String {
    match unit {
        "usd" if amount < 1.0 => crate::Usd::from_micros((amount * 1e6).round() as u64).to_string(),
        "usd" => {
            let cents = (amount * 1e6).round() as u64 / 10_000;
            format!("${}.{:02}", grouped(cents / 100), cents % 100)
        }
        _ => grouped(amount as u64),
    }
}

/// Rewrites a quota's description: `100000000 tokens per 2592000s` becomes `100M tokens per 30d`.
///
/// An amount below a million stays as it is configured, without commas, because scripts match that form.
pub(super) fn readable_quota(quota: &str) -> String {
    let seconds = |word: &str| word.strip_suffix('s')?.parse::<u64>().ok();
    let words = quota.split(' ').map(|word| match (word.parse::<u64>(), seconds(word)) {
        (Ok(amount), _) if amount >= MILLION => abbreviated(amount),
        (_, Some(86_400)) => "day".to_owned(),
        (_, Some(3_600)) => "hour".to_owned(),
        (_, Some(seconds @ 61..)) => {
            let unit = [(86_400, 'd'), (3_600, 'h'), (60, 'm')].into_iter().find(|(unit, _)| seconds % unit == 0);
            unit.map_or_else(|| word.to_owned(), |(unit, name)| format!("{}{name}", seconds / unit))
        }
        _ => word.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Returns a number with commas, or from a million on with up to three digits, rounded down: 83.3M.
pub(super) fn abbreviated(number: u64) -> String {
    let units = [(MILLION * MILLION, 'T'), (1_000 * MILLION, 'B'), (MILLION, 'M')];
    let Some((unit, name)) = units.into_iter().find(|(unit, _)| number >= *unit) else { return grouped(number) };
    let step = 10u64.pow(number.ilog10() - 2);
    format!("{}{name}", (number / step * step) as f64 / unit as f64)
}

/// Returns a number with commas: 100,000.
pub fn grouped(number: impl Into<u128>) -> String {
    let digits = number.into().to_string();
    let parts: Vec<&str> =
        digits.as_bytes().rchunks(3).rev().map(|part| std::str::from_utf8(part).unwrap_or("")).collect();
    parts.join(",")
}

/// Formats a duration in milliseconds, with a decimal only below 10 s.
pub fn format_duration(ms: u64) -> String {
    let seconds = Duration::from_millis(ms).as_secs();
    match seconds {
        0..10 => format!("{}.{} s", seconds, ms % 1_000 / 100),
        10..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", (seconds + 1_800) / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a Unix time in milliseconds as UTC.
pub fn format_time(unix_ms: u64) -> String {
    format_time_as(unix_ms, "%F %T UTC")
}

pub(super) fn format_time_as(unix_ms: u64, format: &str) -> String {
    let at = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.map_or_else(|| "an unknown time".into(), |at| at.strftime(format).to_string())
}
