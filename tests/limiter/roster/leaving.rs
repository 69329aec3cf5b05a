//! Graceful shutdown: which quota is transferred to peers, and from which window the pod stops getting a share.

use quotum::Limiter;
use quotum::ledger::Directory;

use super::{LIMIT, MINUTE, START, quota, settings};
use crate::fleet::{DEPLOYMENT, Fleet, address};

/// A pod's share of a deployment must not be lost if the pod leaves before that deployment has had any traffic.
#[test]
fn leaving_pod_hands_off_shares_of_idle_deployments() {
    const IDLE: &str = "idle";
    let mut fleet = Fleet::joined(quota(), START + 30_000, 3);
    let policy = fleet.policy.clone();
    for pod in &mut fleet.pods {
        let both = [DEPLOYMENT, IDLE].into_iter();
        let both = both.fold(Limiter::builder(), |b, name| b.deployment_with(name, [quota()], policy.clone()));
        pod.limiter = pod.limiter.reconfigure(both).expect("a valid configuration");
    }
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(10), LIMIT, "traffic on the other deployment fixes this minute's members");
    fleet.pods[2].limiter.with_ledger(|ledger, now| ledger.leave(now));
    fleet.run(10);
    fleet.kill(2);
    for pod in 0..2 {
        fleet.pods[pod].handle = fleet.pods[pod].limiter.handle(IDLE).expect("configured above");
    }
    assert_eq!(fleet.drain_all(10), LIMIT);
}

#[test]
fn a_pod_that_left_hands_its_rights_over_and_costs_nothing_afterwards() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 3);
    fleet.pods[0].try_take(1);
    fleet.run(2);
    fleet.pods[2].limiter.with_ledger(|ledger, now| ledger.leave(now));
    assert!(!fleet.pods[2].try_take(1), "it admits nothing more");
    fleet.settle();
    fleet.run(5);
    assert!(fleet.pods[2].limiter.with_ledger(|ledger, now| ledger.has_left(now)));
    fleet.kill(2);
    assert_eq!(fleet.pods[0].drain(1) + fleet.pods[1].drain(1), LIMIT - 1);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn leaving_twice_is_leaving_once() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 2);
    for _ in 0..2 {
        fleet.pods[1].limiter.with_ledger(|ledger, now| ledger.leave(now));
        fleet.run(3);
    }
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.pods[0].drain(1), LIMIT);
}

#[test]
fn two_leaving_members_each_confirming_another_joiner_h1() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 2);
    let name = |fleet: &mut Fleet, slot| fleet.start(slot, Directory::Name, settings());
    let third = name(&mut fleet, 2);
    let fourth = name(&mut fleet, 3);
    let list = [address(0), address(1), address(2), address(3)];
    fleet.list(third, &list);
    fleet.list(fourth, &list);
    // Partition the network so that each joining pod reaches only one of the two members, and not the other joining
    // pod.
    fleet.cut.extend([(1, third), (third, 1), (0, fourth), (fourth, 0), (third, fourth), (fourth, third)]);
    fleet.run(5);
    for member in 0..2 {
        fleet.pods[member].limiter.with_ledger(|ledger, now| ledger.leave(now));
    }
    fleet.run(5);
    fleet.kill(0);
    fleet.kill(1);
    fleet.run_until(START + 40_000);
    assert!(
        fleet.pods[third].joined().is_some() && fleet.pods[fourth].joined().is_some(),
        "both join after the patience timeout"
    );
    fleet.cut.clear();
    for window in 1..3 {
        fleet.run_until(START + window * MINUTE + 1_000);
        fleet.drain_all(1);
        assert!(fleet.used(START + window * MINUTE) <= LIMIT);
    }
}

#[test]
fn joiner_gets_no_share_of_a_window_allocated_without_it() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 1);
    // Pod 0 has already decided that it alone shares the next window when the new pod appears, 1 s before that window.
    fleet.pods[0].try_take(1);
    fleet.run_until(START + MINUTE - 1_000);
    let joiner = fleet.start(1, Directory::Name, settings());
    fleet.list(joiner, &[address(0), address(1)]);
    fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.leave(now));
    fleet.run(5);
    let next = START + MINUTE;
    fleet.run_until(next + 1_000);
    assert!(fleet.pods[joiner].joined().is_some_and(|first| first > next));
    assert!(fleet.rights(next) <= LIMIT);
    assert_eq!(fleet.pods[joiner].drain(1), LIMIT, "the leaving pod handed off its whole share");
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.pods[joiner].drain(1), LIMIT);
}

#[test]
fn dead_replica_is_excluded_from_the_window_starting_at_gone_h6() {
    // A dead replica has no share from the time `gone` on. Test the boundary: the survivor must get the whole of a
    // window that starts exactly at `gone`.
    let mut fleet = Fleet::joined(quota(), START + 1_000, 2);
    fleet.kill(1);
    // A death takes effect just over 6 s after it is confirmed (2 s of lead time plus 4 s for clock skew). Confirm it
    // 6,001 ms before the next window, so that it takes effect exactly at that window's start.
    let next = START + MINUTE;
    fleet.run_until(next - 6_100);
    fleet.pass(99);
    let dead = fleet.pods[1].id.to_string();
    fleet.pods[0].limiter.forget(&dead).expect("it is on the roster");
    fleet.run_until(next + 1_000);
    assert_eq!(fleet.pods[0].drain(1), LIMIT);
    let gone = fleet.pods[0].limiter.status().peers[0].gone.expect("forgotten").unix_ms();
    assert_eq!(gone, next);
}

#[test]
fn rolling_replacement_of_every_pod_loses_no_share() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    for pod in 0..3 {
        fleet.start(pod, Directory::Name, settings());
    }
    let listed = |fleet: &mut Fleet| {
        let addresses: Vec<_> = fleet.pods.iter().filter(|pod| pod.alive).map(|pod| pod.addr).collect();
        for pod in 0..fleet.pods.len() {
            if fleet.pods[pod].alive {
                fleet.list(pod, &addresses);
            }
        }
    };
    listed(&mut fleet);
    fleet.run(5);
    for old in 0..3 {
        fleet.start(10 + old, Directory::Name, settings());
        listed(&mut fleet);
        fleet.run(10);
        fleet.pods[old].limiter.with_ledger(|ledger, now| ledger.leave(now));
        fleet.run(10);
        fleet.kill(old);
        listed(&mut fleet);
        fleet.run(10);
    }
    fleet.drain_all(1);
    assert!(fleet.used(START) <= LIMIT);
    for window in 1..3 {
        fleet.run_until(START + window * MINUTE + 1_000);
        assert_eq!(fleet.drain_all(1), LIMIT);
    }
}
