//! Guaranteed class shares, and how they survive config reloads, restarts and a token bucket's refills
//! (docs/decisions/0060).
//!
//! A limit with a guarantee has no fast path. The ledger checks that every request leaves the other classes the unused
//! part of their guarantees (their *floors*), so it does not matter which class's wallet holds the quota.

use crate::membership::Fleet;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::limits::KeyState;
use crate::protocols::deployments::windows::class_shares::ClassShares;
use crate::quota::{Guarantee, KeyNo, LimitId, LimitNo, Timestamp, Window};

impl KeyState {
    /// Returns whether any class has a guaranteed share of window `number`.
    pub(crate) fn has_guarantees(&self, number: u64) -> bool {
        self.class_shares(number).is_some_and(ClassShares::has_guarantees)
    }

    /// Carries each class's unused guarantee forward to the `current` slice of a token bucket, which is accounted as a
    /// series of short windows (slices). A refund can still change any open slice, so all of them are recomputed.
    pub(crate) fn refill_floors(&mut self, current: u64) {
        if self.carry.is_none() || !self.has_guarantees(current) {
            return;
        }

        // The previous open slice's number, and the classes' floors in it.
        let mut earlier: Option<(u64, Vec<u64>)> = None;
        for number in self.open.keys().filter(|number| *number <= current).collect::<Vec<_>>() {
            let shares = |from: u64| self.carry.as_ref().map_or(0, |carry| carry.shares_alive(from, number));
            // `alive` is this replica's unexpired shares of all earlier slices. `between` is those after the previous
            // open slice, which its floors do not include.
            let alive = shares(0);
            let between = shares(earlier.as_ref().map_or(0, |(number, _)| number + 1));

            let used = self.used_by_class(number);
            let Some(class_shares) = self.class_shares_mut(number) else { continue };
            match &earlier {
                Some((_, floors)) => class_shares.refill_floors(floors, between, alive),
                // The token bucket's previous refill interval has closed, and each class's unused guarantee was already
                // carried over from it, so there is nothing to update.
                None if class_shares.is_refilled() => {}
                None => class_shares.refill_floors(&[], between, alive),
            }
            earlier = Some((number, class_shares.floors(&used)));
        }
    }
}

impl Deployments {
    /// Sets the guaranteed shares of a limit's classes. They also apply to the remainder of the open windows.
    pub(crate) fn configure_guarantees(&mut self, fleet: &Fleet, limit: LimitNo, guarantees: &[Guarantee]) {
        if guarantees.is_empty() && !self.limits[limit].classes.has_guarantees() {
            return;
        }

        self.limits[limit].classes.guarantee(guarantees);
        let guarantees = self.limits[limit].classes.guarantees();
        for key in self.limits[limit].tracked.clone() {
            self.limits.keys[key].set_guarantees(&guarantees);
        }

        // Guarantees close the fast path, and removing the last one opens it again.
        self.update_queued_bits(fleet, limit);
    }

    /// Returns the amount of each active quota that is guaranteed to a class, in key order.
    pub(crate) fn guaranteed(&self, fleet: &Fleet, limit: &str, class: &str, now: Timestamp) -> Vec<u64> {
        let now = fleet.time.now.max(now);
        let Some(limit) = self.limits.number_of(LimitId::of(limit)) else { return Vec::new() };

        let millionths = u128::from(self.limits[limit].classes.guarantee_of(class));
        let amounts = self.limits.in_force(limit, now).map(|key| {
            let state = &self.limits.keys[key];
            state.version_at(state.window_at(now).start()).quota.slices().max_spendable()
        });
        amounts.map(|amount| (u128::from(amount) * millionths / u128::from(Guarantee::WHOLE)) as u64).collect()
    }

    /// Initializes the classes' guaranteed shares of a window that is resumed after a restart. Per-class usage is not
    /// persisted, so the guarantees count as unused, as far as the remaining quota covers them.
    pub(crate) fn restore_floors(&mut self, key: KeyNo, number: u64) {
        // Each class's guarantee is listed twice, the second time for its heavy hitters.
        let total: u64 = self.limits[self.limits.keys[key].limit].classes.guarantees().iter().step_by(2).sum();
        let KeyState { open, class_windows: shared, .. } = &mut self.limits.keys[key];
        let Some(account) = open.get(&number) else { return };
        let Some(shared) = shared else { return };
        if total == 0 {
            return;
        }

        // The original share is not stored, so it is estimated as an even part of what has been released.
        let replicas =
            self.checkpoint.as_ref().and_then(|checkpoint| checkpoint.replicas_at(account.window.start())).unwrap_or(1);
        let share = account.key.quota.slices().released(account.released_steps()).div_ceil(replicas.max(1));
        let left = account.rights().max(0) as u64;
        // `covered` is the largest share whose guarantees all fit into what is left.
        let covered = u128::from(left) * u128::from(Guarantee::WHOLE) / u128::from(total);
        shared.restore(number, u128::from(share.max(left)).min(covered) as u64);
    }

    /// Resends the per-class usage report to peers that recently received a transfer, in case it was lost. Without it,
    /// a peer would let any class spend quota that is guaranteed to one.
    pub(crate) fn repeat_transfers(&mut self, fleet: &mut Fleet, key: KeyNo, window: Window) {
        let peers = self.limits.keys[key].class_shares_mut(window.number()).map(ClassShares::take_repeats);
        for peer in peers.unwrap_or_default() {
            self.send_class_report(fleet, key, window, Some((peer, self.actors.id_of(peer))));
        }
    }
}
