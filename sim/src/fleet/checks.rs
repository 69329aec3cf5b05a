//! Checks that inspect the replicas' state: they count usage correctly, transfers create no quota, rejections are
//! justified, and the fleet recovers. The oracle, the simulator's independent count of usage, checks the limit itself.
//!
//! Invariant: checks change nothing that a replica can observe. A check with a precondition states it, and is skipped
//! when it does not hold.

use std::collections::{BTreeMap, BTreeSet};

use quotum::ledger::{Grid, Key, Obstacle, ReplicaId, WindowId, WindowKind};
use quotum::{Clock as _, Denied, Limiter, Mode, Quota, Timestamp};

use super::DEPLOYMENT;
use super::queue::Event;
use super::replica::WindowRights;
use super::world::World;
use crate::Micros;
use crate::central::amount_of;
use crate::oracle::BucketOverrun;
use crate::workload::End;
use crate::workload::Request;

/// The quota that all replicas own together, by index in the plan's quotas and window number.
type RightsSums = BTreeMap<(usize, u64), u64>;

/// The total quota that a replica has transferred to its peers, by quota key and window.
pub(super) type Transfers = BTreeMap<(Key, WindowId), u64>;

/// Identifies a request to a peer for a quota transfer: its sequence number, quota key and window.
pub(super) type RightsRequestId = (u64, Key, WindowId);

impl World {
    /// Returns the quota that a replica has transferred to its peers, in the windows that it still tracks.
    pub(super) fn transfers_of(&self, replica: usize) -> Transfers {
        let mut transfers = Transfers::new();
        let Some(process) = self.replicas[replica].process.as_ref().filter(|process| process.is_running()) else {
            return transfers;
        };

        for row in process.limiter.with_ledger(|ledger, _| ledger.own_rows()) {
            let given: u64 = row.given.iter().map(|(_, total)| total).sum();
            *transfers.entry((row.key, row.window)).or_default() += given;
        }
        transfers
    }

    /// Returns the quota that a replica owns, spent or not, in each window that it still tracks.
    pub(super) fn rights_of(&self, replica: usize) -> Vec<WindowRights> {
        let Some(process) = self.replicas[replica].process.as_ref().filter(|process| process.is_running()) else {
            return Vec::new();
        };

        let mut rights = Vec::new();
        for limiter in [Some(&process.limiter), process.twin.as_ref()].into_iter().flatten() {
            for open in self.open_windows(limiter) {
                rights.push(WindowRights { quota: open.quota, window: open.number, amount: open.rights });
            }
        }
        rights
    }

    fn open_windows(&self, limiter: &Limiter) -> Vec<OpenWindow> {
        let mut all = Vec::new();
        for (index, quota) in self.plan.quotas.iter().enumerate() {
            let windows = limiter.with_ledger(|ledger, _| ledger.open_windows_of(DEPLOYMENT, *quota));
            for (start, reserved, refunded, rights) in windows {
                let number = quota.grid().window_at(start).number();
                all.push(OpenWindow { quota: index, number, reserved, refunded, rights });
            }
        }
        all
    }

    /// Tells the oracle that a permit has ended.
    pub(super) fn end_permit(&mut self, ticket: u64, end: End, arrived_ms: u64) {
        for BucketOverrun { replica, quota: index, slice, amount } in self.oracle.bucket_overruns(ticket) {
            if end != End::Settled {
                break;
            }
            let Some(process) = &self.replicas[replica].process else { break };

            // If the request's own slice has closed, the replica must count the overrun in its current one.
            let quota = self.plan.quotas[index];
            let is_open =
                self.open_windows(&process.limiter).iter().any(|open| open.quota == index && open.number == slice);
            if !is_open
                && let Some(standing) = process.handle.standings().iter().find(|standing| standing.quota == quota)
            {
                let current = quota.grid().window_at(standing.window_start).number();
                self.oracle.charged_late(self.at, replica, index, current, amount);
            }
        }

        self.oracle.ended(self.at, ticket, end, arrived_ms);
    }

    /// Checks that each replica's recorded usage equals the simulator's own count, and that the quota owned by all
    /// replicas, dead ones included, does not exceed the limit.
    pub(super) fn check(&mut self) {
        if self.plan.days.is_some() {
            return self.observe_days();
        }

        let mut sums = RightsSums::new();
        for number in 0..self.replicas.len() {
            if self.pods.is_some() {
                self.observe(number);
            }
            self.check_replica(number, &mut sums);
        }

        // Only the upstream judges `never_exceed`, so that its planted bugs must cause a real excess. Where pods fail
        // under `whole_limit`, the takeover doubles rights on purpose, and the judge bounds that.
        let has_takeovers = self.plan.http.as_ref().is_some_and(|http| http.judges_recovery);
        if self.plan.preset == Some(quotum::Preset::NeverExceed) || has_takeovers {
            return;
        }

        self.check_upstreams();
        for ((quota, window), rights) in sums {
            let allowed = self.rights_allowed(quota, window);
            if rights > allowed {
                self.oracle.violated(self.at, "rights are conserved", || {
                    format!("{rights} rights exist in window {window}, but at most {allowed} are allowed")
                });
            }
        }
    }

    /// Checks one replica's recorded usage, and adds the quota that it owns to `sums`.
    fn check_replica(&mut self, number: usize, sums: &mut RightsSums) {
        let Some(process) = &self.replicas[number].process else {
            for rights in &self.replicas[number].left_behind {
                *sums.entry((rights.quota, rights.window)).or_default() += rights.amount;
            }
            return;
        };
        if !process.is_running() {
            return;
        }

        let mut totals: BTreeMap<(usize, u64), (i64, u64)> = BTreeMap::new();
        for limiter in [Some(&process.limiter), process.twin.as_ref()].into_iter().flatten() {
            for open in self.open_windows(limiter) {
                let (charged, rights) = totals.entry((open.quota, open.number)).or_default();
                *charged += open.reserved as i64 - open.refunded as i64;
                *rights += open.rights;
            }
        }

        for ((quota, window), (charged, rights)) in totals {
            *sums.entry((quota, window)).or_default() += rights;

            let truth = self.oracle.charged_by(number, quota, window);
            // Skip this if the plan switches between sets of limits. Window lengths may then change, so the
            // simulator cannot know which window a request was charged to.
            if truth != charged && self.plan.http.is_none() && self.plan.sets.is_empty() {
                self.oracle.violated(self.at, "usage is counted exactly", || {
                    format!("replica {number} counts {charged} in window {window}, but it admitted {truth}")
                });
            }
            if rights == 0 && self.plan.quotas[quota].amount() < self.plan.slots as u64 {
                self.reached.insert("a limit smaller than the fleet");
            }
        }

        let is_blocked = process
            .limiter
            .with_ledger(|ledger, now| ledger.status(now).joined.is_none() && !ledger.blocked(now).is_empty());
        if is_blocked {
            self.reached.insert("a newcomer is blocked");
        }
    }

    /// Returns the most quota that all replicas together may own in one window, or in one slice (a part of a sliding
    /// window or token bucket). A daily limit is released gradually, so its bound is the amount released by the fastest
    /// clock.
    fn rights_allowed(&self, quota: usize, window: u64) -> u64 {
        let plan = &self.plan.quotas[quota];
        let Grid::Even(length) = plan.grid() else {
            let latest = self.replicas.iter().map(|replica| replica.latest_ms).max().unwrap_or(0);
            let max_rights = self.oracle.max_rights(quota, latest);
            if plan.is_at_once() {
                return max_rights;
            }
            let Some((from, to)) = self.oracle.day(quota, latest) else { return max_rights };
            if plan.grid().window_at(Timestamp::from_unix_ms(latest)).number() != window {
                return max_rights;
            }

            // 25% of a daily limit is released at midnight and the rest in 144 equal steps, the first of them also at
            // midnight.
            let steps = ((latest - from) * 144 / (to - from) + 1).min(144);
            return (max_rights as f64 * (0.25 + 0.75 * steps as f64 / 144.0) + 1e-6) as u64;
        };

        // A token bucket is allocated in short time slices. It moves quota from later slices to an earlier one to pay
        // for usage above a reservation, and for the excess that `elastic` mode allows. So a slice may own that much
        // more.
        let is_bucket = matches!(plan.kind(), WindowKind::Bucket { .. });
        let covered = if is_bucket {
            let modes = self.plan.sets.iter().map(|set| set.mode).chain([self.plan.mode]);
            let allowances = modes.map(|mode| match mode {
                Mode::Elastic { beta } => beta.of(plan.largest_claim()),
                _ => 0,
            });
            self.oracle.count(quota, window).excess as u64 + allowances.max().unwrap_or(0)
        } else {
            0
        };

        let start_ms = window * length.ms().get();
        let of_changed_bucket =
            self.oracle.changes.as_ref().and_then(|changes| changes.max_bucket_rights(*plan, start_ms));
        of_changed_bucket.unwrap_or_else(|| self.oracle.max_rights(quota, start_ms)) + covered
    }

    /// Checks that a duplicated request for quota does not cause a second transfer. A transfer is legitimate if any
    /// request in the datagram has not been granted before, even a repeat of one that first arrived too early to be
    /// served.
    pub(super) fn check_granted_once(
        &mut self,
        replica: usize,
        from: ReplicaId,
        requests: Vec<RightsRequestId>,
        before: &Transfers,
    ) {
        // Detect a transfer from the replica's transfer totals. A drop in the quota that it owns proves nothing,
        // because that also happens when one of a token bucket's time slices ends.
        let after = self.transfers_of(replica);
        let given = after.into_iter().filter(|(place, given)| given > before.get(place).unwrap_or(&0));
        // Unspent quota of a token bucket's ended slices returns to its senders without a request.
        let now = Timestamp::from_unix_ms(self.replicas[replica].latest_ms);
        let given = given.filter(|((key, window), _)| {
            !matches!(key.quota.kind(), WindowKind::Bucket { .. })
                || key.quota.grid().window_at(window.start()).end() > now
        });
        let given: BTreeSet<_> = given.map(|((key, window), _)| (key.limit, key.quota.unit(), window)).collect();

        // A takeover transfers rights without a request.
        let mut is_any_granted = false;
        let mut is_any_new = false;
        for (number, key, window) in requests {
            if given.contains(&(key.limit, key.quota.unit(), window)) {
                is_any_granted = true;
                is_any_new |= self.granted.insert((replica, from, number));
            }
        }

        if is_any_granted && !is_any_new {
            self.oracle.violated(self.at, "a rights request is granted only once", || {
                format!("replica {replica} transferred rights again for an old request from {from}")
            });
        }
    }

    /// Checks that a rejection is justified: the replica has too little quota of its own left, or other requests are
    /// queued ahead of this one.
    pub(super) fn check_rejection(&mut self, replica: usize, request: &Request, since: Micros, denied: &Denied) {
        let Some(process) = &self.replicas[replica].process else { return };
        let quota = denied.by();
        let requested = amount_of(quota.unit(), request, false);

        match denied {
            Denied::TooLarge { .. } => {
                self.reached.insert("too large");
                if requested <= self.plan.mode.largest(quota.largest_claim()) as i64
                    && self.options.canary.is_none_or(|canary| !canary.is_configured())
                {
                    self.oracle.violated(self.at, "rejections are justified", || {
                        format!("replica {replica} rejected {requested} as too large, but it fits {quota}")
                    });
                }
                return;
            }
            Denied::Unreachable { why: Obstacle::NotJoined, .. } => {
                self.reached.insert("rejected: not joined");
            }
            Denied::Unreachable { why: Obstacle::PeersSilent, .. } => {
                self.reached.insert("rejected: peers unreachable");
            }
            _ => {}
        }

        if self.pods.is_some() && since != self.at {
            return; // It was rejected earlier in this time step, and the replica's quota then is unknown.
        }
        let is_unknown = process.twin.is_some() || !self.plan.sets.is_empty();
        // With classes of callers, the remaining quota may be held for another class, which justifies a rejection.
        let is_shared = !self.plan.classes.is_empty();
        if self.replicas[replica].leaving.is_some() || !process.queued.is_empty() || is_unknown || is_shared {
            return;
        }

        let open: BTreeMap<(usize, u64), OpenWindow> =
            self.open_windows(&process.limiter).into_iter().map(|open| ((open.quota, open.number), open)).collect();
        // After the clock jumps back, the limiter may have decided by either its current or its highest reading,
        // because only some operations record the time. Report a violation only if the request fits at both times.
        let latest = self.replicas[replica].latest_ms;
        let shown = self.replicas[replica].local_ms(self.at, self.plan.phase);
        let covered =
            [shown, latest].into_iter().flat_map(|ms| self.oracle.charged_windows(ms)).all(|(quota, window)| {
                let amount = amount_of(self.plan.quotas[quota].unit(), request, false);
                amount <= open.get(&(quota, window)).map_or(0, |open| open.balance())
            });

        if covered {
            let number = request.number;
            self.oracle.violated(self.at, "rejections are justified", || {
                format!(
                    "replica {replica} rejected request {number} for {requested} although it has enough rights: {denied}"
                )
            });
        }
    }

    /// Returns whether the fleet has been free of faults and membership changes for long enough to recover. That takes
    /// 9 s and one window: a new replica gets a share after 6 s and a gossip tick, and membership messages may need a
    /// retry.
    pub(super) fn is_steady(&self) -> bool {
        let longest = self.plan.sets.iter().flat_map(|set| &set.quotas).map(|quota| quota.window().ms().get() * 1_000);
        let window = longest.max().unwrap_or(self.plan.window());
        self.at >= self.last_change.max(self.plan.storm) + 9_000_000 + window
    }

    /// Runs the final checks, after the fault-free phase.
    pub(super) fn check_end(&mut self) {
        self.check_web_end();
        if !self.plan.recovers {
            return;
        }

        if !self.plan.finale {
            self.check_recovery();
        }
        self.check_convergence();
    }

    /// Kills and restarts one more process near the end of the run, to test that the new process learns the dead one's
    /// usage from its peers.
    pub(super) fn kill_last_replica(&mut self) {
        self.check_recovery();
        let serving = (0..self.replicas.len()).rev().find(|number| self.replicas[*number].serves());
        if let Some(replica) = serving {
            self.reach("a death at the end");
            let slot = self.replicas[replica].slot;
            self.die(replica);
            self.queue.push(self.at + 200_000, Event::Start { slot });
        }
    }

    fn check_recovery(&mut self) {
        let steady = self.is_steady();
        let missing = self.is_any_replica_missing();
        if missing {
            self.reach("unconfirmed death");
        }

        if steady && !missing {
            self.reach("recovered");
            self.check_shares();
        }
    }

    /// Returns whether a dead replica has not been confirmed dead yet, or a listed address has no running replica.
    pub(super) fn is_any_replica_missing(&self) -> bool {
        let has_empty_slot =
            !self.plan.uses_headless_service() && (0..self.slots.len()).any(|slot| self.at_slot(slot).is_none());
        if has_empty_slot {
            return true;
        }

        let is_dead = |id: &ReplicaId| self.by_id.get(id).is_none_or(|number| !self.replicas[*number].is_alive());
        self.replicas.iter().filter_map(|replica| replica.process.as_ref()).any(|process| {
            process.limiter.with_ledger(|ledger, now| {
                ledger.status(now).peers.iter().any(|peer| peer.gone.is_none() && is_dead(&peer.id))
                    || ledger.unresolved().iter().any(|addr| !self.by_addr.contains_key(addr))
            })
        })
    }

    /// Returns whether a replica may refuse to take a share because its clock looks wrong: its offset from the fleet's
    /// median is near or above the tolerated skew of 2 s.
    pub(super) fn is_clock_off(&self, number: usize) -> bool {
        let alive = self.replicas.iter().filter(|replica| replica.is_alive());
        let mut clocks: Vec<u64> = alive.map(|replica| replica.local_ms(self.at, self.plan.phase)).collect();
        clocks.sort_unstable();
        let median = u64::midpoint(clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);

        let clock = self.replicas[number].local_ms(self.at, self.plan.phase);
        clocks.len() > 2 && clock.abs_diff(median) > MAX_CLOCK_OFFSET_MS
    }

    /// Checks that every serving replica has a share, and rejects at most 20% of its requests while the fleet has
    /// quota for them. Requires that all dead replicas are confirmed dead.
    fn check_shares(&mut self) {
        for number in 0..self.replicas.len() {
            let replica = &self.replicas[number];
            if !replica.serves() {
                continue;
            }
            let Some(process) = &replica.process else { continue };
            if self.is_clock_off(number) {
                continue; // A replica with a wrong clock takes no share, by design.
            }

            process.clock.set(replica.local_ms(self.at, self.plan.phase));
            let status = process.limiter.status();
            if self.plan.uses_headless_service() && status.joined > Some(process.clock.now()) {
                // Its first window with a share is still ahead, because its join waited for a dead process that DNS
                // still listed.
                self.reach("joined late");
                continue;
            }

            if status.joined.is_none() || !status.has_share {
                let blocked = status.blocked;
                let joined = status.joined;
                self.oracle.violated(self.at, "the fleet recovers", || {
                    format!(
                        "replica {number} has no share after the fault-free phase: joined {joined:?}, blocked \
                         {blocked:?}"
                    )
                });
                continue;
            }

            let offered = replica.calm_offered;
            let wrongful = replica.calm_wrongful;
            let is_ample = self.plan.wait.as_millis() >= 20 && self.has_ample_shares();
            if is_ample && offered >= 20 && wrongful * 5 > offered {
                self.oracle.violated(self.at, "no replica is starved", || {
                    format!(
                        "replica {number} rejected {wrongful} of {offered} requests although the fleet had \
                         enough quota"
                    )
                });
            }
        }
    }

    /// Returns whether it is fair to require few unnecessary rejections of a replica: each share covers several
    /// requests, and the clocks agree on the window.
    fn has_ample_shares(&self) -> bool {
        if self.plan.clock_range_ms > 20 || self.replicas.iter().any(|replica| replica.offset_ms.abs() > 20) {
            return false; // A peer whose clock is behind has no quota to transfer for a new window yet.
        }

        let (reserved, _) = self.plan.workload.costs.means();
        let alive = self.replicas.iter().filter(|replica| replica.is_alive()).count();
        let share = self.plan.quotas[0].amount() / alive.max(1) as u64;

        let holds_back = matches!(self.plan.mode, Mode::Sum { .. });
        let is_usual = !holds_back && self.plan.has_fixed_windows() && self.versions.len() == 1;
        is_usual && self.plan.workload.large == 0.0 && self.plan.quotas.len() == 1 && share as f64 >= 5.0 * reserved
    }

    /// Checks that all replicas report the same usage after a quiet period. It must equal the true usage, except for
    /// updates that a replica did not send before it died.
    fn check_convergence(&mut self) {
        // After a change of limits, a replica keeps the old ones for windows that it has already opened. Its counts for
        // those windows cannot be compared with its peers'.
        let longest = self.plan.quotas.iter().map(|quota| quota.window().ms().get() * 1_000).max().unwrap_or(0);
        let switching = self
            .last_reconfigured
            .is_some_and(|reconfigured_at| reconfigured_at + 2 * longest + MAX_OPEN_AHEAD > self.at);
        if self.last_change + QUIET_AFTER_CHANGE > self.at || switching || !self.plan.sets.is_empty() {
            return;
        }

        for index in 0..self.plan.quotas.len() {
            let quota = self.plan.quotas[index];
            if matches!(quota.kind(), WindowKind::Bucket { .. }) {
                continue; // The status shows the whole bucket's usage, but the simulator counts by time slice.
            }

            let reports = self.usage_reports(quota);
            let Some(&UsageReport { replica: first, window: number, used }) = reports.first() else { continue };
            // Skip the check if the replicas' clocks are in different windows, or the window has only just begun.
            if reports.iter().any(|report| report.window != number) || !self.has_settled_into(slice_ms(quota), number) {
                continue;
            }
            self.reached.insert("converged");

            let count = self.oracle.count(index, number);
            let truth = count.reserved + count.excess;
            // A dead replica's last charges and refunds may never have reached its peers.
            let dead = || self.replicas.iter().enumerate().filter(|(_, replica)| !replica.is_alive());
            let lost: i64 = dead().map(|(dead, _)| self.oracle.charged_by(dead, index, number).max(0)).sum();
            let unsent_refunds: i64 = dead().map(|(dead, _)| self.oracle.refunded_by(dead, index, number)).sum();

            let unit = quota.unit();
            if let Some(&UsageReport { replica: other, used: theirs, .. }) =
                reports.iter().find(|report| report.used != used)
            {
                self.oracle.violated(self.at, "replicas converge", || {
                    format!(
                        "replica {first} reports {used} {unit} used in window {number}, but replica {other} \
                         reports {theirs}"
                    )
                });
            } else if (used as i64) > truth + unsent_refunds || (used as i64) < truth - lost - unsent_refunds {
                self.oracle.violated(self.at, "replicas converge", || {
                    format!(
                        "all replicas report {used} {unit} used in window {number}, but the true usage is \
                         {truth} ({lost} by dead replicas)"
                    )
                });
            }
        }
    }

    /// Returns the usage of a quota that each serving replica reports for its current window.
    fn usage_reports(&self, quota: Quota) -> Vec<UsageReport> {
        let is_same_limit = |other: Quota| {
            other.unit() == quota.unit() && other.window() == quota.window() && other.kind() == quota.kind()
        };

        let mut reports = Vec::new();
        for (number, replica) in self.replicas.iter().enumerate() {
            // Skip leaving replicas, because peers stop sending them updates.
            if !replica.serves() {
                continue;
            }
            let Some(process) = &replica.process else { continue };

            let now = replica.local_ms(self.at, self.plan.phase).max(replica.latest_ms);
            process.clock.set(now);

            let standings = process.handle.standings();
            let Some(standing) = standings.iter().find(|standing| is_same_limit(standing.quota)) else { continue };
            let window = quota.grid().window_at(standing.window_start).number();
            reports.push(UsageReport { replica: number, window, used: standing.used });
        }
        reports
    }

    /// Returns whether every replica has been in this window long enough to have received its peers' usage.
    fn has_settled_into(&self, length: Micros, number: u64) -> bool {
        let start = number * length;
        self.replicas.iter().filter(|replica| replica.is_alive()).all(|replica| {
            let local = replica.local_ms(self.at, self.plan.phase) * 1_000;
            local >= start + QUIET_AFTER_CHANGE / 2
        })
    }
}

fn slice_ms(quota: Quota) -> Micros {
    match quota.grid() {
        Grid::Even(length) => length.ms().get() * 1_000,
        Grid::Days(_) => quota.window().ms().get() * 1_000,
    }
}

/// The fleet's usage in one window, according to one replica.
#[derive(Clone, Copy, Debug)]
struct UsageReport {
    replica: usize,
    window: u64,
    used: u64,
}

/// A replica's counters for one open window.
#[derive(Clone, Copy, Debug, Default)]
struct OpenWindow {
    /// An index into the plan's quotas.
    quota: usize,
    number: u64,
    reserved: u64,
    refunded: u64,
    rights: u64,
}

impl OpenWindow {
    const fn balance(&self) -> i64 {
        self.rights as i64 - self.reserved as i64 + self.refunded as i64
    }
}

/// How long the news of a replica's start or death may take to spread.
const QUIET_AFTER_CHANGE: Micros = 1_200_000;

/// How long before its start a replica may set up a window, including clock skew.
const MAX_OPEN_AHEAD: Micros = 6_000_000;

/// The largest clock offset at which a replica is sure to trust its clock and take a share: 90% of the tolerated skew
/// of 2 s, minus the measurement error.
const MAX_CLOCK_OFFSET_MS: u64 = 1_700;
