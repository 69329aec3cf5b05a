//! Waiting for refunds: which requests wait, and how many are rejected after waiting.
//!
//! The tests send bursts and sustained load to real meters and limiters on a manual clock. Print the figures with:
//!
//! ```console
//! QUOTUM_CI=long cargo test --workspace --test limiter -- --include-ignored --nocapture waits::
//! ```
//!
//! Without the variable, fewer loads, fleet sizes and wait times are covered.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::layer::{Reserve, Tokenizer};
use quotum::ledger::{Directory, RosterSettings};
use quotum::{Claim, Mode, Preset, Quota};

use crate::fleet::requests::{Request, Rng, agent, chat, counted, duration_ms, even};
use crate::fleet::simulation::{MINUTE, RequestGenerator, STEP_MS, Simulation, WAIT};
use crate::fleet::{Fleet, WakeCount, address, poll};

const WINDOW_MS: u64 = 60_000;

/// Load cases, as `(pods, load as a multiple of the limit, maximum wait in seconds)`.
const OFFERED: [(usize, f64, u64); 8] =
    [(1, 0.8, 5), (1, 1.2, 5), (1, 3.0, 0), (1, 3.0, 3), (1, 3.0, 5), (1, 3.0, 10), (3, 1.2, 5), (3, 3.0, 5)];

/// Returns, sorted, the wait times in `ms` that are longer than a quota transfer takes. Those requests waited for
/// refunds or the next window.
fn waits(ms: &[u64]) -> Vec<u64> {
    let mut waits: Vec<u64> = ms.iter().copied().filter(|ms| *ms > 250 + STEP_MS).collect();
    waits.sort_unstable();
    waits
}

/// Returns the median wait in milliseconds, ignoring waits short enough to be only a quota transfer.
fn median(ms: &[u64]) -> u64 {
    let waits = waits(ms);
    waits.get(waits.len() / 2).copied().unwrap_or(0)
}

fn uncapped(rng: &mut Rng) -> Request {
    Request { max_tokens: None, ..even(rng) }
}

/// Simulates traffic of `load` times the limit for `windows` windows, and returns the finished simulation.
fn run(pods: usize, limit: u64, generate: RequestGenerator, load: f64, wait: Duration, windows: u64) -> Simulation {
    let mut rng = Rng(1);
    let mean = (0..10_000).map(|_| generate(&mut rng).usage().total).sum::<u64>() as f64 / 10_000.0;
    let between = mean / (load * limit as f64) * WINDOW_MS as f64;
    let quota = Quota::tokens(limit).per_minute();
    let mut simulation = Simulation::with(pods, quota, Tokenizer::Bytes, duration_ms, |fleet| fleet.policy.wait = wait);
    if wait != WAIT {
        simulation.burst_wait = wait;
    }
    let begins = simulation.fleet.now_ms.next_multiple_of(WINDOW_MS);
    let mut now = begins as f64;
    while now < (begins + windows * WINDOW_MS) as f64 {
        now -= between * rng.fraction().max(f64::MIN_POSITIVE).ln();
        simulation.run_until(now as u64);
        simulation.send(rng.between(0.0, pods as f64) as usize, generate(&mut rng));
    }
    simulation
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn at_most_30_percent_of_waits_end_in_rejection() {
    let workloads: [(&str, u64, RequestGenerator); 4] = [
        ("uniform, tokenized prompts", 10_000, counted),
        ("uniform outputs", 10_000, even),
        ("chats", 60_000, |rng| chat(rng, 400.0)),
        ("coding agents", 1_000_000, agent),
    ];
    let is_long = std::env::var("QUOTUM_CI").is_ok_and(|extent| extent == "long");
    let (windows, offered) = if is_long { (200, &OFFERED[..]) } else { (10, &[(1, 3.0, 5), (3, 3.0, 5)][..]) };
    println!("{:30} {:>9}  pods  load  wait   used   waits rejected  median wait", "", "limit");
    for (name, limit, generate) in workloads {
        for (pods, load, wait) in offered {
            let simulation = run(*pods, limit, generate, *load, Duration::from_secs(*wait), windows);
            let (used, median) = (simulation.used as f64 / (limit * windows) as f64, median(&simulation.served));
            let rejected_waits = waits(&simulation.rejected).len();
            let waits = waits(&simulation.served).len() + rejected_waits;
            let rejected_waits = rejected_waits as f64 / waits.max(1) as f64;
            println!(
                "{name:30} {limit:>9} {pods:>5} {load:>5} {wait:>3} s  {used:>5.2} {waits:>7} {rejected_waits:>8.2} {median:>7} ms"
            );
            assert!(*wait < 5 || rejected_waits <= 0.3, "{rejected_waits} of {waits}");
        }
    }
}

/// Returns a request with `max_tokens` of 4,096, a prompt of 100 tokens, and `mean` output tokens, give or take half.
fn far_below_max_tokens(rng: &mut Rng, mean: f64) -> Request {
    Request { bytes: 400.0, max_tokens: Some(4_096), prompt: 100.0, output: rng.between(0.5 * mean, 1.5 * mean) }
}

/// Returns the utilization percentage that `quotum status` reports at the first pod when oversized reservations leave
/// much of the limit unused. `None` if it reports no such problem.
fn underused(simulation: &Simulation) -> Option<u8> {
    simulation.fleet.pods[0]
        .limiter
        .with_ledger(|ledger, now| ledger.underused_percent(&ledger.status(now).limits[0].name, now))
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn reported_underuse_is_the_share_of_the_limit_that_the_fleet_used() {
    let mut simulation = Simulation::new(3, 100_000, Tokenizer::Bytes, |_| 21_000.0);
    let generate: RequestGenerator = |rng| far_below_max_tokens(rng, 100.0);
    simulation.reserve = Reserve::Bound;
    simulation.run_until(MINUTE + WINDOW_MS);
    simulation.offer(3 * 150_000, 3 * WINDOW_MS, 3, generate);
    let (used, reported) = (simulation.used / 3_000, underused(&simulation).expect("bounds waste most of the limit"));
    assert!(used.abs_diff(reported.into()) < 5, "{used}% used, {reported}% reported");
}

#[test]
fn underuse_is_reported_only_if_reservations_kept_requests_out() {
    let tokens = Quota::tokens(100_000).per_minute();
    let wasteful: RequestGenerator = |rng| far_below_max_tokens(rng, 100.0);
    let exact: RequestGenerator = |_| Request { bytes: 400.0, max_tokens: Some(1_000), prompt: 400.0, output: 1_000.0 };
    type Setup = fn(&mut Fleet);
    let cases: [(&str, Quota, Setup, RequestGenerator, u64, bool); 7] = [
        ("full of reservations", tokens, |_| {}, wasteful, 30_000, true),
        ("the same in a sliding window", tokens.sliding(), |_| {}, wasteful, 30_000, true),
        ("the same without waiting", tokens, |fleet| fleet.policy.wait = Duration::ZERO, wasteful, 30_000, true),
        ("light load", tokens, |_| {}, wasteful, 4_000, false),
        ("full of usage", tokens, |_| {}, exact, 150_000, false),
        ("only observed", tokens, |fleet| fleet.policy.mode = Mode::Observe, wasteful, 30_000, false),
        (
            "out of requests",
            tokens,
            |fleet| fleet.second_quota = Some(Quota::requests(6).per_minute()),
            wasteful,
            30_000,
            false,
        ),
    ];
    for (name, quota, set, generate, per_minute, is_reported) in cases {
        let mut simulation = Simulation::with(1, quota, Tokenizer::Bytes, |_| 21_000.0, set);
        simulation.burst_wait = simulation.fleet.policy.wait;
        simulation.offer(2 * per_minute, 2 * WINDOW_MS, 1, generate);
        assert_eq!(underused(&simulation).is_some(), is_reported, "{name}: {:?}", underused(&simulation));
        simulation.run_until(simulation.fleet.now_ms + 3 * WINDOW_MS);
        assert_eq!(underused(&simulation), None, "{name}, after the load has ended");
    }
}

#[test]
fn underuse_is_not_reported_if_another_pod_used_the_limit() {
    let mut simulation = Simulation::new(2, 100_000, Tokenizer::Bytes, |_| 21_000.0);
    (0..18).for_each(|_| {
        simulation.send(1, Request { bytes: 400.0, max_tokens: Some(4_000), prompt: 400.0, output: 4_000.0 })
    });
    simulation.run_until(simulation.fleet.now_ms + 1_000);
    simulation.offer(30_000, 30_000, 1, |rng| far_below_max_tokens(rng, 100.0));
    simulation.run_until(MINUTE + WINDOW_MS + 40_000);
    assert!(!simulation.rejected.is_empty());
    assert_eq!(underused(&simulation), None);
}

#[test]
fn claim_that_will_not_fit_is_rejected_once_responses_have_ended() {
    let mut simulation = Simulation::new(3, 100_000, Tokenizer::Bytes, |_| 10_000.0);
    let sample = |tokens| Request { bytes: tokens, max_tokens: Some(4_000), prompt: tokens, output: 3_900.0 };
    (0..24).for_each(|request| simulation.send(request % 3, sample(100.0)));
    simulation.run_until(simulation.fleet.now_ms + 1_000);
    // Only 4,000 tokens will be left after the refunds, which is too few for this request.
    simulation.send(0, sample(500.0));
    simulation.decide_all();
    assert!(matches!(simulation.rejected[..], [9_000..=10_000]), "{:?}", simulation.rejected);
}

#[test]
#[ignore = "study: 30 pods"]
fn a_burst_fills_a_limit_whose_shares_are_smaller_than_a_reservation() {
    let used = Simulation::new(30, 100_000, Tokenizer::Bytes, |_| 300.0).burst(30, uncapped);
    assert!((0.7..=1.0).contains(&used), "{used}");
}

fn three_pods() -> Simulation {
    Simulation::new(3, 100_000, Tokenizer::Bytes, duration_ms)
}

#[test]
fn burst_within_the_limit_is_fully_admitted() {
    for pods in [1, 3] {
        let mut simulation = three_pods();
        simulation.offer(50_000, 500, pods, uncapped);
        simulation.decide_all();
        assert_eq!((simulation.rejected.len(), simulation.used / 1_000), (0, 50));
    }
}

#[test]
fn a_burst_is_served_at_pods_whose_shares_a_faster_one_has_fetched() {
    let mut simulation = three_pods();
    simulation.offer(10_000, 200, 1, uncapped);
    simulation.offer(60_000, 300, 3, uncapped);
    simulation.decide_all();
    assert_eq!((simulation.rejected.len(), simulation.used / 1_000), (0, 70));
}

#[test]
fn request_does_not_wait_for_a_share_that_a_peer_has_used_up() {
    let mut simulation = Simulation::new(3, 100_000, Tokenizer::Bytes, |_| 500.0);
    simulation.burst(1, even);
    simulation.run_until(simulation.fleet.now_ms + 6_000);
    simulation.send(1, Request { max_tokens: Some(4_000), ..even(&mut Rng(1)) });
    simulation.decide_all();
    assert_eq!(simulation.rejected.last(), Some(&0));
}

#[test]
fn lone_request_at_a_spent_limit_does_not_wait_for_peers_that_have_nothing_in_flight() {
    let cases: [(usize, &[usize], u64); 4] = [
        (3, &[0, 0, 1, 2], 6_000),
        (3, &[0, 0, 0, 0, 1], 9_000),
        (2, &[0, 0, 1], 6_000),
        (5, &[0, 1, 0, 2, 0, 3, 4], 12_000),
    ];
    for (pods, turns, limit) in cases {
        let whole_limit = |fleet: &mut Fleet| fleet.preset = Preset::WholeLimit;
        let quota = Quota::tokens(limit).per_minute();
        let mut simulation = Simulation::with(pods, quota, Tokenizer::Bytes, |_| 40.0, whole_limit);
        let mut rng = Rng(limit);

        while simulation.rejected.len() < 10 {
            let pod = turns[simulation.decisions.len() % turns.len()];
            simulation.send(pod, even(&mut rng));
            simulation.decide_all();
            simulation.run_until(simulation.fleet.now_ms + 60);
        }

        assert!(simulation.rejected.iter().all(|ms| *ms <= 1_200), "{turns:?}: {:?}", simulation.rejected);
        assert!((limit - 400..=limit).contains(&simulation.used), "{turns:?}: {}", simulation.used);
    }
}

#[test]
fn a_burst_is_charged_what_it_used_although_its_claims_changed() {
    let mut simulation = three_pods();
    simulation.burst(3, uncapped);
    simulation.run_until(simulation.fleet.now_ms + 6_000);
    assert_eq!(simulation.fleet.used(MINUTE), simulation.used);
}

#[test]
fn observe_mode_never_waits_for_refunds() {
    let quota = Quota::tokens(100_000).per_minute();
    let mut simulation =
        Simulation::with(3, quota, Tokenizer::Bytes, duration_ms, |fleet| fleet.policy.mode = Mode::Observe);
    assert!(simulation.burst(3, even) >= 2.0);
    assert_eq!(waits(&simulation.served).len(), 0);
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn burst_empties_a_bucket_whose_slices_are_shorter_than_its_responses() {
    let used = [0, 3_000, 6_000].map(|later| {
        let quota = Quota::tokens(100_000).per_minute().bucket(100_000);
        let mut simulation = Simulation::with(3, quota, Tokenizer::Bytes, duration_ms, |_| {});
        simulation.run_until(MINUTE + WINDOW_MS + later);
        simulation.burst(3, uncapped)
    });
    assert!(used.iter().all(|used| *used >= 0.7), "{used:?}");
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn bursts_fill_the_limit_after_light_traffic_and_every_minute() {
    let mut simulation = three_pods();
    simulation.offer(1_000, WINDOW_MS, 3, even);
    for _ in 0..3 {
        let next = simulation.fleet.now_ms + WINDOW_MS;
        assert!(simulation.burst(3, even) > 0.9);
        simulation.run_until(next);
    }
}

#[test]
fn burst_excess_is_rejected_once_the_first_responses_end() {
    let mut simulation = Simulation::new(3, 100_000, Tokenizer::Bytes, |_| 2_000.0);
    simulation.burst(3, even);
    let late = simulation.rejected.iter().filter(|ms| **ms > 3_000).count();
    assert!(late * 10 < simulation.rejected.len(), "{late} of {}", simulation.rejected.len());
}

#[test]
#[ignore = "study: a whole burst queues for 50 s"]
fn burst_with_stalled_responses_times_out_with_few_peer_messages() {
    let mut simulation = Simulation::new(3, 100_000, Tokenizer::Bytes, |_| 600_000.0);
    simulation.burst(3, uncapped);
    assert_eq!(simulation.rejected.iter().max(), Some(&50_000));
    // Allow three messages (a quota request, a reply and a usage update) from each of three pods to two peers, in each
    // of 500 gossip intervals.
    assert!(simulation.messages < 500 * 3 * 6, "{}", simulation.messages);
}

#[test]
fn burst_at_one_pod_uses_the_request_quota_of_peers() {
    let (tokens, requests) = (Quota::tokens(100_000).per_minute(), Quota::requests(300).per_minute());
    let mut simulation =
        Simulation::with(3, tokens, Tokenizer::Bytes, duration_ms, |fleet| fleet.second_quota = Some(requests));
    simulation.burst(1, uncapped);
    assert_eq!((simulation.served.len(), waits(&simulation.rejected).len()), (300, 0));
}

#[test]
fn burst_without_usage_estimates_waits_for_the_first_responses() {
    let mut simulation = Simulation::new(1, 100_000, Tokenizer::Bytes, |_| 2_000.0);
    simulation.burst_wait = Duration::ZERO;
    assert!(
        simulation.burst(1, even) > 0.7 && simulation.served.iter().chain(&simulation.rejected).all(|ms| *ms <= 5_000)
    );
}

#[test]
fn sustained_load_is_not_treated_as_a_burst() {
    // Reservations keep the limit full, but responses use little of it.
    let generate: RequestGenerator = |rng| Request { max_tokens: Some(4_096), ..even(rng) };
    let mut simulation = Simulation::new(1, 100_000, Tokenizer::Bytes, |_| 20_000.0);
    simulation.reserve = Reserve::Bound;
    simulation.offer(100_000, 2 * WINDOW_MS, 1, generate);
    (simulation.served, simulation.rejected) = (Vec::new(), Vec::new());
    simulation.offer(150_000, 3 * WINDOW_MS, 1, generate);
    assert_eq!(simulation.served.iter().chain(&simulation.rejected).max(), Some(&5_000));
}

#[test]
fn request_does_not_wait_if_no_refunds_are_expected() {
    let whole = Request { bytes: 100.0, max_tokens: Some(100), prompt: 100.0, output: 100.0 };
    // A request quota is never refunded, and these responses use all the tokens that they reserve. The limiter learns
    // that when they end or, without a usage estimate, after one wait period. From then on it must reject without
    // queueing.
    let (requests, tokens) = (Quota::requests(50), Quota::tokens(10_000));
    for (quota, burst_wait, later) in [(requests, 30, 0), (requests, 0, 0), (tokens, 30, 3_000), (tokens, 0, 5_001)] {
        let mut simulation = Simulation::with(1, quota.per_minute(), Tokenizer::Bytes, duration_ms, |_| {});
        simulation.burst_wait = Duration::from_secs(burst_wait);
        (0..50).for_each(|_| simulation.send(0, whole));
        simulation.run_until(simulation.fleet.now_ms + later);
        simulation.send(0, whole);
        assert_eq!((simulation.served.len(), simulation.rejected), (50, vec![0]), "{quota:?}");
    }
}

#[test]
fn a_burst_waits_at_a_pod_whose_share_another_has_fetched() {
    let mut fleet = Fleet::new(Quota::tokens(9_000).per_minute(), WINDOW_MS);
    fleet.policy.wait = WAIT;
    for slot in 0..2 {
        fleet.start(slot, Directory::Static, RosterSettings::default());
        fleet.list(slot, &[address(0), address(1)]);
    }
    fleet.run_until(2 * WINDOW_MS + 20_000);
    let [first, second] = [0, 1].map(|pod| fleet.pods[pod].handle.clone());
    let wakes = Arc::new(WakeCount::default());
    let mut all = first.acquire(Claim::tokens(9_000)).wait_for_refunds();
    assert!(poll(&mut all, &wakes).is_pending());
    fleet.settle();
    fleet.run(10);
    let Poll::Ready(Ok(all)) = poll(&mut all, &wakes) else { panic!("the other share was there") };

    let mut later = second.acquire(Claim::tokens(2_000)).wait_for_refunds();
    assert!(poll(&mut later, &wakes).is_pending());
    fleet.run(10);
    all.settle(3_000);
    fleet.run(10);
    assert!(matches!(poll(&mut later, &wakes), Poll::Ready(Ok(_))));
}

#[test]
fn burst_of_slow_responses_that_fits_is_served_if_it_reaches_the_pods_in_turn() {
    let mut failed = Vec::new();
    for start in crate::size::cases([10_000, 25_000, 40_000, 50_000, 57_000, 59_000, 59_500, 59_800]) {
        let rejected = rejections_of_slow_burst(start, 0);
        // The end of a minute can cost a round of responses, so that the last request runs out of `burst_wait`.
        if rejected.len() > 1 || rejected.iter().any(|waited| *waited < 50_000) {
            failed.push((start, rejected));
        }
    }
    assert_eq!(failed, [], "the start of each burst, and the waits of its rejected requests");
}

#[test]
fn pods_that_lent_their_shares_to_slow_responses_serve_requests_that_arrive_seconds_later() {
    for start in crate::size::cases([10_000, 45_000, 50_000, 59_800]) {
        for delay in crate::size::cases([6_000, 12_000]) {
            assert_eq!(rejections_of_slow_burst(start, delay), [0; 0], "from {start} ms, with a delay of {delay} ms");
        }
    }
}

/// Sends a quarter of the limit to three pods in turn, from `start` ms into a minute, and returns the waits of the
/// rejected requests. Responses take 15 s. The second and third pod get their requests `delay` ms late.
fn rejections_of_slow_burst(start: u64, delay: u64) -> Vec<u64> {
    let request = Request { bytes: 400.0, max_tokens: None, prompt: 100.0, output: 200.0 };
    let mut simulation = Simulation::with(
        3,
        Quota::tokens(100_000).per_minute(),
        Tokenizer::Bytes,
        |_| 15_000.0,
        |fleet| fleet.policy.edge = Duration::from_millis(250),
    );

    for number in 0..84 {
        let pod = number as usize / 28;
        simulation.run_until(MINUTE + start + 10 * number + if pod == 0 { 0 } else { delay });
        simulation.send(pod, request);
    }

    simulation.decide_all();
    simulation.rejected
}

#[test]
fn request_waits_for_the_next_window_only_if_its_wait_outlasts_the_boundary_guard() {
    let whole = Request { bytes: 100.0, max_tokens: Some(100), prompt: 100.0, output: 100.0 };
    let mut failed = Vec::new();
    for (pods, wait, burst_wait) in [(1, 5, 0), (1, 5, 30), (3, 5, 30), (1, 40, 40), (3, 40, 40)] {
        for (deadline, is_served) in [(20, false), (220, false), (260, true)] {
            let quota = Quota::requests(30).per_minute();
            let mut simulation = Simulation::with(pods, quota, Tokenizer::Bytes, duration_ms, |fleet| {
                (fleet.policy.wait, fleet.policy.edge) = (Duration::from_secs(wait), Duration::from_millis(240));
            });
            simulation.burst_wait = Duration::from_secs(burst_wait);
            (0..30).for_each(|number| simulation.send(number % pods, whole));
            simulation.run_until(MINUTE + WINDOW_MS + deadline - 1_000 * wait);
            simulation.send(0, whole);
            simulation.decide_all();
            if !waits(&simulation.rejected).is_empty() || is_served && !simulation.rejected.is_empty() {
                failed.push((pods, wait, burst_wait, deadline, simulation.rejected));
            }
        }
    }
    assert_eq!(failed, [], "pods, wait, burst_wait, the deadline in the next window, and how long the rejection took");
}
