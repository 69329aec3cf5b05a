//! Scenarios in which classes of callers share a limit by weight.
//!
//! Invariant: classes only decide which requests are served, so every guarantee about a limit also holds with classes.

use std::time::Duration;

use super::{pods, set_load, swarm, swarm_faults};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};

const SOMETIMES: &[(&str, f64)] = &[("a class is short", 0.5)];

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "swarm-classes",
        description: "the faults, kinds, modes and limit changes of swarm, with classes that share the limit",
        default_seeds: 5,
        twice_every: 6,
        draw: |seed| with_classes(if seed % 10 == 3 { ample(seed) } else { swarm(seed) }, seed),
        requires: Requires { sometimes: SOMETIMES, ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-classes",
        description: "the faults of pods-swarm, with classes that share the limit",
        default_seeds: 5,
        twice_every: 6,
        draw: |seed| with_classes(pods::swarm(seed), seed),
        requires: Requires { sometimes: SOMETIMES, ..Requires::NOTHING },
    },
];

const CLASSES: [&[(&str, u32)]; 4] = [
    &[("a", 1)],
    &[("a", 1), ("b", 1), ("default", 0)],
    &[("prod", 7), ("dev", 3), ("batch", 0)],
    &[("a", 1), ("b", 2), ("c", 3), ("d", 4), ("e", 5), ("f", 6), ("g", 7), ("h", 8)],
];

fn with_classes(plan: Plan, seed: u64) -> Plan {
    let classes = Rng::stream(seed, "classes").pick(&CLASSES).to_vec();
    Plan { classes, ..plan }
}

/// Returns a plan in which the oracle checks that no replica is starved. Few plans of `swarm` meet its conditions.
fn ample(seed: u64) -> Plan {
    let mut plan = swarm_faults(seed);
    plan.clock_range_ms = 0;
    plan.wait = Duration::from_millis(20);
    plan.workload.large = 0.0;
    set_load(&mut plan, 30.0, 1.5);
    plan
}
