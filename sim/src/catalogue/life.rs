//! Days of autoscaling, rollouts, sick pods, lost nodes and a site that leaves, under each setting of `lost_pods`.
//!
//! A run costs as much as it has ticks, so longer runs get longer gossip intervals.

use std::collections::VecDeque;
use std::time::Duration;

use quotum::Quota;
use quotum::cluster::{ClusterConfig, Seeds};
use quotum::ledger::{Directory, LostPods, RosterSettings};

use super::{SECOND, base_plan};
use crate::Micros;
use crate::life::{Action, EARLIER_SEEDS, Life, Sickness, takeover_time};
use crate::lost_pods::{RemoteName, Sites};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "life",
    description: "days of scaling, rollouts, sick pods, and lost nodes and sites: every kind of limit serves what fits",
    default_seeds: 6,
    twice_every: 50,
    draw,
    requires: Requires { sometimes: SOMETIMES, ..Requires::NOTHING },
}];

const SOMETIMES: &[(&str, f64)] =
    &[("every limit was used up", 1.0), ("a silent pod's rate limits were due", 0.3), ("a pod paused", 0.1)];

const HOUR: Micros = 3_600 * SECOND;

struct Draft {
    rng: Rng,
    tick: Micros,
    actions: VecDeque<Action>,
    /// The site of each address number.
    of_slot: Vec<usize>,
    /// The address numbers of the running pods, from the oldest.
    running: Vec<usize>,
    /// The number of sites that have not left.
    sites: usize,
}

fn draw(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "life");
    let is_long = seed.is_multiple_of(10);
    let (day_s, window_s, tick_ms) = match seed % 50 {
        0 => (86_400, 60, 10_000),
        _ if is_long => (600, 60, 2_000),
        _ => rng.pick(&[(80, 20, 100), (120, 30, 250), (120, 60, 400), (180, 60, 400)]),
    };
    let day = day_s * SECOND;
    let tick = tick_ms * 1_000;
    let mut plan = base_plan(seed, &mut rng, 0, day_s);
    plan.quotas = vec![Quota::tokens(120_000).per(Duration::from_secs(window_s))];
    plan.interval = Duration::from_micros(tick);
    // A new pod borrows its quota, and the library's default of 20 ms is less than a round trip between sites.
    plan.wait = Duration::from_secs(1);
    plan.settings = RosterSettings {
        directory: Directory::Name,
        absent_for: Duration::from_micros((60 * tick).max(30 * SECOND)),
        patience: Duration::from_micros((30 * tick).max(15 * SECOND)),
        ..RosterSettings::default()
    };
    plan.drain = plan.drain.max(30 * tick);
    plan.drift_ppm = 0;
    plan.end = 100 * HOUR;
    plan.preset = crate::preset::draw("life", seed);
    if let Some(preset) = plan.preset {
        let cluster = ClusterConfig::new(Seeds::Alone).preset(preset);
        plan.settings.first_window = cluster.first_window;
        plan.settings.on_silence = cluster.on_silence;
    }
    let of_seed = [LostPods::Keep, LostPods::Reclaim, LostPods::Failover][seed as usize % 3];
    plan.losses.lost_pods = if plan.preset.is_some() { LostPods::Failover } else { of_seed };
    let sites = rng.pick(&[1, 2, 2, 2]);
    let delay = rng.pick(&[1_000, 10_000, 40_000]);
    let mut draft = Draft { rng, tick, actions: VecDeque::new(), of_slot: Vec::new(), running: Vec::new(), sites };
    // With the gossip intervals of long runs, detecting a failure takes longer than any default wait.
    let has_sickness = !is_long && !EARLIER_SEEDS.contains(&seed);
    plan.persists_state = has_sickness && draft.rng.chance(0.3);
    draft.live(is_long.then_some(day), has_sickness.then_some(plan.window()));
    if plan.preset.is_some() {
        draft.fail_over(plan.end);
    }
    let Draft { of_slot, actions, mut rng, .. } = draft;
    let linger = rng.pick(&[0, 0, 5 * SECOND]);
    plan.losses.sites = (sites > 1).then_some(Sites { of_slot, delay, outage: 0..0, remote_name: RemoteName::Current });
    let pause = if is_long { 2 * tick } else { tick };
    Plan { life: Some(Life { day, linger, pause, has_sickness, outages: None, actions }), ..plan }
}

impl Draft {
    /// Draws all actions. With `idle_day`, the fleet also stays unchanged until its rosters have dropped the dead.
    /// With `sick_window`, the length of a window, one pod gets sick.
    fn live(&mut self, idle_day: Option<Micros>, sick_window: Option<Micros>) {
        let pods = self.rng.pick(&[2, 3, 4]);
        self.scale(pods);
        self.actions.push_back(Action::AwaitRecovery);
        self.change();
        if let Some(window) = sick_window {
            self.sicken(window);
        }
        self.change();
        if self.sites > 1 {
            self.leave_site();
        }
        self.change();
        if let Some(day) = idle_day {
            self.scale(2);
            self.actions.extend([Action::AwaitRecovery, Action::Wait(HOUR + HOUR / 6), Action::MeasureTables]);
            self.actions.extend([Action::Wait(day.max(HOUR / 2)), Action::CheckTables]);
            self.roll_out();
        }
        self.change();
        self.actions.extend([Action::AwaitRecovery, Action::EndTraffic, Action::Exhaust]);
    }

    /// Loses a node whose death nothing confirms, so that only `failover` can make the rate limits whole again.
    fn fail_over(&mut self, listed_for: Micros) {
        self.scale(self.running.len().max(3));
        self.wait(80);
        let loss = Action::LoseNode { slot: self.rng.pick(&self.running), listed_for };
        self.actions.extend([loss, Action::AwaitTakeover, Action::EndTraffic, Action::ExhaustRates]);
    }

    /// One pod of a calm fleet gets sick, in the window of the teams' visit or in the next one.
    fn sicken(&mut self, window: Micros) {
        let slot = self.rng.pick(&self.running);
        self.actions.extend([Action::AwaitCalm, Action::Visit(slot)]);
        self.actions.push_back(Action::Wait(self.rng.between(3 * SECOND, 3 * window / 2)));
        match self.rng.below(4) {
            0 => {
                self.running.retain(|it| *it != slot);
                let lasts = self.rng.between(10 * SECOND, 30 * SECOND);
                self.actions.push_back(Action::Sicken { slot, sickness: Sickness::Crash, lasts });
                self.start(self.of_slot[slot]);
                self.actions.push_back(Action::AwaitReady);
            }
            1 => {
                let ahead_ms = self.rng.pick(&[-3_600, -30, -5, 5, 30, 3_600, 3_600, 86_400]) * 1_000;
                let sickness = Sickness::WrongClock { ahead_ms };
                let lasts = self.rng.between(SECOND, 10 * SECOND);
                self.actions.extend([Action::Sicken { slot, sickness, lasts }, Action::CorrectClock]);
                self.probe(slot);
                self.roll_out();
            }
            _ => {
                for _ in 0..self.rng.between(1, 3) {
                    let longest = self.rng.pick(&[SECOND, 6 * SECOND, 30 * SECOND]);
                    let lasts = self.rng.between(3 * SECOND / 10, longest);
                    self.actions.push_back(Action::Sicken { slot, sickness: Sickness::Pause, lasts });
                    self.wait(30);
                }
                self.probe(slot);
            }
        }
    }

    fn probe(&mut self, slot: usize) {
        self.actions.extend([Action::Wait(10 * SECOND), Action::Probe(slot), Action::AwaitReady]);
    }

    fn change(&mut self) {
        match self.rng.below(5) {
            0 | 1 => {
                for sizes in [[4, 5, 6, 8, 12], [2, 2, 3, 3, 4]] {
                    let pods = self.rng.pick(&sizes);
                    self.scale(pods);
                    self.wait(80);
                }
            }
            2 => self.roll_out(),
            _ => self.lose_node(),
        }
        self.wait(80);
    }

    fn wait(&mut self, max_ticks: u64) {
        self.actions.push_back(Action::Wait(self.rng.below(max_ticks * self.tick)));
    }

    fn pods_in(&self, site: usize) -> Vec<usize> {
        self.running.iter().copied().filter(|slot| self.of_slot[*slot] == site).collect()
    }

    fn start(&mut self, site: usize) {
        self.running.push(self.of_slot.len());
        self.of_slot.push(site);
        self.actions.push_back(Action::Start);
    }

    fn stop(&mut self, slot: usize) {
        self.running.retain(|it| *it != slot);
        self.actions.push_back(Action::Stop(slot));
    }

    /// Starts or stops pods together, and keeps the sites about equal.
    fn scale(&mut self, pods: usize) {
        while self.running.len() != pods {
            let mut sites = Vec::from_iter(0..self.sites);
            sites.rotate_left(self.rng.index(self.sites));
            sites.sort_by_key(|site| self.pods_in(*site).len());
            if self.running.len() < pods {
                self.start(sites[0]);
            } else {
                let largest = self.pods_in(sites[self.sites - 1]);
                let slot = self.rng.pick(&largest);
                self.stop(slot);
            }
        }
        self.actions.push_back(Action::AwaitReady);
    }

    fn roll_out(&mut self) {
        for slot in self.running.clone() {
            self.start(self.of_slot[slot]);
            self.actions.push_back(Action::AwaitReady);
            self.wait(30);
            self.stop(slot);
        }
    }

    /// The pod is replaced when it is evicted. The next change need not wait until its death is confirmed.
    fn lose_node(&mut self) {
        let slot = self.running.remove(self.rng.index(self.running.len()));
        let listed_for = self.rng.below(3 * takeover_time(self.tick));
        self.actions.extend([Action::AwaitRecovery, Action::LoseNode { slot, listed_for }, Action::Wait(listed_for)]);
        self.start(self.of_slot[slot]);
        self.actions.push_back(Action::AwaitReady);
    }

    fn leave_site(&mut self) {
        self.actions.push_back(Action::AwaitRecovery);
        if self.rng.chance(0.5) {
            self.pods_in(1).into_iter().for_each(|slot| self.stop(slot));
        } else {
            let forgotten_after = takeover_time(self.tick) + self.rng.below(200 * self.tick);
            self.actions.extend([Action::LoseSite { forgotten_after }, Action::Wait(forgotten_after)]);
            self.running = self.pods_in(0);
        }
        self.sites = 1;
        self.wait(30);
        self.scale(self.running.len().max(2));
    }
}
