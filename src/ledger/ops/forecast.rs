//! Forecast of whether a request that does not fit yet is worth queuing.
//!
//! Responses refund the unused part of their reservations, and the next window brings new rights. A request waits for
//! either only if it will probably be admitted in time, because a late rejection is worse than an immediate one.

use std::time::Duration;

use crate::ledger::Ledger;
use crate::ledger::queue::{Ask, WaitPolicy};
use crate::ledger::tuning::{BURST_REFUND_RATIO, FETCH, FETCH_NEAR, FIRST_REFUND_RATIO};
use crate::quota::{KeyNo, LimitNo, Timestamp, Unit};

impl Ledger {
    /// Returns whether a request will probably fit before its wait ends.
    pub(in crate::ledger) fn is_worth_waiting(&self, limit: LimitNo, ask: &Ask, now: Timestamp) -> bool {
        let back = ask.burst().map(|burst| burst.outlook.back);
        ask.policy.is_last()
            && ask.wait > FETCH
            && self.limits.in_force(limit, now).all(|key| {
                let unit = self.limits.keys[key].key.quota.unit();
                let ahead = self.waiting.amount(limit, ask.class, unit);
                self.supply(key, ask, ahead, back.map(|back| back.amount(unit)), now)
                    >= ahead.saturating_add(ask.claim.amount(unit))
            })
    }

    /// Returns how long a request should wait for a transfer of rights that peers are known to have.
    pub(in crate::ledger) fn fetch_within(&self, ask: &Ask, now: Timestamp) -> Duration {
        if ask.wait <= FETCH || matches!(ask.policy, WaitPolicy::Only) {
            return ask.wait;
        }
        let peers = self.reachable(now);
        let slowest = peers.iter().filter_map(|(_, id)| self.peers.get(*id)).map(|peer| peer.rtt_ms).max();
        Duration::from_millis(4 * slowest.unwrap_or(0)).clamp(FETCH_NEAR, FETCH)
    }

    /// Estimates how much of a quota will be available to a request on this replica during its wait. `ahead` is the
    /// amount queued before it, and `known` is the caller's refund estimate.
    fn supply(&self, key: KeyNo, ask: &Ask, ahead: u64, known: Option<u64>, now: Timestamp) -> u64 {
        let state = &self.limits.keys[key];
        let window = state.window_at(now);
        let balance = state.open_to(ask.class, window.number(), now);
        let coming = match now.plus(ask.wait) <= window.end() {
            true => self.expected_back(key, ask.wait, ahead, known, now),
            false => self.dealt_within(key, ask.wait, now),
        };
        balance.saturating_add(state.part_of_free(ask.class, coming, now))
    }

    /// Returns this replica's shares of the windows that start within `wait`.
    pub(in crate::ledger) fn dealt_within(&self, key: KeyNo, wait: Duration, now: Timestamp) -> u64 {
        let (state, end) = (&self.limits.keys[key], now.plus(wait));
        if end <= state.window_at(now).end() {
            return 0;
        }
        let next = state.window_after(now);
        let length = state.slices.length();
        let starts = 1 + end.since(next.start()).as_millis() / length.as_millis().max(1);
        let replicas = self.replicas_in(None, next).max(1);
        let amount = self.let_through(key, state.key.quota, state.slices.amount, next.start(), now);
        let new = u128::from(amount / replicas) * starts;
        new.min(u128::from(state.slices.most())) as u64
    }

    /// Returns the net rights transferred to peers whose requests arrived slightly earlier. This replica can fetch
    /// whatever those requests refund. Returns 0 if peers have been idle for longer than `wait`.
    pub(in crate::ledger) fn fetched(&self, key: KeyNo, wait: Duration, now: Timestamp) -> u64 {
        let state = &self.limits.keys[key];
        let account = state.open.get(&state.window_at(now).number());
        let account = account.filter(|_| now.since(self.limits[state.limit].peers_busy) <= wait);
        account.map_or(0, |account| account.given().saturating_sub(account.received()))
    }

    /// Estimates the refunds that requests of the current window will make within `wait`. The `requests` unit is never
    /// refunded.
    fn expected_back(&self, key: KeyNo, wait: Duration, ahead: u64, known: Option<u64>, now: Timestamp) -> u64 {
        let state = &self.limits.keys[key];
        if state.key.quota.unit() == Unit::Requests {
            return 0;
        }
        let running = state.window_at(now);
        let Some(account) = state.open.get(&running.number()) else { return 0 };
        let usage = account.usage(&state.ring);
        let before =
            state.open.values().filter(|account| account.window.number() < running.number() && !account.is_late);
        let (mut reserved, mut refunded, mut length) = (0_u128, 0_u128, Duration::ZERO);
        for account in before {
            let usage = account.usage(&state.ring);
            reserved += u128::from(usage.reserved);
            refunded += u128::from(usage.refunded);
            length += account.window.length();
        }
        let begun = state.used_from.max(running.start());
        if reserved == 0 && now.since(begun) <= wait {
            let fetched = self.fetched(key, wait, now);
            let ended = u128::from(usage.refunded) * FIRST_REFUND_RATIO.1 / FIRST_REFUND_RATIO.0;
            let back = |amount: u128| amount * BURST_REFUND_RATIO.0 / BURST_REFUND_RATIO.1;
            let first = back(u128::from(usage.reserved.saturating_add(fetched)).saturating_sub(ended));
            let first = known.map_or(first, |known| first.min(u128::from(known) + back(fetched.into())));
            // The queued requests that these refunds admit will make refunds too.
            return (first + back(first.min(ahead.into()))) as u64;
        }
        let part = match (reserved, usage.refunded) {
            (0, 0) => return 0,
            (0, _) => FIRST_REFUND_RATIO,
            _ => (refunded, reserved),
        };
        let out = (u128::from(usage.reserved) * part.0 / part.1).saturating_sub(u128::from(usage.refunded));
        let rates = [(u128::from(usage.refunded), now.since(begun)), (refunded, length)];
        let rates = rates.into_iter().filter(|(amount, _)| *amount > 0);
        let soon = rates.map(|(amount, within)| amount * wait.as_millis() / within.as_millis().max(1)).min();
        (out.min(soon.unwrap_or(out)) as u64).min(known.unwrap_or(u64::MAX))
    }
}
