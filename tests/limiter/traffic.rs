//! Traffic that fits a limit is served, and an overload fills it.

use quotum::layer::Tokenizer;
use quotum::ledger::WindowKind;
use quotum::{Claim, Limiter, Margin, Mode, Quota};

use crate::fleet::ManualClock;
use crate::fleet::requests::{Request, Rng, conversation, duration_ms, even};
use crate::fleet::simulation::{MINUTE, RequestGenerator, Simulation};
use crate::size::cases;

const WINDOW_MS: u64 = 60_000;

const CONVERSATIONS: [RequestGenerator; 4] = [
    |rng| Request { max_tokens: Some(4_096), ..conversation(rng) },
    |rng| Request { max_tokens: Some(16_384), ..conversation(rng) },
    |rng| Request { max_tokens: Some(32_000), ..conversation(rng) },
    conversation,
];

/// Returns three new pods at the start of a minute.
fn three_pods(quota: Quota) -> Simulation {
    let mut simulation = Simulation::with(3, quota, Tokenizer::O200k, duration_ms, |_| {});
    simulation.run_until(MINUTE + WINDOW_MS - 20);
    simulation
}

/// Offers `load` times the limit for a minute, and returns the fraction of the limit that was used.
fn minute(simulation: &mut Simulation, load: f64, generate: RequestGenerator) -> f64 {
    let (limit, before) = (simulation.fleet.quota.amount() as f64, simulation.used);
    simulation.offer((load * limit) as u64, WINDOW_MS, 3, generate);
    (simulation.used - before) as f64 / limit
}

#[test]
fn conversations_that_fit_are_served_whatever_their_max_tokens() {
    let fixed = Quota::tokens(450_000).per_minute();
    for (quota, generate) in
        cases([fixed, fixed.bucket(450_000)].into_iter().flat_map(|it| CONVERSATIONS.map(|g| (it, g))))
    {
        let mut simulation = three_pods(quota);
        minute(&mut simulation, 0.95, generate);
        simulation.served.clear();
        minute(&mut simulation, 0.95, generate);
        let case = format!("{quota}, max_tokens {:?}", generate(&mut Rng(1)).max_tokens);
        assert!(simulation.rejected.is_empty(), "{case}: {} rejected", simulation.rejected.len());
        // Surcharges do not always fit into the last 5% of a window, so a few requests wait for a refund.
        let delayed = simulation.served.iter().filter(|ms| **ms > 2_000).count();
        assert!(delayed * 20 <= simulation.served.len(), "{case}: {delayed} delayed");
    }
}

#[test]
fn overload_of_conversations_fills_every_minute_to_within_two_percent() {
    for generate in cases(CONVERSATIONS) {
        let mut simulation = three_pods(Quota::tokens(200_000).per_minute());
        let used = [(); 3].map(|()| minute(&mut simulation, 2.0, generate));
        assert!(used.iter().all(|used| (0.98..=1.02).contains(used)), "{used:?}");
    }
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn burst_after_an_overload_uses_as_much_as_one_on_a_rested_limit() {
    let mean_after = |pause_ms: u64| {
        let used = (0..8).map(|later| {
            let mut simulation = three_pods(Quota::tokens(10_000).per_minute());
            simulation.latency = |_| 2_000.0;
            minute(&mut simulation, 3.0, even);
            // The start time seeds the request generator.
            simulation.run_until(simulation.fleet.now_ms + pause_ms + later * 20);
            simulation.burst(3, even);
            simulation.run_until(simulation.fleet.now_ms + 3_000);
            simulation.fleet.used(MINUTE + 2 * WINDOW_MS)
        });
        used.sum::<u64>() / 8
    };
    let [rested, soon @ ..] = [30_000, 10_000, 1_000].map(mean_after);
    println!("a burst uses {rested} of a rested limit of 10,000, and {soon:?} 10 s and 1 s after an overload");
    assert!(rested >= 9_500 && soon.iter().all(|used| used + 200 >= rested));
}

/// Returns what an ideal limiter of this quota's kind serves of requests of `size` that arrive at `times`.
fn ideal(quota: Quota, size: u64, times: impl Iterator<Item = u64>) -> Vec<u64> {
    let (mut served, mut empty_at) = (Vec::new(), 0);
    for now in times {
        let fits_since =
            |from: u64| (served.iter().filter(|at| **at >= from).count() as u64 + 1) * size <= quota.amount();
        let refilled_at = (now - WINDOW_MS).max(empty_at) + size * WINDOW_MS / quota.amount();
        let fits = match quota.kind() {
            WindowKind::Fixed => fits_since(now - now % WINDOW_MS),
            WindowKind::Sliding { .. } => fits_since(now + 1 - WINDOW_MS),
            _ => refilled_at <= now,
        };
        if fits {
            served.push(now);
            empty_at = refilled_at;
        }
    }
    served
}

/// Returns what one pod serves as a percentage of what an ideal limiter serves, of the requests from `from_ms` on.
fn percent_of_ideal(quota: Quota, is_caller: bool, size: u64, times: &[u64], from_ms: u64) -> usize {
    let clock = ManualClock::default();
    clock.set(WINDOW_MS);
    let limiter = Limiter::builder().clock(clock.clone()).deployment("d", [quota]).build().unwrap();
    let (deployment, caller) = (limiter.handle("d").unwrap(), limiter.callers("user", [quota]).unwrap().caller(["u"]));
    let served = times.iter().filter(|now| {
        clock.set(**now);
        match is_caller {
            true => caller.try_acquire(Claim::tokens(size)).map(|permit| permit.settle(size)).is_ok(),
            false => deployment.try_acquire(Claim::tokens(size)).map(|permit| permit.settle(size)).is_ok(),
        }
    });
    let ideal = ideal(quota, size, times.iter().copied()).into_iter().filter(|at| *at >= from_ms).count();
    (served.filter(|at| **at >= from_ms).count() * 100 + ideal / 2) / ideal
}

#[test]
fn one_pod_serves_the_documented_part_of_an_ideal_limiter() {
    let fixed = Quota::tokens(100_000).per_minute();
    let start = 10 * WINDOW_MS + 100;
    let steady: Vec<u64> = (start..start + 22 * WINDOW_MS).step_by(250).collect();
    // Each row has a first burst of small requests, then steady overload with requests of 1%, 15% and 40% of the limit.
    for (quota, is_caller, expected) in cases([
        (fixed, false, [100, 100, 100, 100]),
        (fixed, true, [100, 100, 100, 100]),
        (fixed.sliding(), false, [20, 80, 67, 0]),
        (fixed.sliding(), true, [20, 80, 67, 0]),
        (fixed.bucket(100_000), false, [84, 100, 100, 102]),
        (fixed.bucket(100_000), true, [50, 100, 90, 80]),
    ]) {
        let burst = percent_of_ideal(quota, is_caller, 1_000, &[start; 200], 0);
        let [small, medium, large] = [1_000, 15_000, 40_000]
            .map(|size| percent_of_ideal(quota, is_caller, size, &steady, start + 2 * WINDOW_MS));
        assert_eq!([burst, small, medium, large], expected, "{quota}, of a caller: {is_caller}");
    }
}

#[test]
fn automatic_margin_falls_after_a_burst() {
    let used = [0, 1, 2, 3, 4, 5].map(|later| {
        let (quota, mode) = (Quota::tokens(100_000).per_minute(), Mode::Sum { margin: Margin::Auto });
        let mut simulation = Simulation::with(3, quota, Tokenizer::O200k, |_| 50.0, |fleet| fleet.policy.mode = mode);
        // The start time seeds the request generator.
        simulation.run_until(MINUTE + WINDOW_MS + later * 5_000);
        simulation.offer(150_000, 2_000, 3, conversation);
        simulation.run_until(simulation.fleet.now_ms + 5_000);
        simulation.offer(50_000, 20_000, 3, conversation);
        simulation.used
    });
    assert!(used.iter().all(|used| (95_000..=105_000).contains(used)), "{used:?}");
}
