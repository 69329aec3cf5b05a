//! The level of a token bucket: the tokens that the fleet can spend now. No admission decision depends on it.
//!
//! This replica's part is exact. A peer's part is its last reported balance plus its shares of the refills since then,
//! without what has expired. A peer that has never reported is taken to have all its unexpired shares.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::membership::Fleet;
use crate::message::{ReplicaId, Row};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::peers::balances::Balance;
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::quota::{Key, KeyNo, Quota, Shape, Standing, Timestamp, Window};

impl Deployments {
    /// Records the balance in a peer's row of a bucket. Call it before the row is merged.
    pub(super) fn record_balance(
        &mut self,
        fleet: &Fleet,
        key: KeyNo,
        slice: Window,
        actor: ReplicaIndex,
        row: &Row,
        now: Timestamp,
    ) {
        let state = &self.limits.keys[key];
        if state.carry.is_none() {
            return;
        }
        let Some(account) = state.open.get(&slice.number()) else { return };

        let previous = account.peers.get(&actor);
        // A peer carries nothing into a slice that it opens early or late, so its first row lacks its savings.
        let is_outside = now < slice.start() || (slice.end() <= now && !fleet.roster.is_too_early(slice));
        let is_untouched = row.reserved == 0 && row.given.is_empty() && !row.is_settled;
        let lacks_savings = is_outside && row.version <= 1 && is_untouched;
        // The balance of an ended slice falls when the peer transfers it, or carries it into the next slice. The second
        // loses no tokens, and the peer sends no row of the next slice if its part of the bucket is then full.
        let is_known = |(to, total): &(ReplicaId, u64)| {
            let mut known = account.given_by(actor);
            *total == 0 || known.any(|(peer, known)| self.actors.id_of(peer) == *to && known >= *total)
        };
        let has_fallen = previous.is_some_and(|previous| row.spendable < previous.spendable);
        let is_carried_over = slice.end() <= now && has_fallen && row.given.iter().all(is_known);

        // A repeated or outdated row must not replace a newer balance.
        let is_outdated = previous.is_some_and(|previous| u64::from(previous.version) >= row.version);
        if lacks_savings || is_carried_over || is_outdated {
            return;
        }

        let change = previous.map_or(0, |previous| row.spendable.saturating_sub(previous.spendable));
        let reported = Balance { slice, unspent: row.spendable, refunded: 0 };
        self.balances.record(Shape::of(&state.key), row.replica, reported, change, now);
    }

    /// Returns a quota's status as users see it. For a bucket, `used` is what is missing from a full one, and
    /// `resets_in` is the time until it is full.
    pub(crate) fn reported_status(&self, fleet: &Fleet, key: KeyNo, now: Timestamp) -> Standing {
        let standing = self.quota_status(fleet, key, now);
        let state = &self.limits.keys[key];
        let Some(carry) = &state.carry else { return standing };
        let current = state.window_at(standing.window_start);
        let slices = standing.quota.slices();

        // `own` is this replica's unspent rights. `spendable` also includes the allowance of `elastic` mode.
        let (own, spendable) = match state.open.get(&current.number()) {
            Some(account) => {
                // The next tick or request carries this over.
                let pending = carry.left_for(current.number(), 0, &state.open, &state.ring) - account.carried;
                (account.owned(&state.ring) + pending, (state.balance(current.number()) + pending).max(0) as u64)
            }
            None => {
                let (share, carried) = self.rights_if_opened(fleet, key, current, now);
                (share as i64 + carried, standing.spendable)
            }
        };
        // Savings in the state file belong to this replica, although they are not in its wallet yet.
        let stored = self.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.savings_of(&state.key, now));
        let own = own + stored as i64;
        let spendable = spendable + stored;

        // What this replica has borrowed and not spent goes back to its peers when the slice ends.
        let borrowed = state
            .open
            .get(&current.number())
            .map_or(0, |account| account.returnable(carry.reachable_peers, &state.ring));
        let returned = (borrowed / fleet.roster.peers().count().max(1) as u64) as i64;

        // `level` sums the balances within reach, and `lowest` is that of the emptiest replica that stays.
        let mut refills = Refills { deployments: self, fleet, key, current, now, shares: BTreeMap::new() };
        let mut level = own;
        let mut lowest = own;
        let mut unreachable = 0;
        for (id, _, gone) in fleet.roster.everybody() {
            if fleet.is_reachable(id, now) && self.has_same_slices(key, id) {
                let balance = refills.balance_of(id);
                level += balance;
                if gone.is_none() {
                    lowest = lowest.min(balance + returned);
                }
            } else if gone.is_none() {
                unreachable += refills.balance_of(id).max(0) as u64;
            }
        }

        let limit = standing.limit;
        let capacity = self.scale_to_provider(key, standing.quota, limit, current.start(), now);
        // A listed address that has not replied has an even part set aside for it, which is out of reach.
        let unanswered = fleet.roster.sharing_addresses_in(current.start());
        let members = fleet.roster.sharing_peers().count() as u64 + 1 + unanswered;
        // Tokens that are out of reach or above the provider's limit do not count as used. Before this replica has
        // joined, that may be all of them.
        let withheld = match fleet.roster.first() {
            Some(_) => unreachable + capacity * unanswered / members + limit.saturating_sub(capacity),
            None => limit,
        };

        let available = (level.max(0) as u64).min(limit);
        let margin_unreachable = withheld.min(limit - available);
        let used = limit - available - margin_unreachable;

        // Each replica refills only its own part, so the emptiest part takes longest.
        let missing = capacity.saturating_add_signed(lowest.saturating_mul(-(members as i64))).max(used);
        let refills_needed = if used == 0 { 0 } else { missing.div_ceil((capacity / slices.lifetime).max(1)) };
        // The cap keeps a huge debt from overflowing the duration.
        let full_at = current.start().plus(slices.length() * refills_needed.min(u16::MAX.into()) as u32);

        Standing {
            used,
            margin_reachable: available.saturating_sub(own.max(0) as u64),
            margin_unreachable,
            spendable,
            debt: own.min(0).unsigned_abs(),
            resets_in: full_at.since(now),
            ..standing
        }
    }

    /// Returns whether a peer's configuration lets it lend from this bucket.
    fn has_same_slices(&self, key: KeyNo, peer: ReplicaId) -> bool {
        let state = &self.limits.keys[key];
        let mismatch = self.limits[state.limit].mismatches.get(&(peer, state.key.quota.unit()));
        let their_quota = mismatch.and_then(|mismatch| mismatch.quota);
        their_quota.is_none_or(|quota| Shape::of(&Key { quota, ..state.key }) == Shape::of(&state.key))
    }
}

/// The members' shares of a bucket's refills. They are computed on demand, because a busy fleet needs none.
struct Refills<'a> {
    deployments: &'a Deployments,
    fleet: &'a Fleet,
    key: KeyNo,
    current: Window,
    now: Timestamp,
    shares: BTreeMap<u64, Refill>,
}

#[derive(Default)]
struct Refill {
    shares: BTreeMap<ReplicaId, u64>,
    /// The part that no present member was entitled to. One may have inherited it from a replica that has stopped.
    inheritable: u64,
}

impl Refills<'_> {
    /// Estimates what a peer owns now. A negative value is debt.
    fn balance_of(&mut self, peer: ReplicaId) -> i64 {
        let state = &self.deployments.limits.keys[self.key];
        let unexpired_in = |slice: u64| (slice + 1).saturating_sub(state.slices.lifetime)..=slice;
        let share = |refill: &Refill| refill.shares.get(&peer).copied().unwrap_or(0);
        let current = self.current.number();

        let reported = self.deployments.balances.get(Shape::of(&state.key), peer);
        // A report from a slice whose refill has expired shows nothing of the current balance.
        let Some(reported) = reported.filter(|balance| balance.slice.number() + state.slices.lifetime > current) else {
            return self.sum(unexpired_in(current), share);
        };

        // A faulty peer may report any number.
        let most = Quota::MAX_AMOUNT as i64;
        let balance = reported.unspent.saturating_add(reported.refunded).clamp(-most, most);
        let slice = reported.slice.number();
        if slice >= current {
            return balance;
        }

        // A balance above the peer's own shares was inherited. It lasts only while the departed replicas' shares do.
        let inherited = (balance - self.sum(unexpired_in(slice), share)).max(0);
        let inherited = inherited.min(self.sum(unexpired_in(current), |refill| refill.inheritable));
        // Add the refills since the report. The peer cannot hold more than the shares that have not expired.
        (balance + self.sum(slice + 1..=current, share)).min(self.sum(unexpired_in(current), share) + inherited)
    }

    fn sum(&mut self, slices: RangeInclusive<u64>, part: impl Fn(&Refill) -> u64) -> i64 {
        slices.map(|number| part(self.refill(number)) as i64).sum()
    }

    /// Returns the estimated shares of one slice's refill, and caches them.
    fn refill(&mut self, number: u64) -> &Refill {
        let Self { deployments, fleet, key, current, now, .. } = *self;
        self.shares.entry(number).or_insert_with(|| {
            let state = &deployments.limits.keys[key];
            let slice = state.slices.earlier(current, number);
            if slice.start() < state.ring.from() {
                return Refill::default();
            }

            // A replica takes its share of an unused slice late, under the amount that is in force then.
            let version =
                state.open.get(&number).map_or_else(|| state.version_at(current.start()), |account| account.key);
            let amount = version.quota.slices().amount;
            let amount = deployments.scale_to_provider(key, version.quota, amount, current.start(), now);

            let shares = fleet.roster.estimate_shares(&version, slice, amount);
            let present = shares.iter().filter(|(id, _)| !fleet.roster.is_gone(**id)).map(|(_, share)| share);
            Refill { inheritable: amount.saturating_sub(present.sum()), shares }
        })
    }
}
