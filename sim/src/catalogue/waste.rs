//! The scenarios that judge a healthy fleet by what its clients see: wasted quota, and a wrong `retry-after`.

use std::time::Duration;

use quotum::layer::admission::choose::WAIT;
use quotum::layer::parts::{Counted, Profile, paired_bucket};
use quotum::layer::{Reserve, Tokenizer};
use quotum::ledger::{FirstWindow, WindowKind};
use quotum::{Margin, Mode, Portion, Quota};

use super::{SECOND, base_plan};
use crate::requirements::Requires;
use crate::rng::{Rng, exp, ln};
use crate::scenario::{Plan, Scenario};
use crate::traffic::{Clients, MEASURED_WINDOWS, Sizes, Traffic, WARM_UP_WINDOWS};
use crate::workload::Shape;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "waste",
        description: "no faults, random limits, providers and clients: the fleet serves 90% of what one pod serves",
        default_seeds: 5,
        twice_every: 25,
        draw: waste,
        requires: Requires { sometimes: &[("refused", 0.5), ("one pod serves traffic", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "retry-after",
        description: "no faults, one client: it succeeds when `retry-after` says, and not much earlier",
        default_seeds: 40,
        twice_every: 25,
        draw: retry_after,
        requires: Requires { sometimes: &[("retry succeeded", 0.5), ("early retry failed", 0.3)], ..Requires::NOTHING },
    },
    Scenario {
        name: "retry-after-parallel",
        description: "no faults, parallel clients: `retry-after` is short if they fit, and one of them then succeeds",
        default_seeds: 40,
        twice_every: 25,
        draw: retry_after_parallel,
        requires: Requires {
            sometimes: &[("retry succeeded", 0.3), ("a batch that fits was rejected", 0.1)],
            ..Requires::NOTHING
        },
    },
];

const CLASSES: [&[(&str, u32)]; 3] = [&[("a", 1)], &[("a", 1), ("b", 1)], &[("prod", 7), ("dev", 3), ("batch", 0)]];

/// The smallest request, as a fraction of the largest that fits. Smaller ones only make a run longer.
const TINY: f64 = 0.002;

fn waste(seed: u64) -> Plan {
    let rng = &mut Rng::stream(seed, "waste");
    let pods = rng.pick(&[2, 2, 3, 3, 3, 3, 4, 5, 5, 8, 8, 12]);
    let window_s = rng.pick(&[10, 60, 60]);
    let mut plan = base_plan(seed, rng, pods, window_s);
    let profile = if rng.chance(0.4) { Profile::none() } else { rng.pick(&Profile::all().each_ref()) };
    let limit = rng.pick(&[20_000, 100_000, 450_000, 2_000_000]);
    plan.quotas = quotas(rng, Quota::tokens(limit).per(Duration::from_secs(window_s)), profile);
    plan.mode = mode(rng, &plan.quotas);
    if rng.chance(0.25) {
        plan.classes = rng.pick(&CLASSES).to_vec();
    }
    let largest = plan.quotas.iter().map(|quota| plan.mode.largest(quota.largest_claim())).min().unwrap_or(limit);
    let mut traffic = traffic(rng, profile, largest, plan.window());
    let mean = (0..100).map(|_| traffic.counted(traffic.draw(rng))).sum::<u64>() as f64 / 100.0;
    let per_window = limit as f64 / mean;
    let per_second = rng.pick(&[0.6, 0.9, 1.5, 3.0]) * per_window / window_s as f64;
    traffic.clients = match rng.chance(0.5) {
        true => Clients::Poisson { per_second, retries: rng.pick(&[0, 2]) },
        false => {
            Clients::Workers { count: (per_second * traffic.response_time as f64 / 1e6) as u64 + rng.between(1, 4) }
        }
    };
    if rng.chance(0.2) {
        let requests = (per_window * rng.pick(&[0.7, 2.0])) as u64;
        plan.quotas
            .push(profile.with_default_kind(Quota::requests(requests.max(5)).per(Duration::from_secs(window_s))));
        plan.mode = if has_bucket(&plan.quotas) && plan.mode.name() == "sum" { Mode::Strict } else { plan.mode };
    }
    plan.traffic = Some(traffic);
    plan.workload.shape = rng.pick(&[Shape::Uniform, Shape::Uniform, Shape::Zipf, Shape::One]);
    plan.wait = WAIT;
    plan.settings.first_window = FirstWindow::Admit;
    // The first window is partial, and comes before the warm-up.
    plan.end = (1 + WARM_UP_WINDOWS + MEASURED_WINDOWS) * plan.window() - plan.phase;
    plan.storm = plan.end;
    plan
}

fn retry_after(seed: u64) -> Plan {
    let rng = &mut Rng::stream(seed, "retry-after");
    let pods = rng.pick(&[1, 2, 3, 3, 5]);
    let mut plan = base_plan(seed, rng, pods, 20);
    let profile = if rng.chance(0.5) { Profile::none() } else { rng.pick(&Profile::all().each_ref()) };
    plan.quotas = quotas(rng, Quota::tokens(100_000).per(Duration::from_secs(20)), profile);
    let largest = plan.quotas.iter().map(|quota| quota.largest_claim()).min().unwrap_or_default();
    if rng.chance(0.5) {
        plan.quotas.push(Quota::requests(rng.between(3, 40)).per(Duration::from_secs(rng.pick(&[10, 40]))));
    }
    let sizes = Sizes::Equal { prompt: largest / rng.pick(&[2, 5, 20]), output: 100 };
    plan.traffic = Some(Traffic {
        provider: profile.name,
        reserve: Reserve::Bound, // Every pod reserves the same amount, whatever it has learned.
        tokenizer: Tokenizer::O200k,
        sizes,
        max_tokens: Some(200),
        response_time: 300_000,
        clients: Clients::Single,
        retry_delay: None,
    });
    plan.workload.shape = rng.pick(&[Shape::Uniform, Shape::One]);
    plan.wait = rng.pick(&[WAIT, Duration::from_millis(250)]);
    plan.settings.first_window = FirstWindow::Admit;
    plan.end = 6 * plan.window() - plan.phase;
    plan.storm = plan.end;
    plan
}

fn retry_after_parallel(seed: u64) -> Plan {
    let (mut plan, rng) = (retry_after(seed), &mut Rng::stream(seed, "parallel"));
    plan.quotas = quotas(rng, Quota::tokens(100_000).per(Duration::from_secs(20)), Profile::none());
    let (largest, (parts, count)) =
        (plan.quotas[0].largest_claim(), rng.pick(&[(20, 6), (50, 15), (400, 60), (20, 40)]));
    plan.traffic = plan.traffic.map(|single| Traffic {
        provider: Profile::none().name,
        reserve: rng.pick(&[Reserve::Auto, Reserve::Auto, Reserve::Bound]),
        sizes: Sizes::Equal { prompt: largest / parts, output: 100 },
        max_tokens: Some(largest / 5),
        clients: Clients::Parallel { count },
        ..single
    });
    plan.end += 4 * plan.window();
    plan.storm = plan.end;
    plan
}

/// Returns the quotas that enforce a limit: of a random kind, or of the kind that the provider implies.
fn quotas(rng: &mut Rng, quota: Quota, profile: &Profile) -> Vec<Quota> {
    match rng.below(if profile == Profile::none() { 3 } else { 9 }) {
        0 => vec![quota],
        1 => vec![quota.sliding()],
        2 => vec![quota.bucket(quota.amount() / rng.pick(&[1, 1, 2, 4]))],
        _ if profile.pairs_buckets() => [quota].into_iter().chain(paired_bucket(quota)).collect(),
        _ => vec![profile.with_default_kind(quota)],
    }
}

fn has_bucket(quotas: &[Quota]) -> bool {
    quotas.iter().any(|quota| matches!(quota.kind(), WindowKind::Bucket { .. }))
}

fn mode(rng: &mut Rng, quotas: &[Quota]) -> Mode {
    match rng.below(6) {
        0 => Mode::Elastic { beta: Portion::percent(5) },
        1 if !has_bucket(quotas) => {
            Mode::Sum { margin: rng.pick(&[Margin::Auto, Margin::Fixed(Portion::percent(10))]) }
        }
        _ => Mode::Strict,
    }
}

/// Draws requests that reserve at most `largest` tokens, and one worker to send them.
fn traffic(rng: &mut Rng, profile: &'static Profile, largest: u64, window: u64) -> Traffic {
    let reserve = rng.pick(&[Reserve::Auto, Reserve::Auto, Reserve::Auto, Reserve::Auto, Reserve::Bound]);
    let tokenizer = rng.pick(&[Tokenizer::O200k, Tokenizer::Bytes]);
    let weight = profile.counting.output;
    let mut max_tokens = rng.pick(&[None, Some(300), Some(4_096), Some(16_384), Some(32_000)]);
    let mut room = largest;
    if reserve == Reserve::Bound || profile.counting.counted != Counted::Used {
        let reserved = max_tokens.unwrap_or(4_096).min(largest / (2 * weight));
        (max_tokens, room) = (Some(reserved), largest - reserved * weight);
    }
    if reserve == Reserve::Bound {
        room = if tokenizer == Tokenizer::Bytes { room / 4 } else { room * 16 / 17 };
    }
    let fraction = if rng.chance(0.3) { rng.unit().max(TINY) } else { exp(rng.unit() * ln(TINY)) };
    let size = ((fraction * room as f64) as u64).max((TINY * largest as f64) as u64);
    let output = (size / (weight * rng.pick(&[2, 10, 100]))).clamp(1, max_tokens.unwrap_or(4_096).min(4_096));
    let prompt = size.saturating_sub(output * weight);
    let sizes = match rng.below(5) {
        0 if (10_000..=450_000).contains(&room) => Sizes::Conversations,
        0..=2 => Sizes::UpTo { prompt, output },
        _ => Sizes::Equal { prompt, output },
    };
    Traffic {
        provider: profile.name,
        reserve,
        tokenizer,
        sizes,
        max_tokens,
        response_time: window / rng.pick(&[200, 60, 20, 6, 3]),
        clients: Clients::Workers { count: 1 },
        retry_delay: rng.chance(0.4).then(|| rng.pick(&[SECOND / 2, 2 * SECOND])),
    }
}
