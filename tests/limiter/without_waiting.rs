//! A deployment's `try_acquire`, which never waits but fetches quota for later calls.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quotum::ledger::{Directory, Message, RosterSettings};
use quotum::{Claim, Preset, Quota};

use crate::fleet::{Fleet, address, poll};

const START: u64 = 600_000;
const STEP_MS: u64 = 10;

fn started(quota: Quota, pods: usize) -> Fleet {
    let mut fleet = Fleet::new(quota, START - 10_000);
    fleet.preset = Preset::WholeLimit;
    for slot in 0..pods {
        fleet.start(slot, Directory::Static, RosterSettings::default());
        fleet.list(slot, &Vec::from_iter((0..pods).map(address)));
    }
    fleet.run_until(START);
    fleet.sent.clear();
    fleet
}

fn per_second(amount: u64) -> Quota {
    Quota::tokens(amount).per(Duration::from_secs(1))
}

fn call(fleet: &Fleet, pod: usize, tokens: u64) -> bool {
    fleet.pods[pod].handle.try_acquire(Claim::tokens(tokens)).map(|mut permit| permit.start()).is_ok()
}

fn step(fleet: &mut Fleet) {
    fleet.pass(STEP_MS);
    if fleet.now_ms.is_multiple_of(100) {
        fleet.tick_all();
    }
    fleet.settle();
}

/// Makes `rate` calls a second at the pod that `pod_in` names for each second. Returns the calls served in each.
fn offer(fleet: &mut Fleet, rate: u64, seconds: Range<u64>, pod_in: impl Fn(u64) -> usize) -> Vec<u64> {
    let mut served = Vec::new();
    for second in seconds {
        let mut count = 0;
        for ms in (0..1_000).step_by(STEP_MS as usize) {
            for _ in rate * ms / 1_000..rate * (ms + STEP_MS) / 1_000 {
                count += u64::from(call(fleet, pod_in(second), 1));
            }
            step(fleet);
        }
        served.push(count);
    }
    served
}

fn requests_sent(fleet: &Fleet) -> usize {
    fleet.sent.iter().filter(|packet| matches!(packet.message, Some(Message::Request(_)))).count()
}

#[test]
fn one_pod_serves_most_of_the_limit() {
    for (pods, limit) in [(2, 100), (3, 50), (3, 100), (3, 1_000), (10, 1_000)] {
        let mut fleet = started(per_second(limit), pods);
        let rate = limit * 8 / 10;

        let served: u64 = offer(&mut fleet, rate, 0..10, |_| 0).iter().sum();

        assert!(served * 100 >= rate * 10 * 95, "{served} of {} at {pods} pods", rate * 10);
    }
}

#[test]
fn quota_follows_traffic_that_moves() {
    for limit in [50, 100, 1_000] {
        let mut fleet = started(per_second(limit), 3);
        let rate = limit * 8 / 10;

        let served: u64 = offer(&mut fleet, rate, 0..18, |second| (second / 3 % 3) as usize).iter().sum();

        assert!(served * 100 >= rate * 18 * 90, "{served} of {}", rate * 18);
    }
}

#[test]
fn an_overloaded_pod_gets_the_whole_limit_and_no_more_with_few_requests_to_peers() {
    let mut fleet = started(per_second(100), 3);

    let served = offer(&mut fleet, 2_000, 0..5, |_| 0);

    assert_eq!(served, [100; 5]);
    assert!(requests_sent(&fleet) <= 5 * 20, "{} requests for 10,000 calls", requests_sent(&fleet));
}

#[test]
fn the_retry_of_a_call_larger_than_a_share_succeeds() {
    let mut fleet = started(Quota::tokens(900).per_minute(), 3);

    assert!(!call(&fleet, 0, 850));
    fleet.settle();

    assert!(call(&fleet, 0, 850));
}

#[test]
fn probe_and_a_call_that_the_fleet_cannot_serve_fetch_nothing() {
    let mut fleet = started(Quota::tokens(900).per_minute(), 3);
    assert!(call(&fleet, 1, 300));
    fleet.run(30);
    fleet.sent.clear();

    assert!(fleet.pods[0].handle.probe(Claim::tokens(400)).is_err());
    assert!(!call(&fleet, 0, 700));
    fleet.settle();

    assert_eq!(requests_sent(&fleet), 0);
}

#[test]
fn a_pod_with_a_queued_request_keeps_its_quota_and_is_asked_only_once_in_a_tick() {
    let mut fleet = started(Quota::tokens(600).per_minute(), 2);
    let mut running = fleet.pods[0].handle.try_acquire(Claim::tokens(300)).unwrap().into_owned();
    running.start();
    let handle = fleet.pods[1].handle.clone();
    let mut queued = handle.acquire(Claim::tokens(400));
    assert!(poll(&mut queued, &Arc::default()).is_pending());
    fleet.settle();
    fleet.sent.clear();

    for _ in 0..15 {
        assert!(!call(&fleet, 0, 1));
        fleet.pass(STEP_MS);
        fleet.settle();
    }

    assert_eq!(fleet.pods[1].rights(START), 300);
    assert_eq!(requests_sent(&fleet), 2);
}
