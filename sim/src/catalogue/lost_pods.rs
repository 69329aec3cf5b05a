//! Scenarios in which pods die or are cut off, and no operator acts, with `lost_pods: keep`.
//! The fleet is offered three times its limit, on a static list or behind a Service.

use std::ops::Range;
use std::time::Duration;

use quotum::Quota;
use quotum::ledger::{Directory, FirstWindow, RosterSettings};

use super::{SECOND, base_plan};
use crate::Micros;
use crate::fault::{Fault, Scheduled, Swarm};
use crate::lost_pods::Usable;
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Discovery, Kubernetes, Plan, Readiness, Scenario};
use crate::workload::{Costs, Shape};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "lost-keep",
    description: "pods die or are cut off, also in rollouts: no excess, and only their shares are unusable",
    default_seeds: 4 * CASES.len() as u64,
    twice_every: 50,
    draw,
    requires: Requires::NOTHING,
}];

const CASES: [fn(&mut Draft); 8] = [
    Draft::deaths,
    Draft::minority_cut_off,
    Draft::no_majority,
    Draft::deaths,
    Draft::deaths_in_turn,
    Draft::moving_partition,
    Draft::replacements,
    Draft::storm,
];

/// How soon after a death has been confirmed the whole limit must be usable.
const RECOVERY: Micros = 15 * SECOND;

/// What is promised of a share, and during a rollout.
const USABLE: f64 = 0.95;
const IN_ROLLOUT: f64 = 0.9;

/// The end of a fault that lasts.
const NEVER: Micros = Micros::MAX / 2;

/// Requests per window. Every number of pods divides it.
const REQUESTS: u64 = 60;

struct Draft {
    plan: Plan,
    rng: Rng,
    /// When the first fault begins: anywhere in a window.
    at: Micros,
}

fn draw(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "lost pods");
    let (slots, window_s) = (rng.pick(&[3, 3, 3, 4, 5]), if rng.chance(0.1) { 60 } else { 10 });
    let mut plan = base_plan(seed, &mut rng, slots, window_s);
    let window = Duration::from_secs(window_s);
    plan.quotas = vec![Quota::tokens(REQUESTS * 200).per(window)];
    plan.callers.extend((window_s == 10 && rng.chance(0.25)).then(|| Quota::requests(10).per(window)));
    plan.workload.costs = Costs::Flat { tokens: 200 };
    plan.workload.rate = (3 * REQUESTS) as f64 / window_s as f64;
    plan.workload.hold = (SECOND / 100, SECOND / 2);
    // Callers send their requests at ticks, and need the default interval to fill their limits.
    if plan.callers.is_empty() {
        plan.interval = Duration::from_millis(rng.pick(&[100, 250, 250]));
    }
    plan.clock_range_ms = rng.pick(&[5, 5, 300]);
    let (directory, discovery, warm_up) = match rng.chance(0.6) {
        true => (Directory::Static, Discovery::Static, 10 * SECOND),
        false => (Directory::Name, Discovery::Dns { caches: 1 }, 42 * SECOND),
    };
    plan.settings = RosterSettings { directory, first_window: FirstWindow::Wait, ..RosterSettings::default() };
    let (min_ready, linger) = rng.pick(&[(0, 0), (0, 0), (10 * SECOND, 5 * SECOND)]);
    plan.kubernetes = Some(Kubernetes { discovery, readiness: Readiness::Limiter, min_ready, linger });
    let at = warm_up + rng.below(plan.window());
    let mut draft = Draft { plan, rng, at };
    CASES[seed as usize % CASES.len()](&mut draft);
    draft.plan
}

impl Draft {
    fn add(&mut self, period: Range<Micros>, fault: Fault) {
        self.plan.faults.push(Scheduled { at: period.start, until: period.end, fault });
    }

    /// Drops the datagrams from each pod to each other one for which `is_cut` holds.
    fn cut(&mut self, period: Range<Micros>, is_cut: impl Fn(usize, usize) -> bool) {
        let slots = self.plan.slots;
        for (from, to) in (0..slots * slots).map(|link| (link / slots, link % slots)) {
            if from != to && is_cut(from, to) {
                // Links fail and return a moment apart.
                let period = period.start + self.rng.below(SECOND / 2)..period.end + self.rng.below(SECOND / 2);
                self.add(period, Fault::OneWay { from, to });
            }
        }
    }

    fn require(&mut self, starts: Range<Micros>, deployment: f64, callers: f64) {
        self.plan.losses.usable.push(Usable { starts, deployment, callers });
    }

    /// Ends the run after a whole window that starts at `from` or later.
    fn end_after(&mut self, from: Micros) {
        let (phase, window) = (self.plan.phase, self.plan.window());
        self.plan.end = (phase + from).next_multiple_of(window) - phase + window + SECOND;
        self.plan.storm = self.plan.end;
    }

    /// Starts a rollout of `live` pods, and returns a time by which it has ended.
    fn roll_out(&mut self, at: Micros, last_death: Micros, live: usize) -> Micros {
        self.add(at..at + 1, Fault::Rollout);
        let each = self.plan.kubernetes.map_or(0, |spec| spec.min_ready + spec.linger) + 10 * SECOND;
        at.max(last_death + 30 * SECOND) + each * live as Micros
    }

    /// A minority dies. Its pods stay listed, and may be replaced. Mostly, the others are then restarted.
    fn deaths(&mut self) {
        let (at, pods) = (self.at, self.plan.slots);
        let dead = self.rng.between(1, (pods as u64 - 1) / 2) as usize;
        for _ in 0..dead {
            let is_evicted = self.plan.uses_headless_service() && self.rng.chance(0.5);
            let until = if is_evicted { at + self.rng.between(1, 20 * SECOND) } else { NEVER };
            let pod = self.rng.index(pods);
            self.add(at..until, Fault::LoseNode { pod, keeps_running: false });
        }
        let live = pods - dead;
        let mut settled = at + 30 * SECOND;
        if self.rng.chance(0.8) {
            let rollout = at + self.rng.below(self.plan.window().max(40 * SECOND));
            settled = self.roll_out(rollout, at, live);
        }
        // A restart in place takes one more pod away for a while.
        self.require(at..NEVER, IN_ROLLOUT * (live - 1) as f64 / (pods - 1) as f64, 0.0);
        self.require(settled..NEVER, USABLE * live as f64 / pods as f64, 0.0);
        self.plan.losses.is_connected = true;
        self.end_after(settled);
    }

    /// Three of five pods die, each after the one before can be confirmed dead. The other two are then restarted.
    fn deaths_in_turn(&mut self) {
        let absent_for = 20 * SECOND;
        (self.plan.slots, self.plan.settings.absent_for) = (5, Duration::from_micros(absent_for));
        let deaths = [0, 1, 2].map(|number| self.at + number * (absent_for + 10 * SECOND));
        for at in deaths {
            let pod = self.rng.index(5);
            self.add(at..NEVER, Fault::LoseNode { pod, keeps_running: false });
        }
        let rollout = deaths[2] + self.rng.between(RECOVERY, 35 * SECOND);
        let settled = self.roll_out(rollout, deaths[2], 2);
        self.require(deaths[2]..NEVER, IN_ROLLOUT / 4.0, 0.0);
        self.end_after(settled);
    }

    /// One pod is killed and replaced under a new name every ten seconds, four times.
    fn replacements(&mut self) {
        let absent_for = 30 * SECOND;
        self.plan.settings.absent_for = Duration::from_micros(absent_for);
        let deaths = [0, 1, 2, 3].map(|number| self.at + number * 10 * SECOND);
        for at in deaths {
            let reuses_address = !self.plan.uses_headless_service() || self.rng.chance(0.3);
            let pod = self.rng.index(self.plan.slots);
            self.add(at..at + 1, Fault::ForceDelete { pod, grace: 0, reuses_address });
        }
        let dns_cache = if self.plan.uses_headless_service() { 35 * SECOND } else { 0 };
        let confirmed = deaths[3] + dns_cache + absent_for + RECOVERY;
        self.require(confirmed..NEVER, USABLE, USABLE);
        self.end_after(confirmed);
    }

    /// A minority keeps serving while it is partitioned, cannot send, or has stalled its gossip. Then it returns.
    fn minority_cut_off(&mut self) {
        let pods = self.plan.slots;
        let count = self.rng.between(1, (pods as u64 - 1) / 2) as usize;
        let period = self.at..self.at + self.rng.between(3 * SECOND, 25 * SECOND + self.plan.window());
        let receives = self.rng.chance(0.3);
        self.cut(period.clone(), |from, to| (from < count) != (to < count) && (from < count || !receives));
        if self.rng.chance(0.3) {
            self.add(period.clone(), Fault::Pause { slot: 0 });
        }
        if self.rng.chance(0.5) {
            // Pods take turns, so a cut-off pod's share may stay unspent. It could lend that, or hand it off at a restart.
            self.plan.workload.shape = Shape::Bursts;
            self.add(period.end + 3 * SECOND / 2..NEVER, Fault::Replace { slot: 0, same_slot: true });
        } else {
            self.require(self.at + 3 * SECOND..NEVER, USABLE, 0.0);
        }
        self.heal(period.end);
    }

    /// All gossip is blocked, the fleet splits into equal halves, or one link breaks. No pod may lose or gain a share.
    fn no_majority(&mut self) {
        let period = self.at..self.at + self.rng.between(10 * SECOND, 25 * SECOND + self.plan.window());
        match self.rng.below(4) {
            0 => self.cut(period.clone(), |_, _| true),
            1 => self.cut(period.clone(), |from, to| (from, to) == (0, 1)),
            2 => self.cut(period.clone(), |from, to| from + to == 1),
            _ => {
                self.plan.slots = 4;
                self.cut(period.clone(), |from, to| from % 2 != to % 2);
            }
        }
        self.require(self.at + 3 * SECOND..NEVER, USABLE, 0.0);
        self.heal(period.end);
    }

    /// Each of three pods is cut off in turn.
    fn moving_partition(&mut self) {
        self.plan.slots = 3;
        let mut at = self.at;
        for pod in 0..3 {
            let until = at + self.rng.between(2 * SECOND, 20 * SECOND);
            self.cut(at..until, |from, to| from == pod || to == pod);
            at = until;
        }
        self.heal(at);
    }

    /// Random network faults and restarts. New pods never give up, because that may exceed the limit.
    fn storm(&mut self) {
        let (slots, window, phase, length) = (self.plan.slots, self.plan.window(), self.plan.phase, 50 * SECOND);
        let swarm = Swarm { slots, faults_end: length, window, phase: phase + self.at, new_slots: false };
        for Scheduled { at, until, fault } in swarm.draw_network(&mut self.rng) {
            self.add(self.at + at..self.at + until, fault);
        }
        let (links, at) = (self.rng.next(), self.at + self.rng.below(length / 2));
        self.cut(at..at + length / 2, |from, to| links >> (from * slots + to) & 1 == 0);
        for _ in 0..self.rng.below(3) {
            let (at, pod) = (self.at + self.rng.below(length / 2), self.rng.index(slots));
            let until = at + self.rng.between(SECOND, length / 2);
            self.add(at..until, Fault::CrashLoop { pod });
        }
        self.plan.settings.patience = Duration::from_secs(3_600);
        self.heal(self.at + length + 10 * SECOND);
    }

    /// Requires the whole limit, and no more, once the last fault has ended and the next windows have been divided.
    fn heal(&mut self, at: Micros) {
        let healed = at + 5 * SECOND;
        self.plan.losses.healed = Some(healed);
        self.require(healed..NEVER, USABLE, USABLE);
        self.end_after(healed);
    }
}
