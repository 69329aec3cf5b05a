//! Scenarios and workloads for per-caller windows longer than a minute.
//!
//! Invariant: adding a budget to a plan changes neither its faults nor its other workloads.

use std::time::Duration;

use quotum::ledger::{Directory, Zone};

use super::{EPOCH_MS, SECOND, base_plan};
use crate::Micros;
use crate::budgets::{Budgets, CALLERS, Change, PROBE, Spend, Window};
use crate::fault::{Fault, Scheduled, Swarm};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Promise, Scenario, strict_settings};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "budgets",
    description: "per-caller windows longer than a minute under random faults: never over the limit, and nothing is lost",
    default_seeds: 100,
    twice_every: 50,
    draw: budgets,
    requires: Requires {
        sometimes: &[
            ("budget: no allowance", 0.5),
            ("budget: all that was left was used", 0.6),
            ("budget: no loss allowed", 0.25),
            ("budget: a window ended", 0.1),
            ("budget: a lower amount took effect", 0.02),
        ],
        ..Requires::NOTHING
    },
}];

/// The time from the start of a run (`EPOCH_MS`) to 1 February, 00:00 UTC. It is a multiple of the short windows.
const TO_FEBRUARY: Micros = 1_440_000 * SECOND;

/// The time without requests before the final sequential ones, in which permits are settled and loans are returned.
const QUIET: Micros = 4 * SECOND;

/// Returns a short plan with few pods, the faults of `swarm`, and hardly any requests for the deployment.
fn budgets(seed: u64) -> Plan {
    let rng = &mut Rng::stream(seed, "budgets");
    let slots = rng.pick(&[1, 2, 2, 3, 3, 3, 3, 4, 4, 5]);
    let mut plan = base_plan(seed, rng, slots, 10);
    let named = rng.chance(0.5);
    plan.settings = strict_settings(if named { Directory::Name } else { Directory::Static }, Duration::from_secs(6));
    plan.delisted_after = rng.between(100_000, SECOND);
    plan.drain = rng.pick(&[SECOND, 5 * SECOND, 5 * SECOND]);
    plan.clock_range_ms = rng.pick(&[0, 20, 500, 1_900]);
    plan.network.loss = rng.pick(&[0.0, 0.0, 0.0, 0.0, 0.01]);
    plan.workload.rate = 0.001;
    plan.persists_state = rng.chance(0.3);
    plan.storm = 13 * SECOND;
    // A death is confirmed later if no process restarts at that address.
    plan.end = plan.storm + if named { 12 * SECOND } else { 8 * SECOND };
    let swarm = Swarm { slots, faults_end: plan.storm - WARM_UP, window: plan.window(), phase: 0, new_slots: named };
    let (share, delay) = (rng.pick(&[0.3, 0.6, 1.0]), if rng.chance(0.85) { WARM_UP } else { 0 });
    plan.faults = swarm.draw(rng);
    // In half of the seeds, only an aimed fault ends a process, so that most runs have no allowance.
    let is_stable = rng.chance(0.5);
    plan.faults.retain(|scheduled| match scheduled.fault {
        Fault::Crash { .. } | Fault::AllDie { .. } | Fault::Rolling { .. } if is_stable => false,
        Fault::Crash { down: None, .. } if !named => false,
        Fault::AllDie { .. } => plan.persists_state || rng.chance(0.2),
        _ => rng.chance(share),
    });
    for scheduled in &mut plan.faults {
        (scheduled.at, scheduled.until) = (scheduled.at + delay, scheduled.until + delay);
    }
    add_aimed_fault(&mut plan, rng);
    with_budgets(plan)
}

/// The time that a new fleet needs to get its shares. Most faults of the scenario `budgets` begin after it.
const WARM_UP: Micros = 3 * SECOND;

/// Adds, in some seeds, a combination of faults that the guarantee names and that random schedules rarely produce.
fn add_aimed_fault(plan: &mut Plan, rng: &mut Rng) {
    let (at, slot, storm) = (rng.between(WARM_UP, 8 * SECOND), rng.index(plan.slots), plan.storm);
    let mut add =
        |at: Micros, until: Micros, fault| plan.faults.push(Scheduled { at, until: until.max(at + 1), fault });
    let crash = |slot, down| Fault::Crash { slot, down: Some(down), same_slot: true };
    let (later, down) = (at + rng.below(3 * SECOND), rng.between(50_000, 5 * SECOND));
    let broken = |broken| Promise::Bounded { broken, limits: plan.slots as f64 };
    match rng.below(40) {
        0..4 => add(at, 0, crash(slot, down)),
        4..7 => {
            add(at, 0, crash(slot, down));
            add(later, 0, crash((slot + 1) % plan.slots, down));
        }
        7..9 => {
            add(at, storm, Fault::Flap { slot, period: 0 });
            add(later, 0, crash(slot, down));
        }
        9..13 => {
            add(at, storm, Fault::Split { ways: 2, salt: rng.next() });
            add(later, 0, Fault::Replace { slot, same_slot: true });
        }
        13 => {
            add(at, storm, Fault::Flap { slot, period: 0 });
            add(later, 0, Fault::ForgetAlive { slot });
            plan.promise = broken("a live pod is declared gone");
        }
        14 if plan.settings.directory == Directory::Name => {
            add(0, at, Fault::LyingDirectory);
            plan.promise = broken("discovery omits live replicas (condition D)");
        }
        _ => {}
    }
}

/// Adds a per-caller limit with a long window, and its requests.
pub(super) fn with_budgets(mut plan: Plan) -> Plan {
    let rng = &mut Rng::stream(plan.seed, "long windows");
    // A plan that checks recovery may kill one more pod in its last 3 s.
    let probe_at = plan.end - PROBE - if plan.recovers { 3 * SECOND } else { 100_000 };
    let until = (probe_at - QUIET).min(plan.storm + 2 * SECOND);
    let (window, boundaries) = window(&mut plan, rng);
    let amount = rng.pick(&[2, 7, 100, 1_000, 20_000, 20_000, 200_000_000]);
    let change = rng.chance(0.25).then(|| Change {
        at: rng.below(until / 2),
        pause: rng.below(SECOND / 2),
        amount: amount * rng.pick(&[1, 1, 4, 6]) / 2,
    });
    let requests = (0..CALLERS).flat_map(|caller| requests(&plan, rng, caller, amount, until)).collect();
    plan.budgets = Some(Budgets { window, amount, change, boundaries, requests, probe_at });
    plan
}

/// Picks the kind of window, and returns the times at which one ends. For a month's end, it moves the run there.
fn window(plan: &mut Plan, rng: &mut Rng) -> (Window, Vec<u64>) {
    let second = (plan.phase + rng.below(plan.storm)) / SECOND;
    let offset = |seconds: u64| Zone::offset(-(seconds as i32)).expect("the offset is less than a day");
    match rng.below(10) {
        0 | 1 if plan.has_fixed_windows() && plan.sets.is_empty() && plan.midnights.is_empty() => {
            plan.phase += TO_FEBRUARY;
            (Window::Month(offset(second)), vec![EPOCH_MS + TO_FEBRUARY / 1_000 + second * 1_000])
        }
        2 => {
            let midnight = EPOCH_MS / 1_000 + second;
            (Window::Day(offset(midnight % 86_400)), vec![midnight * 1_000])
        }
        3 => {
            let first = (EPOCH_MS + plan.phase / 1_000) / 70_000;
            (Window::Fixed(Duration::from_secs(70)), (first..first + 3).map(|number| number * 70_000).collect())
        }
        kind @ (4 | 5) if second < 3_600 => {
            // Daylight saving time begins during the run, on the third Friday of January. No window ends then.
            let rule = format!("AAA0BBB,M1.3.5/8:{:02}:{:02},M10.5.0", second / 60, second % 60);
            let zone = Zone::parse_posix(&rule).expect("the rule is valid");
            (if kind == 4 { Window::Month(zone) } else { Window::Day(zone) }, Vec::new())
        }
        _ => (Window::Month(Zone::UTC), Vec::new()),
    }
}

/// Draws one caller's requests. Half of the callers are active around the start of a fault, at the pod that it hits.
fn requests(plan: &Plan, rng: &mut Rng, caller: usize, amount: u64, until: Micros) -> Vec<Spend> {
    let length = rng.pick(&[20_000, 300_000, 300_000, 3 * SECOND, until]);
    let (mut from, mut home) = (rng.below(until), rng.chance(0.3).then(|| rng.index(plan.slots)));
    if !plan.faults.is_empty() && rng.chance(0.5) {
        // Aimed faults come last.
        let among = rng.pick(&[1, 2, usize::MAX]);
        let aim = &plan.faults[plan.faults.len() - 1 - rng.index(plan.faults.len().min(among))];
        from = aim.at.saturating_sub(rng.below(length));
        if let Fault::Crash { slot, .. } | Fault::Replace { slot, .. } | Fault::Flap { slot, .. } = aim.fault {
            home = rng.chance(0.6).then_some(slot);
        }
    }
    let from = from.min(until.saturating_sub(length));
    let largest = (amount / rng.pick(&[1, 3, 10, 10, 30, 1_000])).max(1);
    let (waiting, refunded) = (rng.pick(&[0.0, 0.5, 1.0, 1.0]), rng.pick(&[0.0, 0.3, 0.9]));
    let count = rng.pick(&[4, 12, 40]);
    let draw = |_| {
        let cost = rng.between(1, largest);
        Spend {
            at: from + rng.below(length.min(until)),
            caller,
            slot: home.unwrap_or_else(|| rng.index(4 * plan.slots)),
            cost,
            waits: rng.chance(waiting),
            patience: rng.chance(0.05).then(|| rng.below(10_000)),
            hold: rng.between(1_000, SECOND),
            used: if rng.chance(refunded) { rng.below(cost) } else { cost },
        }
    };
    (0..count).map(draw).collect()
}
