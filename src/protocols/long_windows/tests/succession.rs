//! Tests of how shares are passed on while a pod is unreachable.

use super::fleet::{Disk, Fleet, Life, account};
use crate::protocols::long_windows::{Request, Resume};

const LIMIT: u64 = 120;

/// Returns three pods with 90 left. Pod 0 is then cut off, and the others use 10 each.
fn outage() -> Fleet {
    let mut fleet = Fleet::with_disks(3);
    assert_eq!(fleet.acquire(1, account(1), LIMIT, 30), Ok(()));
    fleet.run(3);
    fleet.isolate(&[0]);
    fleet.run(1);
    (1..3).for_each(|pod| assert_eq!(fleet.acquire(pod, account(1), LIMIT, 10), Ok(())));
    fleet.run(1);
    fleet
}

/// Returns what the reachable pods can still spend of the used account and of a new one. Also checks that pod 0 keeps
/// its share, and that nothing is lost once it returns.
fn usable(mut fleet: Fleet) -> [u64; 2] {
    fleet.run(3);
    let pods = fleet.running();
    let usable = [1, 2].map(|caller| fleet.spend(&pods[1..], account(caller), LIMIT));
    assert_eq!(fleet.spend(&[0], account(1), LIMIT), 30);
    fleet.cut.clear();
    fleet.run(15);
    assert!(pods.iter().all(|pod| fleet.pods[*pod].replica.is_active() && fleet.pods[*pod].replica.is_idle()));
    assert_eq!([1, 2].map(|caller| fleet.spend(&pods, account(caller), LIMIT)), [40 - usable[0], LIMIT - usable[1]]);
    usable
}

fn stop(fleet: &mut Fleet, pods: &[usize]) {
    pods.iter().for_each(|pod| fleet.leave(*pod));
    fleet.run(3);
    assert!(pods.iter().all(|pod| fleet.pods[*pod].life == Life::Dead));
}

#[test]
fn rollouts_keep_the_shares_of_the_reachable_pods() {
    for has_surge in [false, true] {
        let mut fleet = outage();
        for pod in 1..9 {
            if has_surge {
                let new = fleet.replace(pod);
                assert!(fleet.pods[new].replica.is_active());
            } else {
                stop(&mut fleet, &[pod]);
                fleet.start_empty();
                fleet.run(2);
            }
        }
        assert_eq!(usable(fleet), [40, 80]);
    }
}

#[test]
fn scaling_keeps_them() {
    let mut fleet = outage();
    (0..4).for_each(|_| _ = fleet.start_empty());
    assert_eq!(usable(fleet.clone()), [40, 80]);
    fleet.run(2);
    stop(&mut fleet, &[1, 2, 3, 4, 5]);
    assert_eq!(usable(fleet), [40, 80]);
}

#[test]
fn restarts_with_the_log_keep_them() {
    let mut fleet = outage();
    for pod in 1..7 {
        fleet.restart(pod);
        fleet.run(3);
    }
    assert_eq!(usable(fleet), [40, 80]);
}

#[test]
fn a_limit_of_one_stays_usable_for_the_same_callers() {
    let served = |mut fleet: Fleet, pod| Vec::from_iter((10..40).map(|it| fleet.spend(&[pod], account(it), 1)));
    let mut fleet = outage();
    let before = served(fleet.clone(), 1);
    let new = fleet.replace(1);
    stop(&mut fleet, &[2]);
    assert_eq!(served(fleet, new), before);
}

#[test]
fn every_account_is_passed_on() {
    let mut fleet = outage();
    (10..1_000).for_each(|caller| assert_eq!(fleet.acquire(1, account(caller), 6, 2), Ok(())));
    let new = fleet.replace(1);
    (10..1_000).for_each(|caller| assert_eq!(fleet.spend(&[new], account(caller), 6), 2));
}

#[test]
fn what_a_leaving_pod_does_not_use_of_a_reservation_stays_on_its_side() {
    let mut fleet = outage();
    assert_eq!(fleet.acquire(1, account(1), LIMIT, 35), Ok(()));
    fleet.leave(1);
    fleet.look(2);
    fleet.quiesce();
    fleet.settle(1, Request { key: account(1), limit: LIMIT, cost: 35, may_wait: true }, 0);
    assert_eq!(usable(fleet), [40, 80]);
}

#[test]
fn after_all_have_stopped_only_a_static_list_lets_them_resume() {
    for (resume, expected) in [(Resume::WithoutWitness, [40, 80]), (Resume::WithWitness, [0, 0])] {
        let mut fleet = Fleet { resume, ..outage() };
        [1, 2].into_iter().for_each(|pod| stop(&mut fleet, &[pod]));
        let new = [1, 2].map(|pod| fleet.restart(pod));
        new.iter().for_each(|pod| fleet.pods[*pod].knows_from = 3);
        fleet.run(3);
        assert_eq!([1, 2].map(|caller| fleet.spend(&new, account(caller), LIMIT)), expected);
    }
}

#[test]
fn a_restarted_majority_resumes_its_own_shares_and_no_more() {
    let mut fleet = Fleet { takes_over: true, ..outage() };
    let new = fleet.restart_together(&[1, 2]);
    fleet.run(3);
    // Without a witness, each counts the other's 10 as spent before the cut, which costs it a third of them.
    assert_eq!([1, 2].map(|caller| fleet.spend(&new, account(caller), LIMIT)), [34, 80]);
    assert_eq!(fleet.spend(&[0], account(1), LIMIT), 30);
}

#[test]
fn the_replacement_of_a_lost_pod_is_a_witness() {
    for takes_over in [false, true] {
        let mut fleet = Fleet { takes_over, ..Fleet::with_disks(2) };
        fleet.pods[0].life = Life::Crashed;
        let replacement = fleet.start_empty();
        fleet.run(3);

        let new = fleet.restart(1);
        fleet.run(3);
        assert_eq!(fleet.spend(&[new, replacement], account(1), LIMIT), 60);
    }
}

#[test]
fn a_pod_that_was_declared_dead_resumes_nothing_after_its_peers_have_restarted() {
    let mut fleet = Fleet { takes_over: true, ..Fleet::with_disks(3) };
    fleet.pods[2].life = Life::Dead;
    fleet.run(3);
    fleet.isolate(&[0]);

    let new = fleet.restart_together(&[1, 2]);
    fleet.run(3);
    assert_eq!([fleet.spend(&new, account(1), LIMIT), fleet.spend(&[0], account(1), LIMIT)], [60, 60]);
}

#[test]
fn a_snapshot_of_a_disk_gives_no_second_share() {
    let events: [fn(&mut Fleet); 3] = [|_| {}, |fleet| stop(fleet, &[1]), |fleet| _ = fleet.restart(1)];
    for (event, node) in events.into_iter().flat_map(|event| [(event, 1), (event, 99)]) {
        let mut fleet = Fleet { resume: Resume::WithoutWitness, ..outage() };
        let snapshot = Disk { node, ..fleet.pods[1].disk.clone().unwrap() };
        event(&mut fleet);
        fleet.run(3);
        fleet.start_from(snapshot);
        assert_eq!(usable(fleet), [40, 80]);
    }
}

#[test]
fn a_share_that_was_divided_up_is_not_resumed() {
    let mut fleet = Fleet::with_disks(3);
    fleet.pods[2].life = Life::Dead;
    fleet.run(3);
    fleet.isolate(&[0]);
    let new = fleet.restart(2);
    fleet.run(3);
    assert_eq!(fleet.spend(&[1, new], account(1), LIMIT), 60);
}

#[test]
fn a_pod_whose_departure_was_heard_does_not_resume_alone() {
    for restarts in [false, true] {
        let mut fleet = Fleet { resume: Resume::WithoutWitness, ..Fleet::with_disks(2) };
        let pod = if restarts { fleet.restart(1) } else { 1 };
        stop(&mut fleet, &[pod]);
        fleet.isolate(&[0]);
        let new = fleet.restart(pod);
        fleet.run(3);
        assert_eq!([new, 0].map(|pod| fleet.spend(&[pod], account(1), LIMIT)), [0, LIMIT]);
    }
}

#[test]
fn pods_that_stop_together_keep_their_shares() {
    let mut fleet = Fleet { resume: Resume::WithoutWitness, ..Fleet::with_disks(3) };
    stop(&mut fleet, &[0, 1, 2]);
    fleet.pods[0].life = Life::Crashed;
    let new = [1, 2].map(|pod| fleet.restart(pod));
    fleet.run(3);
    assert_eq!(fleet.spend(&new, account(1), LIMIT), 80);
}

#[test]
fn the_share_in_a_seal_of_version_1_opens() {
    let encoded = &include_bytes!("../../../limiter/journal/version-1.seal")[56..150];
    assert_eq!(crate::protocols::long_windows::share::StoredShare::decode(encoded).unwrap().encode(), encoded);
}
