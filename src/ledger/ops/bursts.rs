//! Queuing during a burst, when a limit is full of reservations that will mostly be refunded.
//!
//! Callers supply the usage estimates. Invariant: a request stays queued only while the limit will probably have
//! capacity for it after the requests ahead of it (docs/decisions/0046).

use std::collections::BTreeMap;

use crate::ledger::Ledger;
use crate::ledger::queue::estimate::Outlook;
use crate::ledger::queue::{Ask, Ticket};
use crate::ledger::tuning::LASTING_MS;
use crate::quota::{Claim, ClassNo, KeyNo, LimitNo, Timestamp};

impl Ledger {
    /// Returns whether a request is part of a burst and the limit will probably have capacity for it. Bursts are
    /// tracked per class.
    pub(in crate::ledger) fn joins_burst(&self, limit: LimitNo, ask: &Ask, now: Timestamp) -> bool {
        let state = &self.limits[limit];
        let first_refused = state.crowded.get(&ask.class).and_then(|crowded| crowded.first_refused(now));
        ask.burst().is_some()
            && first_refused.is_none_or(|first| now.since(first) <= ask.wait)
            && self.waiting.waited_ms(limit, ask.class, self.time.clock).is_none_or(|ms| u64::from(ms) < LASTING_MS)
            && self.waiting.has_room_in_burst(limit, ask.class, state.classes.configured().count())
            && self.limits.in_force(limit, now).any(|key| self.back(key, ask, now) > 0)
            && self.will_have_room(limit, ask, self.waiting.likely(limit, ask.class), now)
    }

    /// Returns whether this replica keeps its rights for its own queue, whose first request has waited `waited_ms`.
    /// After [`MAX_BURST_AGE_MS`] it transfers them to peers with older requests, because a remainder smaller than a
    /// claim would otherwise stay unused until the wait ends.
    pub(in crate::ledger) fn keeps_for_burst(&self, limit: LimitNo, class: ClassNo, waited_ms: u32) -> bool {
        u64::from(waited_ms) < LASTING_MS && self.waiting.awaits_own_answers(limit, class)
    }

    /// Updates a queued request's usage estimate. Returns whether it is still waiting in a burst, in which case it will
    /// reserve the new claim.
    pub(crate) fn revise(&mut self, limit: LimitNo, ticket: Ticket, outlook: Outlook, now: Timestamp) -> bool {
        let now = self.time.advance(now);
        let Some(ask) = self.waiting.revise(limit, ticket, outlook) else { return false };
        if self.waiting.is_first_of(limit, ask.class, ticket) {
            self.serve(limit, now);
        }
        true
    }

    /// Rejects the burst requests that are not expected to fit, and requests fresh usage estimates for the others.
    pub(in crate::ledger) fn review(&mut self, limit: LimitNo, now: Timestamp) {
        let mut ahead = BTreeMap::new();
        let mut will_fit = |ask: &Ask| {
            let ahead = ahead.entry(ask.class).or_insert(Claim::NOTHING);
            let fits = ask.burst().is_none() || self.will_have_room(limit, ask, *ahead, now);
            if fits {
                *ahead = ahead.each(ask.likely(), u64::saturating_add);
            }
            fits
        };
        let fits: Vec<bool> = self.waiting.parked(limit).map(|parked| will_fit(&parked.ask)).collect();
        for place in self.waiting.reviewed(limit, &fits, now).into_iter().rev() {
            self.refuse_at(limit, place, now);
        }
        self.serve(limit, now);
    }

    /// Estimates how much of this replica's rights in the current window will be refunded.
    fn back(&self, key: KeyNo, ask: &Ask, now: Timestamp) -> u64 {
        let state = &self.limits.keys[key];
        let unit = state.key.quota.unit();
        // Refunds go to the window that was charged, so earlier windows count only in a token bucket, which carries
        // rights over.
        let running = state.window_at(now).number();
        let accounts =
            state.open.values().filter(|account| state.carry.is_some() || account.window.number() == running);
        let usages = accounts.map(|account| account.usage(&state.ring));
        let held = usages.fold(0_u64, |held, usage| held.saturating_add(usage.reserved.saturating_sub(usage.refunded)));
        let here = ask.back().amount(unit).min(held);
        // Assume that requests at peers refund the same fraction as this one.
        let claim = ask.claim.amount(unit);
        let unused = claim.saturating_sub(ask.likely().amount(unit));
        let at_peers = u128::from(self.fetched(key, ask.wait, now)) * u128::from(unused) / u128::from(claim.max(1));
        here.saturating_add(at_peers as u64)
    }

    /// Returns whether a request will fit once all requests in flight and those queued before it have settled. `ahead`
    /// is the expected usage of the latter.
    fn will_have_room(&self, limit: LimitNo, ask: &Ask, ahead: Claim, now: Timestamp) -> bool {
        self.limits.in_force(limit, now).all(|key| {
            let state = &self.limits.keys[key];
            let (unit, window) = (state.key.quota.unit(), state.window_at(now));
            let balance = state.open_to(ask.class, window.number(), now);
            let back = self.back(key, ask, now);
            let coming = state.part_of_free(ask.class, back.saturating_add(self.dealt_within(key, ask.wait, now)), now);
            // A share may be smaller than a claim. While refunds are expected, do not require the whole claim to fit:
            // peers may transfer the rest, or the claim may shrink.
            let claim = if back > 0 && self.roster.peers().next().is_some() { 0 } else { ask.claim.amount(unit) };
            let wanted = ahead.amount(unit).saturating_add(ask.likely().amount(unit)).max(claim);
            let missing = wanted.saturating_sub(balance.saturating_add(coming));
            // Count peers' rights only if this quota is not the one blocking the request. If it is, peers have already
            // been asked for all they will transfer.
            missing == 0
                || balance >= ask.claim.amount(unit)
                    && missing <= self.reachable_rights(key, window, Some(ask.class), &self.reachable(now))
        })
    }
}
