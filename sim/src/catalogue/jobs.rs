//! Generator of the scenario `jobs`.

use std::time::Duration;

use quotum::Unit;
use quotum::ledger::{Directory, FirstWindow};

use super::base_plan;
use super::pods::pods;
use crate::jobs::{
    Allowance, BUCKET_SLICES, Bottleneck, Caller, Change, Classes, Deployment, FRAMING, Request, Script, Team,
};
use crate::overruns::Overruns;
use crate::provider_bucket::{NEARLY_EMPTY, PROVIDERS};
use crate::requirements::Requires;
use crate::rng::Rng;
use crate::scenario::{Plan, Scenario};
use crate::tenants::Limit;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "jobs",
    description: "queued jobs on real proxies, through providers' pauses, reloads and disconnects: a job that fits \
                  its wait is served, with the current settings",
    default_seeds: 40,
    twice_every: 50,
    draw,
    requires: Requires {
        sometimes: &[
            ("jobs: the work fits twice into the wait", 0.5),
            ("jobs: a request waited over a minute", 0.02),
            ("jobs: a request waited during a pause", 0.1),
            ("jobs: a request waited during a reload", 0.1),
            ("jobs: a queued client left", 0.05),
            ("jobs: a deployment's limit was used up", 0.1),
            ("jobs: a request waited for its team's refunds", 0.05),
            ("jobs: a small request overtook a large one", 0.02),
            (NEARLY_EMPTY, 0.1),
        ],
        ..Requires::NOTHING
    },
};

const MAX_PROMPT: u64 = 200;
const MAX_OUTPUT: u64 = 500;
const MAX_JOB: u64 = 150;

/// The sizes that the parts of a script share. Times are in ms.
#[derive(Clone, Copy)]
struct Scale {
    pods: usize,
    /// About how long the first job lasts.
    length: u64,
    /// The length of the longest slice. Others are half as long.
    slice: u64,
    /// The longest response time, which is shorter than any slice.
    takes: u64,
    max_tokens: u64,
}

impl Scale {
    fn bound(self) -> u64 {
        MAX_PROMPT + FRAMING + self.max_tokens
    }
}

fn draw(seed: u64) -> Plan {
    let rng = &mut Rng::stream(seed, "jobs");
    let (count, is_long) = (rng.pick(&[1, 1, 2, 3]), rng.chance(0.35));
    let mut plan = pods(base_plan(seed, rng, count, 60));
    plan.phase -= plan.phase % 1_000;
    plan.interval = Duration::from_millis(if is_long { 250 } else { 100 });
    (plan.settings.directory, plan.settings.first_window) = (Directory::Static, FirstWindow::Admit);
    let slice = if is_long { 20_000 } else { 4_000 };
    let (length, takes) = (slice * rng.between(4, 6), slice / rng.pick(&[3, 8, 40]));
    let max_tokens = rng.pick(&[500, 4_000]);
    plan.preset = crate::preset::draw("jobs", seed);
    let provider = plan.preset.map(|_| Rng::stream(seed, "provider").pick(&PROVIDERS));
    let overruns = if plan.preset.is_some() { Overruns::Repay } else { Overruns::draw(seed) };
    let pools = &mut Rng::stream(seed, "pools");
    plan.jobs = Some(match pools.chance(0.35) {
        true => super::pools::script(pools, count, overruns, plan.preset.is_some()),
        false => script(rng, Scale { pods: count, length, slice, takes, max_tokens }, overruns, provider),
    });
    plan
}

fn script(rng: &mut Rng, scale: Scale, overruns: Overruns, provider: Option<&'static str>) -> Script {
    let classes = rng.pick(&[Classes::None, Classes::None, Classes::Weighted, Classes::Guaranteed]);
    let deployments = Vec::from_iter((0..rng.between(1, 3)).map(|number| deployment(rng, scale, classes, number)));
    let per_slice = |it: &Deployment| {
        let (room, slice) = (it.room(scale.bound(), classes, scale.pods as u64), it.limit.slice().1);
        it.slots.map_or(room, |slots| room.min(slots * (slice / scale.takes))) * (scale.slice / slice)
    };
    let rate: u64 = deployments.iter().map(per_slice).sum();
    let burst = if provider.is_some() { BUCKET_SLICES } else { 0 };
    let (callers, requests) = traffic(rng, scale, (rate * (burst + scale.length / scale.slice)).min(MAX_JOB));
    // The attempts that find a pause can use up a slice's requests.
    let paused: u64 = deployments.iter().flat_map(|it| &it.pauses).map(|it| it.end - it.start + scale.slice).sum();
    let work = (requests.len() as u64).div_ceil(rate) * scale.slice + paused;
    let wait = rng.pick(&[work / 3, 2 * work, 2 * work, 2 * work, 3 * work, u64::MAX]).min(540_000);
    let mut reloads = Vec::from_iter((0..rng.pick(&[0, 0, 1, 3])).map(|_| {
        let (at, caller) = (rng.index(deployments.len()), rng.index(callers.len()));
        (rng.below(scale.length), rng.pick(&[Change::ApiKey(at), Change::Upstream(at), Change::Revoke(caller)]))
    }));
    reloads.sort_by_key(|(at, _)| *at);
    let reserve = if provider.is_some() { "auto" } else { rng.pick(&["auto", "auto", "learned", "bound", "bound"]) };
    let script = Script {
        bottleneck: Bottleneck::Deployments,
        provider,
        overruns,
        deployments,
        reserve,
        classes,
        wait,
        work,
        teams: Vec::new(),
        callers,
        requests,
        reloads,
    };
    Script { teams: (0..2).map(|number| team(rng, scale, &script, number)).collect(), ..script }
}

fn deployment(rng: &mut Rng, scale: Scale, classes: Classes, number: u64) -> Deployment {
    let (unit, size) = rng.pick(&[(Unit::Requests, 1), (Unit::Tokens, scale.bound())]);
    let room = if classes == Classes::None { rng.between(3, 8) } else { rng.between(9, 15) };
    let (slice, parts) = (scale.slice / rng.pick(&[1, 1, 2]), rng.chance(0.15).then_some(2));
    let pauses = Vec::from_iter((0..rng.pick(&[0, 0, 0, 1, 3])).map(|_| {
        let from = rng.below(scale.length);
        from..from + rng.between(1_000, scale.slice)
    }));
    Deployment {
        is_fallback: number > 0 && rng.chance(0.4),
        order: rng.between(1, 2),
        limit: Limit {
            unit,
            amount: room * size * (parts.unwrap_or(0) + 1),
            window: slice * parts.unwrap_or(1),
            parts,
        },
        slots: rng.chance(0.3).then(|| rng.pick(&[2, 3, 6])),
        retries: rng.pick(&[0, 0, 1]),
        pauses,
    }
}

/// Draws a job of `size` requests, and some of these: a later job, chats, and a caller that ignores its slots.
fn traffic(rng: &mut Rng, scale: Scale, size: u64) -> (Vec<Caller>, Vec<Request>) {
    let job = Caller { team: 0, class: "batch", slots: None, workers: None, pod: None, max_retries: 2 };
    let workers = rng.chance(0.25).then_some(size / 2);
    let later = rng.below(scale.length / 2);
    let programs = [
        (1.0, Caller { slots: workers, workers, ..job }, size, 0..rng.pick(&[0, 500])),
        (0.4, Caller { team: 1, ..job }, size / 4, later..later),
        (0.5, Caller { class: "chat", ..job }, 6, 0..scale.length),
        (0.4, Caller { team: 1, slots: Some(1), ..job }, 8, 500..scale.length),
    ];
    let (mut callers, mut requests) = (Vec::new(), Vec::new());
    for (chance, caller, count, period) in programs {
        if !rng.chance(chance) {
            continue;
        }
        let (leaves, shortest) = (rng.pick(&[0.0, 0.0, 0.2]), rng.pick(&[100, MAX_OUTPUT]));
        requests.extend((0..count).map(|number| Request {
            caller: callers.len(),
            at: period.start + (period.end - period.start) * number / count,
            prompt: rng.between(MAX_PROMPT / 2, MAX_PROMPT),
            max_tokens: if caller.class == "chat" { MAX_OUTPUT } else { scale.max_tokens },
            output: rng.between(shortest, MAX_OUTPUT),
            takes: rng.between(scale.takes / 2, scale.takes),
            patience: rng.chance(leaves).then(|| rng.between(1, scale.length / 2)),
        }));
        let pod = rng.chance(0.3).then(|| rng.index(scale.pods));
        callers.push(Caller { pod, max_retries: rng.pick(&[0, 2, 2]), ..caller });
    }
    (callers, requests)
}

/// Draws a team's limits. Those that allow its requests hold twice their usage, plus the bounds of all that can be in
/// flight. That is often far less than the bounds of all that are queued.
fn team(rng: &mut Rng, scale: Scale, script: &Script, number: usize) -> Team {
    let own = || script.requests.iter().filter(|it| script.callers[it.caller].team == number);
    let counts_cap = script.provider == Some("openai");
    let usage: u64 = own().map(|it| if counts_cap || it.patience.is_some() { it.bound() } else { it.usage() }).sum();
    let count = own().count() as u64;
    let in_flight = |it: &Deployment| {
        let is_counted = it.limit.unit == Unit::Requests || script.reserve == "bound";
        let slices = 1 + if script.provider.is_some() { BUCKET_SLICES } else { 1 };
        let admitted = if is_counted { slices * it.room(scale.bound(), Classes::None, 0) } else { count };
        admitted.min(it.slots.unwrap_or(count))
    };
    let open = script.deployments.iter().map(in_flight).sum::<u64>().min(count);
    let is_allowed = rng.chance(if number == 0 { 0.85 } else { 0.6 });
    let amount = scale.bound() + if is_allowed { 2 * usage + open * scale.bound() } else { usage / 4 };
    let kinds = [Allowance::MonthlyTokens, Allowance::MonthlyBudget, Allowance::TokensPerWindow(7_000)];
    let limits = Vec::from_iter(kinds.into_iter().filter(|_| rng.chance(0.35)).map(|kind| (kind, amount)));
    Team { is_allowed: is_allowed || limits.is_empty(), limits }
}
