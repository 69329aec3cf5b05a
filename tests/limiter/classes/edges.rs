//! Classes where a window begins or ends, where messages are late, and where a part is smaller than a request.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::Zone;
use quotum::{Claim, Denied, Limiter, Permit, Quota};

use super::load::{Load, START, fleet, known, take};
use crate::fleet::{DEPLOYMENT, WakeCount, poll};

const MINUTE: u64 = 60_000;

/// Lets so many seconds pass, a tick every 100 ms.
fn pass(load: &mut Load, seconds: u64) {
    load.fleet.run(seconds as usize * 10);
}

#[test]
fn what_no_pod_hears_of_ages_no_faster_than_time() {
    let mut load = known(3, 90_000);
    let pods = 0..load.fleet.pods.len();
    load.fleet.cut.extend(pods.clone().flat_map(|one| pods.clone().map(move |other| (one, other))));
    // All that class `b` uses is used at the first pod, and the others never hear of it.
    assert!(take(&load, 0, "b", 100) >= 15_000);
    pass(&mut load, 30);
    for pod in 1..3 {
        take(&load, pod, "a", 100);
        let found = take(&load, pod, "b", 100);
        assert!((7_300..=7_600).contains(&found), "pod {pod}: {found} of the half of 15,000 that is still in time");
    }
}

#[test]
fn a_request_larger_than_a_part_is_gathered_from_more_than_16_pods() {
    let mut load = known(20, 20_000);
    for pod in 0..20 {
        take(&load, pod, "a", 10);
    }
    let b = load.fleet.pods[0].handle.class("b").expect("it is configured");
    let wakes = Arc::new(WakeCount::default());
    // Each pod keeps 500 for it.
    let mut large = b.acquire(Claim::tokens(9_000)).at_last();
    let mut trips = 0;
    while poll(&mut large, &wakes).is_pending() {
        assert!(trips < 8, "nineteen peers have it, and it did not come");
        trips += 1;
        load.fleet.pass(2);
        for _ in 0..2 {
            let letters = load.fleet.collect();
            letters.iter().for_each(|letter| load.fleet.deliver(letter));
        }
    }
    println!("{trips} round trips");
}

type Asking = Pin<Box<dyn Future<Output = Result<Permit<'static>, Denied>>>>;

/// Requests of a class at a pod alone, each of 100 tokens.
fn requests(load: &Load, class: &str, count: usize) -> Vec<Asking> {
    let handle = load.fleet.pods[0].handle.class(class).expect("it is configured");
    let ask = |_| {
        let handle = handle.clone();
        let asking = async move { handle.acquire(Claim::tokens(100)).at_last().await.map(Permit::into_owned) };
        Box::pin(asking) as Asking
    };
    (0..count).map(ask).collect()
}

/// How many requests are served by now, how many are refused, and how many still wait.
fn look(asking: &mut Vec<Asking>, wakes: &Arc<WakeCount>) -> [usize; 3] {
    let mut seen = [0; 3];
    asking.retain_mut(|asking| match poll(asking, wakes) {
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
    let [first, second] = [look(&mut a, &wakes), look(&mut b, &wakes)];
    assert_eq!([first[0], second[0]], [0, 0], "the window is used up");
    assert!(first[2] >= 4 && second[2] >= 4, "{first:?} {second:?}: they wait for the next one");
    pass(&mut load, 3);
    let [first, second] = [look(&mut a, &wakes), look(&mut b, &wakes)];
    println!("served, refused, waiting: {first:?} {second:?}");
    assert!((4..=6).contains(&first[0]) && (4..=6).contains(&second[0]), "{first:?} {second:?}");
}

#[test]
fn a_deadline_at_the_start_of_a_window_is_too_early_for_it() {
    for (wait_ms, waits) in [(2_000, 0), (2_100, 1)] {
        let mut load = waiting(Duration::from_millis(wait_ms));
        pass(&mut load, 58);
        let wakes = Arc::new(WakeCount::default());
        let mut asking = requests(&load, "a", 1);
        assert_eq!(look(&mut asking, &wakes), [0, 1 - waits, waits], "{wait_ms} ms before its end");
        pass(&mut load, 2);
        assert_eq!(look(&mut asking, &wakes), [waits, 0, 0]);
    }
}

/// One pod whose classes have used up the running minute of 1,000 tokens. Requests may wait so long.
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
fn classes_spend_no_more_of_an_hour_that_a_reload_makes_minutes() {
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
fn of_a_day_each_class_finds_its_part_of_what_is_dealt() {
    let mut fleet = fleet(&[("a", 1), ("b", 1)], 1);
    // Each ten minutes bring 10,000, after the quarter that a day begins with.
    fleet.quota = Quota::tokens(1_920_000).per_day(Zone::UTC);
    let mut load = Load::on(fleet, 2);
    let all = |load: &Load, class| (0..2).map(|pod| take(load, pod, class, 100)).sum::<u64>();
    load.fleet.run_until(START.next_multiple_of(10 * MINUTE));
    // What the day has brought by now, and then ten minutes in which both ask for half.
    all(&load, "a");
    load.fleet.run(6_001);
    for class in ["a", "b"] {
        for pod in &load.fleet.pods {
            let class = pod.handle.class(class).expect("it is configured");
            // Nobody knows `b` yet, so it may be refused, and has asked all the same.
            class.try_acquire(Claim::tokens(2_400)).map(|permit| permit.settle(2_400)).ok();
        }
    }
    pass(&mut load, 599);
    for class in ["a", "b"] {
        all(&load, class);
    }
    pass(&mut load, 1);
    let [a, b] = ["a", "b"].map(|class| all(&load, class));
    println!("at once: a {a} b {b}");
    assert!((4_500..=5_500).contains(&a) && (4_500..=5_500).contains(&b), "{a} {b}");
    pass(&mut load, 900);
    let [a, b] = ["a", "b"].map(|class| all(&load, class));
    println!("at half time: a {a} b {b}");
    assert!((2_000..=3_000).contains(&b), "{b}");
}
