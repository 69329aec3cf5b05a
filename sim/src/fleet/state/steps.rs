//! Opening of a replica's simulated state file.

use quotum::Limiter;
use quotum::ledger::{Boot, Saved};

use crate::canary::Canary;
use crate::fleet::world::World;

/// The value of `dealt` in a record of the fleet's usage.
const USAGE_TAG: u64 = 2;

impl World {
    /// Keeps a process that is about to die from changing its state file. Dropping it refunds its open reservations,
    /// which a killed process cannot do.
    pub(in crate::fleet) fn detach_state(&mut self, replica: usize) {
        let pod = &self.replicas[replica];
        if pod.is_alive()
            && let Some(store) = self.stores.get_mut(&pod.slot)
        {
            *store = store.copy();
        }
    }

    /// Restores the state that the previous process at this address persisted. The recovered quota is subtracted from
    /// that recorded as lost with that process, so that it is not counted twice.
    pub(in crate::fleet) fn restore_state(&mut self, replica: usize, limiter: &Limiter) {
        let slot = self.replicas[replica].slot;
        let boot: Boot = [1 + self.reboots; 16];
        let pages = self.stores.entry(slot).or_default().clone();
        let is_created = std::mem::replace(&mut pages.file().is_created, true);
        let mut saved = is_created.then(|| Saved::recover(&pages.file().bytes, boot, limiter.now())).flatten();

        if self.options.canary == Some(Canary::DamageIgnored) {
            saved.take_if(|saved| !saved.is_whole && !saved.is_of_other_boot);
        }
        if let Some(saved) = &mut saved {
            match self.options.canary {
                Some(Canary::SavingsNotStored) => saved.rights.clear(),
                Some(Canary::TakeoverForgetsStored) => {
                    saved.rights.retain(|(_, rights)| rights.dealt.unix_ms() != USAGE_TAG)
                }
                _ => {}
            }
        }

        let mut is_restored = false;
        if let Some(saved) = &saved
            && let Some(previous) = self.replicas[..replica].iter_mut().rev().find(|earlier| earlier.slot == slot)
        {
            for lost in &mut previous.left_behind {
                let quota = self.plan.quotas[lost.quota];
                let is_same_window = |rights: &quotum::ledger::Rights| {
                    let window = quota.grid().window_at(rights.start);
                    rights.unit == quota.unit() && window.number() == lost.window && window.start() == rights.start
                };
                let found = saved.rights.iter().find(|(_, rights)| is_same_window(rights));
                let recovered = found.map_or(0, |(_, rights)| rights.left);

                lost.amount = lost.amount.saturating_sub(recovered);
                is_restored |= recovered > 0;
            }
        }
        if is_restored {
            self.reach("resumed from persisted state");
        }

        limiter.with_ledger(|ledger, now| ledger.keep(saved, boot, Box::new(pages), now));
    }
}
