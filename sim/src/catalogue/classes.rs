//! Scenarios in which classes of callers share a limit by weight.
//!
//! Invariant: classes only decide which requests are served, so every guarantee about a limit also holds with classes.

use super::{pods, swarm};
use crate::rng::Rng;
use crate::scenario::{Plan, Requires, Scenario};

const SOMETIMES: &[(&str, f64)] = &[("a class is short", 0.5)];

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "swarm-classes",
        description: "the faults, kinds, modes and limit changes of swarm, with classes that share the limit",
        max_seeds: u64::MAX,
        twice_every: 6,
        draw: |seed| with_classes(swarm(seed), seed),
        requires: Requires { sometimes: SOMETIMES, ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-classes",
        description: "the faults of pods-swarm, with classes that share the limit",
        max_seeds: 400,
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
