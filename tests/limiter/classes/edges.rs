//! Edge cases for classes: window boundaries, late messages, and requests larger than a pod's class share.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::Zone;
use quotum::{Claim, Denied, Limiter, Permit, Quota};

use super::load::{Load, START, fleet, take, with_prior_demand};
use crate::fleet::{DEPLOYMENT, WakeCount, poll};

const MINUTE: u64 = 60_000;

/// Advances time by `seconds`, with a tick every 100 ms.
fn pass(load: &mut Load, seconds: u64) {
    load.fleet.run(seconds as usize * 10);
}

#[test]
fn class_share_decays_only_with_time_when_usage_is_unknown() {
    let mut load = with_prior_demand(3, 90_000);
    let pods = 0..load.fleet.pods.len();
    load.fleet.cut.extend(pods.clone().flat_map(|one| pods.clone().map(move |other| (one, other))));
    // Class `b` sends all its traffic to the first pod, and the other pods never learn of it.
    assert!(take(&load, 0, "b", 100) >= 15_000);
    pass(&mut load, 30);
    for pod in 1..3 {
        take(&load, pod, "a", 100);
        let found = take(&load, pod, "b", 100);
        assert!(
            (7_300..=7_600).contains(&found),
            "pod {pod}: got {found}, expected about half of 15,000 halfway through the window"
        );
    }
}

#[test]
fn quota_that_a_rejected_request_collected_is_lent_like_the_rest_of_its_class_share() {
    let mut load = with_prior_demand(3, 90_000);
    for pod in 0..3 {
        take(&load, pod, "a", 100);
    }
    // The retries of a request that never fits keep class `b` from being idle.
    let (b, wakes) = (load.fleet.pods[0].handle.class("b").expect("configured"), Arc::new(WakeCount::default()));
    for _ in 0..8 {
        let mut large = b.acquire(Claim::tokens(50_000));
        while poll(&mut large, &wakes).is_pending() {
            load.fleet.settle();
            load.fleet.run(1);
        }
        pass(&mut load, 5);
    }
    let [a, b] = ["a", "b"].map(|class| (0..3).map(|pod| take(&load, pod, class, 100)).sum::<u64>());
    assert!(a >= 29_000 && b >= 14_000, "a third of 45,000 should be left for `b` after 40 s: {a} and {b}");
}

#[test]
#[ignore = "study: 20 pods"]
fn large_request_gathers_its_class_share_from_more_than_16_pods() {
    let mut load = with_prior_demand(20, 20_000);
    for pod in 0..20 {
        take(&load, pod, "a", 10);
    }
    let b = load.fleet.pods[0].handle.class("b").expect("configured");
    let wakes = Arc::new(WakeCount::default());
    // Each of the 20 pods has only 500 tokens for class `b`, so this request needs transfers from nearly all of them.
    let mut large = b.acquire(Claim::tokens(9_000)).wait_for_refunds();
    let mut trips = 0;
    while poll(&mut large, &wakes).is_pending() {
        assert!(trips < 8, "the 19 peers hold enough rights, but did not transfer them in time");
        trips += 1;
        load.fleet.pass(2);
        for _ in 0..2 {
            let letters = load.fleet.collect();
            letters.iter().for_each(|letter| load.fleet.deliver(letter));
        }
    }
    println!("{trips} round trips");
}

type PendingAcquire = Pin<Box<dyn Future<Output = Result<Permit<'static>, Denied>>>>;

/// Creates `count` requests of 100 tokens each for a class at the first pod.
fn requests(load: &Load, class: &str, count: usize) -> Vec<PendingAcquire> {
    let handle = load.fleet.pods[0].handle.class(class).expect("configured");
    let request = |_| {
        let handle = handle.clone();
        let pending =
            async move { handle.acquire(Claim::tokens(100)).wait_for_refunds().await.map(Permit::into_owned) };
        Box::pin(pending) as PendingAcquire
    };
    (0..count).map(request).collect()
}

/// Polls the requests and returns how many were admitted, were rejected, and are still waiting.
fn poll_all(pending: &mut Vec<PendingAcquire>, wakes: &Arc<WakeCount>) -> [usize; 3] {
    let mut seen = [0; 3];
    pending.retain_mut(|pending| match poll(pending, wakes) {
        Poll::Ready(Ok(mut permit)) => {
            permit.start();
            seen[0] += 1;
            false
        }
        Poll::Ready(Err(_)) => {
            seen[1] += 1;
            false
        }
        Poll::Pending => {
            seen[2] += 1;
            true
        }
    });
    seen
}

#[test]
fn a_window_that_starts_with_full_queues_serves_both_classes() {
    let mut load = waiting(Duration::from_secs(5));
    pass(&mut load, 58);
    let wakes = Arc::new(WakeCount::default());
    let [mut a, mut b] = [requests(&load, "a", 40), requests(&load, "b", 40)];
    let [first, second] = [poll_all(&mut a, &wakes), poll_all(&mut b, &wakes)];
    assert_eq!([first[0], second[0]], [0, 0], "the window is used up");
    assert!(first[2] >= 4 && second[2] >= 4, "{first:?} {second:?}: requests should wait for the next window");
    pass(&mut load, 3);
    let [first, second] = [poll_all(&mut a, &wakes), poll_all(&mut b, &wakes)];
    println!("admitted, rejected, waiting: {first:?} {second:?}");
    assert!((4..=6).contains(&first[0]) && (4..=6).contains(&second[0]), "{first:?} {second:?}");
}

#[test]
fn request_waits_for_the_next_window_only_if_its_deadline_is_after_the_start() {
    for (wait_ms, waits) in [(2_000, 0), (2_100, 1)] {
        let mut load = waiting(Duration::from_millis(wait_ms));
        pass(&mut load, 58);
        let wakes = Arc::new(WakeCount::default());
        let mut pending = requests(&load, "a", 1);
        assert_eq!(poll_all(&mut pending, &wakes), [0, 1 - waits, waits], "wait of {wait_ms} ms");
        pass(&mut load, 2);
        assert_eq!(poll_all(&mut pending, &wakes), [waits, 0, 0]);
    }
}

/// Returns one pod whose classes have used up the current minute's 1,000 tokens. Requests may wait for up to `wait`.
fn waiting(wait: Duration) -> Load {
    let mut fleet = fleet(&[("a", 1), ("b", 1)], 1_000);
    fleet.policy.wait = wait;
    let mut load = Load::on(fleet, 1);
    for class in ["a", "b"] {
        take(&load, 0, class, 100);
    }
    load.run(1, &[]);
    for class in ["a", "b"] {
        take(&load, 0, class, 100);
    }
    load
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn classes_stay_within_an_hourly_limit_that_is_reloaded_as_per_minute() {
    let mut fleet = fleet(&[("a", 1), ("b", 1)], 1);
    fleet.quota = Quota::tokens(6_000).per(Duration::from_secs(3_600));
    fleet.now_ms = START.next_multiple_of(60 * MINUTE);
    let mut load = Load::on(fleet, 1);
    let hour = load.fleet.now_ms.next_multiple_of(60 * MINUTE);
    load.fleet.run_until(hour);
    let before = [load.fleet.pods[0].handle.class("a"), load.fleet.pods[0].handle.class("b")].map(Option::unwrap);
    before[0].try_acquire(Claim::tokens(1_000)).expect("the hour has 6,000").settle(1_000);
    pass(&mut load, 60);
    let minutes = Limiter::builder()
        .deployment_with(DEPLOYMENT, [Quota::tokens(600).per_minute()], load.fleet.policy.clone())
        .classes(DEPLOYMENT, [("a", 1), ("b", 1)]);
    let pod = &mut load.fleet.pods[0];
    pod.limiter = pod.limiter.reconfigure(minutes).expect("a valid configuration");
    pod.handle = pod.limiter.handle(DEPLOYMENT).expect("configured above");
    let mut spent = 1_000;
    let mut minute = 0;
    while load.fleet.now_ms < hour + 62 * MINUTE {
        let start = load.fleet.now_ms;
        minute = 0;
        while load.fleet.now_ms < start + MINUTE {
            minute += take(&load, 0, "a", 10) + take(&load, 0, "b", 10);
            for old in &before {
                while let Ok(mut permit) = old.try_acquire(Claim::tokens(10)) {
                    permit.start();
                    minute += 10;
                }
            }
            pass(&mut load, 10);
        }
        spent += if start < hour + 60 * MINUTE { minute } else { 0 };
    }
    println!("{spent} in the hour, {minute} in a minute after it");
    assert!(spent <= 6_000, "{spent}");
    assert!((500..=600).contains(&minute), "{minute}");
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn each_class_gets_its_share_of_a_daily_limits_releases() {
    let mut fleet = fleet(&[("a", 1), ("b", 1)], 1);
    // A daily limit is released gradually: a quarter at the start of the day, then 10,000 tokens every ten minutes.
    fleet.quota = Quota::tokens(1_920_000).per_day(Zone::UTC);
    let mut load = Load::on(fleet, 2);
    let all = |load: &Load, class| (0..2).map(|pod| take(load, pod, class, 100)).sum::<u64>();
    load.fleet.run_until(START.next_multiple_of(10 * MINUTE));
    // Spend the part of the daily limit that is available so far. Then each class requests about half of the next
    // 10,000 tokens, to register its demand.
    all(&load, "a");
    load.fleet.run(6_001);
    for class in ["a", "b"] {
        for pod in &load.fleet.pods {
            let class = pod.handle.class(class).expect("configured");
            // Class `b` has no share until it has shown demand, so this may be rejected. A rejected request still
            // counts as demand.
            class.try_acquire(Claim::tokens(2_400)).map(|permit| permit.settle(2_400)).ok();
        }
    }
    pass(&mut load, 599);
    for class in ["a", "b"] {
        all(&load, class);
    }
    pass(&mut load, 1);
    let [a, b] = ["a", "b"].map(|class| all(&load, class));
    println!("right after a release: a {a} b {b}");
    assert!((4_500..=5_500).contains(&a) && (4_500..=5_500).contains(&b), "{a} {b}");
    pass(&mut load, 900);
    let [a, b] = ["a", "b"].map(|class| all(&load, class));
    println!("halfway to the next release: a {a} b {b}");
    assert!((2_000..=3_000).contains(&b), "{b}");
}

#[test]
fn class_that_returns_late_in_a_busy_window_finds_the_rest_of_its_share() {
    let mut load = with_prior_demand(1, 60_000);
    for _ in 0..55 {
        load.run_for(1, &[]);
        take(&load, 0, "a", 100);
    }
    // Its share is 500 tokens for each second that remains.
    let found = take(&load, 0, "b", 100);
    assert!(found >= 2_000, "{found}");
}

/// Returns three pods, at the start of a window, that have had demand for the whole limit from class `a` and none from `b`.
fn with_demand_of_one_class() -> Load {
    let mut load = Load::on(fleet(&[("a", 1), ("b", 1)], 90_000), 3);
    for pod in 0..3 {
        take(&load, pod, "a", 1_000);
    }
    load.run(1, &[]);
    load
}

#[test]
fn first_request_of_a_class_is_not_rejected_for_quota_that_another_class_only_expects_to_use() {
    let load = with_demand_of_one_class();

    let taken = take(&load, 0, "b", 1_000);

    assert_eq!(taken, 15_000, "half of the pod's 30,000 belongs to `b`, and the other half stays set aside for `a`");
}

#[test]
fn first_request_of_a_class_gets_its_share_from_peers() {
    let mut load = with_demand_of_one_class();
    let b = load.fleet.pods[0].handle.class("b").expect("configured");
    let wakes = Arc::new(WakeCount::default());

    let mut large = b.acquire(Claim::tokens(40_000));
    assert!(poll(&mut large, &wakes).is_pending());
    load.fleet.settle();

    assert!(matches!(poll(&mut large, &wakes), Poll::Ready(Ok(_))));
}
