//! The most that the fleet may reserve while the windows, window kinds and units of a limit are being reconfigured.
//!
//! The bound depends only on which replica was given which limits and when, never on what replicas report. Invariant:
//! an interval may admit as much as the most generous limit that can be in force during it. The sum of the limits is
//! allowed only if replicas also join or leave while others enforce a different window length (docs/guarantees-reference.md,
//! "While limits change").

use std::collections::{BTreeMap, BTreeSet};

use quotum::ledger::{WindowKind, WindowLength};
use quotum::{Mode, Quota, Timestamp, Unit};

use crate::promise::Allowed;

/// One configuration of a deployment's limits. Empty `quotas` means that the deployment is removed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Limits {
    pub(crate) quotas: Vec<Quota>,
    pub(crate) mode: Mode,
}

/// History of the replicas' configurations and of membership changes.
#[derive(Clone, Debug)]
pub(crate) struct Changes {
    sets: Vec<Limits>,
    /// Maximum clock error.
    range_ms: u64,
    /// The longest window in any of the configurations.
    longest_ms: u64,
    periods: BTreeMap<usize, Vec<Period>>,
    /// Replicas whose deployment was removed while no caller kept a handle to it. Nothing enforces their old limits,
    /// and their next limits start afresh.
    forgetful: BTreeSet<usize>,
    /// Times at which a replica started, joined, left, died or was confirmed dead.
    membership_events: Vec<u64>,
}

/// A period in which a replica may enforce one set of limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Period {
    set: usize,
    /// The earliest time at which this configuration's mode may apply. It can precede `from_ms`, when its amounts
    /// apply.
    mode_from_ms: u64,
    from_ms: u64,
    /// The time from which the replica may stop limiting the units that this configuration omits.
    free_from_ms: u64,
    until_ms: u64,
}

impl Changes {
    pub(crate) fn new(sets: Vec<Limits>, range_ms: u64) -> Self {
        let longest_ms = sets.iter().flat_map(|set| &set.quotas).map(|quota| quota.window().ms().get()).max();
        Self {
            sets,
            range_ms,
            longest_ms: longest_ms.unwrap_or(0),
            periods: BTreeMap::new(),
            forgetful: BTreeSet::new(),
            membership_events: Vec::new(),
        }
    }

    /// Records a membership change.
    pub(crate) fn membership_events(&mut self, true_ms: u64) {
        self.membership_events.push(true_ms);
    }

    /// Records that a process starts with configuration number `set`.
    pub(crate) fn starts(&mut self, replica: usize, set: usize, true_ms: u64) {
        self.membership_events(true_ms);
        if !self.sets[set].quotas.is_empty() {
            let at_once =
                Period { set, mode_from_ms: true_ms, from_ms: true_ms, free_from_ms: true_ms, until_ms: u64::MAX };
            self.periods.insert(replica, vec![at_once]);
        }
    }

    /// Records that a process has ended. Its reservations still count in the windows that were open.
    pub(crate) fn ends(&mut self, replica: usize, true_ms: u64) {
        self.membership_events(true_ms);

        let Some(periods) = self.periods.get_mut(&replica) else { return };
        for period in periods {
            period.until_ms = period.until_ms.min(true_ms + self.longest_ms + self.range_ms);
        }
    }

    /// Records that a process removed the deployment while no caller kept a handle to it, so nothing enforces its old
    /// limits.
    pub(crate) fn forgets(&mut self, replica: usize) {
        self.forgetful.insert(replica);
    }

    /// Records that a process switches to configuration number `set`. A removal of the deployment is ignored, because
    /// callers' existing handles keep enforcing the old limits.
    pub(crate) fn reconfigured(&mut self, replica: usize, set: usize, true_ms: u64) {
        let quotas = &self.sets[set].quotas;
        if quotas.is_empty() {
            return;
        }

        let is_new = self.forgetful.remove(&replica);
        let periods = self.periods.entry(replica).or_default();

        // The latest time until which the old limits may apply: the current window ends, and the new limits may take
        // one of their own windows plus `LEAD_MS` to start.
        let ends_ms = true_ms + 2 * self.longest_ms + LEAD_MS + 2 * self.range_ms;

        // This change cancels earlier ones that have not taken effect by `frozen_ms`. If a cancelled change left a unit
        // unlimited, it stays so until other limits start.
        let frozen_ms = true_ms + LEAD_MS + 2 * self.range_ms;
        for period in periods.iter_mut().skip(1).filter(|period| period.from_ms > frozen_ms && period.from_ms < NEVER) {
            period.mode_from_ms = NEVER;
            period.from_ms = NEVER;
            period.until_ms = ends_ms;
        }
        periods.retain(|period| period.from_ms < NEVER || period.free_from_ms <= true_ms);

        if let Some(last) = periods.iter_mut().rfind(|period| period.from_ms < NEVER) {
            last.until_ms = u64::MAX;
            if last.set == set {
                return;
            }
        }

        let window_end = |quota: &Quota| quota.grid().window_at(Timestamp::from_unix_ms(true_ms)).end().unix_ms();
        let first_boundary =
            |quotas: &[Quota]| quotas.iter().map(window_end).min().unwrap_or(true_ms).saturating_sub(self.range_ms);
        let in_force = periods.iter().filter(|period| period.from_ms <= true_ms && period.until_ms > true_ms);
        let known: Vec<(Unit, Shape)> =
            in_force.flat_map(|period| &self.sets[period.set].quotas).map(identity_of).collect();

        let mut next =
            Period { set, mode_from_ms: true_ms, from_ms: true_ms, free_from_ms: true_ms, until_ms: u64::MAX };
        if let Some(last) = periods.iter_mut().rfind(|period| period.from_ms < NEVER) {
            next.mode_from_ms = first_boundary(&self.sets[last.set].quotas);
            next.from_ms = first_boundary(quotas);

            let goes_on = quotas.iter().all(|quota| known.contains(&identity_of(quota)));
            // A unit that the new configuration omits stays limited until its new quotas have started.
            if !is_new && !goes_on {
                next.free_from_ms = next.from_ms;
            }
            // The deployment was removed and no handle still enforces an old limit, so the new one can apply to the
            // current window.
            if is_new {
                next.from_ms = true_ms;
            }
            last.until_ms = ends_ms;
        }
        periods.push(next);
    }

    /// Returns the most that all replicas may own in the slice of a token bucket that starts at `start_ms`, or `None`
    /// for another kind of window.
    ///
    /// Buckets with the same slices are one bucket whose amount changes, and its tokens stay until they expire. So a
    /// slice may hold what the largest of them holds that was in force while the unexpired refills arrived. A bucket with
    /// other slices replaces this one only after the longer of their refill times.
    pub(crate) fn max_bucket_rights(&self, bucket: Quota, start_ms: u64) -> Option<u64> {
        refill_ms(bucket)?;
        let longest_refill_ms = self.sets.iter().flat_map(|set| &set.quotas).copied().filter_map(refill_ms).max()?;
        let oldest_ms = start_ms.saturating_sub(longest_refill_ms + self.range_ms);

        let periods = self.periods.values().flatten().filter(|period| period.until_ms > oldest_ms);
        let quotas = periods.flat_map(|period| &self.sets[period.set].quotas);
        let versions = quotas.filter(|quota| quota.unit() == bucket.unit() && quota.grid() == bucket.grid());
        Some(versions.map(|quota| quota.largest_claim()).max().unwrap_or(0))
    }

    /// Returns how much the fleet may reserve in an interval, in `quota`'s unit, or `None` if that unit may be
    /// unlimited then.
    pub(crate) fn allowed(&self, quota: Quota, from_ms: u64, to_ms: u64) -> Option<Allowed> {
        let early = from_ms.saturating_sub(self.range_ms);
        let late = to_ms + self.range_ms;
        let lasting = || self.periods.values().flatten().filter(|period| period.until_ms > early);

        // The most generous mode that may apply counts.
        let modes = lasting()
            .filter(|period| period.mode_from_ms.min(period.from_ms) < late)
            .map(|period| self.sets[period.set].mode);
        let mode = modes.max_by_key(|mode| Allowed::in_window(1_000_000).in_mode(*mode, 1).amount).unwrap_or_default();

        let is_limited = |set: usize| self.sets[set].quotas.iter().any(|other| other.unit() == quota.unit());
        let from_ms_of = |period: &Period| if is_limited(period.set) { period.from_ms } else { period.free_from_ms };
        let mut sets: Vec<usize> =
            lasting().filter(|period| from_ms_of(period) < late).map(|period| period.set).collect();
        sets.sort_unstable();
        sets.dedup();

        // Group the configurations by their windows. Those that differ only in amounts count as one limit, with the
        // largest amount.
        let mut shapes: Vec<(Vec<Shape>, Allowed)> = Vec::new();
        for set in sets {
            let quotas = &self.sets[set].quotas;
            let of_unit: Vec<Quota> = quotas.iter().copied().filter(|other| other.unit() == quota.unit()).collect();
            let through = of_unit.iter().map(|other| through(*other, quota, from_ms, to_ms).in_mode(mode, 1));
            let least = through.min_by_key(|allowed| (allowed.amount, allowed.burst))?;

            let shape: Vec<Shape> = of_unit.iter().map(shape_of).collect();
            match shapes.iter_mut().find(|(known, _)| *known == shape) {
                Some((_, allowed)) => *allowed = allowed.or(least),
                None => shapes.push((shape, least)),
            }
        }

        if shapes.len() > 1 {
            // Windows of different lengths are split between the replicas separately, so rounding may give each replica
            // one extra unit in each.
            let mut kinds = shapes.iter().flat_map(|(shape, _)| shape).map(|(_, kind, _)| kind);
            let slices = if kinds.all(|kind| *kind == WindowKind::Fixed) { 1 } else { MAX_SLICES };
            let rounding = self.periods.len() as u64 * slices;

            let around = early.saturating_sub(self.longest_ms + JOINING_MS)..late + LEAD_MS;
            let membership_changed = self.membership_events.iter().any(|at| around.contains(at));
            let all = shapes.into_iter().map(|(_, allowed)| allowed);
            let both = |a: Allowed, b: Allowed| if membership_changed { a.and(b) } else { a.or(b) };
            return all.reduce(both).map(|allowed| allowed.plus(|amount| if amount > 0 { rounding } else { 0 }));
        }
        shapes.pop().map(|(_, allowed)| allowed)
    }
}

/// Returns how long an empty token bucket takes to fill, or `None` for another kind of window.
fn refill_ms(quota: Quota) -> Option<u64> {
    let WindowKind::Bucket { burst } = quota.kind() else { return None };
    Some(quota.window().ms().get() * burst.get() / quota.amount())
}

/// The properties that two quotas must share to have the same windows: length, kind and, for a token bucket, the
/// amount, which determines the length of its refill steps.
type Shape = (WindowLength, WindowKind, u64);

fn shape_of(quota: &Quota) -> Shape {
    let is_bucket = matches!(quota.kind(), WindowKind::Bucket { .. });
    (quota.window(), quota.kind(), if is_bucket { quota.amount() } else { 0 })
}

/// Returns what identifies a quota across reconfigurations: its unit, and the length and kind of its windows.
fn identity_of(quota: &Quota) -> (Unit, Shape) {
    (quota.unit(), shape_of(quota))
}

/// Returns the most that enforcing `quota` can admit during one window of a different quota, `by`, which the caller is
/// checking.
fn through(quota: Quota, by: Quota, from_ms: u64, to_ms: u64) -> Allowed {
    let own = Allowed::of(&quota);
    if shape_of(&quota) == shape_of(&by) {
        return own;
    }

    let window_ms = quota.window().ms().get();
    let by_ms = by.window().ms().get();
    let flows_in = (quota.amount() * by_ms).div_ceil(window_ms);
    let intervals = by_ms.div_ceil(window_ms);

    match (quota.kind(), by.kind()) {
        (WindowKind::Bucket { .. }, WindowKind::Bucket { .. }) => Allowed { amount: flows_in, ..own },
        // Two adjacent fixed windows can both be filled close to their boundary.
        (WindowKind::Fixed, WindowKind::Bucket { .. }) => {
            Allowed { amount: flows_in, burst: 2 * quota.amount(), ..own }
        }
        (_, WindowKind::Bucket { .. }) => Allowed { amount: flows_in, burst: quota.amount(), ..own },
        (WindowKind::Bucket { burst }, _) => Allowed::in_window(flows_in + burst.get()),
        (WindowKind::Fixed, WindowKind::Fixed) => {
            Allowed::in_window(quota.amount() * ((to_ms - 1) / window_ms - from_ms / window_ms + 1))
        }
        (WindowKind::Fixed, _) => Allowed::in_window(quota.amount() * (intervals + 1)),
        _ => Allowed::in_window(quota.amount() * intervals),
    }
}

/// Sentinel start time for limits that were replaced before they took effect.
const NEVER: u64 = u64::MAX;

/// Replicas may compute their shares of a window up to this long before it starts, so a later change misses that
/// window.
const LEAD_MS: u64 = 2_000;

/// Maximum time for a new process to take its first share, or for peers to learn of a confirmed death.
const JOINING_MS: u64 = 12_000;

/// Maximum number of slices (the short windows that make up a sliding window or token bucket) whose quota can be spent
/// at the same time.
const MAX_SLICES: u64 = 14;

/// Returns the distinct quotas of all configurations, each with its largest amount, in order of first appearance.
pub(crate) fn all_quotas(sets: &[Limits]) -> Vec<Quota> {
    let mut all: Vec<Quota> = Vec::new();
    let same = |a: &Quota, b: &Quota| identity_of(a) == identity_of(b);
    for quota in sets.iter().flat_map(|set| &set.quotas) {
        match all.iter_mut().find(|known| same(known, quota)) {
            Some(known) if quota.amount() > known.amount() => *known = *quota,
            Some(_) => {}
            None => all.push(*quota),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quotum::Portion;

    use super::*;

    const MINUTE: u64 = 60_000;

    /// Returns the allowed amounts in minutes 9 and 10, if two replicas switch from 600 per minute to 300 per 20 s
    /// shortly before minute 10.
    fn allowed(mode: Mode, replica_leaves: bool) -> [u64; 2] {
        let minute = Quota::tokens(600).per_minute();
        let short = Quota::tokens(300).per(Duration::from_secs(20));
        let sets = vec![Limits { quotas: vec![minute], mode: Mode::Strict }, Limits { quotas: vec![short], mode }];
        let mut changes = Changes::new(sets, 0);
        (0..2).for_each(|replica| changes.starts(replica, 0, 0));
        (0..2).for_each(|replica| changes.reconfigured(replica, 1, 10 * MINUTE - 5_000));
        if replica_leaves {
            changes.membership_events(10 * MINUTE - 1_000);
        }
        [9, 10].map(|number| {
            let allowed = changes.allowed(minute, number * MINUTE, (number + 1) * MINUTE);
            allowed.expect("it is limited").amount
        })
    }

    #[test]
    fn bound_is_larger_limit_or_sum_if_membership_changes() {
        let rounding = 2;
        assert_eq!(allowed(Mode::Strict, false), [600, 900 + rounding]);
        assert_eq!(allowed(Mode::Strict, true), [600, 1_500 + rounding]);
    }

    #[test]
    fn dropped_unit_is_unlimited_once_new_quotas_start() {
        let (tokens, requests) = (Quota::tokens(600).per_minute(), Quota::requests(9).per_minute());
        let set = |quotas: &[Quota]| Limits { quotas: quotas.to_vec(), mode: Mode::Strict };
        for (first, is_free) in [(set(&[tokens, requests]), true), (set(&[tokens]), false)] {
            let mut changes = Changes::new(vec![first, set(&[Quota::requests(5).per_minute()])], 0);
            changes.starts(0, 0, 0);
            changes.reconfigured(0, 1, 10 * MINUTE + 5_000);
            let allowed = changes.allowed(tokens, 10 * MINUTE, 11 * MINUTE);
            assert_eq!(allowed.is_none(), is_free);
        }
    }

    #[test]
    fn new_amount_applies_immediately_after_removal() {
        let set = |amounts: &[u64]| Limits {
            quotas: amounts.iter().map(|amount| Quota::requests(*amount).per_minute()).collect(),
            mode: Mode::Strict,
        };
        for (is_forgotten, most) in [(false, 4), (true, 39)] {
            let mut changes = Changes::new(vec![set(&[4]), set(&[39]), set(&[])], 0);
            (0..2).for_each(|replica| changes.starts(replica, 0, 0));
            changes.reconfigured(0, 2, 9 * MINUTE);
            if is_forgotten {
                changes.forgets(0);
            }
            (0..2).for_each(|replica| changes.reconfigured(replica, 1, 10 * MINUTE + 5_000));
            let allowed = changes.allowed(Quota::requests(4).per_minute(), 10 * MINUTE, 11 * MINUTE);
            assert_eq!(allowed.map(|allowed| allowed.amount), Some(most));
        }
    }

    #[test]
    fn new_windows_apply_immediately_long_after_removal() {
        let set = |quotas: &[Quota]| Limits { quotas: quotas.to_vec(), mode: Mode::Strict };
        let (slow, fast) = (Quota::requests(4).per(Duration::from_secs(120)), Quota::requests(39).per_minute());
        let mut changes = Changes::new(vec![set(&[slow]), set(&[fast]), set(&[])], 0);
        changes.starts(0, 0, 0);
        changes.reconfigured(0, 2, MINUTE);
        changes.forgets(0);
        changes.reconfigured(0, 1, 10 * MINUTE + 5_000);
        let allowed = changes.allowed(fast, 10 * MINUTE, 11 * MINUTE);
        assert_eq!(allowed.map(|allowed| allowed.amount), Some(39 + 1));
    }

    #[test]
    fn unit_stays_unlimited_if_pending_limits_never_start() {
        let (tokens, requests) = (Quota::tokens(600).per_minute(), Quota::requests(9).per_minute());
        let set = |quotas: &[Quota]| Limits { quotas: quotas.to_vec(), mode: Mode::Strict };
        let slow = Quota::tokens(900).per(Duration::from_secs(120));
        for is_free in [true, false] {
            let mut changes = Changes::new(vec![set(&[requests]), set(&[slow]), set(&[tokens, requests]), set(&[])], 0);
            changes.starts(0, 0, 0);
            if is_free {
                changes.reconfigured(0, 3, 10 * MINUTE);
                changes.forgets(0);
            }
            changes.reconfigured(0, 1, 10 * MINUTE + 5_000);
            changes.reconfigured(0, 2, 10 * MINUTE + 10_000);
            let allowed = |number| changes.allowed(requests, number * MINUTE, (number + 1) * MINUTE).is_none();
            assert_eq!([9, 10, 20].map(allowed), [false, is_free, false]);
        }
    }

    #[test]
    fn bucket_may_hold_a_larger_amount_only_while_its_refills_last() {
        let bucket = |amount| Quota::tokens(amount).per_minute().bucket(amount);
        let sets = [1_000, 2_000].map(|amount| Limits { quotas: vec![bucket(amount)], mode: Mode::Strict });
        let mut changes = Changes::new(sets.to_vec(), 0);
        let most = |changes: &Changes, minute| changes.max_bucket_rights(bucket(1_000), minute * MINUTE);

        changes.starts(0, 0, 0);
        assert_eq!(most(&changes, 5), Some(bucket(1_000).largest_claim()));

        changes.reconfigured(0, 1, 5 * MINUTE);
        changes.reconfigured(0, 0, 10 * MINUTE);
        assert_eq!(most(&changes, 11), Some(bucket(2_000).largest_claim()));
        assert_eq!(most(&changes, 14), Some(bucket(1_000).largest_claim()));
    }

    #[test]
    fn window_opened_after_change_uses_new_mode() {
        let elastic = Mode::Elastic { beta: Portion::percent(10) };
        assert_eq!(allowed(elastic, false), [600, 990 + 2]);
    }
}
