//! Generator of the scenario `jobs-chats`. Times are in ms, and a script begins with a window.

use std::time::Duration;

use quotum::Unit;
use quotum::ledger::{Directory, FirstWindow};

use super::base_plan;
use super::pods::pods;
use crate::jobs::{Bottleneck, Caller, Classes, Deployment, Request, Script, Team};
use crate::overruns::Overruns;
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};
use crate::tenants::Limit;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "jobs-chats",
    description: "chats with a high weight beside a queued job, on real proxies: the chats stay fast, and the job fills \
                  the limit",
    default_seeds: 6,
    twice_every: 50,
    draw,
    requires: Requires::NOTHING,
};

const LIMIT: u64 = 100_000;
const WINDOW: u64 = 60_000;
const WAIT: u64 = 540_000;

/// The mean time between chats, at which they use 9% of the limit.
const GAP: u64 = 2_000;

fn draw(seed: u64) -> Plan {
    let rng = &mut Rng::stream(seed, "jobs-chats");
    let count = rng.pick(&[1, 2, 3, 5]);
    let mut plan = pods(base_plan(seed, rng, count, 60));
    plan.phase = 0;
    plan.interval = Duration::from_millis(100);
    plan.settings.directory = Directory::Static;
    plan.settings.first_window = FirstWindow::Admit;
    plan.jobs = Some(script(rng, seed, count));
    plan
}

fn script(rng: &mut Rng, seed: u64, pods: usize) -> Script {
    // Consecutive seeds have a fixed window, a sliding window and a bucket.
    let parts = (seed % 3 == 1).then_some(4);
    let burst = (seed % 3 == 2).then(|| LIMIT / rng.pick(&[1, 6]));
    let limit = Limit { unit: Unit::Tokens, amount: LIMIT, window: WINDOW, parts };
    let reserve = rng.pick(&["auto", "auto", "learned", "bound"]);
    let job = Caller {
        team: 0,
        class: rng.pick(&["batch", "default"]),
        slots: None,
        workers: rng.chance(0.3).then_some(20),
        pod: rng.chance(0.4).then_some(0),
        max_retries: 0,
    };
    let chat = Caller { class: "chat", workers: None, pod: rng.chance(0.3).then(|| rng.index(pods)), ..job };

    let is_job_first = rng.chance(0.5);
    let from = if is_job_first { 0 } else { WINDOW + rng.below(WINDOW / 2) };
    // The job outlasts the third window.
    let size = (if is_job_first { 3 } else { 2 } * limit.slice().0 * parts.unwrap_or(1) + burst.unwrap_or(0)) / 1_000;
    let max_tokens = if reserve == "bound" { 800 } else { rng.pick(&[1_000, 4_096]) };
    let mut requests = Vec::from_iter((0..size + 10).map(|number| Request {
        caller: 0,
        at: from + 5 * number,
        prompt: 300,
        max_tokens,
        output: rng.between(600, 800),
        takes: rng.between(2_000, 4_000),
        patience: None,
    }));
    let max_tokens = rng.pick(&[300, 1_024, if reserve == "bound" { 2_048 } else { 16_384 }, 4_096]);
    let first = if is_job_first { WINDOW / 4 } else { 0 };
    requests.extend((first / GAP..3 * WINDOW / GAP).map(|number| Request {
        caller: 1,
        at: number * GAP + rng.below(GAP),
        prompt: 100,
        max_tokens,
        output: rng.between(100, 300),
        takes: rng.between(500, 1_500),
        patience: None,
    }));
    Script {
        bottleneck: Bottleneck::Job { burst },
        provider: None,
        overruns: Overruns::draw(seed),
        deployments: vec![Deployment {
            is_fallback: false,
            order: 1,
            limit,
            slots: None,
            retries: 0,
            pauses: Vec::new(),
        }],
        reserve,
        classes: Classes::Weighted,
        wait: WAIT,
        work: WAIT / 2,
        teams: vec![Team { limits: Vec::new(), is_allowed: true }],
        callers: vec![job, chat],
        requests,
        reloads: Vec::new(),
    }
}
