//! Planted bugs that exceed one term of the judge's first rule by a tenth, in the daily limit.

use super::{Call, Limit, PlantedExcess};
use crate::canary::Canary;
use crate::fleet::world::World;

impl World {
    pub(super) fn plant_at_cold_start(&mut self) {
        if self.options.canary == Some(Canary::ExcessOfForgotten) && !self.plan.persists_state {
            self.life.planted_excess.granted = self.life.record.usage_of(Limit::Day) / 10;
        }
    }

    pub(super) fn plant_at_cut(&mut self, slot: usize) {
        if self.options.canary == Some(Canary::ExcessOfDoubled) {
            let share = Limit::Day.amount(&self.plan) / self.by_addr.len() as u64;
            self.life.planted_excess = PlantedExcess { granted: share / 10, spent: 0, slot: Some(slot) };
        }
    }

    pub(super) fn admits_planted_excess(&mut self, call: Call) -> bool {
        let excess = &mut self.life.planted_excess;
        if self.options.canary == Some(Canary::ExcessOfAllowed) {
            excess.granted = Limit::Day.amount(&self.plan) / 10;
        }

        let slot = self.replicas[call.replica].slot;
        let may_spend = excess.slot.is_none_or(|only| only == slot && !self.links.flaps.is_empty());
        let is_admitted = call.limit == Limit::Day && may_spend && excess.spent + call.cost <= excess.granted;
        if is_admitted {
            excess.spent += call.cost;
        }
        is_admitted
    }
}
