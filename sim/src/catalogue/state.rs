//! Scenarios in which restarted processes resume from persisted state.
//!
//! Invariant: the limit is never exceeded, whichever replicas die and whenever they do.

use quotum::ledger::{Directory, FirstWindow};

use super::budgets::with_budgets;
use super::{SECOND, first_window_admit, swarm_amounts};
use crate::fault::{Fault, Scheduled};
use crate::rng::Rng;
use crate::scenario::{Plan, Promise, Requires, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "state",
        description: "the whole fleet restarts inside a window with first_window: admit and resumes from persisted state",
        max_seeds: 200,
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
        max_seeds: u64::MAX,
        twice_every: 4,
        draw: storm,
        requires: Requires {
            uncovered: true,
            sometimes: &[("resumed from persisted state", 0.5)],
            ..Requires::NOTHING
        },
    },
];

fn restart(seed: u64) -> Plan {
    Plan { persists_state: true, promise: Promise::Zero, ..first_window_admit(seed) }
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
    for _ in 0..rng.between(1, 2) {
        let at = rng.between(2 * SECOND, plan.storm);
        let down = rng.between(100_000, 3 * SECOND);
        plan.faults.push(Scheduled { at, until: at + 1, fault: Fault::AllDie { down } });
    }
    with_budgets(plan)
}
