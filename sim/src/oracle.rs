//! The oracle: counts what all replicas admitted and checks it against the limits.
//!
//! An incarnation is one process of a replica, from start to exit. Invariant: counts come only from the permits that
//! clients hold, never from what replicas report.

use std::collections::BTreeMap;

use quotum::ledger::{Timestamp, WindowKind};
use quotum::{Mode, Quota, Unit};

use crate::Micros;
use crate::central::amount_of;
use crate::changes::Changes;
use crate::classes::ClassUsage;
use crate::fault::Fault;
use crate::promise::{Allowed, Log};
use crate::scenario::{Plan, Promise};
use crate::workload::{End, Request};

/// The first invariant violation in a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) at: Micros,
    /// The name of the violated invariant.
    pub(crate) invariant: &'static str,
    pub(crate) text: String,
}

/// Totals of one quota in one window, over all processes, dead or alive.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Count {
    /// Reservations minus refunds. Usage above a reservation counts in `excess` instead.
    pub(crate) reserved: i64,
    /// Usage above reservations.
    pub(crate) excess: i64,
    /// The largest amount by which `reserved` ever exceeded the limit.
    pub(crate) overshoot: i64,
    /// The largest amount by which `reserved + excess` ever exceeded the limit.
    pub(crate) uncovered: i64,
    /// The usage that the upstream counts in this window, where a request belongs to the window in which it arrives.
    upstream: i64,
}

/// The independent checker of one run. It counts what clients were admitted for and reports any excess over the limits.
#[derive(Debug)]
pub(crate) struct Oracle {
    quotas: Vec<Quota>,
    edge_ms: u64,
    promise: Promise,
    mode: Mode,
    /// Maximum clock error.
    range_ms: u64,
    /// Every set of limits that was ever rolled out.
    versions: Vec<Version>,
    /// Which replica had which configuration when. Only set in plans that reconfigure more than amounts.
    pub(crate) changes: Option<Changes>,
    /// Totals by (quota index, window number). For quotas without fixed windows, the number is that of a slice (a short
    /// part of the window), and the limit is checked with `logs` instead.
    windows: BTreeMap<(usize, u64), Count>,
    /// For each quota, the log of all its reservations. It is `None` for fixed windows, which need only a total per
    /// window.
    logs: Vec<Option<Log>>,
    /// Like `logs`, but by arrival time at the upstream.
    arrivals: Vec<Option<Log>>,
    /// Charges minus refunds, by (process, quota index, window number).
    by_replica: BTreeMap<(usize, usize, u64), i64>,
    /// Refunds by (process, quota index, window number).
    refunded: BTreeMap<(usize, usize, u64), i64>,
    by_class: ClassUsage,
    /// Amounts rejected although the fleet had enough quota, by quota and window.
    forgone: BTreeMap<(usize, u64), i64>,
    permits: BTreeMap<u64, HeldPermit>,
    /// Whether to check the upstream's count, which requires exact clocks.
    check_upstream: bool,
    pub(crate) violation: Option<Violation>,
    /// The first missed goal. Unlike a violation, it does not end the run, so that it cannot hide a later excess.
    pub(crate) missed_goal: Option<Violation>,
    pub(crate) figures: Figures,
}

/// Statistics of one simulation run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Figures {
    pub(crate) windows: u64,
    pub(crate) admitted: u64,
    pub(crate) offered: u64,
    pub(crate) rejected: u64,
    /// Requests rejected although the fleet had enough quota.
    pub(crate) wrongful: u64,
    /// The number of requests, and of those rejected although the fleet had quota, in the windows in which efficiency
    /// is measured.
    pub(crate) measured_offered: u64,
    pub(crate) measured_wrongful: u64,
    pub(crate) overshoot_max: i64,
    pub(crate) uncovered_max: i64,
    /// The largest overshoot as a fraction of the documented bound, or 0 if the bound is zero.
    pub(crate) measured_over_bound: f64,
    /// The largest overshoot as a fraction of the limit. The sum and count give its mean over all windows, or over all
    /// reservations for quotas without fixed windows.
    pub(crate) over_limit_max: f64,
    pub(crate) over_limit_sum: f64,
    pub(crate) over_limit_count: u64,
    /// The admissions that the judge holds to a limit.
    pub(crate) judged_admissions: u64,
    /// The requests that were rejected twice, and those of them that the judge checks.
    pub(crate) final_rejections: u64,
    pub(crate) judged_rejections: u64,
}

impl Figures {
    /// Returns each field as 64 bits, for lossless serialization.
    pub(crate) fn to_bits(self) -> [u64; 16] {
        [
            self.windows,
            self.admitted,
            self.offered,
            self.rejected,
            self.wrongful,
            self.measured_offered,
            self.measured_wrongful,
            self.overshoot_max as u64,
            self.uncovered_max as u64,
            self.measured_over_bound.to_bits(),
            self.over_limit_max.to_bits(),
            self.over_limit_sum.to_bits(),
            self.over_limit_count,
            self.judged_admissions,
            self.final_rejections,
            self.judged_rejections,
        ]
    }

    pub(crate) fn from_bits(bits: [u64; 16]) -> Self {
        let [windows, admitted, offered, rejected, wrongful, rest @ ..] = bits;
        let [measured_offered, measured_wrongful, overshoot, uncovered, bound, most, sum, count, judged @ ..] = rest;
        let [judged_admissions, final_rejections, judged_rejections] = judged;
        Self {
            windows,
            admitted,
            offered,
            rejected,
            wrongful,
            measured_offered,
            measured_wrongful,
            overshoot_max: overshoot as i64,
            uncovered_max: uncovered as i64,
            measured_over_bound: f64::from_bits(bound),
            over_limit_max: f64::from_bits(most),
            over_limit_sum: f64::from_bits(sum),
            over_limit_count: count,
            judged_admissions,
            final_rejections,
            judged_rejections,
        }
    }
}

/// One version of the limits, and the period in which some replica may enforce it.
#[derive(Clone, Debug)]
struct Version {
    quotas: Vec<Quota>,
    /// The earliest time, by the simulator's exact clock, at which a window may start under this version of the limits.
    from_ms: u64,
    /// The latest time, by the simulator's exact clock, at which a window may start under this version of the limits.
    until_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct HeldPermit {
    replica: usize,
    request: Request,
    /// The reservation time, by the replica's clock.
    reserved_ms: u64,
}

/// Usage above a reservation, in one slice of a token bucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketOverrun {
    pub(crate) replica: usize,
    /// An index into the plan's quotas.
    pub(crate) quota: usize,
    pub(crate) slice: u64,
    pub(crate) amount: i64,
}

impl Oracle {
    pub(crate) fn new(plan: &Plan, check_upstream: bool) -> Self {
        let quotas = plan.quotas.clone();
        let log =
            |quota| Log::of(quota, &plan.midnights).map(|log| if plan.sets.is_empty() { log } else { log.nearby() });
        let logs = || quotas.iter().map(log).collect();

        // Allow for clock error whenever the plan has clock jumps, even if all clocks start out exact.
        let has_jumps = plan.faults.iter().any(|scheduled| matches!(scheduled.fault, Fault::ClockStep { .. }));
        let range_ms = plan.clock_range_ms.max(if has_jumps || plan.clock_range_ms > 0 { 1_900 } else { 0 });

        Self {
            edge_ms: plan.edge.as_millis() as u64,
            promise: plan.promise,
            mode: plan.mode,
            range_ms,
            changes: (!plan.sets.is_empty()).then(|| Changes::new(plan.sets.clone(), range_ms)),
            versions: vec![Version { quotas: quotas.clone(), from_ms: 0, until_ms: u64::MAX }],
            windows: BTreeMap::new(),
            logs: logs(),
            arrivals: logs(),
            by_replica: BTreeMap::new(),
            refunded: BTreeMap::new(),
            forgone: BTreeMap::new(),
            by_class: ClassUsage::new(&plan.classes),
            permits: BTreeMap::new(),
            check_upstream,
            violation: None,
            missed_goal: None,
            figures: Figures::default(),
            quotas,
        }
    }

    /// Records the start of a replica-by-replica rollout of new limits.
    pub(crate) fn rolls_out(&mut self, quotas: &[Quota], true_ms: u64) {
        self.versions.push(Version { quotas: quotas.to_vec(), from_ms: true_ms, until_ms: u64::MAX });
    }

    /// Records that every replica has this version of the limits or a later one. Older versions stay valid a little
    /// longer, because replicas may already have opened the current and the next window under them.
    pub(crate) fn rolled_out(&mut self, version: usize, true_ms: u64) {
        let longest = self.quotas.iter().map(|quota| quota.window().ms().get()).max().unwrap_or(0).max(2_000);
        for old in self.versions[..version].iter_mut().filter(|old| old.until_ms == u64::MAX) {
            old.until_ms = true_ms + self.range_ms + longest;
        }
    }

    /// Returns a quota's allowance for windows that start in this time range: the largest amount that may be in force
    /// in any of them.
    fn allowed(&self, quota: usize, from_ms: u64, to_ms: u64) -> Allowed {
        if let Some(changes) = &self.changes {
            let quota = self.quotas[quota];
            let to_ms = to_ms.max(from_ms + quota.window().ms().get());
            return changes.allowed(quota, from_ms, to_ms).unwrap_or(Allowed::UNLIMITED);
        }

        // In mode `sum` a new process admits requests without waiting for a share, so its new limits can apply to a
        // window that has already started.
        let runs_ms = if self.mode.name() == "sum" { self.quotas[quota].window().ms().get() } else { 0 };
        let to_ms = to_ms + runs_ms + self.range_ms;

        let in_force = |version: &&Version| version.from_ms <= to_ms && version.until_ms >= from_ms;
        let all = self.versions.iter().filter(in_force).map(|version| Allowed::of(&version.quotas[quota]));
        all.reduce(Allowed::or).unwrap_or(Allowed::in_window(0))
    }

    /// Returns the most quota that all replicas together may own in the window that starts at `start_ms`. For a sliding
    /// window or token bucket, this is per slice (one of the short windows that make it up).
    pub(crate) fn max_rights(&self, quota: usize, start_ms: u64) -> u64 {
        let in_force = |version: &&Version| version.from_ms <= start_ms + self.range_ms && version.until_ms >= start_ms;
        let most = self.versions.iter().filter(in_force).map(|version| version.quotas[quota].largest_claim()).max();
        most.map_or(0, |most| most + self.promise.allows(most))
    }

    /// Records that a client was granted a permit.
    pub(crate) fn admitted(&mut self, at: Micros, replica: usize, permit: u64, request: &Request, reserved_ms: u64) {
        self.figures.admitted += 1;

        for (quota, window) in self.charged_windows(reserved_ms) {
            let amount = amount_of(self.quotas[quota].unit(), request, false);
            self.charge(at, replica, quota, window, amount, 0);
            if quota == 0 {
                self.by_class.charge(request, window, amount);
            }
        }

        for quota in 0..self.quotas.len() {
            let amount = amount_of(self.quotas[quota].unit(), request, false);
            self.log(at, quota, reserved_ms, amount, false);
        }

        self.permits.insert(permit, HeldPermit { replica, request: *request, reserved_ms });
    }

    /// Returns each overrun that a permit causes in a token bucket.
    pub(crate) fn bucket_overruns(&self, permit: u64) -> Vec<BucketOverrun> {
        let Some(HeldPermit { replica, request, reserved_ms }) = self.permits.get(&permit) else { return Vec::new() };

        let mut overruns = Vec::new();
        for (index, slice) in self.charged_windows(*reserved_ms) {
            let quota = self.quotas[index];
            let amount = amount_of(quota.unit(), request, true) - amount_of(quota.unit(), request, false);
            if amount > 0 && matches!(quota.kind(), WindowKind::Bucket { .. }) {
                overruns.push(BucketOverrun { replica: *replica, quota: index, slice, amount });
            }
        }
        overruns
    }

    /// Records that a replica must count an overrun in this slice, because the request's own slice has closed.
    pub(crate) fn charged_late(&mut self, at: Micros, replica: usize, quota: usize, slice: u64, overrun: i64) {
        self.charge(at, replica, quota, slice, 0, overrun);
    }

    /// Records that a client settled, refunded or dropped its permit. `arrived_ms` is the true time at which the
    /// request reached the upstream.
    pub(crate) fn ended(&mut self, at: Micros, permit: u64, end: End, arrived_ms: u64) {
        let Some(held) = self.permits.remove(&permit) else { return };

        for (quota, window) in self.charged_windows(held.reserved_ms) {
            let unit = self.quotas[quota].unit();
            let reserved = amount_of(unit, &held.request, false);
            let actual = match end {
                End::Settled => amount_of(unit, &held.request, true),
                End::Cancelled => 0,
                End::Unsettled => reserved,
            };

            let refund = reserved - actual.min(reserved);
            let excess = (actual - reserved).max(0);
            self.charge(at, held.replica, quota, window, -refund, excess);
            if quota == 0 {
                self.by_class.charge(&held.request, window, actual - reserved);
            }
        }

        for quota in 0..self.quotas.len() {
            let unit = self.quotas[quota].unit();
            let reserved = amount_of(unit, &held.request, false);
            let kept = match end {
                End::Settled => amount_of(unit, &held.request, true).min(reserved),
                End::Cancelled => 0,
                End::Unsettled => reserved,
            };
            if let Some(log) = &mut self.logs[quota] {
                log.add(held.reserved_ms, kept - reserved);
            }
        }

        if end != End::Cancelled {
            self.arrive(at, &held, end, arrived_ms);
        }
    }

    /// Records a rejection and returns whether it was unnecessary. Unused quota can be spent only once, so it must
    /// cover this request and all earlier unnecessary rejections in the window.
    pub(crate) fn rejected(&mut self, request: &Request, replica_ms: u64) -> bool {
        self.figures.rejected += 1;

        let windows = self.charged_windows(replica_ms);
        let is_unnecessary = windows.iter().all(|&(quota, window)| {
            let count = self.windows.get(&(quota, window)).copied().unwrap_or_default();
            let forgone = self.forgone.get(&(quota, window)).copied().unwrap_or(0);
            let amount = forgone + amount_of(self.quotas[quota].unit(), request, false);
            match (&self.logs[quota], self.quotas[quota].kind()) {
                (Some(log), WindowKind::Bucket { .. }) => {
                    log.over(replica_ms, self.allowed(quota, replica_ms, replica_ms)) + amount <= 0
                }
                _ => count.reserved + count.excess + amount <= self.max_rights(quota, replica_ms) as i64,
            }
        });

        if is_unnecessary {
            for (quota, window) in windows {
                *self.forgone.entry((quota, window)).or_default() +=
                    amount_of(self.quotas[quota].unit(), request, false);
            }
            self.figures.wrongful += 1;
        }
        is_unnecessary
    }

    /// Returns whether a request fits into its class's part of the first quota's fixed window. Without classes, that part
    /// is the whole limit.
    pub(crate) fn fits_class(&self, request: &Request, replica_ms: u64) -> bool {
        let quota = self.quotas[0];
        let window = replica_ms / quota.window().ms().get();
        amount_of(quota.unit(), request, false) <= self.by_class.left_of_part(request, window, quota.amount())
    }

    /// Records a violation, unless one was already recorded.
    pub(crate) fn violated(&mut self, at: Micros, invariant: &'static str, text: impl FnOnce() -> String) {
        if self.violation.is_none() {
            self.violation = Some(Violation { at, invariant, text: text() });
        }
    }

    /// Records a missed goal, unless one was already recorded.
    pub(crate) fn missed(&mut self, at: Micros, invariant: &'static str, text: impl FnOnce() -> String) {
        self.missed_goal.get_or_insert_with(|| Violation { at, invariant, text: text() });
    }

    /// Returns what one process has charged to a quota in a window, net of refunds.
    pub(crate) fn charged_by(&self, replica: usize, quota: usize, window: u64) -> i64 {
        self.by_replica.get(&(replica, quota, window)).copied().unwrap_or(0)
    }

    /// Returns what one process has refunded to a quota in a window.
    pub(crate) fn refunded_by(&self, replica: usize, quota: usize, window: u64) -> i64 {
        self.refunded.get(&(replica, quota, window)).copied().unwrap_or(0)
    }

    /// Returns the fleet's totals for one quota in one window.
    pub(crate) fn count(&self, quota: usize, window: u64) -> Count {
        self.windows.get(&(quota, window)).copied().unwrap_or_default()
    }

    /// Returns every window of the first quota with its total charges.
    pub(crate) fn first_quota(&self) -> impl Iterator<Item = (u64, i64)> + '_ {
        self.windows.range((0, 0)..(1, 0)).map(|((_, window), count)| (*window, count.reserved + count.excess))
    }

    /// Returns the total charged to the first quota in a time range, or `None` if it has fixed windows, which keep no
    /// log.
    pub(crate) fn logged(&self, from_ms: u64, to_ms: u64) -> Option<i64> {
        self.logs[0].as_ref().map(|log| log.sum(from_ms, to_ms))
    }

    /// Returns the start and end of the quota's local day that contains `ms`.
    pub(crate) fn day(&self, quota: usize, ms: u64) -> Option<(u64, u64)> {
        self.logs[quota].as_ref().and_then(|log| log.day(ms))
    }

    /// Computes the final statistics of the run.
    pub(crate) fn finish(&mut self) {
        self.figures.windows = self.windows.len() as u64;
        for ((quota, _), count) in &self.windows {
            if self.logs[*quota].is_none() {
                self.figures.uncovered_max = self.figures.uncovered_max.max(count.uncovered - count.overshoot.max(0));
                self.figures.over_limit_sum += count.overshoot.max(0) as f64 / self.quotas[*quota].amount() as f64;
                self.figures.over_limit_count += 1;
            }
        }
    }

    /// Updates the run's maxima with an overshoot of `over`: as an amount, as a fraction of the limit, and as a
    /// fraction of the allowed overshoot `bound`.
    fn note_over(&mut self, over: i64, limit: u64, bound: u64) {
        let figures = &mut self.figures;
        figures.overshoot_max = figures.overshoot_max.max(over);
        figures.over_limit_max = figures.over_limit_max.max(over as f64 / limit.max(1) as f64);
        if bound > 0 {
            figures.measured_over_bound = figures.measured_over_bound.max(over as f64 / bound as f64);
        }
    }

    /// Returns each (quota index, window number) that a reservation made at `ms` is charged to. For a sliding window or
    /// token bucket, the number is that of a slice (one of the short windows that make it up).
    pub(crate) fn charged_windows(&self, ms: u64) -> Vec<(usize, u64)> {
        let mut windows = Vec::with_capacity(4);
        for (index, quota) in self.quotas.iter().enumerate() {
            let number = |ms: u64| match quota.kind() {
                WindowKind::Fixed => ms / quota.window().ms().get(),
                _ => quota.grid().window_at(Timestamp::from_unix_ms(ms)).number(),
            };

            // A reservation within `edge_ms` of a window boundary is charged to both windows. A token bucket has no
            // such boundary.
            let guarded = !matches!(quota.kind(), WindowKind::Bucket { .. });
            let late_ms = if guarded { self.edge_ms } else { 0 };
            // If the plan reconfigures windows, the previous window may belong to a replaced limit, so do not charge
            // it.
            let early_ms = if self.changes.is_some() { 0 } else { late_ms };

            windows.extend((number(ms - early_ms)..=number(ms + late_ms)).map(|window| (index, window)));
        }
        windows
    }

    /// Logs a reservation for a sliding window, token bucket or daily quota, and reports a violation if it exceeds the
    /// limit. With `arrived`, uses the upstream's log of arrivals instead.
    fn log(&mut self, at: Micros, quota: usize, ms: u64, amount: i64, arrived: bool) {
        let logs = if arrived { &mut self.arrivals } else { &mut self.logs };
        let Some(log) = &mut logs[quota] else { return };
        log.add(ms, amount);

        let reach = log.reach_ms();
        let allowed = self.allowed(quota, ms.saturating_sub(reach), ms + reach);
        let replicas = self.admitting(quota, ms.saturating_sub(reach), ms + reach);
        let promised = allowed.in_mode(self.mode, replicas).plus(|amount| self.promise.allows(amount));

        let logs = if arrived { &self.arrivals } else { &self.logs };
        let Some(log) = &logs[quota] else { return };
        let over = log.over(ms, allowed);
        let beyond = if promised == allowed { over } else { log.over(ms, promised) };

        if !arrived {
            let bound = (promised.amount + promised.burst) - (allowed.amount + allowed.burst);
            self.note_over(over, allowed.amount, bound);
            self.figures.over_limit_sum += over.max(0) as f64 / allowed.amount.max(1) as f64;
            self.figures.over_limit_count += 1;
        }

        let Some(log) = &self.logs[quota] else { return };
        if !arrived
            && !self.quotas[quota].is_at_once()
            && let Some((from_ms, to_ms)) = log.day(ms)
        {
            // A daily quota is released gradually: 25% at midnight, and the rest in 144 equal steps, each at its start.
            // Compute how much the fastest possible clock has released.
            let passed = ms + 2 * self.range_ms - from_ms;
            let steps = (passed * 144 / (to_ms - from_ms) + 1).min(144);
            let vested = (promised.amount as f64 * (0.25 + 0.75 * steps as f64 / 144.0) + 1e-6) as i64;
            let sum = log.sum(from_ms, to_ms);
            if sum > vested {
                self.violated(at, "gradual release", || {
                    format!("{sum} reserved, but only {vested} of {promised:?} has been released")
                });
            }
        }

        if beyond > 0 {
            let quota = self.quotas[quota];
            let invariant = match quota.kind() {
                _ if arrived => "upstream's count",
                WindowKind::Sliding { .. } => "sliding window limit",
                WindowKind::Bucket { .. } => "token bucket limit",
                _ => "daily limit",
            };
            self.violated(at, invariant, || format!("{beyond} over {promised:?} around {ms} ms: {quota}"));
        }
    }

    /// Returns how many processes have charged a quota in this time range. Only the overshoot bound of mode `sum`
    /// depends on this, so other modes get 1.
    fn admitting(&self, quota: usize, from_ms: u64, to_ms: u64) -> u64 {
        if self.mode.name() != "sum" {
            return 1;
        }

        let number = |ms: u64| self.quotas[quota].grid().window_at(Timestamp::from_unix_ms(ms)).number();
        let windows = number(from_ms)..=number(to_ms);
        let mut replicas: Vec<usize> = (self.by_replica.keys())
            .filter(|(_, charged, window)| *charged == quota && windows.contains(window))
            .map(|(replica, ..)| *replica)
            .collect();
        replicas.dedup();
        replicas.len() as u64
    }

    fn charge(&mut self, at: Micros, replica: usize, quota: usize, window: u64, reserved: i64, excess: i64) {
        *self.by_replica.entry((replica, quota, window)).or_default() += reserved + excess;
        if reserved < 0 {
            *self.refunded.entry((replica, quota, window)).or_default() -= reserved;
        }

        let count = self.windows.entry((quota, window)).or_default();
        count.reserved += reserved;
        count.excess += excess;
        if count.reserved < 0 {
            let reserved = count.reserved;
            self.violated(at, "reservations", || format!("{reserved} reserved in window {window}"));
        }

        if self.logs[quota].is_some() {
            return; // This quota's guarantee is checked in `log`.
        }

        let start_ms = window * self.quotas[quota].window().ms().get();
        let allowed = self.allowed(quota, start_ms, start_ms).amount;
        let replicas = self.admitting(quota, start_ms, start_ms);
        let overshoot_of_mode = Allowed::in_window(allowed).in_mode(self.mode, replicas).amount - allowed;
        let bound = overshoot_of_mode + self.promise.allows(allowed);

        let limit = allowed as i64;
        let count = self.windows.entry((quota, window)).or_default();
        count.overshoot = count.overshoot.max(count.reserved - limit);
        count.uncovered = count.uncovered.max(count.reserved + count.excess - limit);
        let count = *count;
        self.note_over(count.reserved - limit, allowed, bound);

        let allowed = bound as i64;
        let unit = self.quotas[quota].unit();
        if count.reserved - limit > allowed {
            self.violated(at, "reservations", || {
                format!(
                    "{} {unit} reserved in window {window} with limit {limit} and allowed overshoot {allowed}: \
                     over by {}",
                    count.reserved,
                    count.reserved - limit
                )
            });
        }

        // Usage may exceed the limit by at most what requests used above their reservations (docs/guarantees-reference.md).
        if count.reserved + count.excess - limit > count.excess + allowed {
            self.violated(at, "actual usage", || {
                format!("{} {unit} used in window {window}, limit {limit}", count.reserved + count.excess)
            });
        }
    }

    /// Checks the limit as the upstream counts it, by arrival time. Skips a request that arrives more than `edge_ms`
    /// from its reservation time, because the guarantee does not cover it.
    fn arrive(&mut self, at: Micros, held: &HeldPermit, end: End, arrived_ms: u64) {
        let covered = held.reserved_ms - self.edge_ms..=held.reserved_ms + self.edge_ms;
        if !self.check_upstream || !covered.contains(&arrived_ms) {
            return;
        }

        for quota in 0..self.quotas.len() {
            let unit = self.quotas[quota].unit();
            let window = arrived_ms / self.quotas[quota].window().ms().get();
            let reserved = amount_of(unit, &held.request, false);
            let used = if end == End::Settled { amount_of(unit, &held.request, true).min(reserved) } else { reserved };
            if self.arrivals[quota].is_some() {
                self.log(at, quota, arrived_ms, used, true);
                continue;
            }

            let count = self.windows.entry((quota, window)).or_default();
            count.upstream += used;
            let upstream = count.upstream;

            let start_ms = window * self.quotas[quota].window().ms().get();
            let allowed = self.allowed(quota, start_ms, start_ms);
            let replicas = self.admitting(quota, start_ms, start_ms);
            let limit = allowed.in_mode(self.mode, replicas).plus(|amount| self.promise.allows(amount)).amount;
            if upstream > limit as i64 {
                self.violated(at, "upstream's count", || {
                    format!("the upstream counts {upstream} {unit} in window {window}, limit {limit}")
                });
            }
        }
    }
}

/// Returns the index of the first quota with this unit.
pub(crate) fn quota_of(quotas: &[Quota], unit: Unit) -> Option<usize> {
    quotas.iter().position(|quota| quota.unit() == unit)
}
