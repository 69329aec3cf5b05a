//! The usage that a takeover must not issue again. It outlives pods in the history and in the state file
//! (docs/internals/takeover.md).

use std::collections::BTreeSet;

use crate::membership::Fleet;
use crate::message::recount::{RowKey, WindowKey};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::limits::KeyState;
use crate::protocols::deployments::recount::totals::Total;
use crate::protocols::deployments::recount::{is_long, is_recounted};
use crate::protocols::deployments::takeover::pods::{CountedPeer, CountedPods};
use crate::protocols::deployments::takeover::rule::KnownUsage;
use crate::quota::{EPSILON, KeyNo, LimitNo, Timestamp, Window};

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
        let history = &self.recount.history;
        let named = WindowKey::of(&state.key, window);
        let account = state.open.get(&window.number());
        let me = fleet.roster.me();

        // An open account has the latest usage of this replica, and the only rows of a short window.
        let used_by_newer = |newest: Timestamp| {
            let Some(account) = account else { return history.used_by(named, |id| id.started() > newest) };
            let own = if me.started() > newest { account.usage(&state.ring).used() } else { 0 };
            let in_history = history.used_by(named, |id| id != me && id.started() > newest);
            let rows = account.peers.values().filter(|row| self.actors.id_of(row.peer).started() > newest);
            let in_rows = rows.map(|row| row.reserved.saturating_sub(row.refunded)).fold(0, u64::saturating_add);
            // The history and the rows describe the same usage, so they are not added up.
            own.saturating_add(in_history.max(in_rows))
        };

        let mut known = KnownUsage { used: used_by_newer(Timestamp::ZERO), is_incomplete: false };
        // A total is the fleet's usage as stored in a state file, and covers the replicas that started up to `newest`.
        // Totals overlap each other, so take the largest. Only replicas that started after a total are added to it.
        for total in history.totals(named) {
            if total == Total::UNRECORDED {
                known.is_incomplete = true;
            } else {
                known.used = known.used.max(total.used.saturating_add(used_by_newer(total.newest)));
            }
        }

        // Releases without takeovers do record the usage of the windows that they recount.
        let is_covered = is_recounted(state.key.quota) && window.start() >= history.coverage.since;
        known.is_incomplete &= !is_covered;
        known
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
        self.recount.history.totals(WindowKey::of(&self.limits.keys[key].key, window)).next().is_some()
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

        let windows = self.recount.history.windows_of_unit(name_of(state)).into_iter();
        let replaced =
            windows.filter(|window| !shapes.contains(&window.shape) && now < window.end && window.end <= latest_end);
        replaced.map(|window| self.recount.history.usage(window)).fold(0, u64::saturating_add)
    }

    /// Returns whether an older peer has yet to say if it keeps a record of this quota's usage.
    pub(super) fn awaits_summary(&self, pods: &CountedPods, key: KeyNo) -> bool {
        let quota = self.limits.keys[key].key.quota;
        let mut older = pods.peers.iter().filter(|peer| peer.is_older && peer.is_reachable);
        is_long(quota) && !is_recounted(quota) && older.any(|peer| !self.recount.peers.contains_key(&peer.id))
    }

    /// Marks the slices of a long bucket that began before this replica started, if an older peer keeps no record of them.
    pub(super) fn mark_unrecorded_usage(&mut self, fleet: &Fleet, pods: &CountedPods, key: KeyNo, now: Timestamp) {
        self.mark_predecessors_usage(key, now);

        let state = &self.limits.keys[key];
        // Only long buckets and sliding windows can lack a record. Peers without takeovers still record recounted
        // windows.
        if !is_long(state.key.quota) || is_recounted(state.key.quota) {
            return;
        }

        let has_row = |peer: &CountedPeer| {
            state.open.values().any(|account| peer.index.is_some_and(|index| account.peers.contains_key(&index)))
        };
        let mut older = pods.peers.iter().filter(|peer| peer.is_older && peer.is_reachable);
        if older.any(|peer| self.lacks_takeover(peer) && has_row(peer)) {
            for slice in state.unexpired_slices(now).filter(|slice| slice.start() < fleet.roster.me().started()) {
                self.recount.history.record_total(WindowKey::of(&state.key, slice), Total::UNRECORDED, now);
            }
        }
    }

    /// Marks the windows that the previous process may have used, if it did not store their usage.
    fn mark_predecessors_usage(&mut self, key: KeyNo, now: Timestamp) {
        let Some(checkpoint) = &self.checkpoint else { return };
        let state = &self.limits.keys[key];
        for slice in state.unexpired_slices(now).filter(|slice| checkpoint.lacks_usage_of(&state.key, *slice)) {
            self.recount.history.record_total(WindowKey::of(&state.key, slice), Total::UNRECORDED, now);
        }
    }

    /// Stores the known usage of a quota, so that a restart of all pods does not make it look unused.
    pub(crate) fn store_usage(&mut self, fleet: &mut Fleet, key: KeyNo, now: Timestamp) {
        if self.checkpoint.is_none() || !fleet.roster.is_whole_limit() {
            return;
        }
        self.mark_predecessors_usage(key, now);

        // The total includes no replica that started after this time, so their usage can be added to it later.
        let newest = fleet.roster.newest_start();
        let quota = self.limits.keys[key].key;
        for slice in self.limits.keys[key].unexpired_slices(now) {
            let known = self.known_usage(fleet, key, slice);
            let total = if known.is_incomplete { Total::UNRECORDED } else { Total::new(known.used, newest) };
            if let Some(checkpoint) = &mut self.checkpoint
                && !checkpoint.store_usage(&quota, slice, total, now)
            {
                return self.stop_persisting(fleet);
            }
        }
    }

    /// Notes in the state file that it has all usage, once the long windows of an earlier release have been marked in it.
    pub(super) fn confirm_stored_usage(&mut self, fleet: &mut Fleet) {
        if self.checkpoint.as_ref().is_none_or(|checkpoint| checkpoint.has_all_usage()) {
            return;
        }

        let now = fleet.time.now;
        for key in Vec::from_iter(self.limits.numbers().flat_map(|limit| self.limits.in_force(limit, now))) {
            self.store_usage(fleet, key, now);
        }
        if let Some(checkpoint) = &mut self.checkpoint
            && !checkpoint.set_has_all_usage()
        {
            self.stop_persisting(fleet);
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
    }

    /// Returns whether each request must take the slow path, where its usage is stored. Otherwise a replica without peers
    /// would refill a long window with each crash.
    pub(super) fn stores_each_request(&self, fleet: &Fleet, key: KeyNo) -> bool {
        let stores_usage = self.checkpoint.is_some() && fleet.roster.is_whole_limit();
        stores_usage && !fleet.attached && is_long(self.limits.keys[key].key.quota)
    }

    /// Keeps this replica's usage of a long bucket's slice, whose account closes long before its refill expires.
    pub(super) fn record_closed_slice(&mut self, fleet: &Fleet, key: KeyNo, now: Timestamp) {
        let state = &self.limits.keys[key];
        let Some(account) = state.open.first() else { return };
        if fleet.roster.is_whole_limit() && is_long(account.key.quota) {
            self.recount.history.forget_ended(now);
            let row = RowKey { window: WindowKey::of(&account.key, account.window), replica: fleet.roster.me().bits() };
            let usage = account.usage(&state.ring);
            self.recount.history.record(row, [usage.reserved, usage.refunded], now);
        }
    }
}
