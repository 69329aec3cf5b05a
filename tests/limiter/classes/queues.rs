//! Queue isolation. One class's requests never stop another class's requests from queueing.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::UsageEstimate;
use quotum::{Claim, Denied, Handle, Permit};

use super::load::{Load, fleet, take};
use crate::fleet::{WakeCount, poll};

type Request = Pin<Box<dyn Future<Output = Result<Permit<'static>, Denied>>>>;

/// One pod with a limit of 1,000,000 tokens, at which requests may wait 5 s.
fn pod() -> Load {
    let mut fleet = fleet(&[("a", 1), ("b", 1)], 1_000_000);
    fleet.policy.wait = Duration::from_secs(5);
    Load::on(fleet, 1)
}

fn class(load: &Load, name: &str) -> Handle {
    load.fleet.pods[0].handle.class(name).expect("configured")
}

/// Sends `count` requests for one token and returns those that are queued. With `in_burst`, they may wait up to 50 s,
/// as in a traffic burst whose reservations are all expected to be refunded.
fn waiting(handle: &Handle, count: usize, in_burst: bool) -> Vec<Request> {
    let wakes = Arc::new(WakeCount::default());
    let requests = (0..count).map(|_| {
        let handle = handle.clone();
        Box::pin(async move {
            let claim = Claim::tokens(1);
            let outlook = move || UsageEstimate { claim, likely: claim, back: Claim::tokens(1_000_000) };
            let acquire = handle.acquire(claim).wait_for_refunds();
            let acquire = if in_burst { acquire.wait_in_burst(Duration::from_secs(50), &outlook) } else { acquire };
            acquire.await.map(Permit::into_owned)
        }) as Request
    });
    requests.filter_map(|mut request| poll(&mut request, &wakes).is_pending().then_some(request)).collect()
}

#[test]
fn full_queue_has_capacity_for_each_class() {
    let mut load = pod();
    take(&load, 0, "a", 10_000);
    load.fleet.run(580);
    let queues = ["a", "b"].map(|name| waiting(&class(&load, name), 1_010, false));
    assert_eq!(queues.each_ref().map(Vec::len), [1_000, 333]);
}

#[test]
fn burst_leaves_queue_capacity_for_another_class() {
    let mut load = pod();
    take(&load, 0, "a", 10_000);
    load.fleet.run(580);
    let burst = waiting(&class(&load, "a"), 1_010, true);
    assert_eq!([burst.len(), waiting(&class(&load, "b"), 5, false).len()], [1_010, 5]);
}

#[test]
fn heavy_hitters_leave_queue_capacity_for_their_class() {
    let mut load = pod();
    let a = class(&load, "a");
    for caller in 0..20 {
        a.for_caller([caller], Claim::tokens(10));
    }
    a.for_caller("heavy", Claim::tokens(2_000_000));
    take(&load, 0, "a", 10_000);
    load.fleet.run(610);
    let heavy = a.for_caller("heavy", Claim::tokens(1)).clone();
    load.fleet.run(560);
    take(&load, 0, "a", 10_000);
    take(&load, 0, "a", 100);
    take(&load, 0, "a", 1);
    let queues = [&heavy, &a].map(|handle| waiting(handle, 1_010, false));
    assert_eq!(queues.each_ref().map(Vec::len), [1_000, 333]);
}

#[test]
fn the_overload_of_one_class_does_not_end_the_bursts_of_another() {
    for has_queue in [false, true] {
        let mut load = pod();
        take(&load, 0, "a", 10_000);
        let a = class(&load, "a");
        let queue = waiting(&a, usize::from(has_queue), true);
        assert_eq!(queue.len(), usize::from(has_queue));
        for _ in 0..21 {
            load.fleet.run(10);
            if !has_queue {
                let mut request = a.acquire(Claim::tokens(900_000)).wait_for_refunds();
                assert!(matches!(poll(&mut request, &Arc::default()), Poll::Ready(Err(_))));
            }
        }
        assert_eq!(waiting(&a, 1, true).len(), 0, "the class's own sustained load does not count as a burst");
        let mut burst = waiting(&class(&load, "b"), 1, true);
        load.fleet.run(60);
        assert!(burst.pop().is_some_and(|mut request| poll(&mut request, &Arc::default()).is_pending()), "{has_queue}");
    }
}

#[test]
fn long_wait_in_one_class_does_not_delay_retries_in_another() {
    let mut fleet = fleet(&[("a", 1), ("b", 1)], 2_000);
    fleet.policy.wait = Duration::from_secs(59);
    fleet.guarantees = vec![("b", 50.0)];
    let mut load = Load::on(fleet, 2);
    for (pod, name) in [(0, "a"), (1, "a"), (0, "b")] {
        take(&load, pod, name, 100);
    }
    load.fleet.run(20);
    let long = waiting(&class(&load, "a"), 1, false);
    assert_eq!(long.len(), 1);
    load.fleet.run(400);
    take(&load, 0, "b", 100);
    let (b, wakes) = (class(&load, "b"), Arc::default());
    let mut request = b.acquire(Claim::tokens(100));
    assert!(poll(&mut request, &wakes).is_pending());
    assert!(!load.fleet.collect().is_empty(), "its first request for rights is lost");
    load.fleet.run(2);
    assert!(matches!(poll(&mut request, &wakes), Poll::Ready(Ok(_))));
}
