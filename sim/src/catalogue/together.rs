//! Generator of the scenario `together`.

use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, OnSilence};

use super::base_plan;
use super::pods::pods;
use crate::overruns::Overruns;
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};
use crate::together::{Limits, Outage, Script, Step};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "together",
    description: "every kind of limit on real proxies, through crashes, partitions, rollouts and reloads: none is \
                  exceeded, and what fits is served",
    default_seeds: 10,
    twice_every: 50,
    draw,
    requires: Requires {
        sometimes: &[
            ("together: rollout in an outage", 0.2),
            ("together: a budget was used up", 0.2),
            ("together: a user's requests were used up", 0.5),
            ("together: a user's slots were all in use", 0.5),
            ("together: a request waited", 0.2),
        ],
        ..Requires::NOTHING
    },
};

fn draw(seed: u64) -> Plan {
    let rng = &mut Rng::stream(seed, "together");
    let count = rng.pick(&[3, 3, 4]);
    let mut plan = pods(base_plan(seed, rng, count, 60));
    plan.phase -= plan.phase % 1_000;
    plan.interval = Duration::from_millis(100);
    plan.settings.directory = rng.pick(&[Directory::Static, Directory::Name]);
    (plan.settings.first_window, plan.settings.on_silence) = (FirstWindow::Admit, OnSilence::FairShare);
    (plan.settings.patience, plan.settings.absent_for) = (Duration::from_secs(3), Duration::from_secs(300));
    let limits = [(); 2].map(|()| Limits {
        requests: rng.pick(&[24, 36, 120]),
        slots: rng.pick(&[4, 6, 12]),
        user_requests: rng.pick(&[4, 6]),
        user_slots: rng.pick(&[1, 2]),
        overruns: Overruns::draw(seed),
    });
    let mut steps = vec![Step::Restart, Step::Rollout];
    steps.retain(|_| rng.chance(0.6));
    if rng.chance(0.5) {
        steps.insert(rng.index(steps.len() + 1), Step::Reload);
    }
    plan.together = Some(Script {
        limits,
        outage: rng.pick(&[Outage::None, Outage::Crash, Outage::Crash, Outage::Partition]),
        steps: steps.into_iter().map(|step| (rng.below(2_500), step)).collect(),
        greedy: rng.pick(&[2, 5]),
    });
    plan
}
