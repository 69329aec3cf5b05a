//! A handle's view of one quota's wallets, and the choice of windows that a request is charged to.
//!
//! A reservation is charged to the window that contains it. Near a window boundary it is also charged to the adjacent
//! window, because by the upstream's clock the request may arrive in either.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use super::ring::WalletRing;
use crate::quota::{Grid, Key, KeyNo, Slices, Timestamp, Unit, Window};

/// The boundary guard: how much earlier or later than its reservation a request may arrive by the upstream's clock. A
/// request this close to a window boundary is charged to both windows. Each side is at most a quarter of a window, so
/// it is never charged to more than two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BoundaryGuard {
    /// How much earlier it may arrive, because this replica's clock is ahead.
    pub(crate) early_ms: u64,
    /// How much later it may arrive, because this replica's clock is behind or because of transit time.
    pub(crate) late_ms: u64,
}

impl BoundaryGuard {
    /// Returns the smallest guard that covers both `self` and `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        Self { early_ms: self.early_ms.max(other.early_ms), late_ms: self.late_ms.max(other.late_ms) }
    }
}

/// What a handle needs to reserve from one quota without a lock. That fast path reads only the first four fields, which
/// share a cache line.
#[derive(Clone, Debug)]
#[repr(C)]
pub(crate) struct Counter {
    pub(crate) ring: Arc<WalletRing>,
    /// The length of a window; `None` for days, whose length varies.
    length_ms: Option<NonZeroU64>,
    /// `u32::MAX` for a token bucket, and 0 otherwise. A request near a window boundary is normally charged to both
    /// windows, which a bucket does not need. This value disables that without a branch: it is added to the time left
    /// in a window, and masks out the margin for early arrival.
    unguarded_ms: u64,
    pub(crate) unit: Unit,
    /// The quota's number in the ledger.
    pub(crate) number: KeyNo,
    pub(crate) key: Key,
    /// When the limit's current set of quotas, including this one, took effect.
    pub(crate) listed_at: Timestamp,
}

impl Counter {
    /// Collects what a handle needs to reserve from the quota `key` without a lock: its wallets, unit and window
    /// length.
    pub(crate) fn new(number: KeyNo, key: Key, ring: Arc<WalletRing>, listed_at: Timestamp) -> Self {
        let slices = key.quota.slices();
        let length_ms = match slices.grid {
            Grid::Even(length) => Some(length.ms()),
            Grid::Days(_) => None,
        };
        Self { ring, length_ms, unguarded_ms: unguarded_ms(&slices), unit: key.quota.unit(), number, key, listed_at }
    }

    /// Returns the number of the window that contains `unix_ms - early_ms`, and the milliseconds left in it from that
    /// time (at least 1). For a token bucket, `early_ms` is ignored and the time left is inflated, so that a request
    /// never counts as near a boundary and is charged to one window only.
    #[inline(always)]
    pub(crate) fn position_at(&self, unix_ms: u64, early_ms: u64) -> (u64, u64) {
        let unix_ms = unix_ms.saturating_sub(early_ms & !self.unguarded_ms);
        let Some(length_ms) = self.length_ms else { return self.day_at(unix_ms) };
        (unix_ms / length_ms, length_ms.get() - unix_ms % length_ms + self.unguarded_ms)
    }

    #[cold]
    #[inline(never)]
    fn day_at(&self, unix_ms: u64) -> (u64, u64) {
        let day = self.key.quota.grid().window_at(Timestamp::from_unix_ms(unix_ms));
        (day.number(), day.end().unix_ms() - unix_ms)
    }

    /// Returns the numbers of the windows that a reservation at `at` is charged to: the one that contains it, and the
    /// adjacent one if the boundary is within the margins of `edge`. Windows in which this quota is not in force are
    /// skipped.
    #[inline]
    pub(crate) fn windows(&self, at: Timestamp, edge: BoundaryGuard) -> impl Iterator<Item = u64> + Clone + use<> {
        // `unguarded_ms` is nonzero only for a token bucket, which needs no boundary guard.
        let edge = if self.unguarded_ms == 0 { edge } else { BoundaryGuard::default() };
        let arrivals = arrivals(&self.ring, at, edge);
        both(arrivals.map(|(earliest, latest)| [earliest, latest].map(|at| self.position_at(at.unix_ms(), 0).0)))
    }
}

/// Returns the windows that a reservation at `at` is charged to, as [`Counter::windows`] does, for
/// the ledger, which needs to know when they start and end.
pub(crate) fn windows(
    ring: &WalletRing,
    slices: &Slices,
    at: Timestamp,
    edge: BoundaryGuard,
) -> impl Iterator<Item = Window> + Clone + use<> {
    let edge = if slices.guarded { edge } else { BoundaryGuard::default() };
    both(arrivals(ring, at, edge).map(|(earliest, latest)| [earliest, latest].map(|at| slices.grid.window_at(at))))
}

/// Returns the earliest and the latest arrival time of a request that reserves at `at`, restricted to the period in
/// which the quota is in force. `None` if it is in force at neither. The fast path, the ledger and settlement all
/// derive their windows from this.
#[inline]
fn arrivals(ring: &WalletRing, at: Timestamp, edge: BoundaryGuard) -> Option<(Timestamp, Timestamp)> {
    let in_force = |at| Some(at).filter(|at| ring.is_in_force(*at));
    // An arrival time at which the quota is not in force falls back to `at`. Just before the quota takes effect, only
    // the late arrival counts.
    let now = in_force(at);
    let latest = in_force(at.plus(Duration::from_millis(edge.late_ms))).or(now)?;
    let earliest = now.and_then(|_| in_force(at.minus(Duration::from_millis(edge.early_ms))));
    Some((earliest.or(now).unwrap_or(latest), latest))
}

/// Yields both windows, or just one if they are equal.
fn both<W: PartialEq + Clone>(windows: Option<[W; 2]>) -> impl Iterator<Item = W> + Clone {
    let [first, last] = windows.map_or([None, None], |windows| windows.map(Some));
    let last = last.filter(|last| first.as_ref() != Some(last));
    first.into_iter().chain(last)
}

/// Returns `u32::MAX` if requests near a window boundary need not be charged to both windows (a token bucket), and 0
/// otherwise.
fn unguarded_ms(slices: &Slices) -> u64 {
    if slices.guarded { 0 } else { u64::from(u32::MAX) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::quota::{LimitId, Quota, WindowKind, Zone};

    fn quotas() -> impl Strategy<Value = Quota> {
        let of = |ms: u64| Quota::tokens(1_000_000).per(Duration::from_millis(ms));
        const ZONES: [&str; 3] = ["UTC0", "CET-1CEST,M3.5.0,M10.5.0/3", "<+1030>-10:30<+11>-11,M10.1.0,M4.1.0"];
        prop_oneof![
            (1u64..100_000).prop_map(of),
            (1u64..20_000, 1u8..=12)
                .prop_map(
                    move |(slice_ms, parts)| of(slice_ms * u64::from(parts)).of_kind(WindowKind::Sliding { parts })
                )
                .prop_map(|quota| quota.expect("divides")),
            (1_000u64..100_000, 1_000_000u64..9_000_000).prop_map(move |(ms, burst)| of(ms).bucket(burst)),
            prop::sample::select(&ZONES[..])
                .prop_map(|zone| Quota::tokens(1_000_000).per_day(Zone::parse_posix(zone).expect("valid"))),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 4_000, ..ProptestConfig::default() })]

        /// Lock-free admission, the ledger and settlement all charge the same windows: those that contain the earliest
        /// and the latest time at which the request may reach the upstream.
        #[test]
        fn all_paths_charge_the_same_windows(
            quota in quotas(),
            near_ms in 1_700_000_000_000u64..1_800_000_000_000,
            // Near a window boundary, or anywhere.
            off_ms in prop_oneof![-3_000i64..3_000, Just(0), Just(-1), any::<i32>().prop_map(i64::from)],
            edges in [prop_oneof![Just(0u64), Just(1_000), 0u64..=1_000], prop_oneof![Just(0u64), Just(1_000), 0u64..=1_000]],
            (from, until) in (-2i64..3, -2i64..4),
        ) {
            let slices = quota.slices();
            let window = slices.grid.window_at(Timestamp::from_unix_ms(near_ms));
            let at = Timestamp::from_unix_ms(window.start().unix_ms().saturating_add_signed(off_ms));
            let [early_ms, late_ms] = edges.map(|part| quota.lead().as_millis() as u64 * part / 1_000);
            let edge = BoundaryGuard { early_ms, late_ms };
            // The quota starts and ends at nearby window boundaries, or is always in force.
            let start = |ahead: i64| {
                let ms = slices.length().as_millis() as i64 * ahead;
                slices.grid.window_at(Timestamp::from_unix_ms(window.start().unix_ms().saturating_add_signed(ms))).start()
            };
            let from = if from == -2 { Timestamp::ZERO } else { start(from) };
            let ring = Arc::new(WalletRing::new(from));
            ring.end_at(if until == 3 { Timestamp::NEVER } else { start(until) });
            let ledger: Vec<Window> = windows(&ring, &slices, at, edge).collect();
            let numbers: Vec<u64> = ledger.iter().map(|window| window.number()).collect();
            let counter = Counter::new(KeyNo::FIRST, Key { limit: LimitId::of("a"), quota }, Arc::clone(&ring), at);
            prop_assert_eq!(counter.windows(at, edge).collect::<Vec<_>>(), &numbers[..]);
            let around = match slices.guarded {
                true => [at.minus(Duration::from_millis(early_ms)), at, at.plus(Duration::from_millis(late_ms))],
                false => [at; 3],
            };
            // A quota that is not in force at `at` is not charged for an earlier arrival time.
            let first = usize::from(!ring.is_in_force(at));
            let mut expected: Vec<Window> = around[first..]
                .iter()
                .filter(|at| ring.is_in_force(**at))
                .map(|at| slices.grid.window_at(*at))
                .collect();
            expected.dedup();
            // The fast path charges a single window, and applies only if no other window is affected.
            let (number, left_ms) = counter.position_at(at.unix_ms(), early_ms);
            if left_ms > early_ms + late_ms && ring.is_in_force(at) {
                prop_assert_eq!(&numbers, &[number]);
            }
            prop_assert_eq!(ledger, expected);
        }
    }
}
