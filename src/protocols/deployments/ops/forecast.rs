//! Forecast of whether a request that does not fit yet is worth queuing.
//!
//! Responses refund the unused part of their reservations, and the next window brings new quota. A request waits for
//! either only if it will probably be admitted in time, because a late rejection is worse than an immediate one.

use std::time::Duration;

use super::admit::required;
use super::send::SENDS;
use crate::membership::Fleet;
use crate::membership::view::wait_for_peers;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::queue::{AdmissionRequest, WaitPolicy};
use crate::protocols::deployments::tuning::{
    BURST_REFUND_RATIO, FIRST_REFUND_RATIO, MAX_BURST_AGE, MAX_TRANSFER_WAIT, MIN_TRANSFER_WAIT, SCARCE_REQUESTS,
};
use crate::quota::{Claim, ClassNo, KeyNo, LimitNo, Timestamp, Unit, WindowLength};

/// The reported totals of the peers that may have requests in flight.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BusyPeers {
    reserved: f64,
    refunded: f64,
}

impl BusyPeers {
    /// Estimates what they will still refund. They do not report how much they have in flight, so this assumes that
    /// they refund the fraction `ratio` of all their reservations.
    pub(crate) fn refunds_to_come(self, ratio: f64) -> u64 {
        // The cast turns a negative result into 0, if peers have already refunded more than expected.
        (self.reserved * ratio - self.refunded) as u64
    }
}

impl Deployments {
    /// Returns whether a request will probably fit before its wait ends.
    pub(crate) fn is_worth_waiting(
        &self,
        fleet: &Fleet,
        limit: LimitNo,
        request: &AdmissionRequest,
        now: Timestamp,
    ) -> bool {
        // `back` is the caller's estimate of what this replica's requests in flight will refund.
        let back = request.burst().map(|burst| burst.estimate.back);
        // A request tries its other deployments first, and a wait that only covers a transfer is too short for refunds.
        request.policy.is_last()
            && request.wait > MAX_TRANSFER_WAIT
            && self.limits.in_force(limit, now).all(|key| {
                let unit = self.limits.keys[key].key.quota.unit();
                let ahead = self.queues.ahead_of(limit, request, fleet.time.clock, |queued| queued.claim).amount(unit);
                let wanted = ahead.saturating_add(request.claim.amount(unit));
                let supply = self.expected_supply(fleet, key, request, ahead, back.map(|back| back.amount(unit)), now);
                // Peers serve the fleet's oldest request first, so the head of a queue can count on their quota too.
                supply >= wanted
                    || ahead == 0 && supply.saturating_add(self.supply_of_peers(fleet, key, request, now)) >= wanted
            })
    }

    /// Returns how long a request without a fallback waits for peers that are known to have its quota, but reply late.
    /// It is zero if they have too little after the requests that are queued ahead.
    pub(crate) fn wait_for_slow_peers(
        &self,
        fleet: &Fleet,
        limit: LimitNo,
        request: &AdmissionRequest,
        now: Timestamp,
    ) -> Duration {
        let ahead = self.queues.ahead_of(limit, request, fleet.time.clock, |queued| queued.claim);
        let covered_requests = self.limits.in_force(limit, now).map(|key| {
            let unit = self.limits.keys[key].key.quota.unit();
            let left = self.obtainable(fleet, key, request.class, now).saturating_sub(ahead.amount(unit));
            left / required(&request.claim, unit)
        });

        // Scarce quota may go to other requests, so a long wait for it would often end in a rejection.
        let plenty = SCARCE_REQUESTS * (self.reachable(fleet, now).len() as u64 + 1);
        match covered_requests.min().unwrap_or(0) {
            0 => Duration::ZERO,
            covered if covered < plenty => request.wait.min(MAX_TRANSFER_WAIT),
            _ => request.wait,
        }
    }

    /// Returns how long a request should wait for a transfer of quota that peers are known to have.
    pub(crate) fn transfer_wait(&self, fleet: &Fleet, request: &AdmissionRequest, now: Timestamp) -> Duration {
        // Under `Only`, the whole `wait` is meant for transfers. A wait that is short anyway is not shortened either.
        if request.wait <= MAX_TRANSFER_WAIT || matches!(request.policy, WaitPolicy::Only { .. }) {
            return request.wait;
        }

        let peers = self.reachable(fleet, now);
        let slowest = peers.iter().filter_map(|(_, id)| fleet.peers.get(*id)).map(|peer| peer.rtt_ms).max();
        // Four round trips leave time for a request and its retries.
        let least = Duration::from_millis(4 * slowest.unwrap_or(0)).clamp(MIN_TRANSFER_WAIT, MAX_TRANSFER_WAIT);
        wait_for_peers(least, fleet.slowest_link(now)).min(request.wait)
    }

    /// Returns how long a request without a `wait` waits for a transfer. It does so only if the fleet has enough, and an
    /// equal share of that is too little.
    pub(crate) fn wait_above_share(
        &self,
        fleet: &Fleet,
        key: KeyNo,
        request: &AdmissionRequest,
        now: Timestamp,
    ) -> Option<Duration> {
        let state = &self.limits.keys[key];
        // Just after a token bucket's slice starts, peers may hold more than they have reported.
        let unreported_for = state.window_at(now).start().plus(self.carry_over_delay(fleet, key)).since(now);
        let total = if unreported_for.is_zero() {
            self.obtainable(fleet, key, request.class, now)
        } else {
            state.slices.max_spendable()
        };

        let replicas = self.reachable(fleet, now).len() as u64 + 1;
        // A refill that is too small to divide goes to only some replicas, so this one may have had no part of `total`.
        let share = if state.slices.amount < replicas { 0 } else { total / replicas };
        let amount = state.claimed(&request.claim);
        (share < amount && amount <= total)
            .then(|| wait_for_peers(MAX_TRANSFER_WAIT, fleet.slowest_link(now)).max(unreported_for))
    }

    /// Estimates how much of a quota will be available on this replica within a request's maximum wait. `ahead` is the
    /// amount that earlier queued requests need. `known` is an estimate of what requests in flight will refund, if one
    /// was supplied with the request.
    fn expected_supply(
        &self,
        fleet: &Fleet,
        key: KeyNo,
        request: &AdmissionRequest,
        ahead: u64,
        known: Option<u64>,
        now: Timestamp,
    ) -> u64 {
        let state = &self.limits.keys[key];
        let window = state.window_at(now);
        let balance = state.available_to(request.class, window.number(), now);
        let wait = self.useful_wait(key, request, now);

        // Refunds go to the window that was charged, so a wait beyond its end counts on new quota instead.
        let coming = if now.plus(wait) <= window.end() {
            self.expected_refunds(fleet, key, request, ahead, known, now)
        } else {
            self.allocated_within(fleet, key, &request.claim, wait, now)
        };
        let coming = coming.saturating_add(self.expected_from_margin(fleet, key, now));
        balance.saturating_add(state.part_of_free(request.class, coming, now))
    }

    /// Returns whether one replica's share of a window or slice covers only a few such claims.
    fn is_large(&self, fleet: &Fleet, key: KeyNo, claim: &Claim) -> bool {
        let state = &self.limits.keys[key];
        state.claimed(claim) * SCARCE_REQUESTS > state.slices.amount / (fleet.roster.sharing_peers().count() as u64 + 1)
    }

    /// Estimates how much of a quota the reachable peers will have for a request within its maximum wait. It is 0 for
    /// a request that is small beside a share: the local forecast then loses little, and fewer waits end in a rejection.
    fn supply_of_peers(&self, fleet: &Fleet, key: KeyNo, request: &AdmissionRequest, now: Timestamp) -> u64 {
        if !self.is_large(fleet, key, &request.claim) {
            return 0;
        }

        let state = &self.limits.keys[key];
        let peers = self.reachable(fleet, now);
        let balance = self.reachable_rights(fleet, key, state.window_at(now), Some(request.class), &peers);
        let share = self.allocated_within(fleet, key, &request.claim, self.useful_wait(key, request, now), now);
        let shares = share.saturating_mul(peers.len() as u64);
        let coming = shares.saturating_add(self.refunds_of_peers(key, request.wait, now));

        balance.saturating_add(state.part_of_free(request.class, coming, now))
    }

    /// Estimates what peers will still refund, if the fleet refunds as large a fraction of its reservations as it did
    /// in earlier windows.
    fn refunds_of_peers(&self, key: KeyNo, wait: Duration, now: Timestamp) -> u64 {
        self.busy_peers(key, wait, now).refunds_to_come(self.limits.keys[key].refund_ratio())
    }

    /// Sums the reports of the peers that may have requests in flight. It leaves out those whose reservations are
    /// settled, and all of them if they have been idle for longer than `idle_after`.
    pub(super) fn busy_peers(&self, key: KeyNo, idle_after: Duration, now: Timestamp) -> BusyPeers {
        let state = &self.limits.keys[key];
        let mut busy = BusyPeers::default();
        if now.since(self.limits[state.limit].peers_busy) > idle_after {
            return busy;
        }

        let current = state.window_at(now).number();
        let refundable = state.open.range((current + 1).saturating_sub(state.slices.lifetime)..=current);
        let rows = refundable.iter().flat_map(|account| account.peers.values()).filter(|row| row.may_refund());
        for row in rows {
            busy.reserved += row.reserved as f64;
            busy.refunded += row.refunded as f64;
        }
        busy
    }

    /// Returns the part of a request's wait in which new quota can admit it. If the wait ends within the boundary guard
    /// of a new window, that window does not help, because the request must still fit into the previous one.
    pub(crate) fn useful_wait(&self, key: KeyNo, request: &AdmissionRequest, now: Timestamp) -> Duration {
        let state = &self.limits.keys[key];
        let last = state.window_at(now.plus(request.wait.min(WindowLength::DAY.duration())));
        let until_last = last.start().since(now);
        let guard = Duration::from_millis(request.edge.early_ms);
        if state.slices.guarded && request.wait < until_last + guard { until_last } else { request.wait }
    }

    /// Estimates the new quota that this replica gets from windows that start within the next `wait`.
    pub(crate) fn allocated_within(
        &self,
        fleet: &Fleet,
        key: KeyNo,
        claim: &Claim,
        wait: Duration,
        now: Timestamp,
    ) -> u64 {
        let state = &self.limits.keys[key];
        let end = now.plus(wait);
        if end <= state.window_at(now).end() {
            return 0;
        }

        let next = state.window_after(now);
        let length = state.slices.length();
        // The number of windows that start within the wait.
        let starts = 1 + end.since(next.start()).as_millis() / length.as_millis().max(1);
        let replicas = self.replicas_in(fleet, None, next).max(1);
        let amount = self.usable_by(key, state.slices.amount, next, claim, end, now);
        let new = match amount / replicas {
            // Only some replicas get a share of so small a limit, and the others fetch it from them.
            0 => (u128::from(amount) * starts).div_ceil(u128::from(replicas)),
            share => u128::from(share) * starts,
        };
        // Quota expires, so no more than a full window or bucket is available at once.
        new.min(u128::from(state.slices.max_spendable())) as u64
    }

    /// Returns the quota transferred to peers in the current window, minus the quota received. Requests in flight there
    /// will refund part of it, which this replica can then fetch back. Returns 0 if no more refunds are expected, because
    /// peers have settled their reservations or have been idle for longer than `wait`.
    pub(crate) fn net_transferred(
        &self,
        fleet: &Fleet,
        key: KeyNo,
        class: ClassNo,
        wait: Duration,
        now: Timestamp,
    ) -> u64 {
        let state = &self.limits.keys[key];
        let Some(account) = state.open.get(&state.window_at(now).number()) else { return 0 };

        let idle_for = now.since(self.limits[state.limit].peers_busy);
        // A long `wait` must not keep counting on peers that have stopped.
        if idle_for > wait.min(MAX_BURST_AGE) {
            return 0;
        }

        // A peer that has just got quota may have reserved it before its row arrives.
        // A row is repeated for `SENDS` ticks, or waits for up to `rounds` ticks if quotas take turns.
        let row_delay = fleet.time.interval.saturating_mul(self.cursors.rounds.max(SENDS.into()));
        let are_rows_current = idle_for > row_delay + fleet.slowest_link(now);
        if are_rows_current && !account.peers.values().any(|row| row.may_refund()) {
            // A peer that holds enough for a request may be about to reserve it, for example after the boundary guard.
            let unspent = self.reachable_rights(fleet, key, account.window, Some(class), &self.reachable(fleet, now));
            if unspent < state.typical.max(1) {
                return 0;
            }
        }

        account.given().saturating_sub(account.received())
    }

    /// Estimates the refunds that requests of the current window will make within a request's `wait`. The
    /// `requests` unit is never refunded.
    fn expected_refunds(
        &self,
        fleet: &Fleet,
        key: KeyNo,
        request: &AdmissionRequest,
        ahead: u64,
        known: Option<u64>,
        now: Timestamp,
    ) -> u64 {
        let wait = request.wait;
        let state = &self.limits.keys[key];
        if state.key.quota.unit() == Unit::Requests {
            return 0;
        }

        let current = state.window_at(now);
        let Some(account) = state.open.get(&current.number()) else { return 0 };
        let usage = account.usage(&state.ring);

        // Learn from the earlier windows. One that was opened after its end has only the boundary guard's charges.
        let before =
            state.open.values().filter(|account| account.window.number() < current.number() && !account.is_late);
        let mut reserved = 0_u128;
        let mut refunded = 0_u128;
        let mut length = Duration::ZERO;
        for account in before {
            let usage = account.usage(&state.ring);
            reserved += u128::from(usage.reserved);
            refunded += u128::from(usage.refunded);
            length += account.window.length();
        }

        // A limit that was idle until just now has no refund rate to measure, so fixed ratios stand in for it.
        // `begun` is the window's first request, because a burst can begin late in it.
        let begun = state.used_from.max(current.start());
        if reserved == 0 && now.since(begun) <= wait {
            let net_transferred = self.net_transferred(fleet, key, request.class, wait, now);
            // Estimate from the refunds so far how much was reserved by requests that have already ended.
            let ended = u128::from(usage.refunded) * FIRST_REFUND_RATIO.1 / FIRST_REFUND_RATIO.0;
            let back = |amount: u128| amount * BURST_REFUND_RATIO.0 / BURST_REFUND_RATIO.1;
            let first = back(u128::from(usage.reserved.saturating_add(net_transferred)).saturating_sub(ended));
            // The caller's estimate, `known`, covers only this replica's requests. Add the refunds expected of peers.
            let first = known.map_or(first, |known| first.min(u128::from(known) + back(net_transferred.into())));
            // `first` is the expected refund from requests in flight. It lets queued requests run, so add the refunds
            // that those will make in turn.
            return (first + back(first.min(ahead.into()))) as u64;
        }

        // Use the refund ratio of the earlier windows. Without one, expect refunds only once this window has had some.
        let (numerator, denominator) = match (reserved, usage.refunded) {
            (0, 0) => return 0,
            (0, _) => FIRST_REFUND_RATIO,
            _ => (refunded, reserved),
        };
        let all_refunds = u128::from(usage.reserved) * numerator / denominator;
        let outstanding = all_refunds.saturating_sub(u128::from(usage.refunded));

        // Refunds are expected at the slower of this window's rate and that of the earlier windows.
        let rates = [(u128::from(usage.refunded), now.since(begun)), (refunded, length)];
        let rates = rates.into_iter().filter(|(amount, _)| *amount > 0);
        let soon = rates.map(|(amount, within)| amount * wait.as_millis() / within.as_millis().max(1)).min();

        // Expect no more than arrives within the wait, and no more than the caller's own estimate.
        (outstanding.min(soon.unwrap_or(outstanding)) as u64).min(known.unwrap_or(u64::MAX))
    }
}
