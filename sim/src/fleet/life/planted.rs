//! Planted bugs for the judge. Most exceed one term of its first rule by a tenth, in the daily limit.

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

    /// Returns the usage with which a pod settles a response.
    pub(super) fn settled_amount(&self, call: Call) -> u64 {
        if self.options.canary == Some(Canary::RefundDropped) { call.used().max(call.cost) } else { call.used() }
    }

    /// Returns whether a budget has room if only the usage on the request's side of a cut counts.
    fn fits_own_side(&self, call: Call) -> bool {
        let Some(cut) = self.life.record.cuts.last() else { return false };
        if self.links.cut_off.is_empty() {
            return false;
        }

        let is_cut_off = |pod: usize| self.links.cut_off.contains(&self.replicas[pod].slot);
        let requests = self.life.record.requests.get(&(call.limit, call.caller)).into_iter().flatten();
        let began = self.since_epoch(cut.lasts.start);
        let known = requests.filter(|it| it.decided < began || is_cut_off(it.pod) == is_cut_off(call.replica));
        known.filter_map(|request| request.used).sum::<u64>() + call.cost <= call.limit.amount(&self.plan)
    }

    pub(super) fn admits_planted_excess(&mut self, call: Call) -> bool {
        if self.options.canary == Some(Canary::BudgetSpentOnBothSides) {
            return call.limit == Limit::Budget && self.fits_own_side(call);
        }

        let excess = &mut self.life.planted_excess;
        if self.options.canary == Some(Canary::ExcessOfAllowed) {
            excess.granted = Limit::Day.amount(&self.plan) / 10;
        }

        let slot = self.replicas[call.replica].slot;
        let may_spend = excess.slot.is_none_or(|only| only == slot && !self.links.cut_off.is_empty());
        let is_admitted = call.limit == Limit::Day && may_spend && excess.spent + call.cost <= excess.granted;
        if is_admitted {
            excess.spent += call.cost;
        }
        is_admitted
    }
}
