//! Limits that are smaller than the number of pods, so that most pods have no share and must find one that does.

#[cfg(feature = "server")]
mod implied_buckets;

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, Message, RosterSettings};
use quotum::{Claim, Denied, Quota};

use crate::fleet::{Fleet, WakeCount, address, poll};
use crate::size::cases;

const MINUTE: u64 = 60_000;
const START: u64 = 1_000 * MINUTE;

fn idle(limit: u64, pods: usize) -> Fleet {
    Fleet::joined(Quota::requests(limit).per_minute(), START + 1_000, pods)
}

/// Sends one request to each of these pods at the same moment. Returns how many are admitted without any timer firing.
fn send(fleet: &mut Fleet, pods: &[usize]) -> u64 {
    let wakes = Arc::new(WakeCount::default());
    let handles: Vec<_> = pods.iter().map(|pod| fleet.pods[*pod].handle.clone()).collect();
    let mut requests: Vec<_> = handles.iter().map(|handle| handle.acquire(Claim::tokens(1))).collect();
    let mut admitted = 0;
    for _ in 0..2 {
        requests.retain_mut(|request| {
            let Poll::Ready(decision) = poll(request, &wakes) else { return true };
            admitted += u64::from(decision.map(|mut permit| permit.start()).is_ok());
            false
        });
        fleet.settle();
    }
    admitted
}

fn transfer_requests(fleet: &Fleet) -> usize {
    fleet.sent.iter().filter(|packet| matches!(packet.message, Some(Message::Request(_)))).count()
}

#[test]
fn an_idle_fleet_admits_exactly_its_limit() {
    let mut wrong = Vec::new();
    for (limit, pods) in cases([(2, 5), (1, 3), (3, 3), (7, 3), (1, 10), (3, 10), (7, 10), (1, 30), (3, 30), (7, 30)]) {
        for (is_spread, at_once) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut fleet = idle(limit, pods);
            let targets: Vec<usize> = (0..limit as usize).map(|i| if is_spread { i % pods } else { 0 }).collect();
            let batches = targets.chunks(if at_once { targets.len() } else { 1 });
            let admitted: u64 = batches.map(|batch| send(&mut fleet, batch)).sum();
            if admitted != limit || send(&mut fleet, &[0, pods - 1]) > 0 {
                wrong.push(format!("{admitted} of {limit} on {pods} pods (spread: {is_spread}, at once: {at_once})"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Asking peers one after another until one has a share would outlast the default wait of 20 ms.
#[test]
fn the_first_peer_that_is_asked_has_a_share() {
    for pod in 0..10 {
        let mut fleet = idle(1, 10);
        assert_eq!(send(&mut fleet, &[pod]), 1, "pod {pod}");
        assert!(transfer_requests(&fleet) <= 1, "pod {pod}");
    }
}

#[test]
fn a_flood_asks_each_peer_at_most_once() {
    let mut fleet = idle(2, 30);
    assert_eq!(send(&mut fleet, &[0; 100]), 2);
    fleet.run(2);
    assert_eq!(send(&mut fleet, &[0; 100]), 0);
    assert!(transfer_requests(&fleet) <= 29, "{}", transfer_requests(&fleet));
}

#[test]
fn other_window_kinds_and_classes_admit_the_first_request() {
    let minute = Quota::requests(2).per_minute();
    let kinds = [
        (Quota::requests(3).per_minute().bucket(7), vec![]),
        (Quota::requests(7).per_minute().sliding(), vec![]),
        (minute, vec![("prod", 3), ("batch", 1)]),
    ];
    for (quota, classes) in kinds {
        for pod in 0..5 {
            let mut fleet = Fleet::new(quota, START + 1_000);
            fleet.classes.clone_from(&classes);
            join(&mut fleet, 5);
            assert_eq!(send(&mut fleet, &[pod]), 1, "{quota} {classes:?} on pod {pod}");
        }
    }
}

#[test]
fn a_pod_without_a_share_does_not_report_the_limit_as_exhausted() {
    let fleet = idle(2, 5);
    let rejections: Vec<Denied> =
        fleet.pods.iter().filter_map(|pod| pod.handle.try_acquire(Claim::tokens(1)).err()).collect();
    assert_eq!(rejections.len(), 3);
    for denied in rejections {
        assert!(denied.retry_after() < Some(Duration::from_secs(1)), "{denied:?}");
        assert_eq!((denied.standing().margin_reachable, denied.standing().margin_unreachable), (2, 0));
    }
}

#[test]
fn a_request_waits_for_the_next_window() {
    let mut fleet = Fleet::new(Quota::requests(2).per_minute(), START + MINUTE - 4_000);
    fleet.policy.wait = Duration::from_secs(10);
    join(&mut fleet, 5);
    assert_eq!(fleet.drain_all(1), 2);
    fleet.run(3);
    let wakes = Arc::new(WakeCount::default());
    let handle = fleet.pods[0].handle.clone();
    let mut request = handle.acquire(Claim::tokens(1)).wait_for_refunds();
    assert!(poll(&mut request, &wakes).is_pending());
    fleet.run_until(START + MINUTE + 200);
    assert!(matches!(poll(&mut request, &wakes), Poll::Ready(Ok(_))));
}

fn join(fleet: &mut Fleet, pods: usize) {
    let list: Vec<_> = (0..pods).map(address).collect();
    for pod in 0..pods {
        fleet.start(pod, Directory::Static, RosterSettings::default());
        fleet.list(pod, &list);
    }
    fleet.run(3);
}
