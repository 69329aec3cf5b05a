//! Batch jobs: waits of several windows, and the `retry-after` of a backlog.

use std::time::Duration;

use quotum::layer::{Reserve, Tokenizer};
use quotum::ledger::ProviderLimit;
use quotum::{Claim, Policy, Quota, Unit};

use crate::fleet::Fleet;
use crate::fleet::requests::Request;
use crate::fleet::simulation::{MINUTE, Simulation};
use crate::size::cases;

/// Uses 1,000 tokens.
const REQUEST: Request = Request { bytes: 3_200.0, max_tokens: Some(200), prompt: 800.0, output: 200.0 };

fn limit() -> Quota {
    Quota::tokens(30_000).per_minute()
}

fn three_pods(quota: Quota, wait: Duration, set: impl FnOnce(&mut Fleet)) -> Simulation {
    let mut simulation = Simulation::with(
        3,
        quota,
        Tokenizer::O200k,
        |_| 2_000.0,
        |fleet| {
            fleet.policy = Policy { wait, ..Policy::default() };
            set(fleet);
        },
    );
    simulation.burst_wait = wait;
    simulation
}

fn waiting(quota: Quota, seconds: u64) -> Simulation {
    three_pods(quota, Duration::from_secs(seconds), |_| {})
}

fn not_waiting(quota: Quota) -> Simulation {
    three_pods(quota, Duration::from_millis(100), |_| {})
}

fn send(simulation: &mut Simulation, count: usize, pods: usize) {
    for number in 0..count {
        simulation.send(number % pods, REQUEST);
        simulation.step();
    }
}

/// Sends requests, and returns the seconds that the rejected ones were told.
fn delays(simulation: &mut Simulation, count: usize) -> Vec<f64> {
    send(simulation, count, 3);
    simulation.decide_all();
    simulation.retry_afters.drain(..).map(|delay| delay.as_secs_f64()).collect()
}

#[test]
fn a_job_of_five_limits_is_served_at_the_limits_rate() {
    // A sliding window's slices of 15 s each hold at least 5 of these requests. A new bucket is nearly empty.
    let kinds = [
        (limit(), 300),
        (limit().sliding(), 450),
        (limit().bucket(30_000), 300),
        (Quota::requests(30).per_minute(), 240),
    ];
    for ((quota, seconds), pods) in cases(kinds.into_iter().flat_map(|kind| [(kind, 3), (kind, 1)])) {
        let mut simulation = waiting(quota, 600);
        send(&mut simulation, 150, pods);
        simulation.decide_all();
        let longest = simulation.served.iter().max().unwrap() / 1_000;
        assert!(
            simulation.rejected.is_empty() && longest <= seconds,
            "{quota}, {pods}: {longest} s, {:?}",
            simulation.rejected
        );
    }
}

#[test]
fn a_request_whose_turn_cannot_come_is_rejected_at_once() {
    for pods in cases([3, 1]) {
        let mut simulation = waiting(Quota::requests(30).per_minute(), 130);
        send(&mut simulation, 150, pods);
        simulation.decide_all();
        assert_eq!(simulation.served.len(), 90, "{pods}");
        assert!(simulation.rejected.iter().all(|ms| *ms < 1_000), "{pods}: {:?}", simulation.rejected);
    }
}

#[test]
fn a_request_waits_for_a_later_minute_that_the_providers_headers_no_longer_reduce() {
    let batch = Request { bytes: 108_000.0, max_tokens: Some(1), prompt: 26_900.0, output: 1.0 };
    // After the first report, a new minute starts with 80% of the limit. After the second, it would have 30%.
    let unused_minute = ProviderLimit { unit: Unit::Tokens, limit: 30_000, left: 30_000, refills: false };
    let low_bucket = ProviderLimit { left: 3_000, refills: true, ..unused_minute };
    for reported in [unused_minute, low_bucket] {
        for (wait, is_served) in [(600, true), (100, true), (55, false)] {
            let mut simulation = waiting(limit(), wait);
            let handle = simulation.fleet.pods[0].handle.clone();
            let before = handle.mark_now();
            simulation.send(0, batch);
            simulation.run_until(simulation.fleet.now_ms + 3_000);
            handle.learn(before, &[reported]);

            simulation.send(0, batch);
            simulation.decide_all();

            let rejected: &[u64] = if is_served { &[] } else { &[0] };
            assert_eq!(simulation.rejected, rejected, "wait of {wait} s after {reported:?}");
        }
    }
}

#[test]
fn a_request_waits_for_the_only_window_in_reach_if_that_holds_its_reservation() {
    let mut simulation = waiting(limit(), 100);
    let large = Request { bytes: 68_000.0, max_tokens: Some(4_000), prompt: 17_000.0, output: 100.0 };

    for _ in 0..2 {
        simulation.send(0, large);
        simulation.run_until(simulation.fleet.now_ms + 3_000);
    }
    simulation.decide_all();

    assert_eq!(simulation.served.len(), 2);
}

#[test]
fn a_spent_day_is_rejected_at_once_unless_its_next_release_is_near() {
    let day = Quota::tokens(1_000_000).per(Duration::from_secs(86_400));
    for (quota, seconds, served) in [(day, 600, 2), (day, 60, 0), (day.at_once(), 600, 0)] {
        let mut simulation = waiting(quota, seconds);
        simulation.fleet.drain_all(100);
        simulation.run_until(MINUTE + 6_000);
        let told = delays(&mut simulation, 2);
        assert_eq!(simulation.served.len(), served);
        assert!(simulation.rejected.iter().all(|ms| *ms < 1_000));
        assert!(quota != day || told.iter().all(|seconds| (473.0..481.0).contains(seconds)), "{told:?}");
    }
}

#[test]
#[ignore = "study: 90 requests queue for minutes"]
fn chats_with_a_guaranteed_share_do_not_wait_behind_a_job() {
    let mut simulation = three_pods(limit(), Duration::from_secs(600), |fleet| {
        (fleet.classes, fleet.guarantees) = (vec![("chat", 9), ("batch", 1)], vec![("chat", 20.0)]);
    });
    simulation.sender.0 = Some("batch");
    send(&mut simulation, 90, 3);
    simulation.sender.0 = Some("chat");
    for number in 0..48 {
        simulation.send(number % 3, Request { bytes: 400.0, prompt: 100.0, output: 100.0, ..REQUEST });
        simulation.run_until(simulation.fleet.now_ms + 5_000);
    }
    simulation.decide_all();
    assert_eq!(simulation.served.len(), 138);
    let chats = simulation.decisions.iter().filter(|it| it.request.prompt == 100.0);
    let waits = Vec::from_iter(chats.map(|it| it.admitted.unwrap() - it.arrived));
    assert!(waits.iter().all(|ms| *ms <= 250), "{waits:?}");
}

#[test]
fn a_backlog_is_spread_over_the_time_that_the_limit_needs() {
    let mut simulation = not_waiting(Quota::requests(120).per_minute().bucket(120));
    simulation.run_until(MINUTE + 65_000);
    simulation.fleet.drain_all(1);
    simulation.sender.1 = Some(b"job");
    let told = delays(&mut simulation, 80);
    let due_by = |seconds: f64| told.iter().filter(|told| **told <= seconds).count() as f64;
    assert!([10.0, 20.0, 30.0].iter().all(|at| (due_by(*at) - 2.0 * at).abs() <= 15.0), "{told:?}");
    assert!(told.iter().all(|told| *told < 50.0), "{told:?}");

    let flood = delays(&mut simulation, 200);
    assert!(flood.iter().all(|told| *told <= 60.0) && flood[flood.len() - 1] > 52.0, "{flood:?}");
    simulation.fleet.drain_all(1);
    simulation.sender.1 = Some(b"another tenant");
    assert!(delays(&mut simulation, 1)[0] < 8.1);

    // None of the clients returns.
    simulation.run_until(simulation.fleet.now_ms + 60_000);
    simulation.fleet.drain_all(1);
    simulation.sender.1 = Some(b"job");
    assert!(delays(&mut simulation, 1)[0] < 8.1);
}

#[test]
fn the_delay_covers_every_limit_that_is_short() {
    let [minute, hour] = [60, 3_600].map(|seconds| Quota::requests(3).per(Duration::from_secs(seconds)).at_once());
    let mut simulation = three_pods(minute, Duration::from_millis(100), |fleet| fleet.second_quota = Some(hour));
    simulation.fleet.drain_all(1);
    simulation.fleet.run(3);
    assert!(delays(&mut simulation, 1)[0] > 3_400.0);

    let clock = simulation.fleet.pods[0].clock.clone();
    let caller =
        quotum::Limiter::builder().clock(clock).build().unwrap().callers("key", [minute, hour]).unwrap().caller(["a"]);
    let denied =
        (0..4).find_map(|_| caller.try_acquire(Claim::tokens(1)).map(|mut permit| permit.start()).err()).unwrap();
    assert!(denied.denied.retry_after() > Some(Duration::from_secs(3_400)));
}

#[tokio::test]
async fn a_request_does_not_count_against_itself_in_its_rejection() {
    let clock = not_waiting(limit()).fleet.pods[0].clock.clone();
    let requests = Quota::requests(1).per(Duration::from_secs(10));
    let limiter = quotum::Limiter::builder().clock(clock).build().unwrap();
    let caller = limiter.callers("key", [limit(), requests]).unwrap().caller(["a"]);
    caller.acquire(Claim::tokens(1)).await.unwrap().start();
    assert_eq!(caller.acquire(Claim::tokens(20_000)).await.unwrap_err().denied.by(), requests);
}

#[test]
fn the_delay_counts_on_refunds_as_far_as_they_reach() {
    let mut simulation = not_waiting(limit());
    simulation.reserve = Reserve::Bound;
    for number in 0..150 {
        simulation.send(number % 3, Request { max_tokens: Some(4_000), ..REQUEST });
    }
    let told = delays(&mut simulation, 0);
    let soon = told.iter().filter(|told| **told <= 2.0).count();
    assert!((3..30).contains(&soon) && told.iter().all(|told| *told <= 2.0 || *told > 54.0), "{told:?}");
}

#[test]
fn the_delay_names_the_next_window_once_a_pod_has_been_down_for_a_while() {
    let mut simulation = not_waiting(limit());
    simulation.fleet.kill(2);
    simulation.fleet.drain_all(100);
    simulation.run_until(MINUTE + 7_000);
    assert_eq!(delays(&mut simulation, 1), [5.0]);
    simulation.run_until(MINUTE + 12_000);
    assert!((47.0..55.0).contains(&delays(&mut simulation, 1)[0]));
}

#[test]
fn slow_start_ends_although_responses_outlast_their_slice() {
    for pods in crate::size::cases([3, 1, 7]) {
        let quota = Quota::tokens(100_000).per(Duration::from_secs(10)).sliding();
        let mut simulation = Simulation::with(pods, quota, Tokenizer::Bytes, |_| 3_300.0, |_| {});
        let request = |_: &mut _| Request { bytes: 896.0, max_tokens: Some(32_000), prompt: 224.0, output: 2.0 };
        simulation.offer(4 * 57_000, 40_000, pods, request);
        let before = simulation.used;
        simulation.offer(3 * 57_000, 30_000, pods, request);
        let served = (simulation.used - before) * 100 / (3 * 57_000);
        assert!(served >= 90, "{pods} pods serve {served}%");
    }
}
