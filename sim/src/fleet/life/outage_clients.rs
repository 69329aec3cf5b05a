//! The clients of the scenarios of the presets, which repeat a rejected request once.

use quotum::{Preset, Timestamp};

use super::clients::{CALLERS, LONGEST_RESPONSE};
use super::{Call, Limit, Step};
use crate::Micros;
use crate::fleet::world::World;

/// A client that takes a part of a limit asks for this fraction of it at a time, and for an eighth of that at the end.
const LARGE_REQUESTS: u64 = 16;

const REPEAT_AFTER: Micros = 1_000_000;
const LONGEST_LONG_RESPONSE: Micros = 20_000_000;

impl World {
    /// Returns the limits that clients take parts of: the deployments' rate limits, and those of some callers.
    fn taken_limits(&self) -> Vec<Limit> {
        let limits = Limit::of_deployments(&self.plan).iter().filter(|limit| !limit.has_slots());
        let budgets: &[Limit] = if self.outages().takes_budgets { &[Limit::CallerDay, Limit::Budget] } else { &[] };
        limits.chain(&[Limit::CallerRate; CALLERS as usize / 2]).chain(budgets).copied().collect()
    }

    /// Starts one client for each limit that has none.
    pub(super) fn begin_taking(&mut self, percent: u64) {
        for limit in self.taken_limits() {
            if let Some(call) = self.draw_ready_call(limit)
                && !self.is_being_taken(call)
            {
                self.take(call, percent);
            }
        }
    }

    /// Starts a client for each limit at every pod.
    pub(super) fn overload(&mut self) {
        for (index, limit) in self.taken_limits().into_iter().enumerate() {
            let caller = if Limit::OF_CALLERS.contains(&limit) { (index as u64 % CALLERS) as u8 } else { 0 };
            for replica in self.serving_pods() {
                let call = Call { replica, caller, ..self.draw_call(limit) };
                if self.can_send(call) {
                    self.take(call, 200);
                }
            }
        }
    }

    fn take(&mut self, call: Call, percent: u64) {
        if !self.is_being_added(call.limit) {
            let largest = call.limit.quota(&self.plan).largest_claim();
            let cost = (largest / LARGE_REQUESTS).max(call.limit.cost());
            let call = self.with_response(Call { cost, taken: Some(largest * percent / 100), ..call });
            self.send_call(call);
        }
    }

    /// Draws the usage of a large request. With `never_exceed`, the reservation is an upper bound.
    fn with_response(&mut self, call: Call) -> Call {
        if !self.outages().has_long_responses || call.limit == Limit::RequestBucket || call.limit.has_slots() {
            return call;
        }
        let most = if self.plan.preset == Some(Preset::NeverExceed) { 100 } else { 200 };
        let least = if self.outages().has_large_refunds { 10 } else { 100 };
        Call { used_percent: self.life.rng.pick(&[50, least, 100, most]), ..call }
    }

    pub(super) fn take_slots(&mut self) {
        self.life.has_traffic = false;
        for limit in [Limit::Slots, Limit::CallerSlots] {
            if let Some(call) = self.draw_ready_call(limit) {
                self.send_call(Call { taken: Some(2 * limit.amount(&self.plan)), ..call });
            }
        }
    }

    /// Returns whether a client that takes a part of this call's limit is waiting for a decision.
    fn is_being_taken(&self, call: Call) -> bool {
        let loads = self.replicas.iter().filter_map(|it| it.process.as_ref()?.life_load.as_ref());
        let mut waiting = loads.flat_map(|load| load.waiting.values());
        waiting.any(|(other, _)| other.taken.is_some() && other.limit == call.limit && other.caller == call.caller)
    }

    /// Sends a client's next request, unless its pod has stopped or is no longer ready.
    pub(super) fn send_if_ready(&mut self, call: Call) {
        if !self.life.stopped.contains(&call.replica) && self.can_send(call) {
            self.send_call(Call { at: self.at, beside: 0, ..call });
        }
    }

    /// Handles a decision. In these scenarios, `taken` is what the client has yet to take.
    pub(super) fn decide_in_outages(&mut self, call: Call, number: u64, result: Result<(), String>) {
        if result.is_ok() && self.has_outdated_reservation(call) {
            return self.reserve_again(call, number);
        }

        if result.is_ok() || self.admits_planted_excess(call) {
            let hold = self.draw_response_time(call);
            self.record_decision(call, Some(hold));
            self.life_step_after(hold, Step::End(call.replica, number));
            if let Some(wanted) = call.taken.filter(|wanted| *wanted > call.cost) {
                self.continue_taking(Call { taken: Some(wanted - call.cost), ..call });
            }
            return;
        }

        self.record_decision(call, None);
        let small = (call.limit.quota(&self.plan).largest_claim() / LARGE_REQUESTS / 8).max(call.limit.cost());
        if !call.is_repeat {
            self.life_step_after(REPEAT_AFTER, Step::Send(Call { is_repeat: true, ..call }));
        } else if call.cost > small {
            self.continue_taking(Call { cost: small, ..call });
        }
    }

    fn continue_taking(&mut self, call: Call) {
        let next = self.with_response(Call { is_repeat: false, ..call });
        self.life_step_after(1_000, Step::Send(next));
    }

    fn draw_response_time(&mut self, call: Call) -> Micros {
        match call.taken {
            None => self.life.rng.below(LONGEST_RESPONSE),
            Some(_) if call.limit.has_slots() => self.plan.end,
            Some(_) if self.outages().has_long_responses => self.life.rng.below(LONGEST_LONG_RESPONSE),
            Some(_) => 0,
        }
    }

    /// Returns whether a caller's request has waited across a boundary, and so may have reserved in the ended window.
    fn has_outdated_reservation(&self, call: Call) -> bool {
        let pod = &self.replicas[call.replica];
        let grid = call.limit.quota(&self.plan).grid();
        let window_at = |at| grid.window_at(Timestamp::from_unix_ms(pod.local_ms(at, self.plan.phase)));
        matches!(call.limit, Limit::CallerRate | Limit::CallerDay) && window_at(call.at) != window_at(self.at)
    }

    /// Refunds a reservation and sends its request again, as the proxy does.
    fn reserve_again(&mut self, call: Call, number: u64) {
        if let Some((_, finish)) = self.life_load(call.replica).and_then(|load| load.running.remove(&number)) {
            finish(0);
        }
        self.life_step_after(0, Step::Send(call));
    }
}
