//! Light traffic at the pods that are ready, and the clients that take all that is left at the end.

use std::task::{Context, Poll};

use super::{Call, LifeLoad, Limit, Step};
use crate::Micros;
use crate::fleet::world::World;

pub(super) const CALLERS: u64 = 8;
pub(super) const LONGEST_RESPONSE: Micros = 2_000_000;

impl World {
    pub(super) fn life_load(&mut self, replica: usize) -> Option<&mut LifeLoad> {
        self.replicas[replica].process.as_mut()?.life_load.as_mut()
    }

    pub(super) fn send_light_request(&mut self) {
        let Some(life) = self.plan.life.as_ref().filter(|_| self.life.has_traffic) else { return };
        let pause = self.life.rng.below(2 * life.pause);
        self.life_step_after(pause, Step::Arrive);
        if self.plan.outages().is_some() {
            self.record_readiness();
        }

        let limit = match self.life.rng.below(3) {
            0 => Limit::CallerRate,
            1 => self.life.rng.pick(&Limit::OF_CALLERS),
            _ => self.life.rng.pick(Limit::of_deployments(&self.plan)),
        };
        if let Some(call) = self.draw_ready_call(limit) {
            self.send_call(call);
        }
    }

    /// Draws a call, unless its pod is not ready or lacks the limit.
    pub(super) fn draw_ready_call(&mut self, limit: Limit) -> Option<Call> {
        if self.serving_pods().is_empty() {
            return None;
        }
        let call = self.draw_call(limit);
        self.can_send(call).then_some(call)
    }

    pub(super) fn can_send(&mut self, call: Call) -> bool {
        let has_limit = self.life_load(call.replica).is_some_and(|load| load.has(call.limit));
        has_limit && self.paused_until(call.replica).is_none() && self.is_pod_ready(call.replica)
    }

    pub(super) fn exhaust_limits(&mut self, limits: impl Iterator<Item = Limit>) {
        for limit in limits {
            let call = self.draw_call(limit);
            let cost = if limit.has_slots() { 1 } else { self.rest_of(call) / 8 };
            self.life.exhausting += 1;
            self.life_step_after(0, Step::Send(Call { cost, taken: Some(0), ..call }));
        }
    }

    pub(super) fn draw_call(&mut self, limit: Limit) -> Call {
        let pods = self.serving_pods();
        let caller = if Limit::OF_CALLERS.contains(&limit) { self.life.rng.below(CALLERS) as u8 } else { 0 };
        let replica = self.life.rng.pick(&pods);
        Call {
            replica,
            limit,
            caller,
            cost: limit.cost(),
            at: self.at,
            beside: 0,
            taken: None,
            is_repeat: false,
            used_percent: 100,
        }
    }

    pub(super) fn send_call(&mut self, mut call: Call) {
        for load in self.replicas.iter_mut().filter_map(|it| it.process.as_mut()?.life_load.as_mut()) {
            let waiting = load.waiting.values_mut().map(|(other, _)| other);
            let open = waiting.chain(load.running.values_mut().map(|(other, _)| other));
            for other in open.filter(|it| it.limit == call.limit && it.caller == call.caller) {
                other.beside += 1;
                call.beside += 1;
            }
        }
        self.set_clock(call.replica);
        self.oracle.figures.offered += 1;
        let number = self.oracle.figures.offered;
        self.line(Some(call.replica), || format!("request {number}: {call:?}"));
        let Some(load) = self.life_load(call.replica) else { return };
        load.waiting.insert(number, (call, load.acquire(call)));
        self.fire_team_timers(call.replica);
        self.poll_decision(call.replica, number);
        self.flush(call.replica);
    }

    /// Polls the requests whose wakers have fired.
    pub(in crate::fleet) fn serve_life_requests(&mut self, replica: usize) {
        self.fire_team_timers(replica);
        while self.plan.life.is_some() {
            self.write_usage_log(replica, 0);
            let woken = self.life_load(replica).map(|load| load.woken.take()).unwrap_or_default();
            if woken.is_empty() {
                return;
            }
            woken.into_iter().for_each(|number| self.poll_decision(replica, number));
        }
    }

    fn fire_team_timers(&mut self, replica: usize) {
        let at = self.at;
        if let Some(load) = self.life_load(replica)
            && let Some(teams) = &load.teams
            && load.waiting.values().any(|(call, _)| call.limit == Limit::TeamRate)
        {
            teams.advance_to(at);
        }
    }

    fn poll_decision(&mut self, replica: usize, number: u64) {
        let Some(load) = self.life_load(replica) else { return };
        let waker = load.woken.waker(number).into();
        let Some((call, future)) = load.waiting.get_mut(&number) else { return };
        let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) else { return };
        let call = *call;
        load.waiting.remove(&number);
        let result = result.map(|finish| _ = load.running.insert(number, (call, finish)));
        self.trace.note(&[18, number, u64::from(result.is_ok())]);
        self.line(Some(replica), || format!("request {number}: {result:?}"));
        if self.plan.outages().is_some() {
            return self.decide_in_outages(call, number, result);
        }
        if result.is_ok() && call.limit.is_bucket() {
            self.check_provider_bucket(call);
        }
        match (call.taken, result) {
            (None, Ok(())) => {
                self.count_admission(call);
                let hold = self.life.rng.below(LONGEST_RESPONSE);
                self.life_step_after(hold, Step::End(replica, number));
            }
            (None, Err(why)) => self.judge_rejection(call, &why),
            (Some(taken), Ok(())) if taken > call.limit.amount(&self.plan) => self.judge_rest(call, taken, "no end"),
            (Some(taken), Ok(())) => {
                if !call.limit.has_slots() {
                    self.life_step_after(0, Step::End(replica, number));
                }
                self.life_step_after(1_000, Step::Send(Call { taken: Some(taken + call.cost), ..call }));
            }
            (Some(_), Err(_)) if call.cost > call.limit.cost() => {
                self.life_step_after(1_000, Step::Send(Call { cost: call.cost / 2, ..call }));
            }
            (Some(taken), Err(why)) => self.judge_rest(call, taken, &why),
        }
    }

    pub(super) fn end_response(&mut self, replica: usize, number: u64) {
        self.set_clock(replica);
        if let Some((call, finish)) = self.life_load(replica).and_then(|load| load.running.remove(&number)) {
            finish(self.settled_amount(call));
            self.flush(replica);
        }
    }
}
