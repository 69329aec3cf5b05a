//! What it brings to wait for answers that end, and how many waits are in vain.
//!
//! Bursts and loads that last, with real meters and limiters and a clock of the test. See the
//! figures with
//!
//! ```console
//! cargo test --test limiter -- --include-ignored --nocapture waits::
//! ```
//!
//! and those of other loads, fleets and waits with `--release`.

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

/// To how many pods how many times the limit is offered, and for how many seconds requests may wait.
const OFFERED: [(usize, f64, u64); 8] =
    [(1, 0.8, 5), (1, 1.2, 5), (1, 3.0, 0), (1, 3.0, 3), (1, 3.0, 5), (1, 3.0, 10), (3, 1.2, 5), (3, 3.0, 5)];

/// Returns those of some waits that were longer than a fetch from peers, sorted.
fn waits(ms: &[u64]) -> Vec<u64> {
    let mut waits: Vec<u64> = ms.iter().copied().filter(|ms| *ms > 250 + STEP_MS).collect();
    waits.sort_unstable();
    waits
}

/// Returns the median of these waits, in milliseconds.
fn median(ms: &[u64]) -> u64 {
    let waits = waits(ms);
    waits.get(waits.len() / 2).copied().unwrap_or(0)
}

fn uncapped(chance: &mut Chance) -> Asked {
    Asked { cap: None, ..even(chance) }
}

/// Returns a chat without a cap, whose answer has so many tokens in the median.
fn about(chance: &mut Chance, median: f64, spread: f64) -> Asked {
    Asked { cap: None, output: chance.about(median, spread).min(4_096.0), ..chat(chance, 100.0) }
}

fn long(chance: &mut Chance) -> Asked {
    about(chance, 1_000.0, 0.6)
}

/// Offers some pods `load` times the limit for so many windows.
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
fn at_most_three_in_ten_waits_are_in_vain() {
    let workloads: [(&str, u64, Asks); 4] = [
        ("even answers, counted prompts", 10_000, counted),
        ("even answers", 10_000, even),
        ("chats", 60_000, |chance| chat(chance, 400.0)),
        ("coding agents", 1_000_000, agent),
    ];
    // As many as an unoptimised build plays in a few seconds.
    let (windows, offered) =
        if cfg!(debug_assertions) { (10, &[(1, 3.0, 5), (3, 3.0, 5)][..]) } else { (200, &OFFERED[..]) };
    println!("{:30} {:>9}  pods  load  wait   used   waits  in vain  served in", "", "limit");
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

/// Prints what a burst uses of each limit at new pods, the least and the most of all fleets and both ways to count a prompt, and
/// holds that within `bounds`, which gets the limit.
fn bursts(name: &str, asks: Asks, takes: Takes, bounds: fn(u64) -> (f64, f64)) {
    // As many as an unoptimised build plays in a few seconds.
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
        format!("{limit:>9}: uses {least:.2} to {most:.2}; waits end after {served:4.1} s, those in vain after {refused:4.1} s")
    });
    println!("{name}\n{}", cells.collect::<Vec<_>>().join("\n"));
}

#[test]
fn a_burst_fills_a_limit_however_its_prompts_are_counted() {
    // Under the smallest limit answers are twice as long as the first guess.
    let bounds = |limit| (0.85, if limit == 4_000 { 1.45 } else { 1.0 });
    bursts("cap 300, answers in 2 s", even, |_| 2_000.0, bounds);
    bursts("cap 300, answers in 2 to 6 s", even, duration_ms, bounds);
    bursts("no cap, answers in 2 s", uncapped, |_| 2_000.0, bounds);
    bursts("no cap, answers in 2 to 6 s", uncapped, duration_ms, bounds);
}

#[test]
fn a_burst_of_chats_fills_a_limit() {
    let bounds = |limit| (0.7, if limit < 100_000 { 1.65 } else { 1.15 });
    bursts("chats, no cap", |chance| Asked { cap: None, ..chat(chance, 100.0) }, duration_ms, bounds);
    let capped: Asks = |chance| {
        let asked = chat(chance, 400.0);
        Asked { cap: Some(1_000), output: asked.output.min(1_000.0), ..asked }
    };
    bursts("chats, cap 1,000", capped, duration_ms, bounds);
}

#[test]
fn a_burst_of_high_caps_fills_a_limit() {
    let bounds = |limit| (0.7, if limit < 100_000 { 1.25 } else { 1.02 });
    bursts("chats, cap 4,096", |chance| chat(chance, 400.0), duration_ms, bounds);
    let used = Scene::new(3, 1_000_000, Tokenizer::Bytes, duration_ms).burst(3, |chance| chat(chance, 400.0));
    assert!((0.7..=1.0).contains(&used), "{used}");
}

#[test]
fn a_burst_of_slow_answers_stays_within_a_large_limit() {
    let bounds = |limit| if limit < 100_000 { (0.7, 2.2) } else { (0.7, 1.0) };
    bursts("1,000 tokens back, no cap", long, duration_ms, bounds);
    for limit in [100_000, 1_000_000] {
        let used = Scene::new(3, limit, Tokenizer::Bytes, duration_ms).burst(3, long);
        assert!((0.7..=1.0).contains(&used), "{limit}: {used}");
    }
}

/// Returns the least and the most of a limit that so many different bursts use, each at new pods.
fn different_bursts(bursts: u64, pods: usize, limit: u64, asks: Asks) -> (f64, f64) {
    let used = (0..bursts).map(|later| {
        let tokenizer = [Tokenizer::O200k, Tokenizer::Bytes][later as usize % 2];
        let mut scene = Scene::new(pods, limit, tokenizer, duration_ms);
        // The moment seeds the answers.
        scene.run_until(scene.fleet.now_ms + later * STEP_MS);
        scene.burst(pods, asks)
    });
    used.fold((f64::MAX, 0.0), |(least, most), used| (least.min(used), most.max(used)))
}

#[test]
fn a_burst_fills_a_limit_whichever_answers_it_has() {
    let workloads: [(&str, Asks, f64); 4] = [
        ("1,000 tokens back, no cap", long, 1.15),
        ("chats, cap 4,096", |chance| chat(chance, 400.0), 1.15),
        ("chats, no cap", |chance| Asked { cap: None, ..chat(chance, 100.0) }, 1.16),
        ("even answers, no cap", uncapped, 1.15),
    ];
    // As many as an unoptimised build plays in a few seconds.
    let (workloads, fleets, bursts) =
        if cfg!(debug_assertions) { (&workloads[..1], &[10][..], 1) } else { (&workloads[..], &[3, 10, 30][..], 12) };
    for (name, asks, allowed) in workloads {
        for pods in fleets {
            let (least, most) = different_bursts(bursts, *pods, 100_000, *asks);
            println!("{name}, {bursts} bursts at {pods} pods under 100,000: {least:.2} to {most:.2}");
            assert!(least >= 0.7 && most <= *allowed, "{name}, {pods} pods: {least} to {most}");
        }
    }
}

#[test]
fn a_burst_without_caps_fills_a_limit_with_answers_of_400_to_2_500_tokens() {
    let workloads: [(&str, Asks); 5] = [
        ("1,000 back, all alike", |chance| about(chance, 1_000.0, 0.2)),
        ("400 back", |chance| about(chance, 400.0, 0.6)),
        ("700 back, some far more", |chance| about(chance, 700.0, 1.0)),
        ("1,500 back", |chance| about(chance, 1_500.0, 0.6)),
        ("2,500 back", |chance| about(chance, 2_500.0, 0.4)),
    ];
    // As many as an unoptimised build plays in a few seconds.
    let (workloads, limits) = match cfg!(debug_assertions) {
        true => (&workloads[..1], [(100_000, 1), (1_000_000, 1)]),
        false => (&workloads[..], [(100_000, 100), (1_000_000, 6)]),
    };
    for (name, asks) in workloads {
        for (limit, bursts) in limits {
            let (least, most) = different_bursts(bursts, 3, limit, *asks);
            println!("{name}, no cap, {bursts} bursts at 3 pods under {limit}: {least:.2} to {most:.2}");
            assert!(least >= 0.7 && most <= 1.31, "{name}, {limit}: {least} to {most}");
        }
    }
}

#[test]
fn a_burst_of_slow_answers_gets_what_its_reservations_let_through() {
    let cases: [(Option<u64>, f64, Takes, usize); 5] = [
        // Each reserves 4,496 and uses 1,100. No more fit after 0, 21 and 42 s.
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
        println!("{output} back in {seconds} s, cap {cap:?}, 3 pods under 100,000: {used:.2}");
        assert_eq!(scene.served.len(), served, "{asked:?}");
    }
}

/// Returns a request with `max_tokens` of 4,096, a prompt of 100 tokens, and `mean` output tokens, give or take half.
fn far_below_max_tokens(chance: &mut Chance, mean: f64) -> Asked {
    Asked { bytes: 400.0, cap: Some(4_096), prompt: 100.0, output: chance.between(0.5 * mean, 1.5 * mean) }
}

/// Returns the figure of the first pod's advice in `quotum status`, if there is advice.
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
fn a_burst_in_a_fleet_is_refused_a_claim_that_never_fits_when_the_answers_have_ended() {
    let mut scene = Scene::new(3, 100_000, Tokenizer::Bytes, |_| 10_000.0);
    let asked = |tokens| Asked { bytes: tokens, cap: Some(4_000), prompt: tokens, output: 3_900.0 };
    (0..24).for_each(|request| scene.ask(request % 3, asked(100.0)));
    scene.run_until(scene.fleet.now_ms + 1_000);
    // 4,000 will be left.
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
fn a_burst_without_caps_goes_over_if_few_answers_are_far_longer() {
    // 8 in 100 answers have 8,000 tokens, so the 90th percentile is that of the others: 100.
    let used = three_pods().burst(3, |chance| Asked { cap: None, ..seldom_long(chance) });
    println!("8 in 100 answers 80 times as long, no cap, 3 pods under 100,000: {used:.2}");
    assert!((1.5..=2.1).contains(&used), "{used}");
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn a_burst_of_thousands_fills_a_large_limit_at_one_pod() {
    // One in ten chats is longer than the percentile that it reserves.
    for (asks, most) in [(uncapped as Asks, 1.0), (|chance| Asked { cap: None, ..chat(chance, 100.0) }, 1.01)] {
        let used = Scene::new(1, 1_000_000, Tokenizer::Bytes, duration_ms).burst(1, asks);
        assert!((0.9..=most).contains(&used), "{used}");
    }
}

fn three_pods() -> Scene {
    Scene::new(3, 100_000, Tokenizer::Bytes, duration_ms)
}

#[test]
fn a_burst_within_the_limit_is_served_whole() {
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
fn nobody_waits_for_a_share_that_a_peer_has_used_up() {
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
fn a_limit_that_is_observed_lets_no_request_wait_for_answers() {
    let quota = Quota::tokens(100_000).per_minute();
    let mut scene = Scene::with(3, quota, Tokenizer::Bytes, duration_ms, |fleet| fleet.policy.mode = Mode::Observe);
    assert!(scene.burst(3, even) >= 2.0);
    assert_eq!(waits(&scene.served).len(), 0);
}

#[test]
fn a_burst_empties_a_bucket_whose_slices_are_shorter_than_its_answers() {
    let used = [0, 3_000, 6_000].map(|later| {
        let quota = Quota::tokens(100_000).per_minute().bucket(100_000);
        let mut scene = Scene::with(3, quota, Tokenizer::Bytes, duration_ms, |_| {});
        scene.run_until(MINUTE + WINDOW_MS + later);
        scene.burst(3, uncapped)
    });
    assert!(used.iter().all(|used| *used >= 0.7), "{used:?}");
}

#[test]
fn a_burst_waits_also_after_other_requests_and_every_minute() {
    let mut scene = three_pods();
    scene.offer(1_000, WINDOW_MS, 3, even);
    for _ in 0..3 {
        let next = scene.fleet.now_ms + WINDOW_MS;
        assert!(scene.burst(3, even) > 0.9);
        scene.run_until(next);
    }
}

#[test]
fn a_burst_is_refused_what_will_not_fit_when_the_first_answers_have_ended() {
    let mut scene = Scene::new(3, 100_000, Tokenizer::Bytes, |_| 2_000.0);
    scene.burst(3, even);
    let late = scene.refused.iter().filter(|ms| **ms > 3_000).count();
    assert!(late * 10 < scene.refused.len(), "{late} of {}", scene.refused.len());
}

#[test]
fn a_burst_whose_answers_do_not_end_is_refused_after_its_wait_and_asks_peers_seldom() {
    let mut scene = Scene::new(3, 100_000, Tokenizer::Bytes, |_| 600_000.0);
    scene.burst(3, uncapped);
    assert_eq!(scene.refused.iter().max(), Some(&50_000));
    // In each of 500 intervals a question, an answer and rows, from three pods to two others.
    assert!(scene.messages < 500 * 3 * 6, "{}", scene.messages);
}

#[test]
fn a_burst_at_one_pod_counts_on_the_requests_that_peers_have_left() {
    let (tokens, requests) = (Quota::tokens(100_000).per_minute(), Quota::requests(300).per_minute());
    let mut scene = Scene::with(3, tokens, Tokenizer::Bytes, duration_ms, |fleet| fleet.also = Some(requests));
    scene.burst(1, uncapped);
    assert_eq!((scene.served.len(), waits(&scene.refused).len()), (300, 0));
}

#[test]
fn a_burst_of_a_program_without_outlooks_waits_for_the_first_answers() {
    let mut scene = Scene::new(1, 100_000, Tokenizer::Bytes, |_| 2_000.0);
    scene.burst_wait = Duration::ZERO;
    assert!(scene.burst(1, even) > 0.7 && scene.served.iter().chain(&scene.refused).all(|ms| *ms <= 5_000));
}

#[test]
fn a_load_that_lasts_is_no_burst() {
    // Reservations keep the limit full, and answers use little of it.
    let asks: Asks = |chance| Asked { cap: Some(4_096), ..even(chance) };
    let mut scene = Scene::new(1, 100_000, Tokenizer::Bytes, |_| 20_000.0);
    scene.offer(100_000, 2 * WINDOW_MS, 1, asks);
    (scene.served, scene.refused) = (Vec::new(), Vec::new());
    scene.offer(150_000, 3 * WINDOW_MS, 1, asks);
    assert_eq!(scene.served.iter().chain(&scene.refused).max(), Some(&5_000));
}

#[test]
fn nobody_waits_for_what_answers_do_not_give_back() {
    let whole = Asked { bytes: 100.0, cap: Some(100), prompt: 100.0, output: 100.0 };
    // No answer gives a request back. That these give no tokens back shows when they have ended, or without an outlook when a
    // wait's length has passed.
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
