//! Clients that take all that is left of a day, and the check that they get it.

use super::Burst;
use crate::Micros;
use crate::fault::Fault;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::workload::{End, Request};

impl World {
    pub(super) fn start_due_burst(&mut self) {
        if self.days.burst.is_some() {
            return;
        }
        let rest = self.promised_rest();
        let Some(script) = &mut self.plan.days else { return };
        let pending = script.bursts.len() + script.probes.len();
        script.bursts.retain(|at| *at > self.at);
        script.probes.retain(|at| *at > self.at || rest.is_none());
        if script.bursts.len() + script.probes.len() == pending {
            return;
        }
        let scale = rest.unwrap_or(self.today().largest).max(10_000);
        let reserved = self.today().reserved;
        self.line(None, || format!("a burst begins, and must get {rest:?}"));
        self.days.burst = Some(Burst {
            is_early: self.promised_amount().is_none(),
            started: self.at,
            rest,
            reserved_before: reserved,
            reserved,
            size: scale / 8,
            smallest: scale / 600,
            rejections: 0,
            turn: 0,
        });
        self.continue_burst();
    }

    pub(in crate::fleet) fn continue_burst(&mut self) {
        let Some(mut burst) = self.days.burst.take() else { return };
        let pods: Vec<usize> =
            self.live_pods().filter(|it| self.replicas[*it].serves() && self.amount_at(*it) > 0).collect();
        if pods.is_empty() || self.day_at(burst.started) != self.day_at(self.at) {
            return;
        }
        if burst.is_early {
            self.days.delayed = self.at;
        }

        let reserved = self.today().reserved;
        burst.rejections = if reserved == burst.reserved { burst.rejections + 1 } else { 0 };
        burst.reserved = reserved;
        if burst.rejections >= pods.len() {
            burst.rejections = 0;
            burst.size /= 2;
        }
        if burst.size < burst.smallest {
            return self.judge_burst(&burst);
        }
        burst.turn += 1;
        self.days.burst = Some(burst);
        let request = Request {
            number: 1,
            at: self.at,
            position: 0.0,
            prompt: burst.size,
            reserved_output: 0,
            output: 0,
            hold: 1_000,
            transit: 0,
            end: End::Settled,
            retries: 0,
            leaves_after: None,
        };
        self.send_request(pods[burst.turn % pods.len()], request);
        self.queue.push(self.at + 2 * self.plan.wait.as_micros() as Micros, Event::Burst);
    }

    fn judge_burst(&mut self, burst: &Burst) {
        let Some(rest) = burst.rest.filter(|_| self.promised_amount().is_some()) else { return };
        let got = burst.reserved - burst.reserved_before;
        if got * 100 < rest * 95 {
            self.oracle.violated(self.at, "the rest of a day is usable", || format!("clients got {got} of {rest}"));
        }
        self.reach("the rest of a day was used");
        let start = Some(self.start_of_today());
        if self.days.crashed > start {
            self.reach("the rest was used after a crash");
        }
        let mut today = self.plan.faults.iter().filter(|it| Some(it.at) > start && it.at <= self.at);
        if self.last_reconfigured > start || today.any(|it| matches!(it.fault, Fault::ChangeAtRestart { .. })) {
            self.reach("the rest was used after a change");
        }
    }
}
