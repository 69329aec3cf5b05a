//! Both halves of the promise of `whole_limit`: no event closes a limit for long, and only usage that the pods could
//! not hear of is spent again.

use std::collections::BTreeMap;

use super::outages::LARGE_REQUESTS;
use super::{Admission, Call, Isolation, Limit};
use crate::Micros;
use crate::fleet::world::World;
use crate::life::{EditKind, outage_time};
use crate::provider_bucket::Bucket;

const SECOND: Micros = 1_000_000;
const DAY: Micros = 86_400 * SECOND;

impl World {
    /// Returns the largest difference between two clocks.
    fn clock_skew(&self) -> Micros {
        2_000 * self.plan.clock_range_ms
    }

    /// Returns how long a pod's usage takes to reach a peer and that peer's state file.
    fn report_time(&self) -> Micros {
        self.gossip_interval() * if self.plan.network.loss > 0.0 { 10 } else { 3 }
    }

    /// Returns the time from which no event explains a rejection.
    pub(super) fn calm_from(&self) -> Micros {
        let starts_and_ends = self.replicas.iter().map(|replica| replica.died.unwrap_or(replica.born));
        let end_of_stall = self.life.sick.map(|sick| sick.until).filter(|until| *until <= self.at);
        let last_event = starts_and_ends.chain(end_of_stall).fold(self.life.record.last_event, Micros::max);
        last_event + outage_time(self.gossip_interval()) + self.clock_skew()
    }

    pub(super) fn begin_isolation(&mut self, replica: usize, until: Micros) {
        self.life.record.isolations.push(Isolation { replica, from: self.at, until });
        self.life.record.last_event = self.at;
        self.excuse_callers_usage_at_ended_pods();
    }

    pub(super) fn end_isolation(&mut self) {
        self.life.record.last_event = self.at;
        if let Some(isolation) = self.life.record.isolations.last_mut() {
            isolation.until = isolation.until.min(self.at);
        }
    }

    /// Excuses what a crashing pod has not reported yet. A pod without peers stores each request of a long window.
    pub(super) fn excuse_last_usage_of(&mut self, replica: usize) {
        let since = self.at.saturating_sub(self.report_time());
        let is_alone = self.plan.settings.directory == quotum::ledger::Directory::Alone;
        for admission in &mut self.life.record.admissions {
            let is_stored = is_alone && matches!(admission.call.limit, Limit::Day | Limit::DailyBucket);
            admission.is_excused |= admission.call.replica == replica && admission.at >= since && !is_stored;
        }
    }

    /// A caller's usage at a pod that has ended is known only to that pod's handoff target and to the caller's primary.
    /// Both can be the pod that has just crashed or been isolated.
    pub(super) fn excuse_callers_usage_at_ended_pods(&mut self) {
        for admission in
            self.life.record.admissions.iter_mut().filter(|admission| admission.call.limit == Limit::CallerRate)
        {
            admission.is_excused |= !self.replicas[admission.call.replica].is_alive();
        }
    }

    pub(super) fn excuse_usage_before_cold_start(&mut self) {
        self.excuse_callers_usage_at_ended_pods();
        if self.plan.persists_state {
            self.reach("all pods restarted with state");
        } else {
            for admission in &mut self.life.record.admissions {
                admission.is_excused = true;
            }
        }
    }

    /// Returns whether every running pod has the edited limits.
    fn is_edit_complete(&self) -> bool {
        self.by_addr.values().all(|replica| self.replicas[*replica].version > 0)
    }

    /// Returns whether a reload may still be replacing a limit's earlier windows.
    fn is_reload_pending(&self, limit: Limit) -> bool {
        self.life.record.reloaded.is_some_and(|at| self.at < at + 2 * limit.window(&self.plan) + 63 * SECOND)
    }

    /// Returns whether some pods lack a limit, or enforce other windows beside it. Only light traffic is sent then.
    pub(super) fn is_in_transition(&self, limit: Limit) -> bool {
        match limit.edit(&self.plan) {
            None | Some(EditKind::Raised) => false,
            Some(EditKind::NewDeployment) => !self.is_edit_complete(),
            Some(EditKind::Added | EditKind::Replaced) => !self.is_edit_complete() || self.is_reload_pending(limit),
        }
    }

    pub(super) fn record_admission(&mut self, call: Call) {
        self.oracle.figures.admitted += 1;

        let pod = &self.replicas[call.replica];
        let has_other_windows = matches!(call.limit.edit(&self.plan), Some(EditKind::Added | EditKind::Replaced))
            && call.limit != Limit::CallerRate
            && (pod.version == 0 || self.is_reload_pending(call.limit));
        let local_ms = pod.local_ms(self.at, self.plan.phase);

        // A caller's request that has waited across a boundary can have been charged to either window.
        let grid = call.limit.quota(&self.plan).grid();
        let window_at = |ms| grid.window_at(quotum::Timestamp::from_unix_ms(ms));
        let sent_ms = pod.local_ms(call.at, self.plan.phase);
        let spans_boundary = call.limit == Limit::CallerRate && window_at(sent_ms) != window_at(local_ms);

        let is_excused = has_other_windows || spans_boundary;
        self.life.record.admissions.push(Admission { call, at: self.at, local_ms, is_excused });

        let is_connected = self.life.record.isolations.iter().all(|isolation| isolation.until <= self.at);
        if call.limit.has_slots() && self.at >= self.calm_from() && is_connected {
            let running = self.running_beside(call);
            if running > call.limit.amount(&self.plan) {
                self.oracle.violated(self.at, "no limit has grown", || format!("{call:?}: {running} are running"));
            }
        }
    }

    fn running_beside(&self, call: Call) -> u64 {
        let loads = self.replicas.iter().filter_map(|replica| replica.process.as_ref()?.life_load.as_ref());
        let running = loads.flat_map(|load| load.running.values());
        running.filter(|(other, _)| other.limit == call.limit && other.caller == call.caller).count() as u64
    }

    /// Returns how much the fleet must be able to spend at once, if nothing has been used.
    fn capacity(&self, limit: Limit) -> u64 {
        let is_raise_pending = !self.is_edit_complete() || (!limit.is_long() && self.is_reload_pending(limit));
        let is_unraised = limit.edit(&self.plan) == Some(EditKind::Raised) && is_raise_pending;
        let is_learned = limit == Limit::Fixed && self.outages().has_learned_limit;
        let capacity = limit.quota(&self.plan).largest_claim();
        if is_unraised || is_learned { capacity / 2 } else { capacity }
    }

    /// Returns what has been used of the windows that can have been running when a request was sent or decided.
    fn used_before(&self, call: Call) -> u64 {
        let window = call.limit.window(&self.plan);
        let length = if call.limit == Limit::Sliding { window / 4 } else { window };
        let margin = self.clock_skew() + SECOND / 10;
        let sent = call.at.saturating_sub(margin);
        let passed = if call.limit.is_bucket() { length } else { self.since_epoch(sent) % length };
        let since = sent.saturating_sub(passed + margin);

        let recent = self.life.record.admissions.iter().rev().take_while(|admission| admission.at >= since);
        recent
            .filter(|admission| admission.call.limit == call.limit && admission.call.caller == call.caller)
            .map(|admission| admission.call.cost)
            .sum()
    }

    fn fits(&self, call: Call) -> bool {
        if call.limit.has_slots() {
            return call.beside < call.limit.amount(&self.plan);
        }

        // A takeover ignores 1% of a limit. Large requests can count only on the weighted part of their class.
        let capacity = self.capacity(call.limit);
        let is_shared = !self.plan.classes.is_empty() && call.limit != Limit::CallerRate;
        let waste = capacity / 50 + if is_shared { capacity / 4 } else { 0 };

        // A caller's request that is queued at another pod keeps what it has collected.
        let waste = if call.limit == Limit::CallerRate { capacity / LARGE_REQUESTS } else { waste };
        self.used_before(call) + call.cost + call.beside * call.limit.cost() + waste <= capacity
    }

    pub(super) fn judge_outage(&mut self, call: Call, why: &str) {
        self.oracle.figures.rejected += 1;
        if !self.fits(call) {
            return self.reach("a limit was used up");
        }
        self.oracle.figures.wrongful += 1;

        // Each of two pods is a survivor, but one of three that is cut off is a minority.
        let is_minority = |isolation: &Isolation| {
            isolation.replica == call.replica && call.at < isolation.until && self.by_addr.len() > 2
        };
        let is_stalled = self.life.sick.is_some_and(|sick| sick.replica == call.replica && call.at < sick.until);
        let last_taken = self.life.record.last_taken.get(&(call.limit, call.caller));
        let was_behind_large_request =
            call.taken.is_none() && (self.is_being_taken(call) || last_taken.is_some_and(|at| *at >= call.at));

        let is_excused = call.at < self.calm_from()
            || is_stalled
            || was_behind_large_request
            || self.follows_large_request_elsewhere(call)
            || self.life.record.isolations.iter().any(is_minority)
            || self.life.stopped.contains(&call.replica);

        if !is_excused && !self.has_missed_transfer(call) {
            let used = self.used_before(call);
            self.oracle.violated(self.at, "no event closes a limit", || format!("{call:?} after {used}: {why}"));
        }
    }

    /// Returns whether another pod has just borrowed for a large request. Until its next row, nobody knows what it has
    /// left, which is part of the waste of steady traffic.
    fn follows_large_request_elsewhere(&self, call: Call) -> bool {
        let since = call.at.saturating_sub(self.report_time());
        let mut recent = self.life.record.admissions.iter().rev().take_while(|admission| admission.at >= since);
        let is_large_elsewhere = |other: Call| other.taken.is_some() && other.replica != call.replica;
        call.limit != Limit::CallerRate
            && recent.any(|admission| admission.call.limit == call.limit && is_large_elsewhere(admission.call))
    }

    /// Returns whether a pod has just borrowed for large requests, while its peers passed the rest between them. It learns
    /// of the new holder only from the next row, which is also part of the waste of steady traffic.
    fn has_missed_transfer(&self, call: Call) -> bool {
        let since = call.at.saturating_sub(self.report_time());
        let mut recent = self.life.record.admissions.iter().rev().take_while(|admission| admission.at >= since);
        if !recent.any(|admission| admission.call.limit == call.limit && admission.call.taken.is_some()) {
            return false;
        }

        let peers = self.by_addr.values().filter(|peer| **peer != call.replica);
        let loads = peers.filter_map(|peer| self.replicas[*peer].process.as_ref()?.life_load.as_ref());
        let held: u64 = loads.map(|load| load.spendable(call.limit)).sum();
        let unused = self.capacity(call.limit).saturating_sub(self.used_before(call));
        held >= call.cost && held + call.cost + self.capacity(call.limit) / 50 >= unused
    }

    /// Returns whether an admission may have spent the quota of an isolated pod a second time.
    fn is_near_isolation(&self, admission: &Admission, isolation: &Isolation) -> bool {
        let taken_back = isolation.until + 30 * self.gossip_interval() + self.clock_skew();
        let window = admission.call.limit.window(&self.plan);

        // A caller's rights are never taken back, and neither are refills that both sides got.
        let stays = admission.call.limit == Limit::CallerRate || (admission.call.limit.is_bucket() && window < DAY);
        let until = if stays { taken_back + window } else { taken_back };
        if admission.call.replica != isolation.replica {
            return (isolation.until..until).contains(&admission.at);
        }

        let from = match admission.call.limit {
            Limit::CallerRate => isolation.from.saturating_sub(window),
            _ => isolation.from.saturating_sub(self.report_time()),
        };
        (from..until).contains(&admission.at)
    }

    /// Checks that the usage which the pods could hear of has stayed within every rate limit.
    pub(super) fn check_spent_again(&mut self) {
        let mut heard = Usage::default();
        let mut all = Usage::default();
        for admission in std::mem::take(&mut self.life.record.admissions) {
            let limit = admission.call.limit;
            if !limit.is_rate() && !limit.is_long() {
                continue;
            }
            if self.add_usage(&mut all, &admission).is_some() {
                self.reach("unheard usage was spent again");
            }

            let is_isolated =
                self.life.record.isolations.iter().any(|isolation| self.is_near_isolation(&admission, isolation));
            if !admission.is_excused
                && !is_isolated
                && let Some(used) = self.add_usage(&mut heard, &admission)
            {
                let text = || format!("{admission:?} brings it to {used}");
                self.oracle.violated(admission.at, "only unheard usage is spent again", text);
            }
        }
    }

    /// Adds an admission, and returns the usage of its window or bucket if that exceeds the limit.
    fn add_usage(&self, usage: &mut Usage, admission: &Admission) -> Option<u64> {
        let Call { limit, caller, cost, .. } = admission.call;
        let quota = limit.quota(&self.plan);
        if limit.is_bucket() {
            let window = limit.window(&self.plan);
            let full = Bucket::new(quota.amount(), window / 1_000);
            let lack = usage.buckets.entry(limit).or_insert(full).take(admission.at / 1_000, cost);
            return (lack > quota.amount() + quota.amount() * self.clock_skew() / window).then_some(lack);
        }

        let window = quota.grid().window_at(quotum::Timestamp::from_unix_ms(admission.local_ms));
        let used = usage.windows.entry((limit, caller, window.start().unix_ms())).or_default();
        *used += cost;

        // A learned limit fades a little between two reports.
        let is_learned = limit == Limit::Fixed && self.outages().has_learned_limit;
        let most = if is_learned { quota.amount() * 51 / 100 } else { quota.largest_claim() };
        (*used > most).then_some(*used)
    }
}

#[derive(Debug, Default)]
struct Usage {
    /// By limit, caller and the start of the window.
    windows: BTreeMap<(Limit, u8, u64), u64>,
    buckets: BTreeMap<Limit, Bucket>,
}
