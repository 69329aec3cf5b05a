//! Edits, restarts and failures in a fleet with `preset: whole_limit` and every kind of limit, as in the scenario `life`.

use std::collections::VecDeque;
use std::time::Duration;

use quotum::ledger::{Directory, RosterSettings};
use quotum::{Preset, Quota};

use super::{SECOND, base_plan};
use crate::Micros;
use crate::life::{Action, Edit, EditKind, Life, Outage, Outages};
use crate::lost_pods::{RemoteName, Sites};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "life-outages",
    description: "with whole_limit, no edit, restart or lost pod closes a limit, and only unheard usage is spent again",
    default_seeds: 40,
    twice_every: 20,
    draw,
    requires: Requires { sometimes: SOMETIMES, ..Requires::NOTHING },
}];

const SOMETIMES: &[(&str, f64)] = &[
    ("quota was taken over", 0.7),
    ("a limit was used up", 0.7),
    ("unheard usage was spent again", 0.05),
    ("all pods restarted with state", 0.1),
    ("two pods took over from each other", 0.005),
];

const DAY: Micros = 86_400 * SECOND;

struct Draft {
    rng: Rng,
    actions: VecDeque<Action>,
    /// The address numbers of the running pods, from the oldest.
    running: Vec<usize>,
    /// The site of each address number.
    of_slot: Vec<usize>,
    /// Whether a new pod can get a new address.
    has_dns: bool,
}

fn draw(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "life-outages");
    let pods = rng.pick(&[1, 1, 2, 2, 3, 3, 3, 4, 5]);
    let window_s = rng.pick(&[30, 60, 60]);
    let mut plan = base_plan(seed, &mut rng, pods, window_s);
    plan.quotas = vec![Quota::tokens(120_000).per(Duration::from_secs(window_s))];
    plan.end = 3_600 * SECOND;
    configure_fleet(&mut plan, &mut rng);

    let has_sites = plan.uses_headless_service() && pods > 1 && rng.chance(0.2);
    let of_slot = Vec::from_iter((0..pods).map(|slot| if has_sites { slot % 2 } else { 0 }));
    let edit = rng.chance(0.6).then(|| Edit { kind: rng.pick(&EditKind::ALL), limits: rng.next() | rng.next() });
    let outages = Outages { edit, has_learned_limit: window_s == 60 && rng.chance(0.2) };

    let has_dns = plan.uses_headless_service();
    let mut draft = Draft { rng, actions: VecDeque::new(), running: Vec::from_iter(0..pods), of_slot, has_dns };
    draft.live(edit.is_some());

    let Draft { of_slot, actions, mut rng, .. } = draft;
    let delay = rng.pick(&[1_000, 40_000]);
    plan.losses.sites = has_sites.then_some(Sites { of_slot, delay, outage: 0..0, remote_name: RemoteName::Current });
    let life = Life {
        day: rng.pick(&[DAY, DAY, 300 * SECOND]),
        linger: rng.pick(&[0, SECOND, 5 * SECOND]),
        pause: 200_000,
        has_sickness: false,
        outages: Some(outages),
        actions,
    };
    Plan { life: Some(life), ..plan }
}

fn configure_fleet(plan: &mut Plan, rng: &mut Rng) {
    let directory = match plan.slots {
        1 => rng.pick(&[Directory::Alone, Directory::Name]),
        _ => rng.pick(&[Directory::Static, Directory::Name]),
    };
    plan.settings = RosterSettings { directory, patience: Duration::from_secs(15), ..RosterSettings::default() };
    plan.preset = Some(Preset::WholeLimit);
    plan.wait = Preset::WholeLimit.policy().wait;
    plan.interval = Duration::from_millis(rng.pick(&[100, 100, 250]));
    plan.persists_state = rng.chance(0.5);
    plan.clock_range_ms = rng.pick(&[5, 5, 300, 950]);
    plan.drift_ppm = 0;
    plan.network.loss = if rng.chance(0.15) { 0.1 } else { 0.0 };
    if rng.chance(0.25) {
        plan.classes = vec![("chat", 3), ("batch", 1)];
    }
}

impl Draft {
    fn push(&mut self, outage: Outage) {
        self.actions.push_back(Action::Outage(outage));
    }

    fn wait(&mut self, least_s: u64, most_s: u64) {
        self.actions.push_back(Action::Wait(self.rng.between(least_s * SECOND, most_s * SECOND)));
    }

    fn live(&mut self, has_edit: bool) {
        self.start_all();
        self.send_traffic();

        let events = self.rng.between(1, 3);
        let edit_at = has_edit.then(|| self.rng.below(events));
        for event in 0..events {
            if edit_at == Some(event) {
                self.edit()
            } else {
                self.fail()
            }
            self.send_traffic();
        }
        if self.running.len() > 1 && self.rng.chance(0.4) {
            self.lose_pod();
        }

        self.push(Outage::AwaitCalm);
        self.push(Outage::Take { percent: 200 });
        self.wait(12, 13);
        self.push(Outage::TakeSlots);
        self.wait(10, 11);
        self.push(Outage::End);
    }

    /// Clients take a part of the limits, either during an event's aftermath or once the pods must have recovered.
    fn send_traffic(&mut self) {
        for _ in 0..self.rng.between(1, 2) {
            if self.rng.chance(0.6) {
                self.push(Outage::AwaitCalm)
            } else {
                self.wait(0, 5)
            }
            let percent = self.rng.pick(&[10, 10, 30, 30, 200]);
            self.push(Outage::Take { percent });
            self.wait(0, 8);
        }
    }

    fn edit(&mut self) {
        self.push(Outage::Edit);
        match self.rng.below(3) {
            0 => {
                for slot in self.running.clone() {
                    self.push(Outage::Reload(slot));
                    self.wait(0, 3);
                }
            }
            1 => self.roll_out(),
            _ => self.restart_all(Action::Stop),
        }
    }

    fn fail(&mut self) {
        let slot = self.rng.pick(&self.running);
        let lasts = self.rng.between(SECOND, 35 * SECOND);
        let has_peers = self.running.len() > 1;
        match self.rng.below(8) {
            0 => self.roll_out(),
            1 => self.restart_all(Action::Stop),
            2 => self.restart_all(|slot| Action::Outage(Outage::Crash(slot))),
            3 if has_peers => self.isolate(Outage::Stall { slot, lasts }, lasts),
            4 | 5 if has_peers => self.isolate(Outage::Cut { slot }, lasts),
            _ => self.crash_repeatedly(slot),
        }
    }

    fn isolate(&mut self, outage: Outage, lasts: Micros) {
        self.push(outage);
        let until_traffic = self.rng.below(lasts);
        self.actions.push_back(Action::Wait(until_traffic));
        let percent = self.rng.pick(&[10, 30, 200]);
        self.push(Outage::Take { percent });
        self.actions.push_back(Action::Wait(lasts - until_traffic));
        self.push(Outage::Heal);
        self.wait(6, 8);
    }

    fn crash_repeatedly(&mut self, slot: usize) {
        for _ in 0..self.rng.pick(&[1, 1, 3]) {
            self.push(Outage::Crash(slot));
            let longest_s = self.rng.pick(&[1, 20]);
            self.wait(0, longest_s);
            self.push(Outage::Start(slot));
            self.actions.push_back(Action::AwaitReady);
            self.push(Outage::Take { percent: 10 });
            self.wait(0, 3);
        }
    }

    /// Discovery lists the pod for good, so nothing confirms its death. A majority can still replace its pods.
    fn lose_pod(&mut self) {
        let slot = self.running.remove(self.rng.index(self.running.len()));
        self.push(Outage::Crash(slot));
        if self.running.len() > 1 && self.has_dns && self.rng.chance(0.4) {
            self.wait(0, 20);
            self.roll_out();
        }
    }

    fn start_all(&mut self) {
        let is_last_late = self.running.len() > 2 && self.rng.chance(0.25);
        for slot in self.running.clone() {
            if is_last_late && self.running.last() == Some(&slot) {
                self.wait(0, 30);
                self.push(Outage::Take { percent: 30 });
                self.wait(0, 5);
            }
            self.push(Outage::Start(slot));
        }
        self.actions.push_back(Action::AwaitReady);
    }

    fn restart_all(&mut self, end: fn(usize) -> Action) {
        self.actions.extend(self.running.iter().copied().map(end));
        self.push(Outage::AwaitExits);
        self.wait(0, 3);
        self.start_all();
    }

    /// Replaces each pod. Some rollouts pause for long enough that the fleet must serve in between.
    fn roll_out(&mut self) {
        let longest_pause_s = self.rng.pick(&[1, 5, 20]);
        for old in std::mem::take(&mut self.running) {
            let new = if self.has_dns { self.of_slot.len() } else { old };
            self.running.push(new);
            if self.has_dns {
                self.of_slot.push(self.of_slot[old]);
            } else {
                self.actions.push_back(Action::Stop(old));
                self.push(Outage::AwaitExits);
            }

            self.push(Outage::Start(new));
            self.actions.push_back(Action::AwaitReady);
            self.wait(0, longest_pause_s);
            self.push(Outage::Take { percent: 10 });
            if self.has_dns {
                self.actions.push_back(Action::Stop(old));
            }
        }
        self.push(Outage::AwaitExits);
    }
}
