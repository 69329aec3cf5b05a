//! Queuing during a burst, when a limit is full of reservations that will mostly be refunded.
//!
//! Callers supply the usage estimates. Invariant: a request stays queued only while the limit will probably have
//! capacity for it after the requests ahead of it (docs/decisions/0037).

use std::collections::BTreeMap;

use crate::membership::Fleet;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::queue::estimate::UsageEstimate;
use crate::protocols::deployments::queue::{AdmissionRequest, Queued, Ticket};
use crate::protocols::deployments::tuning::{MAX_BURST_AGE_MS, NEW_BURST_DIVISOR};
use crate::quota::{Claim, ClassNo, KeyNo, LimitNo, Timestamp};

impl Deployments {
    /// Returns whether a request is part of a burst and the limit will probably have capacity for it. Bursts are
    /// tracked per class.
    pub(crate) fn joins_burst(
        &mut self,
        fleet: &Fleet,
        limit: LimitNo,
        request: &AdmissionRequest,
        now: Timestamp,
    ) -> bool {
        if request.burst().is_none_or(|burst| burst.wait <= request.waited) {
            return false;
        }

        // A limit that was used up and is now largely refundable starts a new burst, which clears earlier rejections.
        let is_refundable =
            self.limits.in_force(limit, now).any(|key| self.is_largely_refundable(fleet, key, request, now));
        let saturation = self.limits[limit].saturated.entry(request.class).or_default();
        saturation.record_cause(is_refundable);

        // A request that has waited before is judged as of its arrival.
        let arrived = now.minus(request.waited);
        let clock = fleet.time.clock;
        let ahead = || self.queues.ahead_of(limit, request, clock, AdmissionRequest::expected_usage);
        // A queue older than `MAX_BURST_AGE_MS` is steady load, which would otherwise get the longer wait forever.
        let is_queue_young = || {
            let waited_ms = self.queues.waited_ms(limit, request.class, clock.minus(request.waited));
            waited_ms.is_none_or(|ms| u64::from(ms) < MAX_BURST_AGE_MS)
        };

        // A limit that began to reject more than `wait` before the request arrived is overloaded, and not in a burst.
        saturation.first_rejected(now).is_none_or(|first| arrived.since(first) <= request.wait)
            && is_queue_young()
            && self.queues.has_room_in_burst(limit, request.class, self.limits[limit].classes.configured().count())
            && self.expects_refunds(fleet, limit, request, now)
            && self.will_have_capacity(fleet, limit, request, ahead(), now)
    }

    /// Returns whether rejections show that the traffic of a class does not fit.
    fn is_rejecting(&self, limit: LimitNo, class: ClassNo, now: Timestamp) -> bool {
        let saturation = self.limits[limit].saturated.get(&class);
        saturation.is_some_and(|saturation| saturation.first_rejected(now).is_some())
    }

    /// Returns whether refunds will come, from requests in flight or from those queued ahead. At the start of a window
    /// there are only the latter.
    fn expects_refunds(&self, fleet: &Fleet, limit: LimitNo, request: &AdmissionRequest, now: Timestamp) -> bool {
        let is_rejecting = self.is_rejecting(limit, request.class, now);
        let first = if is_rejecting { None } else { self.queues.first_of(limit, request.class) };

        self.limits.in_force(limit, now).any(|key| {
            let claimed = |claim: Claim| self.limits.keys[key].claimed(&claim);
            self.burst_refunds(fleet, key, request, now) > 0
                || first.is_some_and(|first| claimed(first.expected_usage()) < claimed(first.claim))
        })
    }

    /// Returns whether requests in flight will refund a large part of this replica's share.
    fn is_largely_refundable(&self, fleet: &Fleet, key: KeyNo, request: &AdmissionRequest, now: Timestamp) -> bool {
        let state = &self.limits.keys[key];
        let refunds = state.claimed(&request.expected_refunds()).max(self.burst_refunds(fleet, key, request, now));
        let share = state.slices.max_spendable() / (fleet.roster.sharing_peers().count() as u64 + 1);
        refunds > share / NEW_BURST_DIVISOR
    }

    /// Returns whether this replica refuses to transfer quota to peers because a burst of its own requests is queued,
    /// waiting for refunds here. `waited_ms` is the age of its oldest queued request.
    ///
    /// Once that age reaches [`MAX_BURST_AGE_MS`], it transfers again to peers whose requests have waited longer.
    /// Otherwise leftover quota that is too small for a request would stay unused until the wait ends.
    /// The quota of shorter windows and slices is never kept, because it would expire first.
    pub(crate) fn keeps_for_burst(&self, key: KeyNo, class: ClassNo, waited_ms: u32) -> bool {
        let state = &self.limits.keys[key];
        u64::from(waited_ms) < MAX_BURST_AGE_MS
            && state.slices.length().as_millis() > MAX_BURST_AGE_MS.into()
            && self.queues.awaits_local_refunds(state.limit, class)
    }

    /// Updates the usage estimate of a queued request. Returns whether the amount that it reserves on admission follows
    /// the new estimate.
    pub(crate) fn revise(
        &mut self,
        fleet: &mut Fleet,
        limit: LimitNo,
        ticket: Ticket,
        estimate: UsageEstimate,
        now: Timestamp,
    ) -> bool {
        let now = fleet.time.advance(now);
        let Some(request) = self.queues.revise(limit, ticket, estimate) else { return false };

        if self.queues.is_first_of(limit, request.class, ticket) {
            self.serve(fleet, limit, now);
        }
        true
    }

    /// Rechecks the requests that are queued in a burst. Rejects those that are no longer expected to fit, and asks for
    /// fresh usage estimates for the others.
    pub(crate) fn review_burst(&mut self, fleet: &mut Fleet, limit: LimitNo, now: Timestamp) {
        // For each class, the expected usage of the requests so far that will fit. The others will take nothing.
        let mut ahead = BTreeMap::new();
        let mut will_fit = |queued: &Queued| {
            let request = &queued.request;
            let ahead = ahead.entry(request.class).or_insert(Claim::NOTHING);
            // Other classes are left out, so that a brief queue of theirs does not end a long wait.
            let has_turn =
                || self.turn_comes(fleet, limit, &queued.remaining(fleet.time.clock), *ahead, Claim::NOTHING, now);
            // A request without the burst policy is never rejected by a review.
            let fits = request.burst().is_none()
                || self.waits_long(limit, request, now) && has_turn()
                || self.will_have_capacity(fleet, limit, request, *ahead, now);

            if fits {
                *ahead = ahead.zip_with(request.expected_usage(), u64::saturating_add);
            }
            fits
        };

        let fits: Vec<bool> = self.queues.queued(limit).map(&mut will_fit).collect();
        // Reject from the back, so that the remaining indices stay valid.
        for index in self.queues.record_review(limit, &fits, now).into_iter().rev() {
            self.reject_at(fleet, limit, index, now);
        }

        self.serve(fleet, limit, now);
    }

    /// Estimates how much of the current window's reservations will be refunded and so become available to this
    /// replica.
    pub(crate) fn burst_refunds(&self, fleet: &Fleet, key: KeyNo, request: &AdmissionRequest, now: Timestamp) -> u64 {
        let state = &self.limits.keys[key];
        let unit = state.key.quota.unit();

        // A refund goes to the window that was charged. So refunds in earlier windows help only in a token bucket,
        // where unused quota carries over.
        let current = state.window_at(now).number();
        let accounts =
            state.open.values().filter(|account| state.carry.is_some() || account.window.number() == current);
        let usages = accounts.map(|account| account.usage(&state.ring));
        let held = usages.fold(0_u64, |held, usage| held.saturating_add(usage.reserved.saturating_sub(usage.refunded)));
        // No more can be refunded than is still reserved in those windows.
        let here = request.expected_refunds().amount(unit).min(held);

        // Add the refunds expected on peers from the quota that this replica transferred to them. Assume that their
        // requests refund the same fraction of their reservations as `request`.
        let claim = request.claim.amount(unit);
        let unused = claim.saturating_sub(request.expected_usage().amount(unit));
        // Peers show no activity until their responses end, which in a burst can take longer than `wait`.
        let silence = match request.burst() {
            Some(burst) if !self.is_rejecting(state.limit, request.class, now) => burst.wait.max(request.wait),
            _ => request.wait,
        };
        let at_peers = u128::from(self.net_transferred(fleet, key, request.class, silence, now)) * u128::from(unused)
            / u128::from(claim.max(1));

        here.saturating_add(at_peers as u64)
    }

    /// Returns whether a request will fit once all requests in flight and those queued before it have settled. `ahead`
    /// is the expected usage of the latter.
    fn will_have_capacity(
        &self,
        fleet: &Fleet,
        limit: LimitNo,
        request: &AdmissionRequest,
        ahead: Claim,
        now: Timestamp,
    ) -> bool {
        self.limits.in_force(limit, now).all(|key| {
            let state = &self.limits.keys[key];
            let unit = state.key.quota.unit();
            let window = state.window_at(now);

            let balance = state.available_to(request.class, window.number(), now);
            let refunds = self.burst_refunds(fleet, key, request, now);
            let allocated = self.allocated_within(fleet, key, &request.claim, request.wait, now);
            let coming = state.part_of_free(request.class, refunds.saturating_add(allocated), now);

            // One replica's share may be smaller than the request's whole reservation. While refunds are expected,
            // require only its expected usage to fit: peers may transfer the rest, or the reservation may be revised
            // down.
            let claim =
                if refunds > 0 && fleet.roster.peers().next().is_some() { 0 } else { request.claim.amount(unit) };
            let wanted = ahead.amount(unit).saturating_add(request.expected_usage().amount(unit)).max(claim);
            let missing = wanted.saturating_sub(balance.saturating_add(coming));

            // Count on transfers from peers only if the local balance of this quota covers the request, which means
            // that another quota of the limit is blocking it. If this quota is the one that is short, peers have
            // already been asked for all that they will transfer.
            missing == 0
                || balance >= request.claim.amount(unit)
                    && missing
                        <= self.reachable_rights(fleet, key, window, Some(request.class), &self.reachable(fleet, now))
        })
    }
}
