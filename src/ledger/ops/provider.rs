//! What upstreams let through now, and what that changes here.
//!
//! A provider can lower a limit, and others can use the same account. Each replica then takes its part of less in every later slice.
//! So the rights of all replicas are never more than without this, whatever an upstream or a peer says.

use crate::ledger::Ledger;
use crate::ledger::limits::provider::{BELIEVED, Learned, MINUTE, Mark, Told};
use crate::ledger::message::{Message, Target};
use crate::quota::{EPSILON, KeyNo, LimitId, LimitNo, Quota, Timestamp, Unit, WindowKind};

impl Ledger {
    /// Notes what all replicas have used by now. An answer says what was left when its request came, which may be long ago.
    pub(crate) fn mark(&self, limit: LimitNo, now: Timestamp) -> Mark {
        let now = self.time.now.max(now);
        let mut used = [None; 4];
        for key in self.limits.in_force(limit, now) {
            let state = &self.limits.keys[key];
            let quota = state.key.quota;
            if quota.kind() == WindowKind::Fixed && quota.window().duration() == MINUTE {
                used[quota.unit() as usize] = Some(state.used_in(state.window_at(now)));
            }
        }
        Mark { at: now, used }
    }

    /// Takes what an upstream said in its answer to a request that was sent at `mark`; nothing if it refused without figures.
    pub(crate) fn learn(&mut self, limit: LimitNo, mark: Mark, told: &[Told]) {
        told.iter().for_each(|told| self.limits[limit].upstream.learn(mark, *told));
        let first = self.limits.in_force(limit, mark.at).next().filter(|_| told.is_empty());
        if let Some(key) = first {
            let quota = self.limits.keys[key].key.quota;
            self.limits[limit].upstream.refused(quota, mark);
        }
    }

    /// Tells all peers until when the upstream of a limit wants no requests.
    pub(crate) fn tell_pause(&mut self, limit: LimitId, until: Timestamp) {
        if self.attached {
            self.sending.send(Target::Everyone, Message::Pause(limit, until));
        }
    }

    /// Takes what a peer has learned. What is of a limit that is not configured here, or no longer believed, is ignored.
    pub(crate) fn hear_learned(&mut self, limit: LimitId, unit: Unit, learned: Learned, now: Timestamp) {
        let now = self.time.now.max(now);
        let Some(number) = self.limits.number_of(limit) else { return };
        if learned.at > now.plus(EPSILON * 2) || now.since(learned.at) >= BELIEVED {
            return;
        }
        let most = Quota::MAX_AMOUNT;
        let Learned { limit, others, seen, at } = learned;
        let seen = seen.map(|(used, left)| (used.min(most), left.min(most)));
        let learned = Learned { limit: limit.min(most), others: others.min(most), seen, at };
        self.limits[number].upstream.note(unit, learned, false);
    }

    /// Returns what is known of upstreams, and whether this replica was told so itself.
    pub(crate) fn learned(&self, now: Timestamp) -> Vec<(LimitId, Unit, Learned, bool)> {
        let now = self.time.now.max(now);
        let limits = self.limits.iter().filter(|(_, limit)| limit.configured);
        let known = limits.flat_map(|(_, limit)| {
            let id = LimitId::of(&limit.name);
            limit.upstream.known(now).map(move |(unit, learned, own)| (id, unit, learned, own))
        });
        known.collect()
    }

    /// Deals what was held back of the running window, as far as answers say that the upstream lets it through.
    pub(in crate::ledger) fn deal_rest(&mut self, key: KeyNo, now: Timestamp) {
        let Some(known) = self.upstream_of(key) else { return };
        let state = &mut self.limits.keys[key];
        let running = state.window_at(now).number();
        let held = state.held_back.as_mut().filter(|held| held.window == running && held.amount > 0);
        let (Some(held), Some(account)) = (held, state.open.get_mut(&running)) else { return };
        let more = known.left_of(account.key.quota, held.share, now, now).saturating_sub(held.share - held.amount);
        held.amount -= more;
        account.cover(more, &state.ring);
    }

    /// Returns what this fleet can use of an amount of a quota in a window that begins at `start`, as its upstream says.
    pub(in crate::ledger) fn let_through(
        &self,
        key: KeyNo,
        quota: Quota,
        amount: u64,
        start: Timestamp,
        now: Timestamp,
    ) -> u64 {
        self.upstream_of(key).map_or(amount, |known| known.left_of(quota, amount, start.max(now), now))
    }

    /// Returns what is known of the upstream's limit behind a quota.
    pub(in crate::ledger) fn upstream_of(&self, key: KeyNo) -> Option<Learned> {
        let state = &self.limits.keys[key];
        self.limits[state.limit].upstream.behind(state.key.quota)
    }
}
