//! How much utilization is gained by waiting for refunds, and how many requests are rejected after waiting.
//!
//! The tests send bursts and sustained load to real meters and limiters on a manual clock. Print the figures with:
//!
//! ```console
//! cargo test --test limiter -- --include-ignored --nocapture waits::
//! ```
//!
//! Add `--release` to cover more loads, fleet sizes and wait times.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::layer::{Reserve, Tokenizer};
use quotum::ledger::{Directory, RosterSettings};
use quotum::{Claim, Mode, Quota};

use crate::fleet::asked::{Asked, Chance, agent, chat, counted, duration_ms, even, seldom_long};
use crate::fleet::scene::{Asks, MINUTE, STEP_MS, Scene, Takes, WAIT};
use crate::fleet::{Fleet, WakeCount, address, poll};

const WINDOW_MS: u64 = 60_000;

/// Load cases, as `(pods, load as a multiple of the limit, maximum wait in seconds)`.
const OFFERED: [(usize, f64, u64); 8] =
    [(1, 0.8, 5), (1, 1.2, 5), (1, 3.0, 0), (1, 3.0, 3), (1, 3.0, 5), (1, 3.0, 10), (3, 1.2, 5), (3, 3.0, 5)];

/// Returns the waits that were longer than a fetch from peers, sorted.
fn waits(ms: &[u64]) -> Vec<u64> {
    let mut waits: Vec<u64> = ms.iter().copied().filter(|ms| *ms > 250 + STEP_MS).collect();
    waits.sort_unstable();
    waits
}

/// Returns the median of the waits that were longer than a fetch from peers, in milliseconds.
fn median(ms: &[u64]) -> u64 {
    let waits = waits(ms);
    waits.get(waits.len() / 2).copied().unwrap_or(0)
}

fn uncapped(chance: &mut Chance) -> Asked {
    Asked { cap: None, ..even(chance) }
}

/// Returns a chat request without `max_tokens`, with a median output of `median` tokens.
fn about(chance: &mut Chance, median: f64, spread: f64) -> Asked {
    Asked { cap: None, output: chance.about(median, spread).min(4_096.0), ..chat(chance, 100.0) }
}

fn long(chance: &mut Chance) -> Asked {
    about(chance, 1_000.0, 0.6)
}

/// Offers `load` times the limit to a fleet for `windows` windows.
fn run(pods: usize, limit: u64, asks: Asks, load: f64, wait: Duration, windows: u64) -> Scene {
    let mut chance = Chance(1);
    let mean = (0..10_000).map(|_| asks(&mut chance).usage().total).sum::<u64>() as f64 / 10_000.0;
    let between = mean / (load * limit as f64) * WINDOW_MS as f64;
    let quota = Quota::tokens(limit).per_minute();
    let mut scene = Scene::with(pods, quota, Tokenizer::Bytes, duration_ms, |fleet| fleet.policy.wait = wait);
    if wait != WAIT {
        scene.burst_wait = wait;
    }
    let begins = scene.fleet.now_ms.next_multiple_of(WINDOW_MS);
    let mut now = begins as f64;
    while now < (begins + windows * WINDOW_MS) as f64 {
        now -= between * chance.share().max(f64::MIN_POSITIVE).ln();
        scene.run_until(now as u64);
        scene.ask(chance.between(0.0, pods as f64) as usize, asks(&mut chance));
    }
    scene
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn at_most_30_percent_of_waits_end_in_rejection() {
    let workloads: [(&str, u64, Asks); 4] = [
        ("uniform, tokenized prompts", 10_000, counted),
        ("uniform outputs", 10_000, even),
        ("chats", 60_000, |chance| chat(chance, 400.0)),
        ("coding agents", 1_000_000, agent),
    ];
    // Debug builds run only as many cases as finish in a few seconds.
    let (windows, offered) =
        if cfg!(debug_assertions) { (10, &[(1, 3.0, 5), (3, 3.0, 5)][..]) } else { (200, &OFFERED[..]) };
    println!("{:30} {:>9}  pods  load  wait   used   waits rejected  median wait", "", "limit");
    for (name, limit, asks) in workloads {
        for (pods, load, wait) in offered {
            let scene = run(*pods, limit, asks, *load, Duration::from_secs(*wait), windows);
            let (used, median) = (scene.used as f64 / (limit * windows) as f64, median(&scene.served));
            let in_vain = waits(&scene.refused).len();
            let waits = waits(&scene.served).len() + in_vain;
            let in_vain = in_vain as f64 / waits.max(1) as f64;
            println!(
                "{name:30} {limit:>9} {pods:>5} {load:>5} {wait:>3} s  {used:>5.2} {waits:>7} {in_vain:>8.2} {median:>7} ms"
            );
            assert!(*wait < 5 || in_vain <= 0.3, "{in_vain} of {waits}");
        }
    }
}

/// Sends a burst to fresh pods under several limits. Prints the minimum and maximum utilization over all fleet sizes
/// and both tokenizers, and asserts that they are within `bounds(limit)`.
fn bursts(name: &str, asks: Asks, takes: Takes, bounds: fn(u64) -> (f64, f64)) {
    // Debug builds run only as many cases as finish in a few seconds.
    let (fleets, limits) = if cfg!(debug_assertions) { (&[3][..], 3) } else { (&[1, 3, 10][..], 4) };
    let cells = [4_000, 10_000, 100_000, 1_000_000].into_iter().take(limits).map(|limit| {
        let (mut least, mut most, mut served, mut refused) = (f64::MAX, 0.0_f64, Vec::new(), Vec::new());
        for (pods, tokenizer) in fleets.iter().flat_map(|pods| [(*pods, Tokenizer::O200k), (*pods, Tokenizer::Bytes)]) {
            let mut scene = Scene::new(pods, limit, tokenizer, takes);
            let used = scene.burst(pods, asks);
            (least, most) = (least.min(used), most.max(used));
            served.extend(scene.served);
            refused.extend(scene.refused);
        }
        assert!(least >= bounds(limit).0 && most <= bounds(limit).1, "{name}, {limit}: {least} to {most}");
        let [served, refused] = [served, refused].map(|ms| median(&ms) as f64 / 1_000.0);
        format!(
            "{limit:>9}: uses {least:.2} to {most:.2}; median wait {served:4.1} s if admitted, {refused:4.1} s \
             if rejected"
        )
    });
    println!("{name}\n{}", cells.collect::<Vec<_>>().join("\n"));
}

#[test]
fn a_burst_fills_a_limit_however_its_prompts_are_counted() {
    // With the smallest limit, outputs are twice as long as the initial estimate.
    let bounds = |limit| (0.85, if limit == 4_000 { 1.45 } else { 1.0 });
    bursts("max_tokens 300, responses in 2 s", even, |_| 2_000.0, bounds);
    bursts("max_tokens 300, responses in 2 to 6 s", even, duration_ms, bounds);
    bursts("no max_tokens, responses in 2 s", uncapped, |_| 2_000.0, bounds);
    bursts("no max_tokens, responses in 2 to 6 s", uncapped, duration_ms, bounds);
}

#[test]
fn a_burst_of_chats_fills_a_limit() {
    let bounds = |limit| (0.7, if limit < 100_000 { 1.65 } else { 1.15 });
    bursts("chats, no max_tokens", |chance| Asked { cap: None, ..chat(chance, 100.0) }, duration_ms, bounds);
    let capped: Asks = |chance| {
        let asked = chat(chance, 400.0);
        Asked { cap: Some(1_000), output: asked.output.min(1_000.0), ..asked }
    };
    bursts("chats, max_tokens 1,000", capped, duration_ms, bounds);
}

#[test]
fn burst_with_high_max_tokens_fills_a_limit() {
    let bounds = |limit| (0.7, if limit < 100_000 { 1.25 } else { 1.02 });
    bursts("chats, max_tokens 4,096", |chance| chat(chance, 400.0), duration_ms, bounds);
    let used = Scene::new(3, 1_000_000, Tokenizer::Bytes, duration_ms).burst(3, |chance| chat(chance, 400.0));
    assert!((0.7..=1.0).contains(&used), "{used}");
}

#[test]
fn burst_of_slow_responses_stays_within_a_large_limit() {
    let bounds = |limit| if limit < 100_000 { (0.7, 2.2) } else { (0.7, 1.0) };
    bursts("1,000 output tokens, no max_tokens", long, duration_ms, bounds);
    for limit in [100_000, 1_000_000] {
        let used = Scene::new(3, limit, Tokenizer::Bytes, duration_ms).burst(3, long);
        assert!((0.7..=1.0).contains(&used), "{limit}: {used}");
    }
}

/// Runs `bursts` different bursts, each against fresh pods. Returns the minimum and maximum utilization.
fn different_bursts(bursts: u64, pods: usize, limit: u64, asks: Asks) -> (f64, f64) {
    let used = (0..bursts).map(|later| {
        let tokenizer = [Tokenizer::O200k, Tokenizer::Bytes][later as usize % 2];
        let mut scene = Scene::new(pods, limit, tokenizer, duration_ms);
        // The start time seeds the request generator.
        scene.run_until(scene.fleet.now_ms + later * STEP_MS);
        scene.burst(pods, asks)
    });
    used.fold((f64::MAX, 0.0), |(least, most), used| (least.min(used), most.max(used)))
}

#[test]
fn burst_fills_a_limit_for_any_seed() {
    let workloads: [(&str, Asks, f64); 4] = [
        ("1,000 output tokens, no max_tokens", long, 1.15),
        ("chats, max_tokens 4,096", |chance| chat(chance, 400.0), 1.15),
        ("chats, no max_tokens", |chance| Asked { cap: None, ..chat(chance, 100.0) }, 1.16),
        ("uniform outputs, no max_tokens", uncapped, 1.15),
    ];
    // Debug builds run only as many cases as finish in a few seconds.
    let (workloads, fleets, bursts) =
        if cfg!(debug_assertions) { (&workloads[..1], &[10][..], 1) } else { (&workloads[..], &[3, 10, 30][..], 12) };
    for (name, asks, allowed) in workloads {
        for pods in fleets {
            let (least, most) = different_bursts(bursts, *pods, 100_000, *asks);
            println!("{name}, {bursts} bursts at {pods} pods with a limit of 100,000: {least:.2} to {most:.2}");
            assert!(least >= 0.7 && most <= *allowed, "{name}, {pods} pods: {least} to {most}");
        }
    }
}

#[test]
fn burst_without_max_tokens_fills_a_limit_with_outputs_of_400_to_2_500() {
    let workloads: [(&str, Asks); 5] = [
        ("1,000 output tokens, low variance", |chance| about(chance, 1_000.0, 0.2)),
        ("400 output tokens", |chance| about(chance, 400.0, 0.6)),
        ("700 output tokens, heavy tail", |chance| about(chance, 700.0, 1.0)),
        ("1,500 output tokens", |chance| about(chance, 1_500.0, 0.6)),
        ("2,500 output tokens", |chance| about(chance, 2_500.0, 0.4)),
    ];
    // Debug builds run only as many cases as finish in a few seconds.
    let (workloads, limits) = match cfg!(debug_assertions) {
        true => (&workloads[..1], [(100_000, 1), (1_000_000, 1)]),
        false => (&workloads[..], [(100_000, 100), (1_000_000, 6)]),
    };
    for (name, asks) in workloads {
        for (limit, bursts) in limits {
            let (least, most) = different_bursts(bursts, 3, limit, *asks);
            println!("{name}, no max_tokens, {bursts} bursts at 3 pods, limit {limit}: {least:.2} to {most:.2}");
            assert!(least >= 0.7 && most <= 1.31, "{name}, {limit}: {least} to {most}");
        }
    }
}

#[test]
fn burst_of_slow_responses_is_bounded_by_its_reservations() {
    let cases: [(Option<u64>, f64, Takes, usize); 5] = [
        // Each request reserves 4,496 tokens and uses 1,100. The three terms are the requests that fit at 0, 21 and 42
        // s.
        (Some(4_096), 1_000.0, duration_ms, 22 + 16 + 12),
        (Some(2_000), 1_000.0, duration_ms, 75),
        (Some(4_096), 500.0, duration_ms, 82),
        (Some(4_096), 100.0, |_| 21_000.0, 62),
        (None, 100.0, |_| 21_000.0, 187),
    ];
    for (cap, output, takes, served) in cases {
        let asked = Asked { bytes: 400.0, cap, prompt: 100.0, output };
        let mut scene = Scene::new(3, 100_000, Tokenizer::Bytes, takes);
        (0..200_000 / asked.usage().total as usize).for_each(|request| scene.ask(request % 3, asked));
        scene.decide_all();
        let (seconds, used) = (takes(&asked) / 1_000.0, scene.used as f64 / 100_000.0);
        println!("{output} output tokens in {seconds} s, max_tokens {cap:?}, 3 pods, limit 100,000: {used:.2}");
        assert_eq!(scene.served.len(), served, "{asked:?}");
    }
}

/// Returns a request with `max_tokens` of 4,096, a prompt of 100 tokens, and `mean` output tokens, give or take half.
fn far_below_max_tokens(chance: &mut Chance, mean: f64) -> Asked {
    Asked { bytes: 400.0, cap: Some(4_096), prompt: 100.0, output: chance.between(0.5 * mean, 1.5 * mean) }
}

/// Returns the utilization percentage in the first pod's underuse advice in `quotum status`, if there is any.
fn underused(scene: &Scene) -> Option<u8> {
    scene.fleet.pods[0]
        .limiter
        .with_ledger(|ledger, now| ledger.underused_percent(&ledger.status(now).limits[0].name, now))
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn steady_load_of_slow_responses_uses_little_of_a_limit_unless_reservations_are_learned() {
    let workloads: [(&str, Asks, Takes, f64); 3] = [
        ("100 tokens in 21 s", |chance| far_below_max_tokens(chance, 100.0), |_| 21_000.0, 0.2),
        ("500 tokens in 11 s", |chance| far_below_max_tokens(chance, 500.0), duration_ms, 0.65),
        ("1,000 tokens in 21 s", |chance| far_below_max_tokens(chance, 1_000.0), duration_ms, 0.7),
    ];
    for (name, asks, takes, most) in workloads {
        let [auto, learned] = [Reserve::Auto, Reserve::Learned].map(|reserve| {
            let mut scene = Scene::new(3, 100_000, Tokenizer::Bytes, takes);
            scene.set_reserve(reserve);
            scene.run_until(MINUTE + WINDOW_MS);
            scene.offer(3 * 150_000, 3 * WINDOW_MS, 3, asks);
            let warm_up = scene.used;
            scene.offer(5 * 150_000, 5 * WINDOW_MS, 3, asks);
            let (used, advice) = ((scene.used - warm_up) as f64 / 500_000.0, underused(&scene));
            println!("{name}, {reserve:?}: uses {used:.2}; status reports {advice:?}");
            assert!(advice.map_or(used > 0.45, |percent| (f64::from(percent) / 100.0 - used).abs() < 0.05), "{name}");
            used
        });
        assert!(auto < most && (0.7..=1.02).contains(&learned), "{name}: {auto}, {learned}");
    }
}

#[test]
fn underuse_is_reported_only_if_reservations_kept_requests_out() {
    let tokens = Quota::tokens(100_000).per_minute();
    let wasteful: Asks = |chance| far_below_max_tokens(chance, 100.0);
    let exact: Asks = |_| Asked { bytes: 400.0, cap: Some(1_000), prompt: 400.0, output: 1_000.0 };
    type Setup = fn(&mut Fleet);
    let cases: [(&str, Quota, Setup, Asks, u64, bool); 7] = [
        ("full of reservations", tokens, |_| {}, wasteful, 30_000, true),
        ("the same in a sliding window", tokens.sliding(), |_| {}, wasteful, 30_000, true),
        ("the same without waiting", tokens, |fleet| fleet.policy.wait = Duration::ZERO, wasteful, 30_000, true),
        ("light load", tokens, |_| {}, wasteful, 4_000, false),
        ("full of usage", tokens, |_| {}, exact, 150_000, false),
        ("only observed", tokens, |fleet| fleet.policy.mode = Mode::Observe, wasteful, 30_000, false),
        (
            "out of requests",
            tokens,
            |fleet| fleet.also = Some(Quota::requests(6).per_minute()),
            wasteful,
            30_000,
            false,
        ),
    ];
    for (name, quota, set, asks, per_minute, is_reported) in cases {
        let mut scene = Scene::with(1, quota, Tokenizer::Bytes, |_| 21_000.0, set);
        scene.burst_wait = scene.fleet.policy.wait;
        scene.offer(2 * per_minute, 2 * WINDOW_MS, 1, asks);
        assert_eq!(underused(&scene).is_some(), is_reported, "{name}: {:?}", underused(&scene));
        scene.run_until(scene.fleet.now_ms + 3 * WINDOW_MS);
        assert_eq!(underused(&scene), None, "{name}, after the load has ended");
    }
}

#[test]
fn underuse_is_not_reported_if_another_pod_used_the_limit() {
    let mut scene = Scene::new(2, 100_000, Tokenizer::Bytes, |_| 21_000.0);
    (0..18).for_each(|_| scene.ask(1, Asked { bytes: 400.0, cap: Some(4_000), prompt: 400.0, output: 4_000.0 }));
    scene.run_until(scene.fleet.now_ms + 1_000);
    scene.offer(30_000, 30_000, 1, |chance| far_below_max_tokens(chance, 100.0));
    scene.run_until(MINUTE + WINDOW_MS + 40_000);
    assert!(!scene.refused.is_empty());
    assert_eq!(underused(&scene), None);
}

#[test]
fn claim_that_will_not_fit_is_rejected_once_responses_have_ended() {
    let mut scene = Scene::new(3, 100_000, Tokenizer::Bytes, |_| 10_000.0);
    let asked = |tokens| Asked { bytes: tokens, cap: Some(4_000), prompt: tokens, output: 3_900.0 };
    (0..24).for_each(|request| scene.ask(request % 3, asked(100.0)));
    scene.run_until(scene.fleet.now_ms + 1_000);
    // Only 4,000 tokens will be left after the refunds, which is too few for this request.
    scene.ask(0, asked(500.0));
    scene.decide_all();
    assert!(matches!(scene.refused[..], [9_000..=10_000]), "{:?}", scene.refused);
}

#[test]
fn a_burst_fills_a_limit_whose_shares_are_smaller_than_a_reservation() {
    let used = Scene::new(30, 100_000, Tokenizer::Bytes, |_| 300.0).burst(30, uncapped);
    assert!((0.7..=1.0).contains(&used), "{used}");
}

#[test]
fn burst_without_max_tokens_overshoots_on_rare_long_outputs() {
    // 8% of the outputs have 8,000 tokens and the rest have 100, so the 90th percentile is 100.
    let used = three_pods().burst(3, |chance| Asked { cap: None, ..seldom_long(chance) });
    println!("8% of outputs 80 times as long, no max_tokens, 3 pods, limit 100,000: {used:.2}");
    assert!((1.5..=2.1).contains(&used), "{used}");
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn a_burst_of_thousands_fills_a_large_limit_at_one_pod() {
    // 10% of the chats are longer than the percentile that they reserve.
    for (asks, most) in [(uncapped as Asks, 1.0), (|chance| Asked { cap: None, ..chat(chance, 100.0) }, 1.01)] {
        let used = Scene::new(1, 1_000_000, Tokenizer::Bytes, duration_ms).burst(1, asks);
        assert!((0.9..=most).contains(&used), "{used}");
    }
}

fn three_pods() -> Scene {
    Scene::new(3, 100_000, Tokenizer::Bytes, duration_ms)
}

#[test]
fn burst_within_the_limit_is_fully_admitted() {
    for pods in [1, 3] {
        let mut scene = three_pods();
        scene.offer(50_000, 500, pods, uncapped);
        scene.decide_all();
        assert_eq!((scene.refused.len(), scene.used / 1_000), (0, 50));
    }
}

#[test]
fn a_burst_is_served_at_pods_whose_shares_a_faster_one_has_fetched() {
    let mut scene = three_pods();
    scene.offer(10_000, 200, 1, uncapped);
    scene.offer(60_000, 300, 3, uncapped);
    scene.decide_all();
    assert_eq!((scene.refused.len(), scene.used / 1_000), (0, 70));
}

#[test]
fn request_does_not_wait_for_a_share_that_a_peer_has_used_up() {
    let mut scene = Scene::new(3, 100_000, Tokenizer::Bytes, |_| 500.0);
    scene.burst(1, even);
    scene.run_until(scene.fleet.now_ms + 6_000);
    scene.ask(1, Asked { cap: Some(4_000), ..even(&mut Chance(1)) });
    scene.decide_all();
    assert_eq!(scene.refused.last(), Some(&0));
}

#[test]
fn a_burst_is_charged_what_it_used_although_its_claims_changed() {
    let mut scene = three_pods();
    scene.burst(3, uncapped);
    scene.run_until(scene.fleet.now_ms + 6_000);
    assert_eq!(scene.fleet.used(MINUTE), scene.used);
}

#[test]
fn observe_mode_never_waits_for_refunds() {
    let quota = Quota::tokens(100_000).per_minute();
    let mut scene = Scene::with(3, quota, Tokenizer::Bytes, duration_ms, |fleet| fleet.policy.mode = Mode::Observe);
    assert!(scene.burst(3, even) >= 2.0);
    assert_eq!(waits(&scene.served).len(), 0);
}

#[test]
fn burst_empties_a_bucket_whose_slices_are_shorter_than_its_responses() {
    let used = [0, 3_000, 6_000].map(|later| {
        let quota = Quota::tokens(100_000).per_minute().bucket(100_000);
        let mut scene = Scene::with(3, quota, Tokenizer::Bytes, duration_ms, |_| {});
        scene.run_until(MINUTE + WINDOW_MS + later);
        scene.burst(3, uncapped)
    });
    assert!(used.iter().all(|used| *used >= 0.7), "{used:?}");
}

#[test]
fn bursts_fill_the_limit_after_light_traffic_and_every_minute() {
    let mut scene = three_pods();
    scene.offer(1_000, WINDOW_MS, 3, even);
    for _ in 0..3 {
        let next = scene.fleet.now_ms + WINDOW_MS;
        assert!(scene.burst(3, even) > 0.9);
        scene.run_until(next);
    }
}

#[test]
fn burst_excess_is_rejected_once_the_first_responses_end() {
    let mut scene = Scene::new(3, 100_000, Tokenizer::Bytes, |_| 2_000.0);
    scene.burst(3, even);
    let late = scene.refused.iter().filter(|ms| **ms > 3_000).count();
    assert!(late * 10 < scene.refused.len(), "{late} of {}", scene.refused.len());
}

#[test]
fn burst_with_stalled_responses_times_out_with_few_peer_messages() {
    let mut scene = Scene::new(3, 100_000, Tokenizer::Bytes, |_| 600_000.0);
    scene.burst(3, uncapped);
    assert_eq!(scene.refused.iter().max(), Some(&50_000));
    // Allow a request, a reply and rows from each of three pods to two peers, in each of 500 intervals.
    assert!(scene.messages < 500 * 3 * 6, "{}", scene.messages);
}

#[test]
fn burst_at_one_pod_uses_the_request_quota_of_peers() {
    let (tokens, requests) = (Quota::tokens(100_000).per_minute(), Quota::requests(300).per_minute());
    let mut scene = Scene::with(3, tokens, Tokenizer::Bytes, duration_ms, |fleet| fleet.also = Some(requests));
    scene.burst(1, uncapped);
    assert_eq!((scene.served.len(), waits(&scene.refused).len()), (300, 0));
}

#[test]
fn burst_without_usage_estimates_waits_for_the_first_responses() {
    let mut scene = Scene::new(1, 100_000, Tokenizer::Bytes, |_| 2_000.0);
    scene.burst_wait = Duration::ZERO;
    assert!(scene.burst(1, even) > 0.7 && scene.served.iter().chain(&scene.refused).all(|ms| *ms <= 5_000));
}

#[test]
fn sustained_load_is_not_treated_as_a_burst() {
    // Reservations keep the limit full, but responses use little of it.
    let asks: Asks = |chance| Asked { cap: Some(4_096), ..even(chance) };
    let mut scene = Scene::new(1, 100_000, Tokenizer::Bytes, |_| 20_000.0);
    scene.offer(100_000, 2 * WINDOW_MS, 1, asks);
    (scene.served, scene.refused) = (Vec::new(), Vec::new());
    scene.offer(150_000, 3 * WINDOW_MS, 1, asks);
    assert_eq!(scene.served.iter().chain(&scene.refused).max(), Some(&5_000));
}

#[test]
fn request_does_not_wait_if_no_refunds_are_expected() {
    let whole = Asked { bytes: 100.0, cap: Some(100), prompt: 100.0, output: 100.0 };
    // A request quota is never refunded. These responses refund no tokens either, which the limiter learns when they
    // end or, without a usage estimate, after one wait period.
    let (requests, tokens) = (Quota::requests(50), Quota::tokens(10_000));
    for (quota, burst_wait, later) in [(requests, 30, 0), (requests, 0, 0), (tokens, 30, 3_000), (tokens, 0, 5_001)] {
        let mut scene = Scene::with(1, quota.per_minute(), Tokenizer::Bytes, duration_ms, |_| {});
        scene.burst_wait = Duration::from_secs(burst_wait);
        (0..50).for_each(|_| scene.ask(0, whole));
        scene.run_until(scene.fleet.now_ms + later);
        scene.ask(0, whole);
        assert_eq!((scene.served.len(), scene.refused), (50, vec![0]), "{quota:?}");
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
    let mut all = first.acquire(Claim::tokens(9_000)).at_last();
    assert!(poll(&mut all, &wakes).is_pending());
    fleet.settle();
    fleet.run(10);
    let Poll::Ready(Ok(all)) = poll(&mut all, &wakes) else { panic!("the other share was there") };

    let mut later = second.acquire(Claim::tokens(2_000)).at_last();
    assert!(poll(&mut later, &wakes).is_pending());
    fleet.run(10);
    all.settle(3_000);
    fleet.run(10);
    assert!(matches!(poll(&mut later, &wakes), Poll::Ready(Ok(_))));
}
