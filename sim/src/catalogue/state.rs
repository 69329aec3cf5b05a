//! Scenarios in which restarted processes resume from persisted state.
//!
//! Invariant: the limit is never exceeded, whichever replicas die and whenever they do.

use quotum::ledger::{Directory, FirstWindow};

use super::budgets::with_budgets;
use super::{OVERRUN_EXCEEDS, SECOND, first_window_admit, swarm_amounts};
use crate::Micros;
use crate::fault::{Fault, Scheduled};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Promise, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "state",
        description: "the whole fleet restarts inside a window with first_window: admit and resumes from persisted state",
        default_seeds: 10,
        twice_every: 10,
        draw: restart,
        requires: Requires {
            sometimes: &[("all die", 0.9), ("resumed from persisted state", 0.9)],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "swarm-state",
        description: "the faults of swarm plus crashes of the whole fleet, with persisted state",
        default_seeds: 5,
        twice_every: 4,
        draw: storm,
        requires: Requires {
            sometimes: &[("resumed from persisted state", 0.5), OVERRUN_EXCEEDS],
            ..Requires::NOTHING
        },
    },
];

fn restart(seed: u64) -> Plan {
    let mut plan = Plan { persists_state: true, promise: Promise::Zero, ..first_window_admit(seed) };
    crash_with_quota_left(&mut plan, 40 * SECOND);
    plan
}

/// Adds a crash of all pods just after the start of the first window that follows `earliest`, and returns its time. At
/// a random time, an overloaded fleet has usually spent its window, and there is nothing to resume.
fn crash_with_quota_left(plan: &mut Plan, earliest: Micros) -> Micros {
    let mut rng = Rng::stream(plan.seed, "crash with quota left");
    let window_start = (plan.phase + earliest).next_multiple_of(plan.window()) - plan.phase;
    let at = window_start + rng.below(plan.window() / 20);
    // With an odd time, the pods return at the same addresses, where their state files are.
    let down = rng.between(100_000, 2 * SECOND) | 1;
    plan.faults.push(Scheduled { at, until: at + 1, fault: Fault::AllDie { down } });
    at
}

fn storm(seed: u64) -> Plan {
    let mut plan = swarm_amounts(seed);
    let mut rng = Rng::stream(seed, "state");
    plan.persists_state = true;
    if plan.settings.directory == Directory::Static {
        // With a static list, every process restarts at its old address and finds its state, so `admit` is safe. With
        // DNS, a process without state could be the first to start after the whole fleet has died, and must wait.
        plan.settings.first_window = FirstWindow::Admit;
    }

    // The first crash comes when the pods have joined. After it, they often have no share for most of the storm.
    let first_crash = crash_with_quota_left(&mut plan, 8 * SECOND);
    for _ in 0..rng.between(1, 2) {
        let at = rng.between(first_crash, plan.storm);
        let down = rng.between(100_000, 3 * SECOND);
        plan.faults.push(Scheduled { at, until: at + 1, fault: Fault::AllDie { down } });
    }
    with_budgets(plan)
}
