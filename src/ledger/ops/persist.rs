//! Ledger operations that persist unspent rights for a restarted process.

use std::collections::{BTreeMap, BTreeSet};

use crate::ledger::Ledger;
use crate::ledger::limits::KeyState;
use crate::ledger::note::Note;
use crate::ledger::persist::format::{Boot, Saved};
use crate::ledger::persist::{Keep, Kept};
use crate::quota::{KeyNo, Shape, Timestamp};

impl Ledger {
    /// Resumes from the state that the previous process saved, and starts persisting this process's state to the store.
    /// Call it before any reservation and before joining a fleet.
    pub fn keep(&mut self, saved: Option<Saved>, boot: Boot, to: Box<dyn Keep>, now: Timestamp) {
        let now = self.time.advance(now);
        if saved.as_ref().is_some_and(|saved| !saved.is_whole) {
            self.notes.add(Note::StateDamaged);
        }
        let mut kept = Kept::new(saved, boot, to, now);
        self.roster.go_on_after(kept.frozen());
        let is_kept = kept.begin();
        self.kept = Some(kept);
        if !is_kept {
            self.lose_state();
        }
    }

    /// Saves all remaining rights and releases the state store, so that another process can continue while this one is
    /// still running. Nothing may be reserved here afterwards.
    pub fn close_state(&mut self) {
        self.write_all_down();
        self.kept = None;
    }

    /// Persists that shares of windows up to `frozen` may have been spent. Per-caller limits have no other record of
    /// this.
    ///
    /// That also stops a restarted process from taking new shares of deployments' windows that start by then. Their
    /// member counts are therefore stored first, which lets it take the shares that this process never touched.
    pub(in crate::ledger) fn store_frozen(&mut self, frozen: Timestamp, now: Timestamp) {
        let Some(kept) = self.kept.as_mut().filter(|kept| frozen > kept.frozen()) else { return };
        let (mut seen, mut census) = (BTreeSet::new(), BTreeMap::new());
        for key in self.limits.iter().flat_map(|(_, limit)| &limit.keys) {
            let state = &self.limits.keys[*key];
            let slices = state.slices;
            if !seen.insert((slices.grid, slices.instalments)) {
                continue;
            }
            for window in [state.window_at(now), state.window_after(now)] {
                let instalments = (0..slices.instalments).map(|index| slices.instalment_of(window, index));
                for instalment in instalments.filter(|it| kept.frozen() < it.start() && it.start() <= frozen) {
                    let place = self.roster.place(&state.key, instalment, now);
                    census.extend(place.map(|place| (instalment.start(), place.replicas)));
                }
            }
        }
        if !kept.freeze(frozen, census) {
            self.lose_state();
        }
    }

    /// Restores the rights that the previous process left in a newly opened window.
    pub(in crate::ledger) fn go_on_with(&mut self, key: KeyNo, number: u64, now: Timestamp) {
        let Some(kept) = &mut self.kept else { return };
        let (state, dealt) = self.limits.with_dealt(key);
        let Some(account) = state.open.get_mut(&number) else { return };
        if !kept.go_on_with(account) {
            return;
        }
        let slices = account.key.quota.slices();
        for index in 0..account.dealt {
            let instalment = slices.instalment_of(account.window, index);
            dealt.note(Shape::of(&account.key), state.own, instalment, now);
        }
        self.restore_floors(key, number);
    }

    /// Moves rights between the state store and a window's wallet, so that the wallet holds `wanted` if this replica
    /// has that much. See [`Checkpoint::sync_wallet`].
    pub(in crate::ledger) fn spread(&mut self, key: KeyNo, number: u64, wanted: u64) {
        let Some(kept) = &mut self.kept else { return };
        let KeyState { ring, open, typical, .. } = &mut self.limits.keys[key];
        let Some(account) = open.get_mut(&number).filter(|account| account.is_kept()) else { return };
        if !kept.spread(account, ring, *typical, wanted) {
            self.lose_state();
        }
    }

    /// Syncs the wallets of all unexpired windows of a quota with the state store, without a particular request in
    /// mind.
    pub(in crate::ledger) fn spread_all(&mut self, key: KeyNo, now: Timestamp) {
        if self.kept.is_some() {
            let open = self.limits.keys[key].open.values().filter(|account| account.window.end() > now);
            let numbers: Vec<u64> = open.map(|account| account.window.number()).collect();
            numbers.into_iter().for_each(|number| self.spread(key, number, 0));
        }
    }

    /// Persists all remaining rights. Call it once this replica has stopped spending.
    pub(in crate::ledger) fn write_all_down(&mut self) {
        let Some(kept) = &mut self.kept else { return };
        for key in &self.limits.active {
            let KeyState { ring, open, .. } = &mut self.limits.keys[*key];
            open.values_mut().filter(|account| account.is_kept()).for_each(|account| kept.write_down(account, ring));
        }
    }

    /// Discards the persisted rights of a quota's open windows.
    pub(in crate::ledger) fn write_off(&mut self, key: KeyNo) {
        let Some(kept) = &mut self.kept else { return };
        let open = self.limits.keys[key].open.values_mut();
        open.filter(|account| account.kept > 0).for_each(|account| kept.write_off(account));
    }

    /// Stops persisting state and moves the persisted rights back into the wallets. A restarted process will find an
    /// empty file.
    pub(in crate::ledger) fn lose_state(&mut self) {
        self.kept = None;
        for key in &self.limits.active {
            let state = &mut self.limits.keys[*key];
            for account in state.open.values_mut() {
                let left = std::mem::take(&mut account.kept);
                account.refill(left, &state.ring);
            }
        }
        self.notes.add(Note::StateLost);
    }
}
