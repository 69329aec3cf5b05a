//! Generator of those scripts of `jobs` in which a team's usage fits its limits, but its bounds do not.
//!
//! Invariant: the deployment is never full, and a worker's bound always fits beside one large request and all usage.

use crate::jobs::{Allowance, Bottleneck, Caller, Classes, Deployment, Request, Script, Team};
use crate::overruns::Overruns;
use crate::rng::Rng;
use crate::tenants::Limit;

/// Each team's limit in tokens. All requests together use less than 20% of it.
const LIMIT: u64 = 200_000;

/// Keeps `wait` below its maximum of ten minutes, in ms.
const MAX_WORK: u64 = 270_000;

/// Draws a pool of workers, and some of these: chats, large requests, and another team's chats.
pub(super) fn script(rng: &mut Rng, pods: usize, overruns: Overruns, has_preset: bool) -> Script {
    let reserve = if has_preset { "auto" } else { rng.pick(&["auto", "auto", "learned", "bound"]) };
    let (fitting, takes) = (rng.between(5, 8), rng.pick(&[300, 1_000]));
    let (workers, count) = (fitting * rng.between(2, 3), rng.between(60, 120));
    let length = takes * count / fitting;
    // Two large bounds never fit together. One above the limit needs the caller's turn to reserve an estimate.
    let large = LIMIT * if reserve == "bound" { 55 } else { rng.pick(&[55, 120]) } / 100;
    let (large_count, large_takes) = (rng.between(1, 4), takes * rng.pick(&[1, 60]));
    let large_from = rng.pick(&[0, length / 4]);

    let job = Caller { team: 0, class: "batch", slots: None, workers: None, pod: None, max_retries: 0 };
    let programs = [
        (1.0, Caller { workers: Some(workers), ..job }, count, 500..500, LIMIT / fitting, takes),
        (0.7, job, 8, 0..length, rng.pick(&[500, LIMIT / fitting]), takes),
        (0.6, job, large_count, large_from..large_from + 400, large, large_takes),
        (0.5, Caller { team: 1, ..job }, 4, 0..length, 500, takes),
    ];
    let (mut callers, mut requests) = (Vec::new(), Vec::new());
    for (chance, caller, count, period, max_tokens, takes) in programs {
        if !rng.chance(chance) {
            continue;
        }
        requests.extend((0..count).map(|number| Request {
            caller: callers.len(),
            at: period.start + (period.end - period.start) * number / count,
            prompt: rng.between(50, 100),
            max_tokens,
            output: rng.between(50, 200),
            takes: rng.between(takes / 2, takes),
            patience: None,
        }));
        callers.push(Caller { pod: rng.chance(0.3).then(|| rng.index(pods)), ..caller });
    }

    let window = Allowance::TokensPerWindow(rng.pick(&[7_000, 60_000]));
    let (tokens, budget) = (Allowance::MonthlyTokens, Allowance::MonthlyBudget);
    let kinds =
        rng.pick(&[&[window][..], &[window], &[tokens], &[budget], &[window, tokens], &[window, budget]]).to_vec();
    let team = Team { limits: kinds.into_iter().map(|kind| (kind, LIMIT)).collect(), is_allowed: true };
    let limit = Limit { unit: quotum::Unit::Requests, amount: 100_000, window: 60_000, parts: None };
    // With `bound`, a request may wait for the whole job of another pod.
    let ahead = if reserve == "bound" && pods > 1 { count } else { workers };
    let work = (ahead * takes + large_count * large_takes).min(MAX_WORK);
    Script {
        bottleneck: Bottleneck::Bounds { large },
        // At the other providers, `max_tokens` counts as usage.
        provider: has_preset.then_some("anthropic"),
        overruns,
        deployments: vec![Deployment {
            is_fallback: false,
            order: 1,
            limit,
            slots: None,
            retries: 0,
            pauses: Vec::new(),
        }],
        reserve,
        classes: Classes::None,
        wait: 2 * work,
        work,
        teams: vec![team; 2],
        callers,
        requests,
        reloads: Vec::new(),
    }
}
