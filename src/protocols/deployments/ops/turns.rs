//! Forecast of a request's turn in a queue that takes several windows to serve (docs/decisions/0083).
//!
//! Over so long a time, the requests ahead settle. So their expected usage counts, rather than their reservations.

use std::time::Duration;

use crate::membership::Fleet;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::queue::AdmissionRequest;
use crate::protocols::deployments::tuning::{MAX_BURST_AGE, MAX_TRANSFER_WAIT};
use crate::quota::{Claim, ClassNo, KeyNo, LimitNo, Timestamp};

/// The quota that becomes available within a request's wait.
struct Supply {
    /// This replica's part of the running window.
    of_current: u64,
    /// The fleet's amount in each of the `whole_windows` that follow.
    of_each: u64,
    whole_windows: u64,
    /// The fleet's amount in the window in which the wait ends.
    of_last: u64,
    /// The fraction of the fleet's amounts that this replica can count on.
    own_part: f64,
}

impl Supply {
    /// Returns this replica's total, with each window's amount rounded down to a multiple of `size`.
    fn in_multiples_of(&self, size: u64) -> u64 {
        let rounded = |amount: u64| amount - amount % size;
        let later = rounded(self.of_each).saturating_mul(self.whole_windows).saturating_add(rounded(self.of_last));
        rounded(self.of_current).saturating_add(part_of(later, self.own_part))
    }
}

fn part_of(amount: u64, fraction: f64) -> u64 {
    (amount as f64 * fraction).ceil() as u64
}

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
        ahead: Claim,
        rivals: Claim,
        now: Timestamp,
    ) -> bool {
        self.limits.in_force(limit, now).all(|key| {
            let state = &self.limits.keys[key];
            let unit = state.key.quota.unit();
            // At least 1, because the supply is rounded down to multiples of it.
            let usage = request.expected_usage().amount(unit).max(1);
            let ahead = ahead.amount(unit);
            let supply = self.supply_within_wait(fleet, key, request, ahead == 0, now);
            // A class gets its part by weight, or all that the other classes' queues leave if that is more.
            let for_class = |amount: u64| {
                state.part_of_free(request.class, amount, now).max(amount.saturating_sub(rivals.amount(unit)))
            };

            // What remains of a window expires, unless it is a bucket's slice. So only whole requests count as served.
            let request_size = if state.slices.lifetime > 1 { 1 } else { usage };
            let is_reached = for_class(supply.in_multiples_of(request_size)) >= ahead.saturating_add(usage);
            // The request is admitted with its whole reservation, which can exceed its expected usage.
            let fits = for_class(supply.in_multiples_of(1)) >= request.claim.amount(unit);
            is_reached && fits
        })
    }

    /// Forecasts what a quota supplies within a request's wait. `is_first` says that no request is queued before it.
    fn supply_within_wait(
        &self,
        fleet: &Fleet,
        key: KeyNo,
        request: &AdmissionRequest,
        is_first: bool,
        now: Timestamp,
    ) -> Supply {
        let state = &self.limits.keys[key];
        let window = state.window_at(now);
        let deadline = now.plus(self.useful_wait(key, request, now));
        let released = state.slices.released_between(now, deadline);

        // Peers serve the fleet's oldest request first, so the head of a queue can count on their quota too.
        let own_part = if is_first { 1.0 } else { self.own_part(fleet, key, now) };
        let at_peers = self.reachable_rights(fleet, key, window, None, &self.reachable(fleet, now));
        let refunds = self.burst_refunds(fleet, key, request, now);
        let here = state.balance(window.number()).saturating_add_unsigned(refunds);

        let of_current = part_of(at_peers + released.of_current, own_part).saturating_add_signed(here);
        let if_withdrawn = if is_first { self.usable_after_withdrawal(key, &request.claim, deadline, now) } else { 0 };

        // The deadline is exclusive, so a window that starts exactly then does not count.
        let last_window = state.window_at(deadline.minus(Duration::from_millis(1)));
        Supply {
            of_current: of_current.max(if_withdrawn),
            of_each: self.usable_by(key, state.slices.amount, state.window_after(now), &request.claim, deadline, now),
            whole_windows: released.whole_slices,
            of_last: self.usable_by(key, released.of_last, last_window, &request.claim, deadline, now),
            own_part,
        }
    }

    /// Returns the fraction of a quota's rate that this replica can count on: its own share, and what reachable peers
    /// have recently left of theirs.
    pub(crate) fn own_part(&self, fleet: &Fleet, key: KeyNo, now: Timestamp) -> f64 {
        let state = &self.limits.keys[key];
        let replicas = self.replicas_in(fleet, None, state.window_after(now)).max(1) as f64;
        let current = state.window_at(now);
        let slices = state.slices;
        let share = slices.released_at(current, now).max(1) as f64 / replicas;

        let recent = state.open.range(current.number().saturating_sub(slices.lifetime)..=current.number());
        // The fraction of its share that each reachable peer has left. This replica's own share is the 1.0 added below.
        let unused = self.reachable(fleet, now).into_iter().map(|(peer, _)| {
            let rows = recent.iter().filter_map(|account| account.peers.get(&peer));
            let used = rows.map(|row| row.reserved.saturating_sub(row.refunded) as f64);
            // A bucket's share spans all its unexpired slices. Otherwise the busiest recent window counts.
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
