//! Detection of long windows of which no replica has a share, because they began before the fleet did.
//!
//! The result is advice for operators. No admission decision depends on it.

use std::time::Duration;

use crate::membership::Fleet;
use crate::membership::closed::{Closed, longest_closure};
use crate::protocols::deployments::Deployments;
use crate::quota::{KeyNo, Timestamp};

impl Deployments {
    /// Returns the closed limits, each with the quota that opens last.
    pub(crate) fn closed(&self, fleet: &Fleet, now: Timestamp) -> Vec<Closed> {
        // A silent peer may have a share.
        let is_known = fleet.attached
            && !fleet.roster.is_leaving()
            && fleet.roster.unresolved().next().is_none()
            && fleet.roster.peers().all(|(id, _)| fleet.is_reachable(id, now));
        if !is_known {
            return Vec::new();
        }
        let Some(first) = fleet.roster.earliest_first() else { return Vec::new() };

        let of_limit = |limit| {
            let quotas = self.limits.in_force(limit, now).filter_map(|key| self.closed_quota(fleet, key, first, now));
            quotas.max_by_key(|closed| closed.until)
        };
        self.limits.numbers().filter(|limit| self.limits[*limit].configured).filter_map(of_limit).collect()
    }

    /// Returns a quota's closure, if its running window began before `first` and nothing else has supplied or will
    /// supply its rights. `first` is the earliest window start at which any replica can have a share.
    fn closed_quota(&self, fleet: &Fleet, key: KeyNo, first: Timestamp, now: Timestamp) -> Option<Closed> {
        let state = &self.limits.keys[key];
        let quota = state.key.quota;
        let window = state.window_at(now);
        // Skip the quotas that cannot be closed for over a minute.
        longest_closure(quota, state.mode_in(window))?;

        // The quota opens with the first window or release step that starts at or after `first`.
        let before = first.minus(Duration::from_millis(1));
        let until = state.slices.latest_step_period(state.window_at(before), before).end();
        if first <= window.start() || until <= now || self.can_take_over(fleet, key, now) {
            return None;
        }

        // Replicas also get quota from predecessors, through a handoff or the state file.
        let standing = self.quota_status(fleet, key, now);
        let account = state.open.get(&window.number());
        let is_held =
            account.is_some_and(|account| account.rights() > 0 || account.peers.values().any(|row| row.spendable > 0));

        (!is_held && standing.used == 0 && standing.spendable == 0).then(|| Closed {
            limit: self.limits[state.limit].name.clone(),
            quota,
            until,
            left: until.since(now),
            first_window: fleet.roster.first_window(),
        })
    }
}
