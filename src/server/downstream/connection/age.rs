//! Maximum age of a connection, so that long-lived gRPC clients reconnect and reach new pods.

use std::time::Duration;

use tokio::time::Instant;

use super::activity::Verdict;
use crate::config::model::envoy::ConnectionAge;

/// Returns the shutdown time for a connection that starts now. 10% jitter keeps clients from reconnecting together.
pub(super) fn deadline(age: ConnectionAge) -> Option<Instant> {
    let random = getrandom::u32().map_or(0.5, |random| f64::from(random) / f64::from(u32::MAX));
    let lifetime = Duration::try_from_secs_f64(age.max.as_secs_f64() * (0.9 + 0.2 * random)).ok()?;
    Instant::now().checked_add(lifetime)
}

/// Applies the maximum age to a verdict: at `deadline` even a busy connection is shut down gracefully, like an idle
/// one.
pub(super) fn limit(verdict: Verdict, deadline: Option<Instant>) -> Verdict {
    match (verdict, deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))) {
        (Verdict::Wait(_), Some(Duration::ZERO)) => Verdict::Idle,
        (Verdict::Wait(again), Some(left)) => Verdict::Wait(again.min(left)),
        (verdict, _) => verdict,
    }
}
