//! What the platform and the operator do to the fleet.

use quotum::ledger::Ledger;

use super::{Limit, Step};
use crate::Micros;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::life::{Action, Outage};

/// The longest time between two actions that happen together.
const SPREAD: Micros = 100_000;

impl World {
    pub(in crate::fleet) fn begin_life(&mut self) {
        self.expect_cold_start();
        self.life_step_after(0, Step::Act);
        self.life_step_after(0, Step::Arrive);
        self.life_step_after(0, Step::Gossip);
    }

    pub(super) fn life_step_after(&mut self, delay: Micros, step: Step) {
        self.queue.push(self.at + delay, Event::Life(Box::new(step)));
    }

    pub(in crate::fleet) fn run_life_step(&mut self, step: Step) {
        match step {
            Step::Act => self.act(),
            Step::Leave(replica) => self.leave(replica),
            Step::NoticeCut(index) => self.record_noticed_cut(index),
            Step::Forget => self.forget_unreachable(),
            Step::Gossip => {
                let running = self.by_addr.values().filter(|it| self.paused_until(**it).is_none());
                self.share_absence_timers(&Vec::from_iter(running.map(|it| (self.replicas[*it].slot, *it))));
                for process in self.replicas.iter().flat_map(|it| &it.process) {
                    super::report_provider_limit(&process.limiter, &self.plan);
                }
                self.life_step_after(10 * self.gossip_interval(), Step::Gossip);
            }
            Step::Arrive => self.send_light_request(),
            Step::Send(call) if self.plan.outages().is_some() => self.send_if_ready(call),
            Step::Send(call) => self.send_call(call),
            Step::End(replica, number) => self.end_response(replica, number),
        }
    }

    pub(super) fn serving_pods(&self) -> Vec<usize> {
        self.by_addr.values().copied().filter(|it| !self.life.stopped.contains(it)).collect()
    }

    pub(in crate::fleet) fn is_pod_ready(&mut self, replica: usize) -> bool {
        self.set_clock(replica);
        self.replicas[replica].process.iter().any(|it| it.limiter.with_ledger(|ledger, now| ledger.is_ready(now)))
    }

    pub(super) fn has_actions(&self) -> bool {
        self.plan.life.as_ref().is_some_and(|life| !life.actions.is_empty())
    }

    fn act(&mut self) {
        let Some(&action) = self.plan.life.as_ref().and_then(|life| life.actions.front()) else {
            return self.oracle.violated(self.at, "every request is decided", || "the last ones still wait".into());
        };
        let must_wait = match action {
            Action::AwaitReady => !self.check_readiness(),
            Action::Outage(outage) => self.delays(outage),
            _ => false,
        };
        if must_wait {
            return self.life_step_after(self.gossip_interval(), Step::Act);
        }
        self.plan.life.as_mut().and_then(|life| life.actions.pop_front());
        self.line(None, || format!("action: {action:?}"));
        let mut pause = self.life.rng.below(SPREAD);
        match action {
            Action::Start => {
                let slot = self.new_slot();
                self.start(slot);
            }
            Action::Stop(slot) => self.at_slot(slot).into_iter().for_each(|replica| self.stop(replica)),
            Action::LoseNode { slot, listed_for } => {
                self.kill(slot, listed_for);
                self.expect_lost_node(listed_for);
            }
            Action::LoseSite { forgotten_after } => {
                let sites = self.plan.losses.sites.as_ref().map(|it| it.of_slot.clone()).unwrap_or_default();
                let before = self.serving_pods().len();
                (0..sites.len()).filter(|slot| sites[*slot] == 1).for_each(|slot| self.kill(slot, self.plan.end));
                self.expect_lost_site(before, forgotten_after);
                self.life_step_after(forgotten_after, Step::Forget);
            }
            Action::AwaitCalm => {
                let settled = self.last_confirmation().max(self.at + self.patience());
                pause += self.next_window(settled, self.plan.window()) - self.at;
            }
            Action::Visit(slot) => self.visit(slot),
            Action::Sicken { slot, sickness, lasts } => {
                self.sicken(slot, sickness, lasts);
                pause = lasts;
            }
            Action::CorrectClock => self.correct_clocks(),
            Action::Probe(slot) => pause += self.probe_liveness(slot),
            Action::Wait(time) => pause = time,
            Action::AwaitReady => {}
            // No action follows the end, not even after a pause of zero.
            Action::Outage(Outage::End) => return self.begin_outage(Outage::End),
            Action::Outage(outage) => self.begin_outage(outage),
            Action::AwaitRecovery => pause += self.last_confirmation().saturating_sub(self.at),
            Action::MeasureTables => self.life.table_size = self.table_size(),
            Action::CheckTables => self.check_tables(),
            Action::EndTraffic => {
                self.life.has_traffic = false;
                // A bucket refills in one window.
                let window = self.plan.window();
                pause += self.next_window(self.at + window, window) + window / 20 - self.at;
            }
            Action::Exhaust | Action::ExhaustRates => {
                let limits = Limit::of_deployments(&self.plan).iter().chain(&Limit::OF_CALLERS).copied();
                self.exhaust_limits(limits.filter(|it| matches!(action, Action::Exhaust) || it.is_rate()));
                pause = if self.has_actions() { 1 } else { 10 } * self.plan.window();
            }
            Action::AwaitTakeover => {
                self.reach("a silent pod's rate limits were due");
                pause += self.life.losses.last().map_or(0, |loss| loss.taken_over).saturating_sub(self.at);
            }
        }
        self.life_step_after(pause, Step::Act);
    }

    pub(super) fn stop(&mut self, replica: usize) {
        self.life.stopped.insert(replica);
        self.life.record.actions.push(self.at);
        self.with(replica, Ledger::retire);
        self.flush(replica);
        self.life_step_after(self.plan.life.as_ref().map_or(0, |life| life.linger), Step::Leave(replica));
    }

    pub(super) fn kill(&mut self, slot: usize, listed_for: Micros) {
        let usual = std::mem::replace(&mut self.plan.delisted_after, listed_for);
        self.at_slot(slot).into_iter().for_each(|replica| self.die(replica));
        self.plan.delisted_after = usual;
    }

    /// Acts like `quotum forget --unreachable` on one pod.
    fn forget_unreachable(&mut self) {
        let pods = self.serving_pods();
        let replica = self.life.rng.pick(&pods);
        self.with(replica, |ledger, now| {
            for peer in ledger.status(now).peers.iter().filter(|it| !it.reachable && it.gone.is_none()) {
                ledger.forget(&peer.id.to_string(), now).expect("a member");
            }
        });
        self.flush(replica);
    }
}
