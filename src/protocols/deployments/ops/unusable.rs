//! Detection of the parts of long windows that no reachable replica holds, and of changed amounts that have to wait.
//!
//! The result is advice for operators. No admission decision depends on it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::membership::Fleet;
use crate::membership::unusable::{Kind, Reason, Unusable};
use crate::message::ReplicaId;
use crate::message::history::WindowKey;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::history::{is_long, is_long_fixed};
use crate::quota::{KeyNo, Mode, Quota, Timestamp};

/// With a majority, a silent pod is skipped within this time, unless the gossip interval is over a second.
const SKIPPED_WITHIN: Duration = Duration::from_secs(15);

/// For windows of one layout and for some replicas, the fraction of each release step that those can still take.
type Fractions = BTreeMap<(Quota, Vec<ReplicaId>), Vec<f64>>;

impl Deployments {
    /// Returns what is unusable at this moment, which includes any transfer that is in transit.
    pub(crate) fn unusable(&self, fleet: &Fleet, now: Timestamp) -> Vec<Unusable> {
        let mut found = Vec::new();
        let mut fractions = Fractions::new();
        let limits = self.limits.iter().filter(|(_, limit)| limit.configured && limit.mode != Mode::Observe);
        for key in limits.flat_map(|(number, _)| self.limits.in_force(number, now)) {
            let state = &self.limits.keys[key];
            if !is_long_fixed(state.key.quota) {
                found.extend(self.withheld_from_takeover(fleet, key, now));
                continue;
            }

            let window = state.window_at(now);
            let quota = state.version_at(now).quota;
            let has_rights = state.mode_in(window).has_rights();
            let is_resumed =
                self.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.has_record(&state.key, window));
            // Rights can be missing only after a restart or a change in the fleet during this window.
            let has_changed = is_resumed || self.is_usage_lost(key, window) || fleet.has_changed_in(window, now);
            let is_unrecorded = fleet.roster.allows_takeover() && !self.can_take_over(fleet, key, now);
            // A takeover finds all missing rights, except those of a pod that is silent and still counts.
            let is_taken_over = self.can_take_over(fleet, key, now) && !fleet.has_silent_holder(SKIPPED_WITHIN, now);
            // `MAX_AMOUNT` is the placeholder quota of an unlimited deployment.
            let may_miss = has_rights && quota.amount() < Quota::MAX_AMOUNT && has_changed && !is_taken_over;
            let missing = if may_miss { self.missing(fleet, key, &mut fractions, now) } else { 0 };
            // `pending` is a configured amount that is not in force in this window yet.
            let pending = if quota == state.key.quota { 0 } else { state.key.quota.amount() };

            for (kind, amount) in [(Kind::Missing, missing), (Kind::Pending, pending)] {
                if amount == 0 {
                    continue;
                }
                let cause = if !has_rights {
                    Some(Reason::SumMode)
                } else if is_unrecorded && self.is_usage_lost(key, window) {
                    Some(Reason::UsageLost)
                } else if is_unrecorded && window.start() >= self.takes_over_since(fleet) {
                    Some(Reason::Unrecorded)
                } else if is_unrecorded {
                    Some(Reason::UnknownUsage)
                } else {
                    why_not_taken_over(fleet, kind, now)
                };
                let Some(cause) = cause else { continue };

                let limit = self.limits[state.limit].name.clone();
                found.push(Unusable { limit, quota, kind, amount, until: window.end(), cause });
            }
        }

        found
    }

    /// Returns the part of a long bucket or sliding window that is not taken over, because it may have been used.
    fn withheld_from_takeover(&self, fleet: &Fleet, key: KeyNo, now: Timestamp) -> Option<Unusable> {
        let state = &self.limits.keys[key];
        if !is_long(state.key.quota) || !fleet.roster.takes_over(now) {
            return None;
        }
        let unrecorded =
            state.unexpired_slices(now).find(|slice| self.known_usage(fleet, key, *slice).is_incomplete)?;

        let pods = self.pods_for_takeover(fleet, now)?;
        let mut window = self.running_window(fleet, &pods, key, now)?;
        for usage in &mut window.usage {
            usage.is_incomplete = false;
        }
        let amount = Some(window.untaken()).filter(|amount| *amount > 0)?;

        Some(Unusable {
            limit: self.limits[state.limit].name.clone(),
            quota: state.version_at(now).quota,
            kind: Kind::Missing,
            amount,
            until: WindowKey::of(&state.key, unrecorded).end,
            cause: if self.is_usage_lost(key, unrecorded) { Reason::UsageLost } else { Reason::Unrecorded },
        })
    }

    /// Returns how much of the running window's released quota is not used, not held by a reachable replica, and not a
    /// share that an idle one can still take. `fractions` is a cache across quotas.
    fn missing(&self, fleet: &Fleet, key: KeyNo, fractions: &mut Fractions, now: Timestamp) -> u64 {
        let state = &self.limits.keys[key];
        let window = state.window_at(now);
        let quota = state.version_at(now).quota;
        let slices = quota.slices();
        let account = state.open.get(&window.number());

        let in_rows = account.map_or(0, |account| account.used(&state.ring));
        let owned = account.map_or(0, |account| account.owned(&state.ring));
        // `known` sums what is accounted for: the fleet's usage, and the balances here and at reachable peers.
        let mut known = i128::from(in_rows) + i128::from(owned);
        // A state file can have usage of an earlier fleet, which is in no row.
        if self.has_total(key, window) {
            known += i128::from(self.known_usage(fleet, key, window).used.saturating_sub(in_rows));
        }

        // A replica takes its shares only when it first uses a window.
        let mut idle = Vec::from_iter(account.is_none().then(|| fleet.roster.me()));
        for (actor, id) in self.reachable(fleet, now) {
            match account.and_then(|account| account.peers.get(&actor)) {
                Some(row) => known += i128::from(row.spendable),
                None => idle.push(id),
            }
        }

        let has_state = self.checkpoint.is_some();
        // The fractions do not depend on the amount, so quotas that differ only in that share a cache entry.
        let steps = fractions.entry((quota.with_amount(1), idle)).or_insert_with_key(|(_, idle)| {
            let starts = (0..slices.release_steps).map(|step| slices.step_period(window, step).start());
            let started = starts.take_while(|start| *start <= now);
            started.map(|start| fleet.roster.fraction_of(idle, start, has_state)).collect()
        });

        // Without ticks, a standalone replica takes later steps only when it needs them.
        let counted = match account {
            Some(account) if !fleet.attached => account.released_steps(),
            _ => steps.len() as u32,
        };
        let untaken: f64 = steps.iter().zip(0..).map(|(part, step)| part * slices.step_amount(step) as f64).sum();
        let released = slices.released(counted);
        (i128::from(released) - known - untaken.ceil() as i128).clamp(0, released.into()) as u64
    }
}

/// Returns what keeps the pods from correcting a window whose usage they know, or `None` if they are about to.
fn why_not_taken_over(fleet: &Fleet, kind: Kind, now: Timestamp) -> Option<Reason> {
    let roster = &fleet.roster;
    let takes_over = roster.allows_takeover();
    let unreachable = roster.peers().find(|(id, _)| !fleet.is_reachable(*id, now));
    let unreachable = unreachable.map(|(_, endpoint)| endpoint.node.to_string());
    let silent = unreachable.or_else(|| Some(roster.unresolved().next()?.to_string()));

    match (kind, silent) {
        (Kind::Missing, Some(pod)) => Some(Reason::Unreachable { pod, takes_over }),
        _ if takes_over => None,
        (Kind::Missing, None) if !fleet.attached => Some(Reason::UnknownUsage),
        _ => Some(Reason::Keep),
    }
}
