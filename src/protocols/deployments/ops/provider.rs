//! Adaptation to the rate limits that providers report.
//!
//! A provider can lower a limit, and other clients can use the same account. Each replica then takes only part of its
//! share in later windows. Reports from an upstream or a peer can therefore only lower the fleet's quota, never raise
//! it above the configured amount.

use std::time::Duration;

use crate::membership::Fleet;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::limits::provider::{ESTIMATE_TTL, Learned, MINUTE, ProviderLimit, UsageSnapshot};
use crate::quota::{Claim, EPSILON, KeyNo, LimitId, LimitNo, Mode, Quota, Timestamp, Unit, Window, WindowKind};

impl Deployments {
    /// Takes a snapshot of the fleet's usage when a request is sent, to compare with the rate limit headers of its
    /// response. Those describe the moment when the provider received the request, which may be long before the
    /// response arrives.
    pub(crate) fn usage_snapshot(&self, fleet: &Fleet, limit: LimitNo, now: Timestamp) -> UsageSnapshot {
        let now = fleet.time.now.max(now);
        let mut used = [None; 4];
        for key in self.limits.in_force(limit, now) {
            let state = &self.limits.keys[key];
            let quota = state.key.quota;
            // Only a fixed minute counts usage over the same period as a provider's limit that resets every minute.
            if quota.kind() == WindowKind::Fixed && quota.window().duration() == MINUTE {
                used[quota.unit() as usize] = Some(state.used_in(state.window_at(now)));
            }
        }
        UsageSnapshot { at: now, used }
    }

    /// Records the limits that an upstream reported for a request sent at `snapshot`. An empty `reported` means that it
    /// rejected the request without giving figures.
    pub(crate) fn learn(&mut self, limit: LimitNo, snapshot: UsageSnapshot, reported: &[ProviderLimit]) {
        // The provider also counts the requests that a dry run lets through without quota. They would pass for another
        // client's usage, so an observed limit learns only the provider's amounts.
        if self.limits[limit].mode == Mode::Observe {
            for provider_limit in reported {
                self.limits[limit].upstream.learn_amount(snapshot.at, *provider_limit);
            }
            return;
        }

        for provider_limit in reported {
            self.limits[limit].upstream.learn(snapshot, *provider_limit);
        }

        // A rejection without figures does not show which unit ran out, so it is attributed to the limit's first quota.
        let first = self.limits.in_force(limit, snapshot.at).next();
        if reported.is_empty()
            && let Some(key) = first
        {
            let quota = self.limits.keys[key].key.quota;
            self.limits[limit].upstream.record_rejection(quota, snapshot);
        }
    }

    /// Records a provider limit that a peer has learned. Ignores expired reports and limits that are not configured
    /// here.
    pub(crate) fn receive_learned(
        &mut self,
        fleet: &Fleet,
        limit: LimitId,
        unit: Unit,
        learned: Learned,
        now: Timestamp,
    ) {
        let now = fleet.time.now.max(now);
        let Some(number) = self.limits.number_of(limit) else { return };
        // An estimate from further in the future than two clocks can differ would keep newer ones from being stored.
        if learned.at > now.plus(EPSILON * 2) || now.since(learned.at) >= ESTIMATE_TTL {
            return;
        }

        // A faulty peer may report any number.
        let max = Quota::MAX_AMOUNT;
        let Learned { limit, others, seen, at } = learned;
        let seen = seen.map(|(used, left)| (used.min(max), left.min(max)));
        let learned = Learned { limit: limit.min(max), others: others.min(max), seen, at };
        // `false` marks the estimate as a peer's rather than this replica's own.
        self.limits[number].upstream.store(unit, learned, false);
    }

    /// Returns the known provider limits, each with a flag that is set if this replica learned it directly from the
    /// upstream.
    pub(crate) fn learned(&self, fleet: &Fleet, now: Timestamp) -> Vec<(LimitId, Unit, Learned, bool)> {
        let now = fleet.time.now.max(now);
        let limits = self.limits.iter().filter(|(_, limit)| limit.configured);
        let known = limits.flat_map(|(_, limit)| {
            let id = LimitId::of(&limit.name);
            limit.upstream.known(now).map(move |(unit, learned, own)| (id, unit, learned, own))
        });
        known.collect()
    }

    /// Withdraws the old estimates of the provider's limits that keep a request from being sent.
    pub(crate) fn withdraw_blocking_estimates(&mut self, limit: LimitNo, claim: Claim, now: Timestamp) {
        for position in 0..self.limits[limit].keys.len() {
            let key = self.limits[limit].keys[position];
            let quota = self.limits.keys[key].key.quota;
            if self.limits[limit].upstream.withdraw_if_blocking(quota, claim.amount(quota.unit()), now) {
                self.allocate_withheld(key, now);
            }
        }
    }

    /// Releases quota that was withheld from this replica's share of the current window because the provider reported a
    /// lower limit, as far as newer responses show that the provider has capacity.
    pub(crate) fn allocate_withheld(&mut self, key: KeyNo, now: Timestamp) {
        let Some(known) = self.provider_limit(key, now) else { return };
        self.limits.keys[key].allocate_withheld(known, now);
    }

    /// Scales `amount` down to the fraction of `quota` that this fleet can really use in the window that begins at
    /// `start`, according to the provider's rate limit headers. Without such information, returns `amount` unchanged.
    pub(crate) fn scale_to_provider(
        &self,
        key: KeyNo,
        quota: Quota,
        amount: u64,
        start: Timestamp,
        now: Timestamp,
    ) -> u64 {
        self.provider_limit(key, now).map_or(amount, |known| known.left_of(quota, amount, start.max(now), now))
    }

    /// Scales a later window's `amount` down to what the provider's limit lets the fleet use of it by `deadline`. That
    /// grows during a minute, so a request that can wait finds more than there is at the start.
    pub(super) fn usable_by(
        &self,
        key: KeyNo,
        amount: u64,
        window: Window,
        claim: &Claim,
        deadline: Timestamp,
        now: Timestamp,
    ) -> u64 {
        let Some(known) = self.provider_limit(key, now) else { return amount };
        let state = &self.limits.keys[key];
        // Both ends are exclusive. The window's own end would be evaluated as the start of the next one.
        let last_moment = window.end().min(deadline).minus(Duration::from_millis(1)).max(now);
        let usable = known.left_of(state.key.quota, amount, last_moment, now);

        // By then, an estimate that leaves no room for the claim would be withdrawn.
        if known.can_be_withdrawn(last_moment) { usable.max(state.claimed(claim).min(amount)) } else { usable }
    }

    /// Returns how much of a claim the running fixed window can cover, if the estimate for which pods withhold its quota
    /// can be withdrawn before `deadline`. No row shows withheld quota.
    pub(super) fn usable_after_withdrawal(
        &self,
        key: KeyNo,
        claim: &Claim,
        deadline: Timestamp,
        now: Timestamp,
    ) -> u64 {
        let state = &self.limits.keys[key];
        let window = state.window_at(now);
        let last_moment = window.end().min(deadline).minus(Duration::from_millis(1));
        let is_withdrawn = self.provider_limit(key, now).is_some_and(|known| known.can_be_withdrawn(last_moment));
        if !is_withdrawn || state.key.quota.kind() != WindowKind::Fixed {
            return 0;
        }

        let unused = state.slices.released_at(window, now).saturating_sub(state.used_in(window));
        unused.min(state.claimed(claim))
    }

    /// Returns the current estimate of the provider's own rate limit for a quota's unit, if one applies.
    pub(crate) fn provider_limit(&self, key: KeyNo, now: Timestamp) -> Option<Learned> {
        let state = &self.limits.keys[key];
        self.limits[state.limit].upstream.for_quota(state.key.quota, now)
    }
}
