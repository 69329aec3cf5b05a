//! The `sum` mode, in which the limit is not split. Each replica admits against the sum of all reported usage, and
//! holds back a margin for usage that peers have not reported yet.
//!
//! Invariant: at every admission, a replica's net usage is at most the limit minus the margin minus its peers' known
//! usage (docs/internals/algorithm.md section 11). As in every mode, the wallet enforces this.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::membership::Fleet;
use crate::message::ReplicaId;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::windows::account::Account;
use crate::quota::{KeyNo, Margin, Mode, Timestamp, Window};

/// Safety factor on the estimate of unreported usage, because the last second's rate does not predict bursts. The value
/// comes from simulations and is not a guarantee.
const SAFETY_FACTOR: u64 = 2;

impl Deployments {
    /// In `sum` mode, recomputes the safety margin in each of a quota's windows: the amount held back for usage that
    /// peers have not reported yet. It depends on how recently each peer has reported.
    pub(crate) fn update_margins(&mut self, fleet: &Fleet, key: KeyNo, now: Timestamp) {
        let accounts = self.limits.keys[key].open.values().filter(|account| !account.mode.has_rights());
        let windows: Vec<Window> = accounts.map(|account| account.window).collect();
        for window in windows.into_iter().filter(|window| window.end() > now) {
            self.update_margin(fleet, key, window, now);
        }
    }

    /// Adjusts a window's spendable balance to the margin currently held back for peers' unreported usage. Does nothing
    /// outside `sum` mode.
    pub(crate) fn update_margin(&mut self, fleet: &Fleet, key: KeyNo, window: Window, now: Timestamp) {
        let Some(ceiling) = self.ceiling(fleet, key, window, now) else { return };
        self.limits.keys[key].set_ceiling(window.number(), ceiling);
    }

    /// Returns how much of a window the whole fleet may use in `sum` mode: the limit, minus a safety margin for usage
    /// that peers have not reported yet. `None` in other modes.
    pub(crate) fn ceiling(&self, fleet: &Fleet, key: KeyNo, window: Window, now: Timestamp) -> Option<u64> {
        let quota = self.limits.keys[key].version_at(window.start()).quota;
        let limit = quota.largest_claim();
        let left = self.scale_to_provider(key, quota, limit, window.start(), now);
        self.margin(fleet, key, window, now).map(|margin| left.saturating_sub(margin))
    }

    /// Returns how far the fleet is expected to exceed the limit in a window in `sum` mode: peers' estimated unreported
    /// usage, minus the margin held back for it.
    pub(crate) fn expected_sum_overshoot(&self, fleet: &Fleet, key: KeyNo, window: Window, now: Timestamp) -> u64 {
        let unreported = self.unreported(fleet, key, window, now).fold(0, u64::saturating_add);
        unreported.saturating_sub(self.margin(fleet, key, window, now).unwrap_or(0))
    }

    /// Returns this replica's part of the unused quota that `margin: auto` holds back, and releases when peers' demand
    /// falls. All replicas see it fall at once, so each may queue requests only for its own part.
    pub(crate) fn expected_from_margin(&self, fleet: &Fleet, key: KeyNo, now: Timestamp) -> u64 {
        let state = &self.limits.keys[key];
        let window = state.window_at(now);
        // The margin for an unreachable peer only grows.
        if state.mode_in(window) != (Mode::Sum { margin: Margin::Auto })
            || fleet.roster.peers().any(|(id, _)| !fleet.is_reachable(id, now))
        {
            return 0;
        }

        // In `sum` mode, `margin_unreachable` is the unused quota that this replica cannot spend.
        let unused = self.quota_status(fleet, key, now).margin_unreachable;
        unused.min(self.margin(fleet, key, window, now).unwrap_or(0)) / (fleet.roster.peers().count() as u64 + 1)
    }

    /// Returns how many replicas may have admitted requests in a window. It counts those not known to have ended before
    /// the window, those known to have used it, and one for each discovered address that has not replied.
    pub(crate) fn replicas_in(&self, fleet: &Fleet, account: Option<&Account>, window: Window) -> u64 {
        let alive = fleet.roster.everybody().filter(|(.., gone)| gone.is_none_or(|gone| gone > window.start()));
        let mut replicas: BTreeSet<ReplicaId> = alive.map(|(id, ..)| id).chain([fleet.roster.me()]).collect();
        if let Some(account) = account {
            let users = account.peers.values().filter(|row| row.reserved > 0);
            replicas.extend(users.map(|row| self.actors.id_of(row.peer)));
        }

        replicas.len() as u64 + fleet.roster.unanswered_in(window.start())
    }

    /// Returns the limit of a window that is closing, and the most by which `sum` mode lets the fleet exceed it. `None`
    /// in other modes.
    pub(crate) fn sum_bound(&self, fleet: &Fleet, account: &Account) -> Option<(u64, u64)> {
        if account.mode.has_rights() {
            return None;
        }

        let limit = account.key.quota.largest_claim();
        let replicas = self.replicas_in(fleet, Some(account), account.window);
        // At worst, no replica learns of the others' usage, and each admits as much as the mode lets one replica.
        Some((limit, replicas.saturating_mul(account.mode.largest(limit)).saturating_sub(limit)))
    }

    /// Returns how much of a window's quota is kept unspent in `sum` mode, to cover usage that peers have not reported
    /// yet. `None` in other modes.
    fn margin(&self, fleet: &Fleet, key: KeyNo, window: Window, now: Timestamp) -> Option<u64> {
        let limit = self.limits.keys[key].version_at(window.start()).quota.largest_claim();
        match self.limits.keys[key].mode_in(window) {
            Mode::Sum { margin: margin @ Margin::Fixed(_) } => Some(margin.fixed(limit)),
            Mode::Sum { margin: Margin::Auto } => {
                // The margin for each peer's unreported usage is capped at `limit / replicas`, the share it would have
                // in `strict` mode, even if the peer is unreachable. So one crashed peer does not block the fleet, and
                // what the two sides of a partition may spend adds up to the limit.
                let replicas = fleet.roster.peers().count() as u64 + 1;
                let parts =
                    self.unreported(fleet, key, window, now).map(|unreported| unreported.saturating_mul(SAFETY_FACTOR));
                Some(parts.map(|part| part.min(limit / replicas)).sum::<u64>().min(limit))
            }
            _ => None,
        }
    }

    /// Estimates each peer's unreported usage as its request rate times the age of its last report. The age includes
    /// half a round trip and the time that a report waits to be sent. A peer that has not reported on any open window
    /// is assumed to be as busy as this replica.
    fn unreported(&self, fleet: &Fleet, key: KeyNo, window: Window, now: Timestamp) -> impl Iterator<Item = u64> {
        let state = &self.limits.keys[key];
        // Usage cannot predate the window, so cap the age of a report at the window's age.
        let age = now.since(window.start());
        fleet.roster.peers().map(move |(id, _)| {
            let actor = self.actors.known(id);
            let rows = state.open.values().rev().filter_map(|account| account.peers.get(&actor?));
            let rate = rows.map(|row| u64::from(row.demand)).next().unwrap_or(state.demand);

            // If the send budget makes quotas take turns, a report waits for up to `rounds` ticks.
            let silence = fleet.peers.get(id).map_or(age, |peer| {
                now.since(peer.last_seen)
                    + fleet.time.interval * self.cursors.rounds
                    + Duration::from_millis(peer.rtt_ms / 2)
            });

            let unreported = u128::from(rate) * silence.min(age).as_millis() / 1_000;
            unreported.min(u128::from(state.key.quota.amount())) as u64
        })
    }
}
