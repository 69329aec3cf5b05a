//! Quota status, and the reason and retry time of a rejection.

use std::time::Duration;

use super::admit::{Shortfall, required};
use crate::membership::Fleet;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::history::is_long_fixed;
use crate::protocols::deployments::queue::AdmissionRequest;
use crate::protocols::deployments::takeover::pods::counts_silent_pod;
use crate::quota::{ClassNo, Denied, KeyNo, LimitNo, MAX_OBEYED_DELAY, Obstacle, Standing, Timestamp, Window};

/// The retry time if peers have enough quota. A transfer takes only a few round trips.
const TRANSFER_TIME: Duration = Duration::from_millis(100);

/// One quota's status, and the time until a rejected request is expected to fit into it.
struct Outlook {
    earliest: Duration,
    key: KeyNo,
    standing: Standing,
}

impl Deployments {
    /// Returns a quota's status in the window that contains `now`, or in its first window if it has not taken effect
    /// yet. For a bucket, `used` is the usage of the unexpired slices, from which retry times are computed. Users see
    /// [`Deployments::reported_status`].
    pub(crate) fn quota_status(&self, fleet: &Fleet, key: KeyNo, now: Timestamp) -> Standing {
        let state = &self.limits.keys[key];
        let window = state.window_at(now.max(state.ring.from()));
        let quota = state.version_at(window.start()).quota;
        let slices = quota.slices();
        let limit = slices.max_spendable();

        // `balance` is what this replica can spend, `owned` its unspent rights, and `reachable` those of reachable
        // peers.
        let (used, balance, owned, reachable) = match state.open.get(&window.number()) {
            Some(account) => (
                state.used_in(window),
                state.balance(window.number()),
                account.owned(&state.ring),
                self.reachable_rights(fleet, key, window, None, &self.reachable(fleet, now)),
            ),
            // This window is not open on this replica yet, so report the state that it would open with.
            None if !state.mode.has_rights() => (0, self.ceiling(fleet, key, window, now).unwrap_or(0) as i64, 0, 0),
            None => {
                let (share, carried) = self.rights_if_opened(fleet, key, window, now);
                let owned = share as i64 + carried;
                let rest = if fleet.attached { limit.saturating_sub(owned.max(0) as u64) } else { 0 };
                // Peers' usage is unknown. Assume that the quota that this replica does not own is split evenly among
                // them, and count only the reachable ones.
                let skipped = fleet.roster.skipped_in(window.start());
                let others = (self.replicas_in(fleet, None, window) - 1).saturating_sub(skipped);
                let reachable = fleet.roster.peers().filter(|(id, _)| fleet.is_reachable(*id, now)).count();
                let reachable = u128::from(rest) * reachable as u128 / u128::from(others.max(1));

                // A skipped pod's part is taken over as soon as a request opens the window.
                let is_taken_over = fleet.roster.takes_over(now) && !counts_silent_pod(fleet, now);
                let reachable = if is_taken_over { rest } else { reachable as u64 };
                (state.used_in(window), owned + state.mode.allowance(share) as i64, owned, reachable)
            }
        };

        // The usage of earlier fleets is in no row, and that of departed replicas may be only in the history. A stored
        // total includes reservations that peers have refunded since.
        let has_history = slices.lifetime == 1 && (is_long_fixed(quota) || self.has_total(key, window));
        let knows_more = has_history && fleet.roster.stores_usage();
        let used = if knows_more { used.max(self.known_usage(fleet, key, window).least()) } else { used };

        let spendable = balance.max(0) as u64;
        // Count only the quota that this replica owns, without the extra that `elastic` mode lets it spend. The peers'
        // quota (`margin`) is the limit minus usage minus this amount, so including the extra would understate it.
        let rights = if state.mode_in(window).has_rights() { owned.max(0) as u64 } else { spendable };
        let margin = limit.saturating_sub(used).saturating_sub(rights);
        let margin_reachable = reachable.min(margin);

        Standing {
            quota,
            window_start: window.start(),
            window_end: window.end(),
            limit,
            vested: if state.mode_in(window).has_rights() { slices.released_at(window, now) } else { limit },
            used,
            margin_reachable,
            margin_unreachable: margin - margin_reachable,
            spendable,
            debt: owned.min(0).unsigned_abs(),
            resets_in: window.end().since(now),
        }
    }

    /// Returns a quota's status for one class of callers. The amounts available here and from reachable peers count
    /// only what that class may use.
    fn class_quota_status(&self, fleet: &Fleet, key: KeyNo, class: ClassNo, now: Timestamp) -> Standing {
        self.for_class(fleet, key, class, self.quota_status(fleet, key, now), now)
    }

    /// Reduces the available amounts in `standing` to what one class may use.
    fn for_class(&self, fleet: &Fleet, key: KeyNo, class: ClassNo, standing: Standing, now: Timestamp) -> Standing {
        let state = &self.limits.keys[key];
        if !state.ring.has_classes() {
            return standing;
        }

        let window = state.window_at(now);
        let reachable = self.reachable_rights(fleet, key, window, Some(class), &self.reachable(fleet, now));
        let spendable = standing.spendable.min(state.available_to(class, window.number(), now));
        Standing { spendable, margin_reachable: standing.margin_reachable.min(reachable), ..standing }
    }

    /// Returns the quota that this replica would own if it opened a window now: its share and, in a token bucket, the
    /// amount carried over from earlier time slices, including those whose share it has not taken yet.
    ///
    /// If the window's quota is released in steps over time, only the first step is included, because computing all of
    /// them is too slow.
    pub(super) fn rights_if_opened(&self, fleet: &Fleet, key: KeyNo, window: Window, now: Timestamp) -> (u64, i64) {
        let state = &self.limits.keys[key];
        let version = state.version_at(window.start());
        let slices = version.quota.slices();

        if let Some(left) = self.checkpoint.as_ref().and_then(|kept| kept.left_of(&version, window)) {
            return (left, 0);
        }

        let share = |release_step, amount| {
            let place = fleet.roster.place(&version, release_step, now);
            let place = place.or_else(|| self.checkpoint.as_ref()?.predecessor_place(&version, release_step));
            let left = self.scale_to_provider(key, version.quota, amount, window.start(), now);
            place.map_or(0, |place| place.share(left))
        };
        let first = share(slices.step_period(window, 0), slices.step_amount(0));

        let Some(carry) = &state.carry else { return (first, 0) };
        let number = window.number();
        let unallocated = carry.peek_unallocated(number);
        // This slice's share may have been taken already, and then does not come again.
        let first = if unallocated.start > number { 0 } else { first };
        let late = unallocated.map(|number| share(slices.earlier(window, number), slices.amount)).sum();
        (first, carry.left_for(number, late, &state.open, &state.ring))
    }

    /// Returns whether a request is not worth queuing because it needs more than twice what this replica and its
    /// reachable peers can spend (docs/internals/algorithm.md section 8).
    pub(crate) fn is_hopeless(&self, fleet: &Fleet, key: KeyNo, request: &AdmissionRequest, now: Timestamp) -> bool {
        let amount = required(&request.claim, self.limits.keys[key].key.quota.unit());
        self.obtainable(fleet, key, request.class, now) < amount.div_ceil(2)
    }

    /// Returns what a class may spend of the current window on this replica and its reachable peers.
    pub(crate) fn obtainable(&self, fleet: &Fleet, key: KeyNo, class: ClassNo, now: Timestamp) -> u64 {
        let state = &self.limits.keys[key];
        let window = state.window_at(now);
        let own = state.available_to(class, window.number(), now);
        own + self.reachable_rights(fleet, key, window, Some(class), &self.reachable(fleet, now))
    }

    /// Builds the rejection for a request. Of the quotas that are short, it names the one that has room last.
    pub(crate) fn rejection(
        &mut self,
        fleet: &Fleet,
        limit: LimitNo,
        shortfall: Option<Shortfall>,
        request: &AdmissionRequest,
        now: Timestamp,
    ) -> Denied {
        // A request can be rejected although nothing is short, as on a leaving replica. Any quota then serves to start
        // with.
        let key = match shortfall {
            Some(shortfall) => shortfall.key,
            None => self.limits.in_force(limit, now).next().unwrap_or(self.limits[limit].keys[0]),
        };

        // If only the boundary guard blocks the request, report the window that has just ended, which is the full one.
        if let Some(retry_after) = shortfall.and_then(|shortfall| shortfall.guard_remaining(request.edge, now)) {
            let last = self.limits.keys[key].window_at(now).start().minus(Duration::from_millis(1));
            return Denied::Exhausted {
                standing: Box::new(self.class_quota_status(fleet, key, request.class, last)),
                retry_after,
            };
        }

        let outlook = |key| {
            let standing = self.class_quota_status(fleet, key, request.class, now);
            Outlook { earliest: self.fits_in(fleet, key, &standing, request, now), key, standing }
        };
        let mut last = outlook(key);
        for other in self.limits.in_force(limit, now).filter(|other| *other != key).map(outlook) {
            // A quota whose retry time is only that of a transfer is not short in the fleet.
            if other.earliest > TRANSFER_TIME && other.earliest > last.earliest {
                last = other;
            }
        }
        let Outlook { earliest, key, standing } = last;

        let amount = required(&request.claim, standing.quota.unit());
        // If the clock has stepped back, this replica stays in its windows until the clock has caught up.
        let retry_after = fleet.time.behind(fleet.time.clock) + earliest + self.jitter(key, earliest);
        let obstacle = self.obstacle(fleet, key, &standing, amount, now);
        // The retry time of a bucket comes from its recent usage, but users see its level.
        let standing = Box::new(if standing.is_bucket() {
            self.for_class(fleet, key, request.class, self.reported_status(fleet, key, now), now)
        } else {
            standing
        });

        match obstacle {
            Some(why) => Denied::Unreachable { standing, retry_after, why },
            None => Denied::Exhausted { standing, retry_after },
        }
    }

    /// Returns why this replica cannot obtain `amount` although the fleet has it, or `None` if the quota is simply
    /// exhausted.
    fn obstacle(
        &self,
        fleet: &Fleet,
        key: KeyNo,
        standing: &Standing,
        amount: u64,
        now: Timestamp,
    ) -> Option<Obstacle> {
        let state = &self.limits.keys[key];
        // `in_time` is the quota here and at reachable peers. `vested` is the part of the limit released so far.
        let in_time = standing.spendable + standing.margin_reachable;
        // There is no obstacle if the fleet lacks the amount, if it is within reach, or if no peer can hold rights.
        if fleet.roster.is_leaving() {
            Some(Obstacle::Leaving)
        } else if standing.vested.saturating_sub(standing.used) < amount
            || in_time >= amount
            || !fleet.attached
            || !state.mode_in(state.window_at(now)).has_rights()
        {
            None
        } else if !fleet.roster.has_joined() {
            Some(Obstacle::NotJoined)
        } else if fleet.roster.is_clock_off() {
            Some(Obstacle::ClockOff)
        } else if fleet.roster.is_declared_gone() || fleet.roster.is_fenced(now) {
            Some(Obstacle::Excluded)
        } else if fleet.roster.peers().any(|(id, _)| !fleet.is_reachable(id, now)) {
            Some(Obstacle::PeersSilent)
        } else {
            (fleet.peers.clocks_off() > 0).then_some(Obstacle::PeerClockOff)
        }
    }

    /// Returns the time until a request is expected to fit into one quota (docs/internals/algorithm.md section 6).
    fn fits_in(
        &self,
        fleet: &Fleet,
        key: KeyNo,
        standing: &Standing,
        request: &AdmissionRequest,
        now: Timestamp,
    ) -> Duration {
        let state = &self.limits.keys[key];
        let slices = standing.quota.slices();
        let window = slices.length();
        let amount = required(&request.claim, standing.quota.unit());
        let current = state.window_at(now);
        let queue_time = self.queue_time(fleet, key, request.class, now);

        // The request needs a transfer, or else a takeover, or else new quota. A lifetime above 1 means a token bucket.
        let earliest = if standing.spendable + standing.margin_reachable >= amount && queue_time.is_zero() {
            TRANSFER_TIME.min(window)
        } else if let Some(time) = self.takeover_time(fleet, key, request, now) {
            time.min(current.end().since(now))
        } else if slices.lifetime > 1 {
            // A bucket's recent usage does not show its level, because the oldest refills are spent first.
            let at_peers = self.reachable_rights(fleet, key, current, None, &self.reachable(fleet, now));
            let level = state.balance(current.number()) + at_peers as i64;
            // The retry may reach a pod whose clock is behind.
            let skew = Duration::from_millis(request.edge.early_ms);
            slices.refilled_at(current, amount.saturating_add_signed(-level)).plus(skew).since(now)
        } else {
            let covered = slices.covered_at(current, standing.used, amount, now);
            // For a short time after this window ends, requests are charged to both it and the next window (the
            // boundary guard). This window has too little quota for the request, so add that time to the wait.
            let guarded_ms = if slices.guarded && covered >= current.end() { request.edge.early_ms } else { 0 };
            covered.plus(Duration::from_millis(guarded_ms)).since(now)
        };

        // A request that can wait for its turn may come back as soon as the queue has moved.
        if request.policy.is_last() { earliest } else { earliest.saturating_add(queue_time) }
    }

    /// Returns a random delay, so that rejected callers do not all retry at the same moment. It is at most the time that
    /// their backlog needs at the limit's rate, and 10% of a slice or of a minute.
    fn jitter(&mut self, key: KeyNo, earliest: Duration) -> Duration {
        let state = &self.limits.keys[key];
        let length = state.slices.length();
        // The backlog is the demand, in units per second, that accumulates until the earliest retry.
        let backlog = u128::from(state.demand) * earliest.as_millis() / 1_000;
        let backlog_ms = backlog.saturating_mul(length.as_millis()) / u128::from(state.slices.amount);

        // SDKs ignore a delay above `MAX_OBEYED_DELAY`, so the jitter must not push a shorter one beyond it.
        let most = (length.min(MAX_OBEYED_DELAY) / 10).min(MAX_OBEYED_DELAY.checked_sub(earliest).unwrap_or(length));
        Duration::from_millis(self.random.below(most.as_millis().min(backlog_ms) as u64 + 1))
    }

    /// Returns what a class's rejected requests can expect of a quota, or `None` if that is no longer in force.
    #[cfg(feature = "tower")]
    pub(crate) fn prospects(
        &self,
        fleet: &Fleet,
        limit: LimitNo,
        class: ClassNo,
        quota: crate::quota::Quota,
        response_time: Duration,
    ) -> Option<Prospects> {
        let now = fleet.time.now;
        let is_named = |key: &KeyNo| self.limits.keys[*key].version_at(now).quota == quota;
        let key = self.limits.in_force(limit, now).find(is_named)?;
        Some(Prospects {
            bucket_usage: self.limits.keys[key].carry.as_ref().map(|_| self.class_quota_status(fleet, key, class, now)),
            lent: self.net_transferred(fleet, key, class, response_time, now),
            busy_peers: self.busy_peers(key, response_time, now),
            per_slice: (quota.slices().amount as f64 * self.own_part(fleet, key, now)).ceil() as u64,
            queued: self.queues.expected_usage(limit, class),
            queued_without_estimate: self.queues.claims_without_estimate(limit, class),
            has_lost_peer: fleet.has_lost_peer(now),
        })
    }
}

/// The facts from which the admission path refines a retry time.
#[cfg(feature = "tower")]
pub(crate) struct Prospects {
    /// For a bucket, its status by recent usage, which bounds the refunds to come.
    pub(crate) bucket_usage: Option<Standing>,
    /// The quota that this replica expects to have in each window or slice.
    pub(crate) per_slice: u64,
    /// The expected usage of the queued requests.
    pub(crate) queued: crate::quota::Claim,
    /// The part of that which is whole reservations, because those requests have no usage estimate.
    pub(crate) queued_without_estimate: crate::quota::Claim,
    pub(crate) has_lost_peer: bool,
    /// The quota that peers have fetched from this replica, unless they have been idle for a response time.
    pub(crate) lent: u64,
    pub(crate) busy_peers: super::forecast::BusyPeers,
}
