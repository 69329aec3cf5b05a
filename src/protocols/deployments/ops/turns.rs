//! Forecast of a request's turn in a queue that takes several windows to serve (docs/decisions/0083).
//!
//! Over so long a time, the requests ahead settle. So their expected usage counts, rather than their reservations.

use std::time::Duration;

use crate::membership::Fleet;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::queue::AdmissionRequest;
use crate::protocols::deployments::tuning::{MAX_BURST_AGE, MAX_TRANSFER_WAIT};
use crate::quota::{Claim, ClassNo, KeyNo, LimitNo, Timestamp};

impl Deployments {
    /// Returns whether a request may wait for longer than a window or slice, or than responses usually take.
    pub(crate) fn waits_long(&self, limit: LimitNo, request: &AdmissionRequest, now: Timestamp) -> bool {
        let outlasts =
            |key| request.wait > self.limits.keys[key].slices.length().clamp(MAX_TRANSFER_WAIT, MAX_BURST_AGE);
        request.policy.is_last() && self.limits.in_force(limit, now).any(outlasts)
    }

    /// Returns whether a limit has a queue of such requests.
    pub(crate) fn has_long_queue(&self, limit: LimitNo, class: ClassNo, now: Timestamp) -> bool {
        self.queues.first_of(limit, class).is_some_and(|first| self.waits_long(limit, first, now))
    }

    /// Returns whether a request's turn comes within its wait. `ahead` is the expected usage of the requests before it
    /// in its class, and `rivals` that of the other classes' queues.
    pub(crate) fn turn_comes(
        &self,
        fleet: &Fleet,
        limit: LimitNo,
        request: &AdmissionRequest,
        (ahead, rivals): (Claim, Claim),
        now: Timestamp,
    ) -> bool {
        self.limits.in_force(limit, now).all(|key| {
            let state = &self.limits.keys[key];
            let (unit, window, slices) = (state.key.quota.unit(), state.window_at(now), state.slices);
            let (usage, part) = (request.expected_usage().amount(unit).max(1), self.own_part(fleet, key, now));
            // What remains of a window expires, unless it is a bucket's slice.
            let usable = |amount: u64| if slices.lifetime > 1 { amount } else { amount - amount % usage };
            let scaled = |amount| self.scale_to_provider(key, state.key.quota, amount, window.end(), now);
            let (of_current, later, of_last) =
                slices.released_between(now, now.plus(self.useful_wait(key, request, now)));
            let at_peers = self.reachable_rights(fleet, key, window, None, &self.reachable(fleet, now));
            let is_first = ahead.amount(unit) == 0;
            // Peers serve the fleet's oldest request first, so the head of a queue can count on their quota too.
            let own = |amount: u64| if is_first { amount } else { (amount as f64 * part).ceil() as u64 };
            let here = state.balance(window.number()).saturating_add_unsigned(self.burst_refunds(key, request, now));
            let new = usable(scaled(slices.amount)).saturating_mul(later).saturating_add(usable(scaled(of_last)));
            let supply = usable(own(at_peers + of_current).saturating_add_signed(here)).saturating_add(own(new));
            let supply = state.part_of_free(request.class, supply, now).max(supply.saturating_sub(rivals.amount(unit)));
            supply >= ahead.amount(unit).saturating_add(usage).max(request.claim.amount(unit))
        })
    }

    /// Returns the fraction of a quota's rate that this replica can count on: its own share, and what reachable peers
    /// have recently left of theirs.
    pub(crate) fn own_part(&self, fleet: &Fleet, key: KeyNo, now: Timestamp) -> f64 {
        let state = &self.limits.keys[key];
        let replicas = self.replicas_in(fleet, None, state.window_after(now)).max(1) as f64;
        let (current, slices) = (state.window_at(now), state.slices);
        let share = slices.released_at(current, now).max(1) as f64 / replicas;
        let recent = state.open.range(current.number().saturating_sub(slices.lifetime)..=current.number());
        let unused = self.reachable(fleet, now).into_iter().map(|(peer, _)| {
            let rows = recent.iter().filter_map(|account| account.peers.get(&peer));
            let used = rows.map(|row| row.reserved.saturating_sub(row.refunded) as f64);
            let used = if slices.lifetime > 1 { used.sum() } else { used.fold(0.0, f64::max) };
            (1.0 - used / share).max(0.0)
        });
        ((1.0 + unused.sum::<f64>()) / replicas).min(1.0)
    }

    /// Returns for how many whole slices a long queue keeps a quota busy.
    pub(crate) fn queue_time(&self, fleet: &Fleet, key: KeyNo, class: ClassNo, now: Timestamp) -> Duration {
        let state = &self.limits.keys[key];
        if !self.has_long_queue(state.limit, class, now) {
            return Duration::ZERO;
        }
        let queued = self.queues.expected_usage(state.limit, class).amount(state.key.quota.unit());
        let slices = queued as f64 / (state.slices.amount as f64 * self.own_part(fleet, key, now));
        state.slices.length().saturating_mul(slices as u32)
    }
}
