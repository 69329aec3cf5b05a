//! Requests for slots, their ends and the final drain.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use quotum::{Slot, SlotDenied};

use super::{SlotLoad, Step};
use crate::Micros;
use crate::canary::Canary;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::in_flight::{Call, PROBE};
use crate::scenario::Promise;

impl World {
    pub(in crate::fleet) fn schedule_slots(&mut self) {
        let Some(script) = &self.plan.in_flight else { return };
        let requests = script.requests.iter().map(|call| (call.at, Step::Request(*call)));
        for (at, step) in
            requests.chain([(script.probe_at, Step::StartProbe), (script.probe_at + PROBE, Step::EndProbe)])
        {
            self.queue.push(at, Event::Slots(Box::new(step)));
        }
    }

    pub(in crate::fleet) fn run_slots_step(&mut self, step: Step) {
        match step {
            Step::Request(call) => self.call(call),
            Step::End(replica, number) => self.end_call(replica, number, false),
            Step::HangUp(replica, number) => self.end_call(replica, number, true),
            Step::StartProbe => self.start_slots_probe(),
            Step::EndProbe => self.end_slots_probe(),
        }
    }

    /// Polls the requests whose wakers have fired.
    pub(in crate::fleet) fn serve_slot_requests(&mut self, replica: usize) {
        while let Some(woken) = self.slot_load(replica).map(|load| load.woken.take()).filter(|it| !it.is_empty()) {
            woken.into_iter().for_each(|number| self.poll_call(replica, number));
        }
    }

    fn slot_load(&mut self, replica: usize) -> Option<&mut SlotLoad> {
        self.replicas[replica].process.as_mut().map(|process| &mut process.slot_load)
    }

    fn slots_step_after(&mut self, delay: Micros, step: Step) {
        self.queue.push(self.at + delay, Event::Slots(Box::new(step)));
    }

    fn is_measuring_slots(&self) -> bool {
        self.plan.in_flight.as_ref().is_some_and(|script| script.measured.is_some())
    }

    /// Returns the pods that a load balancer would use, without those whose release has no slots. In a run with faults
    /// it also uses pods that are not ready.
    fn pods_with_slots(&self) -> Vec<usize> {
        let needs_readiness = self.is_measuring_slots();
        let serves = |number: &usize| {
            let replica = &self.replicas[*number];
            let is_ready =
                || replica.process.iter().any(|it| it.limiter.with_ledger(|ledger, now| ledger.is_ready(now)));
            replica.serves() && (!needs_readiness || is_ready())
        };
        (0..self.replicas.len()).filter(serves).collect()
    }

    fn call(&mut self, call: Call) {
        let pods = self.pods_with_slots();
        let Some(&replica) = pods.get(call.pod % pods.len().max(1)) else { return };
        let (call, number) = (Call { at: self.at, ..call }, self.slot_oracle.next_number());
        self.set_clock(replica);
        self.line(Some(replica), || format!("slot request {number}: {call:?}"));
        let Some(load) = self.slot_load(replica) else { return };
        let Some((deployment, callers)) = &load.limits else { return };
        let slots = call.caller.map_or_else(|| deployment.clone(), |caller| callers.caller([[caller as u8]]));
        match call.wait {
            Some(wait) => {
                load.waiting.insert(number, (call, slots.acquire().wait(Duration::from_micros(wait))));
                self.poll_call(replica, number);
            }
            None => self.decide_call(replica, number, call, slots.try_acquire()),
        }
        if let Some(patience) = call.patience {
            self.slots_step_after(patience, Step::HangUp(replica, number));
        }
        self.flush(replica);
    }

    fn poll_call(&mut self, replica: usize, number: u64) {
        let Some(load) = self.slot_load(replica) else { return };
        let waker = load.woken.waker(number).into();
        let Some((call, future)) = load.waiting.get_mut(&number) else { return };
        let Poll::Ready(result) = Pin::new(future).poll(&mut Context::from_waker(&waker)) else { return };
        let call = *call;
        load.waiting.remove(&number);
        self.decide_call(replica, number, call, result);
    }

    fn decide_call(&mut self, replica: usize, number: u64, call: Call, result: Result<Slot, SlotDenied>) {
        self.trace.note(&[17, number, u64::from(result.is_ok())]);
        self.line(Some(replica), || format!("slot request {number}: {result:?}"));
        match result {
            Ok(slot) => {
                let started = Call { at: self.at, ..call };
                self.slot_load(replica).map(|load| load.running.insert(number, (started, slot)));
                self.check_start(replica, call);
                self.slots_step_after(call.hold, Step::End(replica, number));
            }
            Err(denied) if self.slot_oracle.is_probing => {
                self.oracle.violated(self.at, "no slot is lost", || format!("replica {replica}, {call:?}: {denied}"));
            }
            // A leaving pod rejects its queue. Those clients retry, or the measurement would lack their demand.
            Err(_) if self.is_measuring_slots() && !self.replicas[replica].serves() => {
                self.slots_step_after(0, Step::Request(call));
            }
            Err(_) => {}
        }
    }

    fn end_call(&mut self, replica: usize, number: u64, hangs_up: bool) {
        self.set_clock(replica);
        self.measure_slots();
        let canary = self.options.canary;
        let Some(load) = self.slot_load(replica) else { return };
        load.waiting.remove(&number);
        if let Some((call, slot)) = load.running.remove(&number) {
            let mut waiting = load.waiting.iter().filter(|(_, (other, _))| other.caller == call.caller);
            match (canary, waiting.next().map(|(next, (call, _))| (*next, *call))) {
                (Some(Canary::SlotLeaked), _) if hangs_up => load.leaked.push(slot),
                (Some(Canary::SlotKeptLocally), Some((next, call))) => {
                    load.waiting.remove(&next);
                    self.decide_call(replica, next, call, Ok(slot));
                }
                _ => drop(slot),
            }
            self.line(Some(replica), || format!("slot request {number} ends"));
            if self.slot_oracle.is_probing && call.caller.is_some() {
                self.slots_step_after(0, Step::Request(Call { pod: call.pod + 1, ..call }));
            }
        }
        self.flush(replica);
    }

    fn start_slots_probe(&mut self) {
        let Some(script) = &self.plan.in_flight else { return };
        let is_leaving = self.replicas.iter().any(|replica| replica.is_alive() && !replica.serves());
        // Peers keep the slots of a dead pod for up to 7 s.
        let is_stable = self.last_change + PROBE <= self.at
            && self.replicas.iter().all(|replica| replica.died.is_none_or(|died| died + 7_000_000 <= self.at));
        if self.plan.promise != Promise::Zero || is_leaving || !is_stable || self.is_any_replica_missing() {
            return;
        }
        self.slot_oracle.is_probing = true;
        let call = Call { pod: self.plan.seed as usize % 1_000, wait: Some(0), hold: 2 * PROBE, ..Call::default() };
        let callers = (0..script.caller_limit).map(|_| Call { caller: Some(0), hold: 100_000, ..call });
        for call in callers.chain((0..script.limit).map(|_| call)).collect::<Vec<_>>() {
            self.call(call);
        }
    }

    fn end_slots_probe(&mut self) {
        let (running, limit) = (self.running(None).count(), self.limit_of(None));
        if std::mem::take(&mut self.slot_oracle.is_probing) && !self.pods_with_slots().is_empty() {
            self.reach("slots: all were free at the end");
            if running != limit {
                self.oracle.violated(self.at, "no slot is lost", || format!("one pod got {running} of {limit}"));
            }
        }
        if self.slot_oracle.outages.is_empty() {
            self.reach("slots: no long outage");
        }
    }
}
