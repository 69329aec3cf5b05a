//! Per-limit upstream state: the pause that the upstream requested, and when to sample its rate-limit headers next.
//!
//! Invariant: a pause never ends more than [`MAX_PAUSE`] from now, apart from an allowance for clock skew. This holds
//! for any input from an upstream or a peer, and after clock steps.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::ledger::{EPSILON, LimitId, Timestamp};
use crate::wallet::OpenPermits;

/// The maximum pause that an upstream can request: 10 minutes.
///
/// The cap stops a faulty or hostile upstream from disabling a deployment indefinitely. It is longer than any
/// per-minute limit needs. For a daily limit, it means that the fleet retries up to 144 times.
pub const MAX_PAUSE: Duration = Duration::from_secs(600);

/// The furthest in the future that a pause may end. It allows for a peer's clock being ahead while ours is behind.
const MAX_AHEAD: Duration = MAX_PAUSE.saturating_add(EPSILON).saturating_add(EPSILON);

/// The pause of one limit's upstream.
#[derive(Debug)]
pub(super) struct Pause {
    limit: LimitId,
    /// The end of the pause in Unix milliseconds on the limiter's clock, or zero if there is none.
    until: AtomicU64,
    /// Like `until`, but only for pauses that the upstream requested from this replica directly.
    local_until: AtomicU64,
    /// When the last usage snapshot was taken for comparison with the upstream's rate-limit headers.
    last_snapshot_ms: AtomicU64,
    /// The requests in flight at this upstream. The ledger shares the count.
    pub(super) open_permits: Arc<OpenPermits>,
    #[cfg(feature = "tower")]
    pub(super) rejections: super::rejections::Rejections,
    #[cfg(feature = "tower")]
    pub(super) schedule: super::schedule::Schedule,
}

/// The interval between usage snapshots: half of the shortest period for which rights are allocated.
const SNAPSHOT_INTERVAL_MS: u64 = 500;

impl Pause {
    pub(super) fn new(limit: &str) -> Self {
        Self {
            limit: LimitId::of(limit),
            until: AtomicU64::new(0),
            local_until: AtomicU64::new(0),
            last_snapshot_ms: AtomicU64::new(0),
            open_permits: Arc::default(),
            #[cfg(feature = "tower")]
            rejections: Default::default(),
            #[cfg(feature = "tower")]
            schedule: Default::default(),
        }
    }

    pub(super) fn limit(&self) -> LimitId {
        self.limit
    }

    /// Returns whether a usage snapshot is due, and if so restarts the interval.
    pub(super) fn is_snapshot_due(&self, now: Timestamp) -> bool {
        let last_snapshot_ms = self.last_snapshot_ms.load(Ordering::Relaxed);
        let is_due = now.unix_ms().abs_diff(last_snapshot_ms) >= SNAPSHOT_INTERVAL_MS;
        is_due
            && self
                .last_snapshot_ms
                .compare_exchange(last_snapshot_ms, now.unix_ms(), Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }

    /// Applies a pause that the upstream requested from this replica. Returns its end only if it starts a new pause,
    /// which peers need to know immediately. Every request in flight may extend a pause, so extensions return `None`.
    pub(super) fn apply_local(&self, until: Timestamp, now: Timestamp) -> Option<Timestamp> {
        let was_paused = self.until(now).is_some();
        let until = until.min(now.plus(MAX_PAUSE));
        extend(&self.until, until, now);
        extend(&self.local_until, until, now);

        if was_paused { None } else { self.local_until(now) }
    }

    /// Applies a pause that a peer reported.
    pub(super) fn apply_from_peer(&self, until: Timestamp, now: Timestamp) {
        extend(&self.until, until, now);
    }

    pub(super) fn until(&self, now: Timestamp) -> Option<Timestamp> {
        read(&self.until, now)
    }

    pub(super) fn local_until(&self, now: Timestamp) -> Option<Timestamp> {
        read(&self.local_until, now)
    }
}

fn read(word: &AtomicU64, now: Timestamp) -> Option<Timestamp> {
    if_plausible(word.load(Ordering::Relaxed), now)
}

fn if_plausible(until_ms: u64, now: Timestamp) -> Option<Timestamp> {
    let until = Timestamp::from_unix_ms(until_ms);
    (now < until && until <= now.plus(MAX_AHEAD)).then_some(until)
}

/// Extends the pause in `word` to `until`. Values in the past or too far in the future are treated as no pause.
fn extend(word: &AtomicU64, until: Timestamp, now: Timestamp) {
    let Some(until) = if_plausible(until.unix_ms(), now) else { return };
    // An error means that the existing pause is at least as long.
    let _ = word.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |old| {
        (if_plausible(old, now) < Some(until)).then_some(until.unix_ms())
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_unix_ms(1_700_000_000_000);

    fn after(seconds: u64) -> Timestamp {
        NOW.plus(Duration::from_secs(seconds))
    }

    #[test]
    fn longest_pause_wins_and_expires() {
        let pause = Pause::new("a");
        assert_eq!(pause.until(NOW), None);
        assert_eq!(pause.apply_local(after(7), NOW), Some(after(7)));
        assert_eq!(
            [pause.apply_local(after(5), NOW), pause.apply_local(after(6), NOW)],
            [None, None],
            "the pause is not new"
        );
        assert_eq!(pause.until(NOW), Some(after(7)));
        assert_eq!(pause.until(after(7)), None);
        assert_eq!(pause.apply_local(after(9), after(8)), Some(after(9)));
        assert_eq!(pause.until(after(8)), Some(after(9)));
    }

    #[test]
    fn pause_from_a_peer_is_applied_but_not_forwarded() {
        let pause = Pause::new("a");
        pause.apply_from_peer(after(7), NOW);
        assert_eq!((pause.until(NOW), pause.local_until(NOW)), (Some(after(7)), None));
        pause.apply_local(after(5), NOW);
        assert_eq!((pause.until(NOW), pause.local_until(NOW)), (Some(after(7)), Some(after(5))));
    }

    #[test]
    fn overlong_pause_is_capped_from_upstream_and_ignored_from_peer() {
        let pause = Pause::new("a");
        pause.apply_from_peer(after(700), NOW);
        pause.apply_from_peer(Timestamp::NEVER, NOW);
        pause.apply_from_peer(Timestamp::ZERO, NOW);
        assert_eq!(pause.until(NOW), None);
        pause.apply_local(Timestamp::NEVER, NOW);
        assert_eq!(pause.until(NOW), Some(NOW.plus(MAX_PAUSE)));
    }

    #[test]
    fn backward_clock_step_cancels_a_pause_too_far_ahead() {
        let pause = Pause::new("a");
        pause.apply_local(after(3_600 + 7), after(3_600));
        assert_eq!(pause.until(NOW), None);
        pause.apply_local(after(7), NOW);
        assert_eq!(pause.until(NOW), Some(after(7)));
    }
}
