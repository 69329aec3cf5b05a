//! Opening of a replica's simulated state file.

use std::sync::PoisonError;

use quotum::Limiter;
use quotum::ledger::{Boot, Saved};

use crate::canary::Canary;
use crate::fleet::world::World;

/// The machine's boot id, which is saved with the state. It is constant because simulated machines never reboot.
const BOOT: Boot = [1; 16];

/// The value of `dealt` in a record of the fleet's usage.
const USAGE_TAG: u64 = 2;

impl World {
    /// Keeps a process that is about to die from changing its state file. Dropping it refunds its open reservations,
    /// which a killed process cannot do.
    pub(in crate::fleet) fn detach_state(&mut self, replica: usize) {
        let pod = &self.replicas[replica];
        if let Some(store) = self.stores.get_mut(&pod.slot).filter(|_| pod.is_alive()) {
            *store = store.copy();
        }
    }

    /// Restores the state that the previous process at this address persisted. The recovered quota is subtracted from
    /// that recorded as lost with that process, so that it is not counted twice.
    pub(in crate::fleet) fn restore_state(&mut self, replica: usize, limiter: &Limiter) {
        let slot = self.replicas[replica].slot;
        let pages = self.stores.entry(slot).or_default().clone();
        let mut saved = Saved::read(&pages.0.lock().unwrap_or_else(PoisonError::into_inner), BOOT);
        if self.options.canary == Some(Canary::SavingsNotStored) {
            saved.iter_mut().for_each(|saved| saved.rights.clear());
        }
        if self.options.canary == Some(Canary::TakeoverForgetsStored) {
            saved.iter_mut().for_each(|saved| saved.rights.retain(|(_, it)| it.dealt.unix_ms() != USAGE_TAG));
        }
        let quotas = self.plan.quotas.clone();
        let before = self.replicas[..replica].iter_mut().rev().find(|earlier| earlier.slot == slot);
        let left_behind = before.map(|before| &mut before.left_behind);
        let mut restored = false;
        for (quota, number, had) in left_behind.into_iter().flatten() {
            let is_this = |rights: &quotum::ledger::Rights| {
                let window = quotas[*quota].grid().window_at(rights.start);
                rights.unit == quotas[*quota].unit() && (window.number(), window.start()) == (*number, rights.start)
            };
            let left = saved.iter().flat_map(|saved| &saved.rights).find(|(_, rights)| is_this(rights));
            let left = left.map_or(0, |(_, rights)| rights.left);
            *had = had.saturating_sub(left);
            restored |= left > 0;
        }
        if restored {
            self.reach("resumed from persisted state");
        }
        limiter.with_ledger(|ledger, now| ledger.keep(saved, BOOT, Box::new(pages), now));
    }
}
