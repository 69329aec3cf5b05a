//! Whole days of a deployment's limit, with light traffic, under each setting of `lost_pods`.
//!
//! A run costs as much as it has ticks. So longer days get longer gossip intervals, and faults are timed in ticks.

use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, LostPods, OnSilence, RosterSettings, Zone};
use quotum::{Mode, Quota};

use super::{EPOCH_MS, SECOND, base_plan};
use crate::Micros;
use crate::changes::Limits;
use crate::days::Days;
use crate::fault::{Fault, Scheduled};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};
use crate::workload::{Costs, Shape};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "days",
    description: "whole days with crashes, cuts, rollouts and changed limits: only the stated excess, and 95% is usable",
    default_seeds: 11,
    twice_every: 50,
    draw,
    requires: Requires { sometimes: SOMETIMES, ..Requires::NOTHING },
}];

const SOMETIMES: &[(&str, f64)] = &[
    ("the rest of a day was used", 0.5),
    ("the rest was used after a crash", 0.2),
    ("the rest was used after a change", 0.2),
    ("a pod ignored a history", 0.03),
];

const DAY_S: u64 = 86_400;
const AMOUNT: u64 = 1_000_000;

/// The amounts that a deployment switches between, in percent. With 0, it is not configured.
const PERCENTS: [u64; 5] = [100, 0, 50, 150, 300];

struct Draft {
    plan: Plan,
    days: Days,
    rng: Rng,
    tick: Micros,
    /// When the latest cut ends. Cuts do not overlap, so that the guarantees state their excess.
    healed: Micros,
}

fn draw(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "days");
    let is_real = seed.is_multiple_of(12);
    let short = rng.pick(&[(90, 100), (180, 250), (300, 500), (1_200, 2_000), (1_200, 2_000), (2_400, 4_000)]);
    let (day_s, tick_ms) = if is_real { (DAY_S, 10_000) } else { short };
    let slots = if is_real { 3 } else { rng.pick(&[2, 3, 3, 3, 4, 5]) };
    let mut plan = base_plan(seed, &mut rng, slots, day_s);
    let day = day_s * SECOND;
    let tick = tick_ms * 1_000;
    let midnight = rng.between(300, 500) * tick;
    plan.phase = 2 * day - midnight - EPOCH_MS * 1_000 % day;
    plan.end = midnight + day * if is_real { 1 } else { 2 };
    plan.storm = plan.end;
    plan.interval = Duration::from_micros(tick);
    let days = Days { bursts: Vec::new(), probes: Vec::new(), without_history: 0..0 };
    let mut draft = Draft { plan, days, rng, tick, healed: 0 };
    draft.configure_fleet();
    draft.configure_limits(day_s);
    draft.fill(midnight / 4, midnight);
    for start in (midnight..draft.plan.end).step_by(day as usize) {
        draft.fill(start, start + day);
    }
    draft.change_history();
    draft.plan.faults.sort_by_key(|it| it.at);
    Plan { days: Some(draft.days), ..draft.plan }
}

impl Draft {
    fn configure_fleet(&mut self) {
        let Self { plan, rng, tick, .. } = self;
        plan.settings = RosterSettings {
            directory: rng.pick(&[Directory::Static, Directory::Name, Directory::Name]),
            absent_for: Duration::from_micros((40 * *tick).max(15 * SECOND)),
            on_silence: rng.pick(&[OnSilence::Closed, OnSilence::FairShare]),
            patience: Duration::from_micros((20 * *tick).max(10 * SECOND)),
            first_window: rng.pick(&[FirstWindow::Admit, FirstWindow::Wait]),
        };
        plan.start_spread = rng.pick(&[3, 3, 50]) * *tick;
        plan.drain = plan.drain.max(20 * *tick);
        plan.clock_range_ms = rng.pick(&[5, 5, 300]);
        plan.drift_ppm = 0;
        plan.losses.lost_pods = match rng.below(5) {
            0 | 1 => LostPods::Keep,
            2 => LostPods::Reclaim,
            _ => LostPods::Failover,
        };
    }

    fn configure_limits(&mut self, day_s: u64) {
        let Self { plan, rng, tick, .. } = self;
        let is_at_once = rng.chance(0.3);
        let quota = |percent: u64| {
            let tokens = Quota::tokens(AMOUNT * percent / 100);
            let quota = if day_s == DAY_S { tokens.per_day(Zone::UTC) } else { tokens.per(Duration::from_secs(day_s)) };
            if is_at_once { quota.at_once() } else { quota }
        };
        plan.quotas = vec![quota(100)];
        let limits = |it: u64| Limits { quotas: Vec::from_iter((it > 0).then(|| quota(it))), mode: Mode::Strict };
        plan.sets = PERCENTS.map(limits).to_vec();
        plan.workload.shape = rng.pick(&[Shape::Uniform, Shape::Zipf, Shape::One]);
        plan.workload.costs = Costs::Flat { tokens: AMOUNT / 200 };
        plan.workload.rate = rng.pick(&[10.0, 60.0, 120.0]) / day_s as f64;
        plan.workload.hold = (*tick / 10, 5 * *tick);
        plan.workload.cancelled = 0.2;
        if rng.chance(0.2) {
            plan.sets.insert(0, limits(0));
            let at = rng.below(plan.end / 2);
            self.change(at, 100);
        }
    }

    fn ticks(&mut self, low: u64, high: u64) -> Micros {
        self.rng.between(low * self.tick, high * self.tick)
    }

    fn add(&mut self, at: Micros, length: Micros, fault: Fault) {
        self.plan.faults.push(Scheduled { at, until: at + length, fault });
    }

    fn reuses_address(&mut self) -> bool {
        !self.plan.uses_headless_service() || self.rng.chance(0.2)
    }

    /// Draws the faults of one day. Many follow each other closely, and some begin just before the day.
    fn fill(&mut self, start: Micros, end: Micros) {
        let mut at = start - self.ticks(0, 20);
        let mut last = start;
        for _ in 0..self.rng.below(if end - start == DAY_S * SECOND { 12 } else { 5 }) {
            at = match self.rng.chance(0.4) {
                true => at + self.ticks(0, 15),
                false => start + self.rng.below((end - start) * 6 / 10),
            };
            self.fault(at);
            last = last.max(at);
            if self.rng.chance(0.1) {
                let burst = at + self.ticks(0, 60) - 10 * self.tick;
                self.days.bursts.push(burst);
            }
        }
        self.days.probes.extend(self.rng.chance(0.6).then_some(last + 1));
        self.days.bursts.push(end - (end - start) / 20);
    }

    fn fault(&mut self, at: Micros) {
        // The oldest pod takes over first, so it is chosen more often.
        let slot = self.rng.index(self.plan.slots + 1) % self.plan.slots;
        let length = self.ticks(1, 100);
        let same_slot = self.reuses_address();
        match self.rng.below(18) {
            0..=3 => self.add(at, 1, Fault::Crash { slot, down: Some(length), same_slot }),
            4 => self.add(at, 1, Fault::Crash { slot, down: None, same_slot }),
            // Pods that take over exceed a limit during a cut, which the judge of `whole-limit` bounds.
            5..=7 if at > self.healed && self.plan.losses.lost_pods == LostPods::Keep => {
                self.healed = at + length + 20 * self.tick;
                let cut = match self.rng.below(4) {
                    0 => Fault::OneWay { from: slot, to: slot + 1 },
                    1 => Fault::Split { ways: 2, salt: self.rng.next() },
                    _ => Fault::Flap { slot, period: 0 },
                };
                self.add(at, length, cut);
            }
            8 | 9 => _ = self.roll_out(at),
            10 | 11 => {
                let percent = self.rng.pick(&[50, 100, 150, 300]);
                self.change(at, percent);
            }
            12 => {
                let removed = self.change(at, 0);
                let percent = self.rng.pick(&[100, 100, 150]);
                self.change(removed + length, percent);
            }
            13 if !same_slot => self.add(at, 1, Fault::Join),
            14 if self.rng.chance(0.5) => self.add(at, 1, Fault::AllDie { down: length / 4 }),
            15 => {
                let faults = [Fault::Duplicate(0.3), Fault::Replay(0.2), Fault::Reorder(self.tick.min(SECOND))];
                faults.into_iter().for_each(|fault| self.add(at, length, fault));
            }
            _ => {
                let loss = self.rng.pick(&[0.05, 0.3]);
                self.add(at, length, Fault::Loss(loss));
            }
        }
    }

    /// Replaces every pod, and returns about when that ends.
    fn roll_out(&mut self, at: Micros) -> Micros {
        let pause = self.ticks(5, 30) + 2 * SECOND;
        let same_slot = self.reuses_address();
        self.add(at, 1, Fault::Rolling { pause, same_slot });
        at + pause * self.plan.slots as Micros
    }

    /// Changes the amount by reloads or by a rollout, and returns about when that ends.
    fn change(&mut self, at: Micros, percent: u64) -> Micros {
        let has_amount = |set: &Limits| set.quotas.first().map_or(0, |it| it.amount()) == AMOUNT * percent / 100;
        let to = self.plan.sets.iter().position(has_amount).expect("one of PERCENTS");
        if self.rng.chance(0.4) {
            self.add(at, 1, Fault::ChangeAtRestart { to });
            return self.roll_out(at + 1);
        }
        let pause = self.ticks(0, 3);
        self.add(at, 1, Fault::Change { to, only: None, pause });
        at + pause * self.plan.slots as Micros
    }

    /// In some seeds, replaces pods that exchange no history, or changes to such pods and back.
    fn change_history(&mut self) {
        if self.rng.chance(0.25) {
            let upgrade = self.rng.between(self.plan.end / 5, self.plan.end * 3 / 4);
            let from = if self.rng.chance(0.5) { 0 } else { upgrade - self.ticks(10, 200) };
            if from > 0 {
                self.roll_out(from);
            }
            self.roll_out(upgrade);
            self.days.without_history = from..upgrade;
        }
    }
}
