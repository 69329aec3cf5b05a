//! The usage that a takeover must leave out. It outlives pods in the history and in the state file
//! (docs/internals/takeover.md).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::membership::Fleet;
use crate::membership::roster::FirstWindow;
use crate::message::ReplicaId;
use crate::message::history::{RowKey, WindowKey};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::history::totals::Total;
use crate::protocols::deployments::history::{is_long, is_long_fixed};
use crate::protocols::deployments::limits::KeyState;
use crate::protocols::deployments::takeover::pods::CountedPods;
use crate::protocols::deployments::takeover::rule::KnownUsage;
use crate::quota::{EPSILON, KeyNo, LimitNo, Timestamp, Window};

/// A peer that sends frames in this many ticks, but no summary, is taken to send none. Summaries are repeated five times
/// in that time.
const SUMMARY_OVERDUE_TICKS: u64 = 100;

/// The same for a peer that has ended since. A pod sends its summary in the three ticks after it learns of a new one.
const SUMMARY_EXPECTED_TICKS: u64 = 4;

/// For how long after its start a process may still be loading its limits. LiteLLM reads its database every 30 s.
const LOADING_TIME: Duration = Duration::from_secs(60);

impl KeyState {
    /// Returns the running window, or a bucket's unexpired slices from the newest to the oldest.
    pub(super) fn unexpired_slices(&self, now: Timestamp) -> impl Iterator<Item = Window> + use<> {
        let slices = self.slices;
        let current = self.window_at(now);
        let oldest = (current.number() + 1).saturating_sub(slices.lifetime);
        (oldest..=current.number()).rev().map(move |number| slices.earlier(current, number))
    }
}

impl Deployments {
    /// Returns the usage of a window or slice by all replicas, including those of earlier fleets.
    pub(crate) fn known_usage(&self, fleet: &Fleet, key: KeyNo, window: Window) -> KnownUsage {
        let state = &self.limits.keys[key];
        let history = &self.history;
        let named = WindowKey::of(&state.key, window);
        let account = state.open.get(&window.number());
        let me = fleet.roster.me();

        // An open account has the latest usage of this replica, and the only rows of a short window.
        let used_by_newer = |newest: Timestamp| {
            let Some(account) = account else { return history.used_by(named, |id| id.started() > newest) };
            let own = if me.started() > newest { account.usage(&state.ring).used() } else { 0 };
            let in_history = history.used_by(named, |id| id != me && id.started() > newest);
            let rows = account.peers.values().filter(|row| self.actors.id_of(row.peer).started() > newest);
            let in_rows = rows.map(|row| row.reserved.saturating_sub(row.refunded)).sum();
            // The history and the rows describe the same usage, so they are not added up.
            own.saturating_add(in_history.max(in_rows))
        };

        let refunded_by_older = |newest: Timestamp| {
            let Some(account) = account else { return 0 };
            let own = if me.started() <= newest { account.usage(&state.ring).refunded } else { 0 };
            let rows = account.peers.values().filter(|row| self.actors.id_of(row.peer).started() <= newest);
            rows.map(|row| row.refunded).fold(own, u64::saturating_add)
        };

        let mut used = used_by_newer(Timestamp::ZERO);
        let mut least_used = used;
        // A total is the fleet's usage as stored in a state file, and covers the replicas that started up to `newest`.
        // Totals overlap each other, so take the largest. Only replicas that started after a total are added to it.
        for total in history.totals(named).filter(|total| *total != Total::UNRECORDED) {
            let with_newer = total.used.saturating_add(used_by_newer(total.newest));
            used = used.max(with_newer);
            least_used = least_used.max(with_newer.saturating_sub(refunded_by_older(total.newest)));
        }

        let is_incomplete = self.is_unrecorded(fleet, key, window) || self.is_usage_lost(key, window);
        KnownUsage { used, maybe_refunded: used - least_used, is_incomplete }
    }

    /// Returns whether some usage of a window or slice is in no record, and never will be.
    fn is_unrecorded(&self, fleet: &Fleet, key: KeyNo, window: Window) -> bool {
        let quota = &self.limits.keys[key].key;
        let is_marked = self.history.totals(WindowKey::of(quota, window)).any(|total| total == Total::UNRECORDED);
        // The history has all usage of the long fixed windows that it covers, even if some pods have not stored theirs.
        let is_covered = is_long_fixed(quota.quota) && window.start() >= self.history.coverage.since;
        (is_marked && !is_covered) || window.start() < self.earliest_usable_window(fleet)
    }

    /// Returns the start of the earliest window that this replica may take over, which is never without takeovers.
    pub(crate) fn takes_over_since(&self, fleet: &Fleet) -> Timestamp {
        if fleet.roster.allows_takeover() { self.earliest_usable_window(fleet) } else { Timestamp::NEVER }
    }

    /// With `first_window: wait`, a takeover leaves the windows closed that began before the fleet did.
    fn earliest_usable_window(&self, fleet: &Fleet) -> Timestamp {
        let waits = fleet.roster.allows_takeover() && fleet.roster.chosen_first_window() == FirstWindow::Wait;
        if waits { self.history.coverage.since } else { Timestamp::ZERO }
    }

    /// Returns the usage of the running window, or of a bucket's unexpired slices from the newest to the oldest.
    pub(super) fn usage_of_slices(&self, fleet: &Fleet, key: KeyNo, now: Timestamp) -> Vec<KnownUsage> {
        let state = &self.limits.keys[key];
        let mut usage = Vec::from_iter(state.unexpired_slices(now).map(|slice| self.known_usage(fleet, key, slice)));
        // The history has the usage of long quotas. With one round, every row is sent in every tick.
        if is_long(state.key.quota) || self.cursors.rounds <= 1 {
            return usage;
        }

        // If rows take turns, a new replica gets the rows of a short bucket's earlier slices late or never. So a slice
        // without any counts like the one after it.
        let rows = state.open.values().flat_map(|account| account.peers.values());
        let Some(oldest_user) = rows.map(|row| self.actors.id_of(row.peer).started()).min() else { return usage };
        // The slices in question ended after the oldest peer with a row had certainly started, and before this replica
        // did.
        let missed = oldest_user.plus(EPSILON * 2)..=fleet.roster.me().started();
        for (age, slice) in state.unexpired_slices(now).enumerate().skip(1) {
            if missed.contains(&slice.end()) && usage[age].used == 0 {
                usage[age].used = usage[age - 1].used.min(state.slices.amount);
            }
        }
        usage
    }

    /// Returns whether the history has a total of this window: its fleet-wide usage from a state file, or a mark that
    /// some usage is unrecorded.
    pub(super) fn has_total(&self, key: KeyNo, window: Window) -> bool {
        self.history.totals(WindowKey::of(&self.limits.keys[key].key, window)).next().is_some()
    }

    /// Returns the usage of the windows that a long quota has replaced, as when a restart changes its time zone. Much
    /// longer windows are left out, because most of their usage came before the running one.
    pub(super) fn usage_of_replaced_windows(&self, key: KeyNo, now: Timestamp) -> u64 {
        let state = &self.limits.keys[key];
        if !is_long(state.key.quota) {
            return 0;
        }

        let name_of = |state: &KeyState| WindowKey::of(&state.key, state.window_at(now));
        let in_force = self.limits.in_force(state.limit, now).map(|key| name_of(&self.limits.keys[key]).shape);
        let shapes: BTreeSet<u64> = in_force.chain([name_of(state).shape]).collect();
        // A window counts as much longer if it ends more than twice this quota's length from now.
        let latest_end = now.plus(state.slices.length() * 2 * state.slices.lifetime as u32);

        let windows = self.history.windows_of_unit(name_of(state)).into_iter();
        let replaced =
            windows.filter(|window| !shapes.contains(&window.shape) && now < window.end && window.end <= latest_end);
        replaced.map(|window| self.history.usage(window)).fold(0, u64::saturating_add)
    }

    /// Returns whether an older peer has yet to show if it keeps a record of this quota's usage.
    pub(super) fn awaits_summary(&self, fleet: &Fleet, pods: &CountedPods, key: KeyNo, now: Timestamp) -> bool {
        let reachable = pods.peers.iter().filter(|peer| peer.is_reachable).map(|peer| peer.id);
        let older = reachable.filter(|id| may_be_older(*id, fleet.roster.me()));
        // A peer that has just ended is awaited until the end of this tick, when its windows are marked.
        let mut awaited = older.chain(self.summaries.ticks_without_summary.keys().copied());
        let state = &self.limits.keys[key];
        // A peer's rows have all usage of the short windows that began after its start.
        let may_lack_usage =
            |peer: ReplicaId| is_long(state.key.quota) || state.slices.oldest_start(now) <= peer.started();
        awaited.any(|peer| may_lack_usage(peer) && self.takes_over(peer).is_none())
    }

    /// Returns whether a peer's settings allow takeovers, if that is known.
    fn takes_over(&self, peer: ReplicaId) -> Option<bool> {
        // Peers with `keep` never send a summary.
        let ticks = self.summaries.ticks_without_summary.get(&peer);
        let is_overdue = ticks.is_some_and(|ticks| *ticks > SUMMARY_OVERDUE_TICKS);
        let announced = self.summaries.peers.get(&peer).map(|summary| summary.takes_over);
        announced.or(is_overdue.then_some(false))
    }

    /// Marks the windows of whose usage an older peer may lack a record: the long ones that began before this replica
    /// started, and the short ones that began before the oldest peer did. Call it once in each tick.
    pub(super) fn watch_older_peers(&mut self, fleet: &Fleet, now: Timestamp) {
        if !fleet.roster.allows_takeover() {
            return;
        }

        let me = fleet.roster.me();
        let ids = fleet.roster.everybody().map(|(id, ..)| id);
        let older = BTreeSet::from_iter(ids.filter(|id| may_be_older(*id, me) && fleet.is_reachable(*id, now)));

        // A peer can end before its summary is overdue. It then counts as one that sends none.
        let summaries = &mut self.summaries;
        summaries.ticks_without_summary.retain(|id, _| !summaries.peers.contains_key(id));
        let oldest = older.iter().chain(summaries.ticks_without_summary.keys()).min().copied().unwrap_or(me);
        let mut ended = summaries.ticks_without_summary.iter().filter(|(id, _)| !older.contains(id));
        let has_ended_without_summary = ended.any(|(_, ticks)| *ticks >= SUMMARY_EXPECTED_TICKS);
        summaries.ticks_without_summary.retain(|id, _| older.contains(id));

        // A crashed peer stays reachable for some ticks, which must not count.
        for id in older.iter().filter(|id| !summaries.peers.contains_key(id)) {
            let has_sent = fleet.peers.get(*id).is_some_and(|peer| now.since(peer.last_seen) <= fleet.time.interval);
            *summaries.ticks_without_summary.entry(*id).or_default() += u64::from(has_sent);
        }

        let has_keeping_peer = older.iter().any(|id| self.takes_over(*id) == Some(false));
        if has_keeping_peer {
            self.mark_long_windows(me.started(), now);
        } else if has_ended_without_summary {
            // It may only have crashed before its summary arrived, so a peer that knows the usage can settle this mark.
            self.mark_lost_usage(fleet, now);
        }

        if has_keeping_peer || has_ended_without_summary {
            let is_marked = |key: &KeyNo| has_keeping_peer || !is_long(self.limits.keys[*key].key.quota);
            for key in Vec::from_iter(self.tracked_keys(now).into_iter().filter(is_marked)) {
                self.mark_unrecorded(key, oldest.started(), now);
            }
        }
    }

    /// Returns the quotas in force, and those that only peers have configured.
    fn tracked_keys(&self, now: Timestamp) -> BTreeSet<KeyNo> {
        let in_force = self.limits.numbers().flat_map(|limit| self.limits.in_force(limit, now));
        in_force.chain(self.limits.active.iter().copied()).collect()
    }

    /// Marks the usage of all long windows and slices that began at or before `until` as unrecorded.
    fn mark_long_windows(&mut self, until: Timestamp, now: Timestamp) {
        for key in self.tracked_keys(now) {
            if is_long(self.limits.keys[key].key.quota) {
                self.mark_unrecorded(key, until, now);
            }
        }
    }

    /// Marks the usage of a quota's windows or slices that began at or before `until` as unrecorded.
    fn mark_unrecorded(&mut self, key: KeyNo, until: Timestamp, now: Timestamp) {
        let state = &self.limits.keys[key];
        for slice in state.unexpired_slices(now).filter(|slice| slice.start() <= until) {
            self.history.record_total(WindowKey::of(&state.key, slice), Total::UNRECORDED, now);
        }
    }

    /// Marks a quota's usage as unrecorded if the previous process stored no usage, and may have spent a share of it.
    ///
    /// It matters for short windows, and for limits that a reload adds. `confirm_stored_usage` marks all others.
    pub(super) fn mark_predecessors_usage(&mut self, key: KeyNo, now: Timestamp) {
        let Some(checkpoint) = &self.checkpoint else { return };
        let Some(until) = checkpoint.unrecorded_until() else { return };
        let state = &self.limits.keys[key];

        // A process that has emptied a bucket leaves no record of it.
        if state.slices.lifetime > 1 || checkpoint.has_record(&state.key, state.window_at(now)) {
            self.mark_unrecorded(key, until, now);
        }
    }

    /// Stores the known usage of a quota, so that a restart of all pods does not make it look unused.
    pub(crate) fn store_usage(&mut self, fleet: &mut Fleet, key: KeyNo, now: Timestamp) {
        if self.checkpoint.is_none() || !fleet.roster.stores_usage() {
            return;
        }
        self.mark_predecessors_usage(key, now);

        // The total includes no replica that started after this time, so their usage can be added to it later.
        let newest = fleet.roster.newest_start();
        let quota = self.limits.keys[key].key;
        for slice in self.limits.keys[key].unexpired_slices(now) {
            // The mark for lost usage is stored by itself, so that it can be settled.
            let known = self.known_usage(fleet, key, slice);
            let is_unrecorded = self.is_unrecorded(fleet, key, slice);
            let total = if is_unrecorded { Total::UNRECORDED } else { Total::new(known.used, newest) };
            if let Some(checkpoint) = &mut self.checkpoint {
                checkpoint.store_usage(WindowKey::of(&quota, slice), total, now);
            }
        }
    }

    /// Handles a new configuration in a process whose predecessor may have stored no usage.
    pub(crate) fn confirm_usage_after_reload(&mut self, fleet: &mut Fleet, now: Timestamp) {
        // Without any limit, the configuration is probably still to come.
        if !fleet.roster.stores_usage() || self.limits.numbers().next().is_none() {
            return;
        }

        let is_loading = self.takeovers.expects_limits && now.since(fleet.roster.me().started()) < LOADING_TIME;
        if is_loading {
            self.store_unrecorded_usage(fleet, now);
        }
        self.confirm_stored_usage(fleet);
    }

    /// Notes in the state file that it has all usage, once the long windows of a previous process that stored none
    /// have been marked in it.
    pub(super) fn confirm_stored_usage(&mut self, fleet: &mut Fleet) {
        if self.checkpoint.as_ref().is_none_or(|checkpoint| checkpoint.has_all_usage()) {
            return;
        }

        self.store_unrecorded_usage(fleet, fleet.time.now);
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.set_has_all_usage();
        }
    }

    /// Marks the long windows in which the previous process ran without storing usage, and stores the marks.
    ///
    /// That includes windows of which it has no record, because a pod that joins a spent window gets no rights.
    fn store_unrecorded_usage(&mut self, fleet: &mut Fleet, now: Timestamp) {
        let Some(until) = self.checkpoint.as_ref().and_then(|checkpoint| checkpoint.unrecorded_until()) else { return };

        self.mark_long_windows(until, now);
        for key in Vec::from_iter(self.limits.numbers().flat_map(|limit| self.limits.in_force(limit, now))) {
            self.store_usage(fleet, key, now);
        }
    }

    /// Stores a limit's usage after a request, if no peer would hear of it before a crash.
    pub(super) fn store_unshared_usage(&mut self, fleet: &mut Fleet, limit: LimitNo, now: Timestamp) {
        let Some(checkpoint) = &self.checkpoint else { return };
        if fleet.attached && !checkpoint.expects_sudden_exit {
            return;
        }

        for position in 0..self.limits[limit].keys.len() {
            self.store_usage(fleet, self.limits[limit].keys[position], now);
        }
        // A standalone limiter may get no ticks.
        self.retry_writes(fleet);
    }

    /// Returns whether each request must take the slow path, where its usage is stored. Otherwise a replica without peers
    /// would refill a long window with each crash.
    pub(super) fn stores_each_request(&self, fleet: &Fleet, key: KeyNo) -> bool {
        let stores_usage = self.checkpoint.is_some() && fleet.roster.stores_usage();
        stores_usage && !fleet.attached && is_long(self.limits.keys[key].key.quota)
    }

    /// Keeps this replica's usage of a long bucket's slice, whose account closes long before its refill expires.
    pub(super) fn record_closed_slice(&mut self, fleet: &Fleet, key: KeyNo, now: Timestamp) {
        let state = &self.limits.keys[key];
        let Some(account) = state.open.first() else { return };
        if fleet.roster.stores_usage() && is_long(account.key.quota) {
            self.history.forget_ended(now);
            let row = RowKey { window: WindowKey::of(&account.key, account.window), replica: fleet.roster.me().bits() };
            let usage = account.usage(&state.ring);
            self.history.record(row, [usage.reserved, usage.refunded], now);
        }
    }
}

/// Returns whether a peer may have started before this replica. Each start time is by the replica's own clock.
fn may_be_older(peer: ReplicaId, me: ReplicaId) -> bool {
    peer != me && peer.started() <= me.started().plus(EPSILON * 2)
}
