//! A stopping replica's *savings*, its unspent shares of a token bucket. They go to a peer, or else into its state file.
//!
//! Invariant: a share keeps its slice, and is removed here before it is added anywhere else. So passing it on
//! adds nothing to the shares of a slice, which expire when they would have (docs/internals/algorithm.md section 12).

use crate::membership::Fleet;
use crate::message::savings::Savings;
use crate::message::{Message, ReplicaId, Target};
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::limits::KeyState;
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::protocols::deployments::windows::carry::Share;
use crate::quota::{KeyNo, Shape, Timestamp, Window};

impl KeyState {
    /// Returns the slice with this number, if its refill can be spent here now.
    fn spendable_slice(&self, number: u64, now: Timestamp) -> Option<Window> {
        let current = self.window_at(now);
        let age = current.number().checked_sub(number)?;
        if age >= self.slices.lifetime {
            return None;
        }
        Some(self.slices.earlier(current, number)).filter(|slice| self.ring.is_in_force(slice.start()))
    }

    /// Removes the unspent shares of the slices before `end` from the account of slice `number`.
    fn take_savings(&mut self, number: u64, end: u64) -> Vec<Share> {
        let Some(carry) = &mut self.carry else { return Vec::new() };
        let Some(account) = self.open.get_mut(&number) else { return Vec::new() };
        carry.take_savings(end, account, &self.ring)
    }

    /// Removes what is left in the current slice after its savings, which came from peers. Only they know its age, so
    /// it becomes a share of the oldest slice, and expires with the current one.
    fn take_borrowed(&mut self, current: u64) -> Option<Share> {
        let slice = (current + 1).checked_sub(self.slices.lifetime)?;
        let amount = self.open.get_mut(&current)?.remove_lendable(&self.ring);
        (amount > 0).then_some(Share { slice, amount })
    }

    /// Adds a share to the current slice. It is dropped if it cannot be spent now or that slice is not open.
    fn add_savings(&mut self, share: Share, now: Timestamp) {
        let current = self.window_at(now).number();
        if self.spendable_slice(share.slice, now).is_some()
            && let Some(carry) = &mut self.carry
            && let Some(account) = self.open.get_mut(&current)
        {
            carry.add_savings(share, account, &self.ring);
        }
    }
}

impl Deployments {
    /// Takes this replica's shares of all buckets whose savings may move, even unused ones, and returns those buckets.
    pub(crate) fn open_buckets(&mut self, fleet: &mut Fleet, now: Timestamp) -> Vec<KeyNo> {
        let mut keys = Vec::from_iter(self.limits.numbers().flat_map(|limit| self.limits.in_force(limit, now)));
        keys.retain(|key| {
            let state = &self.limits.keys[*key];
            let slice = state.window_at(now);
            // Only a bucket's shares outlive their slice.
            state.slices.lifetime > 1
                && self.limits.may_transfer(*key, slice, now)
                && self.open(fleet, *key, slice, now).is_some()
        });

        for key in &keys {
            self.carry_over(fleet, *key, now);
        }
        keys
    }

    /// Passes the savings of ended slices to the newest peer that has joined, which is the most likely to stay. The
    /// current slice is handed off like a window.
    pub(crate) fn pass_on_savings(&mut self, fleet: &mut Fleet, now: Timestamp) {
        let mut buckets = self.open_buckets(fleet, now);
        let reachable = fleet.roster.everybody().map(|(id, ..)| id).filter(|id| fleet.is_reachable(*id, now));
        let (leaving, staying): (Vec<_>, Vec<_>) = reachable.partition(|id| fleet.roster.is_gone(*id));
        // With nothing to pass on or no peer to take it, continue only to finish repeating earlier messages.
        if (buckets.is_empty() || leaving.is_empty() && staying.is_empty()) && !self.savings.is_sending() {
            return;
        }

        // Only a handoff carries what is guaranteed to each class.
        buckets.retain(|key| !self.limits[self.limits.keys[*key].limit].classes.has_guarantees());
        // Ask the peers that have borrowed in the current slice to return what they have not spent.
        for state in buckets.iter().map(|key| &self.limits.keys[*key]) {
            let account = state.open.get(&state.window_at(now).number());
            for (borrower, _) in account.into_iter().flat_map(|account| account.given_by(ReplicaIndex::ME)) {
                self.savings.recall_from(self.actors.id_of(borrower), Shape::of(&state.key));
            }
        }

        // Ids sort by start time, so the largest one is the newest.
        if let Some(heir) = staying.into_iter().max_by_key(|id| (fleet.roster.peer_has_joined(*id), *id)) {
            for key in buckets {
                let state = &mut self.limits.keys[key];
                let current = state.window_at(now).number();
                for share in state.take_savings(current, current) {
                    self.savings.pass_on(heir, Shape::of(&state.key), share);
                }
            }
        }

        let Some(messages) = self.savings.next_messages() else { return };
        for savings in messages {
            fleet.send(Target::Replica(savings.heir), Message::Savings(savings));
        }

        // A departure is otherwise announced only to members, so leaving peers would choose this replica as their heir.
        for id in leaving {
            fleet.send_roster(id, now);
        }
    }

    /// Adds what is new in a leaving peer's savings.
    pub(crate) fn handle_savings(&mut self, fleet: &mut Fleet, from: ReplicaId, savings: Savings, now: Timestamp) {
        if savings.heir != fleet.roster.me() {
            return;
        }
        let Some(limit) = self.limits.number_of(savings.limit) else { return };
        let is_named = |key: &KeyNo| Shape::of(&self.limits.keys[*key].key).version() == savings.shape;
        let Some(key) = self.limits.in_force(limit, now).find(is_named) else { return };

        let current = self.limits.keys[key].window_at(now);
        if self.open(fleet, key, current, now).is_none() {
            return;
        }

        // Record this slice as taken before holding shares of it or of earlier ones, or a successor could take them
        // again.
        self.freeze_slice(fleet, current, now);
        self.savings.forget_expired(now);
        self.repay_loan(fleet, key, from, now);

        for (number, total) in savings.totals {
            let Some(slice) = self.limits.keys[key].spendable_slice(number, now) else { continue };
            let state = &mut self.limits.keys[key];
            // The totals are cumulative and are repeated, so only their growth is added.
            let amount = self.savings.merge(from, Shape::of(&state.key), slice.start(), total);
            state.add_savings(Share { slice: number, amount }, now);
        }

        self.carry_over(fleet, key, now);
        self.serve(fleet, limit, now);
    }

    /// Returns an unspent loan to a leaving peer, which passes it on as savings. At the slice's end it would lapse.
    fn repay_loan(&mut self, fleet: &mut Fleet, key: KeyNo, to: ReplicaId, now: Timestamp) {
        let slice = self.limits.keys[key].window_at(now);
        let Some(peer) = self.actors.known(to) else { return };
        if !self.limits.may_transfer(key, slice, now) {
            return;
        }

        let state = &mut self.limits.keys[key];
        if self.savings.must_repay(to, Shape::of(&state.key), slice.end())
            && let Some(account) = state.open.get_mut(&slice.number())
            && account.give(peer, account.unspent_loan(peer, &state.ring), &state.ring) > 0
        {
            self.reply_with_row(fleet, key, slice, peer, to);
        }
    }

    /// Rules out that a later replica takes a share of this slice or an earlier one. A replica that holds only its
    /// peers' shares has not recorded that yet, so its successor would start with a full bucket as well.
    fn freeze_slice(&mut self, fleet: &mut Fleet, slice: Window, now: Timestamp) {
        fleet.roster.freeze_until(slice.start());
        self.store_frozen(fleet, slice.start(), now);
    }

    /// Moves the savings that no peer has taken into the state file. Call it once this replica has stopped spending.
    pub(crate) fn store_savings(&mut self, fleet: &mut Fleet) {
        if self.checkpoint.is_none() {
            return;
        }

        let now = fleet.time.now;
        for key in self.open_buckets(fleet, now) {
            let state = &self.limits.keys[key];
            let current = state.window_at(now);
            let next = state.window_after(now);

            // A peer may already have all of the next slice. The next process must not take it too if it starts first.
            let account = state.open.get(&next.number());
            if account.is_some_and(|account| account.peers.values().any(|row| row.spendable > 0)) {
                self.freeze_slice(fleet, next, now);
            }
            if fleet.roster.has_frozen(next.start()) {
                self.open(fleet, key, next, now); // The next process could not take this share.
            }

            let state = &mut self.limits.keys[key];
            // Take the unspent shares up to the current slice first. What then remains was borrowed from peers.
            let mut shares = state.take_savings(current.number(), next.number());
            shares.extend(state.take_borrowed(current.number()));

            // Record the slice even without a share of it: peers take those that begin while this replica is stopping.
            self.freeze_slice(fleet, current, now);
            let state = &mut self.limits.keys[key];
            shares.extend(state.take_savings(next.number(), next.number() + 1));

            let Some(checkpoint) = &mut self.checkpoint else { return };
            for share in shares {
                checkpoint.store_savings(&state.key, state.slices.earlier(next, share.slice), share.amount);
            }
        }
    }

    /// Adds the savings that the previous process has stored, if the current slice is open.
    pub(crate) fn restore_savings(&mut self, key: KeyNo, now: Timestamp) {
        let Some(checkpoint) = &mut self.checkpoint else { return };
        let state = &mut self.limits.keys[key];
        if state.open.contains_key(&state.window_at(now).number()) {
            for share in checkpoint.take_savings(&state.key, now) {
                state.add_savings(share, now);
            }
        }
    }
}
