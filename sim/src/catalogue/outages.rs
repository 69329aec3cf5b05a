//! Edits, restarts and failures in a fleet with a preset and every kind of limit. The judge checks the results.
//!
//! Invariant: the plans of `life-outages` and `life-overloads` never change, because their regression seeds depend on
//! them. Each addition draws from a stream of its own, or only if it is selected.

use std::collections::VecDeque;
use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, OnSilence, RosterSettings};
use quotum::{Preset, Quota};

use super::{SECOND, base_plan};
use crate::Micros;
use crate::life::{Action, Damage, Edit, EditKind, FullDisk, Life, Outage, Outages};
use crate::lost_pods::{RemoteName, Sites};
use crate::requirements::{Judged, Requires};
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "whole-limit",
        description: "whole_limit keeps both rules of the guarantees through overload, edits and overlapping faults",
        default_seeds: 40,
        twice_every: 200,
        draw: |seed| draw(seed, Preset::WholeLimit, Additions::draw(seed)),
        requires: Requires {
            sometimes: SOMETIMES,
            // Half of these plans' rejections come within 10 s of an event, where the rule promises nothing.
            judged: Some(Judged { admissions: 0.95, rejections: 0.33 }),
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "never-exceed",
        description: "never_exceed has no excess in the same plans, serves what reachable pods own, and takes over nothing",
        default_seeds: 8,
        twice_every: 200,
        draw: |seed| draw(seed, Preset::NeverExceed, Additions::draw(seed)),
        requires: Requires { judged: Some(Judged { admissions: 0.95, rejections: 0.02 }), ..Requires::NOTHING },
    },
    Scenario {
        name: "life-outages",
        description: "whole-limit with one fault at a time and little overload, for its regression seeds",
        default_seeds: 1,
        twice_every: 20,
        draw: |seed| draw(seed, Preset::WholeLimit, Additions::default()),
        requires: Requires::NOTHING,
    },
    Scenario {
        name: "life-overloads",
        description: "whole-limit with cuts of one pod and light use of budgets, for its regression seeds",
        default_seeds: 1,
        twice_every: 20,
        draw: |seed| draw(seed, Preset::WholeLimit, Additions::of_overloads(seed)),
        requires: Requires::NOTHING,
    },
];

const SOMETIMES: &[(&str, f64)] = &[
    ("quota was taken over", 0.7),
    ("a limit was used up", 0.7),
    ("all pods restarted with state", 0.1),
    ("a disk was full", 0.05),
    ("a state file was damaged", 0.05),
    ("two pods took over from each other", 0.005),
    ("several pods were cut off", 0.05),
    ("a fleet was split in halves", 0.05),
    ("one link was broken", 0.05),
];

const DAY: Micros = 86_400 * SECOND;

/// The kinds of edit whose draw is part of the plans of `life-outages`.
const FIRST_EDITS: [EditKind; 4] = [EditKind::Added, EditKind::Replaced, EditKind::Raised, EditKind::NewDeployment];

/// The extra faults and traffic that a plan has beyond those of `life-outages`.
#[derive(Clone, Copy, Debug, Default)]
struct Additions {
    is_gradual: bool,
    /// Replaces the kind of the plan's edit.
    edit: Option<EditKind>,
    /// Cuts are longer and more frequent, and every pod is overloaded during and just after them.
    overloads: bool,
    /// Pods crash or are replaced during a cut.
    overlaps: bool,
    has_long_responses: bool,
    reboots: bool,
    adds_preset: bool,
    /// With state directories, disks fill up or files are damaged, and something else fails meanwhile.
    has_disk_faults: bool,
    /// Replaces the plan's number of pods.
    pods: Option<usize>,
    /// Several pods or a site are cut off, or one link breaks.
    has_wide_cuts: bool,
    /// Every pod is overloaded just after each edit, and after each restart of all pods.
    fills_at_once: bool,
    takes_budgets: bool,
    has_large_refunds: bool,
}

impl Additions {
    fn draw(seed: u64) -> Self {
        let mut rng = Rng::stream(seed, "further additions");
        let earlier = Self::of_overloads(seed);
        Self {
            edit: if rng.chance(0.2) { Some(EditKind::Replaced) } else { earlier.edit },
            pods: rng.pick(&[None, None, None, Some(4), Some(4), Some(5)]),
            has_wide_cuts: rng.chance(0.6),
            fills_at_once: rng.chance(0.5),
            takes_budgets: true,
            has_large_refunds: rng.chance(0.5),
            ..earlier
        }
    }

    fn of_overloads(seed: u64) -> Self {
        let mut rng = Rng::stream(seed, "additions");
        Self {
            is_gradual: rng.chance(0.5),
            edit: rng.pick(&[None, None, Some(EditKind::Lowered), Some(EditKind::Reverted)]),
            overloads: rng.chance(0.6),
            overlaps: rng.chance(0.4),
            has_long_responses: rng.chance(0.3),
            reboots: rng.chance(0.5),
            adds_preset: rng.chance(0.4),
            has_disk_faults: rng.chance(0.6),
            ..Self::default()
        }
    }
}

struct Draft {
    additions: Additions,
    /// Without this preset, a new pod waits for a silent one for good, so a rollout would never end.
    is_whole_limit: bool,
    rng: Rng,
    actions: VecDeque<Action>,
    /// The address numbers of the running pods, from the oldest.
    running: Vec<usize>,
    /// The site of each address number.
    of_slot: Vec<usize>,
    /// Whether a new pod can get a new address.
    has_dns: bool,
}

fn draw(seed: u64, preset: Preset, additions: Additions) -> Plan {
    let is_whole_limit = preset == Preset::WholeLimit;
    let additions = Additions { adds_preset: additions.adds_preset && is_whole_limit, ..additions };

    let mut rng = Rng::stream(seed, "life-outages");
    let pods = additions.pods.unwrap_or(rng.pick(&[1, 1, 2, 2, 3, 3, 3, 4, 5]));
    let window_s = rng.pick(&[30, 60, 60]);
    let mut plan = base_plan(seed, &mut rng, pods, window_s);
    plan.quotas = vec![Quota::tokens(120_000).per(Duration::from_secs(window_s))];
    plan.end = 3_600 * SECOND;
    configure_fleet(&mut plan, &mut rng, preset);
    if additions.has_long_responses {
        plan.drain = 30 * SECOND;
    }

    let has_sites = plan.uses_headless_service() && pods > 1 && rng.chance(0.2);
    let of_slot = Vec::from_iter((0..pods).map(|slot| if has_sites { slot % 2 } else { 0 }));
    let edit = rng.chance(0.6).then(|| Edit { kind: rng.pick(&FIRST_EDITS), limits: rng.next() | rng.next() });
    let edit = edit.map(|edit| Edit { kind: additions.edit.unwrap_or(edit.kind), ..edit });
    let outages = Outages {
        edit,
        has_learned_limit: window_s == 60 && rng.chance(0.2),
        is_gradual: additions.is_gradual,
        has_long_responses: additions.has_long_responses,
        adds_preset: additions.adds_preset,
        takes_budgets: additions.takes_budgets,
        has_large_refunds: additions.has_large_refunds,
    };
    if additions.is_gradual {
        // The run starts shortly before a release step.
        plan.phase = rng.between(1, 80) * 600 * SECOND - rng.below(120 * SECOND);
    }

    let mut draft = Draft {
        additions: Additions { has_disk_faults: additions.has_disk_faults && plan.persists_state, ..additions },
        is_whole_limit,
        rng,
        actions: VecDeque::new(),
        running: Vec::from_iter(0..pods),
        of_slot,
        has_dns: plan.uses_headless_service(),
    };
    draft.live(edit.map(|edit| edit.kind));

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

fn configure_fleet(plan: &mut Plan, rng: &mut Rng, preset: Preset) {
    let directory = match plan.slots {
        1 => rng.pick(&[Directory::Alone, Directory::Name]),
        _ => rng.pick(&[Directory::Static, Directory::Name]),
    };
    plan.settings = RosterSettings { directory, patience: Duration::from_secs(15), ..RosterSettings::default() };
    if preset == Preset::NeverExceed {
        plan.settings.first_window = FirstWindow::Wait;
        plan.settings.on_silence = OnSilence::Closed;
        // A single pod without discovery ignores `first_window: wait`.
        if directory == Directory::Alone {
            plan.settings.directory = Directory::Name;
        }
    }

    plan.preset = Some(preset);
    plan.wait = preset.policy().wait;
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

    fn live(&mut self, edit: Option<EditKind>) {
        self.start_all();
        self.send_traffic();
        if self.additions.adds_preset {
            self.add_preset();
        }

        let events = self.rng.between(1, 3);
        let edit_at = edit.map(|_| self.rng.below(events));
        for event in 0..events {
            if edit_at != Some(event) {
                self.fail();
            } else if edit == Some(EditKind::Reverted) {
                self.edit();
                self.wait(0, 15);
                self.edit();
            } else {
                self.edit();
            }
            self.send_traffic();
        }
        if self.additions.has_wide_cuts && self.running.len() > 2 {
            self.cut_widely();
            self.send_traffic();
        }
        if self.additions.has_disk_faults {
            self.fail_disks();
            self.send_traffic();
        }
        if self.running.len() > 1 && self.rng.chance(0.4) {
            self.lose_pod();
        }

        self.push(Outage::AwaitCalm);
        if !self.is_whole_limit {
            // Only windows that begin in calm are promised.
            self.wait(30, 70);
        }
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

    /// The pods may have restarted before they get the preset, and may restart again afterwards.
    fn add_preset(&mut self) {
        if self.rng.chance(0.5) {
            self.stop_all(Action::Stop);
            self.start_all();
        }

        self.push(Outage::AddPreset);
        if self.rng.chance(0.7) {
            self.roll_out();
        } else {
            self.stop_all(Action::Stop);
            self.start_all();
        }
        self.send_traffic();
    }

    fn edit(&mut self) {
        self.push(Outage::Edit);
        match self.rng.below(3) {
            0 => {
                for slot in self.running.clone() {
                    self.push(Outage::Reload(slot));
                    self.wait(0, 3);
                }
                self.fill_at_once();
            }
            1 => {
                self.roll_out();
                self.fill_at_once();
            }
            _ => self.restart_all(Action::Stop),
        }
    }

    /// Overloads the pods now, and again when they must have recovered.
    fn fill_at_once(&mut self) {
        if self.additions.fills_at_once {
            self.push(Outage::Overload);
            self.push(Outage::AwaitCalm);
            self.push(Outage::Overload);
        }
    }

    fn fail(&mut self) {
        let slot = self.rng.pick(&self.running);
        let lasts = self.rng.between(SECOND, 35 * SECOND);
        let has_peers = self.running.len() > 1;
        if self.additions.overloads && has_peers && self.rng.chance(0.4) {
            return self.cut_under_overload(Outage::Cut { slot });
        }

        match self.rng.below(8) {
            0 => self.roll_out(),
            1 => self.restart_all(Action::Stop),
            2 => self.restart_all(|slot| Action::Outage(Outage::Crash(slot))),
            3 if has_peers => self.isolate(Outage::Stall { slot, lasts }, lasts),
            4 | 5 if has_peers => self.isolate(Outage::Cut { slot }, lasts),
            _ => self.crash_repeatedly(slot),
        }
    }

    /// One disk fails, or all of them.
    fn fail_disks(&mut self) {
        let one = self.rng.pick(&self.running);
        let slots = if self.rng.chance(0.6) { self.running.clone() } else { vec![one] };
        if self.rng.chance(0.5) { self.fill_disks(&slots) } else { self.damage_files(&slots) }
    }

    /// Something else may fail while the disks are full. Afterwards all pods restart from their files.
    fn fill_disks(&mut self, slots: &[usize]) {
        let full_disk = self.rng.pick(&[FullDisk::RejectsAppends, FullDisk::RejectsWrites]);
        for &slot in slots {
            self.push(Outage::FillDisk { slot, full_disk });
        }
        self.send_traffic();
        if self.rng.chance(0.6) {
            self.fail();
            self.send_traffic();
        }

        self.push(Outage::ClearDisks);
        self.wait(0, 5);
        self.restart_all(|slot| Action::Outage(Outage::Crash(slot)));
    }

    /// The other pods keep running, or crash too.
    fn damage_files(&mut self, slots: &[usize]) {
        let damage = self.rng.pick(&[Damage::Header, Damage::Record, Damage::Everything]);
        let crashed = if self.rng.chance(0.5) { self.running.clone() } else { slots.to_vec() };
        for &slot in &crashed {
            self.push(Outage::Crash(slot));
        }
        for &slot in slots {
            self.push(Outage::DamageFile { slot, damage });
        }

        self.wait(0, 3);
        for &slot in &crashed {
            self.push(Outage::Start(slot));
        }
        self.actions.push_back(Action::AwaitReady);
    }

    fn isolate(&mut self, outage: Outage, lasts: Micros) {
        self.push(outage);
        let until_traffic = self.rng.below(lasts);
        self.actions.push_back(Action::Wait(until_traffic));
        let percent = self.rng.pick(&[10, 30, 200]);
        self.push(Outage::Take { percent });
        if matches!(outage, Outage::Cut { .. }) {
            self.overlap();
        }
        self.actions.push_back(Action::Wait(lasts - until_traffic));
        self.push(Outage::Heal);
        self.wait(6, 8);
    }

    /// Breaks one link, or cuts off a site or half of the pods, rounded down.
    fn cut_widely(&mut self) {
        let mut pods = self.running.clone();
        pods.rotate_left(self.rng.index(self.running.len()));
        let bits = |slots: Vec<usize>| slots.iter().map(|slot| 1 << slot).sum();

        let outage = if pods.len() == 3 || self.rng.chance(0.25) {
            Outage::BreakLink { slots: [pods[0], pods[1]] }
        } else {
            Outage::CutGroup { slots: bits(pods[..pods.len() / 2].to_vec()) }
        };

        // A rollout replaces each pod in its own site, and uses the next address numbers.
        let is_site = self.of_slot.contains(&1) && self.rng.chance(0.6);
        let site = Vec::from_iter((0..self.of_slot.len()).filter(|slot| self.of_slot[*slot] == 1));
        let replacements = self.running.iter().zip(self.of_slot.len()..).filter(|(old, _)| site.contains(old));
        let site = site.iter().copied().chain(replacements.map(|(_, new)| new)).collect();

        self.cut_under_overload(if is_site { Outage::CutGroup { slots: bits(site) } } else { outage });
    }

    fn cut_under_overload(&mut self, outage: Outage) {
        self.push(outage);
        self.wait(0, 12);
        // A broken link becomes a cut if the third pod ends.
        if !matches!(outage, Outage::BreakLink { .. }) {
            self.overlap();
        }
        for _ in 0..self.rng.between(0, 2) {
            self.push(Outage::Overload);
            self.wait(3, 29);
        }

        self.push(Outage::Heal);
        self.wait(0, 2);
        self.push(Outage::Overload);
        self.wait(6, 8);
    }

    /// Restarts or replaces pods during a cut. Nothing waits for them, because they may not become ready before its end.
    fn overlap(&mut self) {
        if !self.additions.overlaps {
            return;
        }

        if self.rng.chance(0.5) {
            let slot = self.rng.pick(&self.running);
            self.push(Outage::Crash(slot));
            self.wait(0, 5);
            self.push(Outage::Start(slot));
        } else if self.is_whole_limit {
            self.roll_out();
        }
        self.wait(0, 20);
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
        if self.running.len() > 1 && self.has_dns && self.rng.chance(0.4) && self.is_whole_limit {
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

    fn stop_all(&mut self, end: fn(usize) -> Action) {
        self.actions.extend(self.running.iter().copied().map(end));
        self.push(Outage::AwaitExits);
        self.wait(0, 3);
    }

    fn restart_all(&mut self, end: fn(usize) -> Action) {
        self.stop_all(end);
        if self.additions.reboots && self.rng.chance(0.7) {
            self.push(Outage::Reboot);
        }
        self.start_all();
        self.fill_at_once();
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

#[cfg(test)]
mod tests {
    use super::*;

    fn hash_of_plans(name: &str) -> u64 {
        let scenario = SCENARIOS.iter().find(|scenario| scenario.name == name).expect("it is listed above");
        let entries = crate::corpus::entries().expect("seeds.toml is valid");
        let plans = entries.iter().filter(|entry| entry.scenario == name).map(|entry| scenario.plan(entry.seed));

        let text = String::from_iter(plans.map(|plan| format!("{:?}", plan.life.expect("it has actions").actions)));
        text.bytes().fold(0, |hash, byte| crate::rng::mix(hash ^ u64::from(byte)))
    }

    #[test]
    fn regression_seeds_keep_their_plans() {
        assert_eq!(hash_of_plans("life-outages"), 5_361_898_807_941_836_128);
        assert_eq!(hash_of_plans("life-overloads"), 2_314_518_165_782_579_092);
    }
}
