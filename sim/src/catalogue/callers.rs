//! Scenarios with per-caller limits.
//!
//! Invariant: no caller exceeds its limit, whichever replicas die and whenever they do.

use std::time::Duration;

use quotum::Quota;

use super::budgets::with_budgets;
use super::in_flight::with_slots;
use super::{pods, swarm_faults};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};

const SOMETIMES: &[(&str, f64)] = &[("a caller waits for its rights", 0.5)];
const IN_STORMS: &[(&str, f64)] = &[("a caller waits for its rights", 0.5), ("handoff of callers", 0.2)];

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "swarm-callers",
        description: "the faults of swarm, with per-caller limits",
        default_seeds: 5,
        twice_every: 4,
        draw: |seed| with_callers(swarm_faults(seed), seed),
        requires: Requires { sometimes: IN_STORMS, ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-callers",
        description: "the faults of pods-swarm, with per-caller limits",
        default_seeds: 5,
        twice_every: 6,
        draw: |seed| with_callers(pods::swarm(seed), seed),
        requires: Requires { sometimes: SOMETIMES, ..Requires::NOTHING },
    },
];

/// The short window of a per-caller limit is the deployment's window times a factor from `LONGER`, up to this length.
/// The longer windows make replicas join and leave in mid-window.
const MAX_WINDOW: Duration = Duration::from_secs(60);
const LONGER: [u32; 4] = [1, 1, 3, 10];

fn with_callers(mut plan: Plan, seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "limits of callers");
    let window = (plan.quotas[0].window().duration() * rng.pick(&LONGER)).min(MAX_WINDOW);
    plan.callers = vec![Quota::tokens(rng.pick(&[1, 2, 7, 100, 20_000])).per(window)];
    if rng.chance(0.5) {
        plan.callers.push(Quota::requests(rng.between(1, 60)).per(window));
    }
    with_slots(with_budgets(plan))
}
