//! The operator and the clients of the scenario `life-outages`.

use quotum::ledger::{Learned, LimitId};
use quotum::{Limiter, Unit};

use super::clients::{CALLERS, LONGEST_RESPONSE};
use super::{Call, Limit, SickPod, Step};
use crate::Micros;
use crate::fleet::DEPLOYMENT;
use crate::fleet::world::World;
use crate::life::{Outage, Outages, Sickness};
use crate::scenario::Plan;

/// A client that takes a part of a limit asks for this fraction of it at a time, and for an eighth of that at the end.
pub(super) const LARGE_REQUESTS: u64 = 16;

/// Gives a pod the provider's limit, which is half of the configured one.
pub(in crate::fleet) fn report_provider_limit(limiter: &Limiter, plan: &Plan) {
    if plan.outages().is_some_and(|outages| outages.has_learned_limit) {
        let learned = Learned { limit: Limit::Fixed.amount(plan) / 2, others: 0, seen: None, at: limiter.now() };
        limiter.receive_learned(LimitId::of(DEPLOYMENT), Unit::Tokens, learned);
    }
}

impl World {
    pub(super) fn outages(&self) -> Outages {
        self.plan.outages().expect("only a plan with outages gets here")
    }

    /// Returns whether an action has to wait.
    pub(super) fn delays(&self, outage: Outage) -> bool {
        match outage {
            Outage::AwaitExits => self.by_addr.values().any(|it| self.life.stopped.contains(it)),
            Outage::AwaitCalm => self.at < self.calm_from(),
            _ => false,
        }
    }

    pub(super) fn begin_outage(&mut self, outage: Outage) {
        match outage {
            Outage::Start(slot) => self.start_with_latest_limits(slot),
            Outage::Crash(slot) => {
                self.at_slot(slot).into_iter().for_each(|replica| self.excuse_last_usage_of(replica));
                self.kill(slot, self.plan.end);
                self.excuse_callers_usage_at_ended_pods();
            }
            Outage::Stall { slot, lasts } => {
                let Some(replica) = self.at_slot(slot) else { return };
                let until = self.at + lasts;
                self.life.sick = Some(SickPod { replica, sickness: Sickness::Pause, since: self.at, until });
                self.begin_isolation(replica, until);
            }
            Outage::Cut { slot } => {
                self.links.flaps.push((slot, 0));
                self.at_slot(slot).into_iter().for_each(|replica| self.begin_isolation(replica, self.plan.end));
            }
            Outage::Heal => {
                self.end_isolation();
                self.links.flaps.clear();
            }
            Outage::Edit => {
                for slot in 0..self.slots.len() {
                    self.slot_versions.entry(slot).or_insert(0);
                }
                self.versions.push(self.plan.quotas.clone());
                self.sets.push(0);
            }
            Outage::Reload(slot) => self.reload(slot),
            Outage::Take { percent } => self.begin_taking(percent),
            Outage::TakeSlots => self.take_slots(),
            Outage::End => {
                self.check_spent_again();
                self.plan.end = self.at;
            }
            Outage::AwaitExits | Outage::AwaitCalm => {}
        }
    }

    fn start_with_latest_limits(&mut self, slot: usize) {
        if slot == self.slots.len() {
            self.new_slot();
        }
        if self.by_addr.is_empty() && !self.replicas.is_empty() {
            self.excuse_usage_before_cold_start();
        }

        self.slot_versions.insert(slot, self.versions.len() - 1);
        self.start(slot);
    }

    fn reload(&mut self, slot: usize) {
        self.reconfigure(slot, self.versions.len() - 1);
        self.life.record.reloaded = Some(self.at);
        self.life.record.last_event = self.at;

        let process = self.at_slot(slot).and_then(|replica| self.replicas[replica].process.as_mut());
        if let Some(process) = process
            && let Some(load) = &mut process.life_load
        {
            load.apply_edit(&process.limiter, &self.plan);
        }
    }

    /// Starts one client for each of the deployments' rate limits, and one for some of the callers.
    fn begin_taking(&mut self, percent: u64) {
        let limits = Limit::of_deployments(&self.plan).iter().filter(|limit| !limit.has_slots());
        for limit in limits.copied().chain([Limit::CallerRate; CALLERS as usize / 2]) {
            let Some(call) = self.draw_ready_call(limit) else { continue };
            if self.is_in_transition(limit) || self.is_being_taken(call) {
                continue;
            }

            let largest = limit.quota(&self.plan).largest_claim();
            let cost = (largest / LARGE_REQUESTS).max(limit.cost());
            self.send_call(Call { cost, taken: Some(largest * percent / 100), ..call });
        }
    }

    fn take_slots(&mut self) {
        self.life.has_traffic = false;
        for limit in [Limit::Slots, Limit::CallerSlots] {
            if let Some(call) = self.draw_ready_call(limit) {
                self.send_call(Call { taken: Some(2 * limit.amount(&self.plan)), ..call });
            }
        }
    }

    /// Returns whether a client that takes a part of this call's limit is waiting for a decision.
    pub(super) fn is_being_taken(&self, call: Call) -> bool {
        let loads = self.replicas.iter().filter_map(|it| it.process.as_ref()?.life_load.as_ref());
        let mut waiting = loads.flat_map(|load| load.waiting.values());
        waiting.any(|(other, _)| other.taken.is_some() && other.limit == call.limit && other.caller == call.caller)
    }

    /// Handles a decision. In this scenario, `taken` is what the client has yet to take.
    pub(super) fn decide_in_outages(&mut self, call: Call, number: u64, result: Result<(), String>) {
        match &result {
            Ok(()) => self.record_admission(call),
            Err(why) => self.judge_outage(call, why),
        }
        if result.is_ok() && !(call.limit.has_slots() && call.taken.is_some()) {
            let hold: Micros = if call.taken.is_some() { 0 } else { self.life.rng.below(LONGEST_RESPONSE) };
            self.life_step_after(hold, Step::End(call.replica, number));
        }

        let Some(wanted) = call.taken else { return };
        self.life.record.last_taken.insert((call.limit, call.caller), self.at);
        let small = (call.limit.quota(&self.plan).largest_claim() / LARGE_REQUESTS / 8).max(call.limit.cost());
        let next = match result {
            Ok(()) if wanted > call.cost => Call { taken: Some(wanted - call.cost), ..call },
            Err(_) if call.cost > small => Call { cost: small, ..call },
            _ => return,
        };
        if !self.life.stopped.contains(&call.replica) {
            self.life_step_after(1_000, Step::Send(Call { at: self.at + 1_000, beside: 0, ..next }));
        }
    }
}
