//! Exponential backoff between connections to the control plane.

use std::time::Duration;

use crate::config::model::envoy::Backoff;

/// Returns the delay before a reconnect. `retries` counts the earlier reconnects since rules last arrived.
pub(super) fn delay(backoff: &Backoff, retries: i32) -> Duration {
    let initial = backoff.initial.as_secs_f64();
    let full = (initial * backoff.factor.powi(retries)).min(backoff.max.as_secs_f64());

    // Jitter picks a delay between `initial` and `full`. `u32::MAX` selects `full`.
    let random = if backoff.jitter { getrandom::u32().unwrap_or(u32::MAX) } else { u32::MAX };
    let seconds = initial + (full - initial) * (f64::from(random) / f64::from(u32::MAX));
    Duration::try_from_secs_f64(seconds).unwrap_or(backoff.max)
}
