//! One pod that pauses, has a wrong clock or crashes, and the requests that the healthy pods must serve meanwhile.

use super::clients::CALLERS;
use super::{Call, Limit, SickPod, Step};
use crate::Micros;
use crate::fleet::queue::Event;
use crate::fleet::world::World;
use crate::life::{Sickness, takeover_time};

const TEAMS: u8 = 24;
const SECOND: Micros = 1_000_000;

/// A silent peer counts as unreachable after at most nine ticks, and the next tick acts on that.
const DETECTION_TICKS: u64 = 10;

impl World {
    pub(in crate::fleet) fn has_sickness(&self) -> bool {
        self.plan.life.as_ref().is_some_and(|life| life.has_sickness)
    }

    pub(super) fn visit(&mut self, slot: usize) {
        let Some(favourite) = self.at_slot(slot) else { return };
        for team in 0..TEAMS {
            let pods = if team % 2 == 0 { vec![favourite] } else { self.serving_pods() };
            for _ in 0..2 {
                self.send_within(2 * SECOND, &pods, Limit::TeamRate, team);
            }
        }
    }

    fn send_within(&mut self, period: Micros, pods: &[usize], limit: Limit, caller: u8) {
        let delay = self.life.rng.below(period);
        let call = Call { replica: self.life.rng.pick(pods), caller, at: self.at + delay, ..self.draw_call(limit) };
        self.life_step_after(delay, Step::Send(call));
    }

    pub(super) fn sicken(&mut self, slot: usize, sickness: Sickness, lasts: Micros) {
        let Some(replica) = self.at_slot(slot) else { return };
        let healthy = Vec::from_iter(self.serving_pods().into_iter().filter(|it| *it != replica));
        let until = self.at + lasts;
        self.life.sick = Some(SickPod { replica, sickness, since: self.at, until });
        match sickness {
            Sickness::Pause => self.reach("a pod paused"),
            Sickness::WrongClock { ahead_ms } => {
                self.reach("a clock jumped and returned");
                self.replicas[replica].process.iter().for_each(|it| it.clock.set_jump(ahead_ms));
            }
            Sickness::Crash => {
                self.reach("a pod of a calm fleet crashed");
                self.kill(slot, lasts);
                self.expect_lost_node(lasts);
                self.life.losses.last_mut().expect("it was just added").excuses_from = until;
            }
        }
        for team in 0..TEAMS {
            // Half of the requests arrive before any pod can have noticed.
            let period = self.life.rng.pick(&[3 * self.gossip_interval(), lasts]);
            self.send_within(period, &healthy, Limit::TeamRate, team);
            self.send_within(period, &healthy, Limit::CallerSlots, CALLERS as u8 + team);
        }
    }

    pub(super) fn correct_clocks(&self) {
        self.replicas.iter().flat_map(|it| &it.process).for_each(|it| it.clock.set_jump(0));
    }

    /// Restarts a pod that fails `/livez`, and returns how long that may take.
    pub(super) fn probe_liveness(&mut self, slot: usize) -> Micros {
        let Some(replica) = self.at_slot(slot) else { return 0 };
        self.set_clock(replica);
        if self.replicas[replica].process.iter().all(|it| it.limiter.status().stuck().is_none()) {
            return 0;
        }
        self.reach("a sick pod was restarted");
        self.replicas[replica].respawns = true;
        self.stop(replica);
        let takes = self.plan.life.as_ref().map_or(0, |life| life.linger) + self.plan.drain + SECOND;
        self.expect_loss(false, takes);
        takes
    }

    pub(super) fn paused_until(&self, replica: usize) -> Option<Micros> {
        let sick = self.life.sick.filter(|it| it.replica == replica && matches!(it.sickness, Sickness::Pause))?;
        (self.at < sick.until).then_some(sick.until)
    }

    /// Returns when an event can happen, if it belongs to a paused pod.
    pub(in crate::fleet) fn postponed_until(&self, event: &Event) -> Option<Micros> {
        self.life.sick?;
        self.paused_until(match event {
            Event::Tick { replica } | Event::Timeout { replica, .. } | Event::Lookup { replica } => *replica,
            Event::Datagram(datagram) => *self.by_addr.get(&datagram.to)?,
            Event::Life(step) => match **step {
                Step::End(replica, _) | Step::Send(Call { replica, .. }) => replica,
                _ => return None,
            },
            _ => return None,
        })
    }

    /// Returns whether the guarantees let a sick pod cause this rejection.
    pub(super) fn sickness_explains(&self, call: Call) -> bool {
        let Some(sick) = self.life.sick else { return false };
        if matches!(sick.sickness, Sickness::WrongClock { .. }) {
            return false;
        }
        let rejoined = sick.until + takeover_time(self.gossip_interval());
        if call.replica == sick.replica {
            return call.at < self.next_window(rejoined, self.plan.window());
        }
        // The limiter's own waits for a peer do not grow with the gossip interval, as detection does.
        let detection = DETECTION_TICKS * self.gossip_interval();
        let gave_up_early = |wait| call.at + wait < sick.since + detection && self.at + 1_000 >= call.at + wait;
        match call.limit {
            // It asks again while another try of 250 ms fits into the deployments' wait.
            Limit::CallerRate => gave_up_early(self.plan.wait.as_micros() as Micros - SECOND / 4),
            Limit::CallerDay | Limit::Budget => gave_up_early(SECOND),
            // The sick pod may hold the caller's other slot, or have it as its share.
            Limit::CallerSlots if call.beside > 0 => call.at < rejoined,
            // Of its 7 s, a request needs five after the detection.
            Limit::CallerSlots => gave_up_early(2 * SECOND) && self.at + 1_000 >= call.at + 7 * SECOND,
            _ => false,
        }
    }
}
