//! A token bucket through starts, reloads, rollouts, crashes and restarts, with `whole_limit` and under each
//! setting of `lost_pods`.
//!
//! A run costs as much as it has ticks. So a daily bucket runs for minutes around the end of a slice, and hours pass
//! only while all pods are down.

use std::collections::VecDeque;
use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, LostPods, OnSilence};
use quotum::{Mode, Quota, Timestamp};

use super::{EPOCH_MS, SECOND, base_plan};
use crate::Micros;
use crate::buckets::{Action, Script};
use crate::changes::Limits;
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "bucket-life",
    description: "a token bucket keeps its tokens through starts, reloads, rollouts and restarts, and gains none",
    default_seeds: 100,
    twice_every: 50,
    draw,
    requires: Requires { sometimes: SOMETIMES, ..Requires::NOTHING },
}];

const SOMETIMES: &[(&str, f64)] = &[
    ("tokens were due in a new fleet", 0.05),
    ("tokens were due after a reload", 0.05),
    ("tokens were due after a pod left", 0.2),
    ("tokens were due after a crash", 0.02),
    ("tokens were due from state files", 0.05),
    ("quota was taken over", 0.1),
    ("the ideal bucket was nearly empty", 0.3),
];

const DAY_S: u64 = 86_400;
const AMOUNTS: [u64; 4] = [100_000, 101_000, 200_000, 50_000];

struct Draft {
    plan: Plan,
    rng: Rng,
    actions: VecDeque<Action>,
    /// The addresses of the running pods, oldest first.
    pods: Vec<usize>,
    next_address: usize,
    tick: Micros,
}

fn draw(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "bucket-life");
    let (window_s, tick_ms) = rng.pick(&[(60, 100), (60, 100), (300, 250), (DAY_S, 100), (DAY_S, 250)]);
    let slots = rng.pick(&[1, 2, 3, 3, 3, 4]);
    let mut plan = base_plan(seed, &mut rng, slots, window_s);
    plan.interval = Duration::from_millis(tick_ms);
    let (pods, tick) = (Vec::from_iter(0..slots), tick_ms * 1_000);
    let mut draft = Draft { plan, rng, actions: VecDeque::new(), pods, next_address: slots, tick };
    draft.configure_bucket(window_s);
    draft.configure_fleet();
    draft.start_all();
    for _ in 0..draft.rng.between(2, 4) {
        draft.send_traffic();
        draft.change_fleet();
    }
    draft.pause(60);
    draft.empty_bucket();
    let Draft { mut plan, mut rng, actions, .. } = draft;
    // This leaves time for the other actions. The last one ends the run earlier.
    let waits: Micros = actions.iter().map(|it| if let Action::Wait(time) = it { *time } else { 0 }).sum();
    plan.end = waits + 5_000 * tick;
    plan.storm = plan.end;
    let linger = rng.pick(&[0, 0, SECOND, 5 * SECOND]);
    Plan { buckets: Some(Script { actions, linger, recovery: 220 * tick, replays: rng.chance(0.3) }), ..plan }
}

impl Draft {
    fn configure_bucket(&mut self, window_s: u64) {
        let Self { plan, rng, tick, .. } = self;
        let bucket = |amount| Quota::tokens(amount).per(Duration::from_secs(window_s)).bucket(amount);
        plan.quotas = vec![bucket(AMOUNTS[0])];
        plan.sets = AMOUNTS.map(|amount| Limits { quotas: vec![bucket(amount)], mode: Mode::Strict }).to_vec();
        let slice = plan.quotas[0].grid().window_at(Timestamp::from_unix_ms(EPOCH_MS + DAY_S * 1_000));
        plan.phase = (slice.end().unix_ms() - EPOCH_MS) * 1_000 - rng.below(800 * *tick);
    }

    fn configure_fleet(&mut self) {
        let Self { plan, rng, tick, .. } = self;
        plan.settings.directory = rng.pick(&[Directory::Static, Directory::Name]);
        plan.settings.absent_for = Duration::from_micros(150 * *tick);
        plan.settings.on_silence = rng.pick(&[OnSilence::Closed, OnSilence::FairShare]);
        plan.settings.first_window = if rng.chance(0.75) { FirstWindow::Admit } else { FirstWindow::Wait };
        plan.persists_state = rng.chance(0.5);
        plan.wait = 5 * plan.interval;
        plan.clock_range_ms = rng.pick(&[5, 5, 300, 950]);
        plan.drift_ppm = 0;
        plan.network.loss = if rng.chance(0.1) { 0.1 } else { 0.0 };
        plan.losses.lost_pods = [LostPods::Keep, LostPods::Reclaim, LostPods::Failover][rng.below(3) as usize];

        plan.preset = crate::preset::draw("bucket-life", plan.seed);
        if let Some(preset) = plan.preset {
            plan.settings.on_silence = OnSilence::FairShare;
            plan.settings.first_window = FirstWindow::Admit;
            plan.wait = preset.policy().wait;
        }
    }

    fn pause(&mut self, most_ticks: u64) {
        self.actions.push_back(Action::Wait(self.rng.below(most_ticks * self.tick)));
    }

    /// Applies an action to all pods, at once or nearly so.
    fn for_all(&mut self, action: fn(usize) -> Action) {
        let spread = self.rng.pick(&[100, 20_000, 500_000]);
        for pod in &self.pods {
            self.actions.extend([action(*pod), Action::Wait(self.rng.below(spread))]);
        }
    }

    fn start_all(&mut self) {
        self.for_all(Action::Start);
        self.actions.push_back(Action::AwaitPods);
    }

    fn empty_bucket(&mut self) {
        self.actions.extend([Action::Probe, Action::Probe, Action::Drain(20), Action::Drain(5), Action::Drain(1)]);
    }

    fn send_traffic(&mut self) {
        self.pause(60);
        // A daily bucket hardly refills during a run, so it is emptied less often.
        match self.rng.below(if self.plan.window() == DAY_S * SECOND { 16 } else { 6 }) {
            0 => self.empty_bucket(),
            1 => self.actions.push_back(Action::Probe),
            _ => {}
        }
        let largest = self.rng.pick(&[2, 2, 10, 50]);
        for _ in 0..self.rng.below(4) {
            self.actions.push_back(Action::Request(self.rng.between(1, largest)));
            self.pause(30);
        }
        let idle = self.rng.pick(&[1, 100, 600]);
        self.pause(idle);
    }

    fn change_fleet(&mut self) {
        let kind = self.rng.below(10);
        if kind < 2 || self.rng.chance(0.15) {
            self.actions.push_back(Action::Configure(self.rng.index(AMOUNTS.len())));
        }
        match kind {
            0 | 1 => {}
            2..=4 => (0..self.pods.len()).for_each(|_| self.replace_oldest()),
            5 => self.replace_oldest(),
            6 if self.pods.len() > 1 => self.crash_one(),
            _ => self.restart_all(),
        }
        self.for_all(Action::Reload);
    }

    /// Adds the successor of the pod at `old` to the fleet, and returns its address.
    fn add_successor(&mut self, old: usize) -> usize {
        let moves = self.plan.uses_headless_service() && self.rng.chance(0.7);
        let new = if moves { self.next_address } else { old };
        self.next_address += usize::from(moves);
        self.pods.push(new);
        new
    }

    fn replace_oldest(&mut self) {
        let old = self.pods.remove(0);
        let new = self.add_successor(old);
        let (stop, start) = (Action::Stop(old), Action::Start(new));
        for action in if new == old { [stop, start] } else { [start, stop] } {
            self.actions.push_back(action);
            self.actions.extend(self.rng.chance(0.2).then_some(Action::Request(2)));
            self.actions.push_back(Action::AwaitPods);
            self.pause(20);
        }
    }

    fn crash_one(&mut self) {
        let old = self.pods.remove(self.rng.index(self.pods.len()));
        let new = self.add_successor(old);
        self.actions.push_back(Action::Crash(old));
        let down = self.rng.pick(&[10, 200]);
        self.pause(down);
        self.actions.extend([Action::Start(new), Action::AwaitPods]);
    }

    fn restart_all(&mut self) {
        let end = if self.rng.chance(0.8) { Action::Stop } else { Action::Crash };
        self.for_all(end);
        let down = self.rng.pick(&[SECOND, 10 * SECOND, self.plan.window() / 2]);
        self.actions.extend([Action::AwaitPods, Action::Wait(self.rng.below(down))]);
        self.start_all();
    }
}
