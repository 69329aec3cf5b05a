//! Crashes and restarts, and the evidence that confirms a replica dead.

use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, Message, OnSilence, RosterSettings};

use super::{LIMIT, MINUTE, START, quota, settings};
use crate::fleet::{Fleet, address};

#[test]
fn a_single_pod_killed_and_restarted_inside_a_window_takes_nothing_with_wait_h4() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    let settings = RosterSettings { first_window: FirstWindow::Wait, ..settings() };
    let first = fleet.start(0, Directory::Static, settings);
    fleet.list(first, &[address(0)]);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.pods[first].drain(10), LIMIT);
    fleet.kill(first);
    let second = fleet.start(0, Directory::Static, settings);
    fleet.list(second, &[address(0)]);
    fleet.run_until(START + MINUTE + 50_000);
    assert_eq!(fleet.pods[second].drain(1), 0);
    assert_eq!(fleet.used(START + MINUTE), LIMIT);
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.pods[second].drain(10), LIMIT);
}

#[test]
fn admit_may_spend_a_window_again_after_the_whole_fleet_restarted_and_no_more() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    let first = fleet.start(0, Directory::Static, settings());
    fleet.list(first, &[address(0)]);
    fleet.run(1);
    fleet.pods[first].drain(10);
    fleet.kill(first);
    let second = fleet.start(0, Directory::Static, settings());
    fleet.list(second, &[address(0)]);
    fleet.run(1);
    fleet.pods[second].drain(10);
    assert_eq!(fleet.used(START), 2 * LIMIT, "the documented bound: the limit may be spent once more");
}

#[test]
fn a_restart_in_the_same_slot_proves_the_earlier_process_dead() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 3);
    fleet.pods[2].drain(10);
    fleet.run(2);
    fleet.kill(2);
    fleet.run(20);
    let again = fleet.start(2, Directory::Static, settings());
    fleet.list(again, &[address(0), address(1), address(2)]);
    fleet.run(10);
    fleet.run_until(START + MINUTE + 1_000);
    assert!(fleet.pods[again].joined().is_some(), "{:?}", fleet.pods[again].limiter.status().blocked);
    let next = START + MINUTE;
    assert_eq!(fleet.drain_all(1), LIMIT, "nothing is stranded");
    assert_eq!(fleet.used(next), LIMIT);
    assert!(fleet.used(START) <= LIMIT);
}

#[test]
fn backward_clock_step_across_a_restart_declares_no_live_replica_dead() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    let list = [address(0), address(1), address(2)];
    fleet.offsets.insert(2, 1_900);
    for pod in 0..3 {
        let pod = fleet.start(pod, Directory::Static, settings());
        fleet.list(pod, &list);
    }
    fleet.run(3);
    fleet.kill(2);
    // Restart the pod with its clock 3.8 s earlier. Both offsets are within the allowed skew, but ids are ordered by
    // start time, so the later process gets the smaller id.
    fleet.offsets.insert(2, -1_900);
    let again = fleet.start(2, Directory::Static, settings());
    fleet.list(again, &list);
    fleet.run(10);
    assert!(fleet.pods[again].id < fleet.pods[2].id);
    // Replay the dead process's messages late.
    let late: Vec<_> = fleet.sent.iter().filter(|letter| letter.from == 2).cloned().collect();
    for letter in late {
        fleet.force(&letter);
    }
    let next = START + MINUTE;
    fleet.run_until(next + 3_000);
    assert!(fleet.pods[again].joined().is_some(), "{:?}", fleet.pods[again].limiter.status().blocked);
    assert_eq!(fleet.drain_all(1), LIMIT, "nothing is stranded");
    assert_eq!(fleet.used(next), LIMIT);
}

#[test]
fn a_crash_without_proof_costs_its_share_until_an_operator_forgets_it() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 3);
    fleet.kill(2);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), 2 * LIMIT / 3);
    let dead = fleet.pods[2].id.to_string();
    fleet.pods[0].limiter.forget(&dead).expect("it is on the roster");
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT, "the pod that was notified informs the other");
}

#[test]
fn absence_from_dns_confirms_a_pod_dead() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    for pod in 0..3 {
        fleet.start(pod, Directory::Name, settings());
    }
    for pod in 0..3 {
        fleet.list(pod, &[address(0), address(1), address(2)]);
    }
    fleet.run(5);
    fleet.kill(2);
    for _ in 0..310 {
        fleet.run(10);
        fleet.list(0, &[address(0), address(1)]);
        fleet.list(1, &[address(0), address(1)]);
    }
    let window = (fleet.now_ms / MINUTE + 1) * MINUTE;
    fleet.run_until(window + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT, "after absent_for, 5 min");
}

#[test]
fn fenced_replica_takes_no_further_shares() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    for pod in 0..2 {
        fleet.start(pod, Directory::Name, settings());
    }
    for pod in 0..2 {
        fleet.list(pod, &[address(0), address(1)]);
    }
    fleet.run(5);
    fleet.cut.extend([(0, 1), (1, 0)]);
    fleet.run_until(START + 4 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), 0, "neither DNS nor a peer has confirmed them for 2.5 min");
}

#[test]
fn joiners_acknowledged_only_by_dead_members_wait_for_each_other_h2() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 2);
    let joiners: Vec<usize> = (2..4).map(|slot| fleet.start(slot, Directory::Name, settings())).collect();
    let list = [address(0), address(1), address(2), address(3)];
    for joiner in &joiners {
        fleet.list(*joiner, &list);
    }
    fleet.cut.extend([(1, 2), (2, 1), (0, 3), (3, 0), (2, 3), (3, 2)]);
    fleet.run(3);
    fleet.kill(0);
    fleet.kill(1);
    let (dead_of_third, dead_of_fourth) = (fleet.pods[1].id.to_string(), fleet.pods[0].id.to_string());
    fleet.pods[2].limiter.forget(&dead_of_third).expect("listed by the member that it reached");
    fleet.pods[3].limiter.forget(&dead_of_fourth).expect("listed by the member that it reached");
    fleet.run(20);
    assert_eq!(fleet.pods[2].joined(), None, "it still waits for the other joiner");
    // Forget the dead members' addresses too, since they will never reply.
    for (pod, dead) in [(2, 1), (3, 0)] {
        fleet.pods[pod].limiter.forget(&address(dead).to_string()).expect("the address is listed and never replied");
    }
    fleet.run(20);
    assert_eq!(fleet.pods[2].joined(), None, "it still waits for the other joiner");
    fleet.cut.clear();
    for window in 1..4 {
        fleet.run_until(START + window * MINUTE + 1_000);
        fleet.drain_all(1);
        assert!(fleet.used(START + window * MINUTE) <= LIMIT);
    }
    assert_eq!(fleet.used(START + 3 * MINUTE), LIMIT);
}

#[test]
fn forgetting_a_dead_process_does_not_clear_its_address() {
    // Process `d` dies before joining, and `k` starts with the same name and address and joins alone. `p` discovers
    // that address and receives an old message from `d`. An operator correctly runs `quotum forget` on `d`, but `p`
    // must still wait for `k`, which is alive.
    let mut fleet = Fleet::new(quota(), START + 1_000);
    let wait = RosterSettings { first_window: FirstWindow::Wait, on_silence: OnSilence::Closed, ..settings() };
    let d = fleet.start(0, Directory::Name, wait);
    let announced = fleet.pods[d].limiter.with_ledger(|ledger, _| ledger.roster_message());
    fleet.kill(d);
    let k = fleet.start(0, Directory::Name, wait);
    fleet.list(k, &[address(0)]);
    fleet.run(2);
    let p = fleet.start(1, Directory::Name, wait);
    fleet.cut.extend([(k, p), (p, k)]);
    fleet.list(p, &[address(0), address(1)]);
    let (from, message) = (fleet.pods[d].id, Message::Roster(announced));
    fleet.pods[p].limiter.with_ledger(|ledger, now| ledger.handle_message(from, message, now));
    fleet.pods[p].limiter.forget(&from.to_string()).expect("it is on the roster, and dead");
    fleet.run(50);
    assert_eq!(fleet.pods[p].joined(), None, "the listed address has not replied");
}

#[test]
fn admit_does_not_take_a_window_that_a_dead_member_had_allocated_j1() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 2);
    fleet.pods[0].drain(10);
    fleet.kill(0);
    let newcomer = fleet.start(2, Directory::Name, settings());
    fleet.list(newcomer, &[address(0), address(1), address(2)]);
    // Pod 1 is the only replica that knew that pod 0 had spent its share. It dies before it can tell the newcomer.
    fleet.kill(1);
    fleet.run_until(START + 50_000);
    assert_eq!(fleet.pods[newcomer].rights(START), 0);
    assert!(fleet.used(START) <= LIMIT);
}

#[test]
fn new_process_at_a_listed_address_does_not_vouch_for_the_dead_one_j3() {
    let mut fleet = Fleet::new(quota(), START + 10_000);
    let old = fleet.start(0, Directory::Name, settings());
    fleet.list(old, &[address(0)]);
    fleet.run(2);
    fleet.pods[old].drain(10);
    let newcomer = fleet.start(1, Directory::Name, RosterSettings { first_window: FirstWindow::Wait, ..settings() });
    fleet.cut.extend([(old, newcomer), (newcomer, old)]);
    fleet.list(newcomer, &[address(0), address(1)]);
    fleet.run(5);
    fleet.kill(old);
    let fresh = fleet.start(0, Directory::Name, RosterSettings { first_window: FirstWindow::Wait, ..settings() });
    fleet.list(fresh, &[address(0), address(1)]);
    for window in 0..3 {
        fleet.run_until(START + window * MINUTE + 50_000);
        fleet.drain_all(1);
        assert!(fleet.used(START + window * MINUTE) <= LIMIT, "window {window}");
    }
    assert_eq!(fleet.used(START + 2 * MINUTE), LIMIT);
}

#[test]
fn all_members_dead_and_a_new_fleet_under_new_ids() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 3);
    fleet.drain_all(10);
    for pod in 0..3 {
        fleet.kill(pod);
    }
    let list = [address(0), address(1), address(2)];
    let settings = RosterSettings { first_window: FirstWindow::Wait, ..settings() };
    for slot in 0..3 {
        let pod = fleet.start(slot, Directory::Static, settings);
        fleet.list(pod, &list);
    }
    fleet.run_until(START + 50_000);
    assert_eq!(fleet.used(START), LIMIT);
    assert_eq!(fleet.drain_all(1), 0);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn a_crash_without_proof_then_a_rolling_replacement_recovers_by_absence() {
    let settings = RosterSettings { absent_for: Duration::from_secs(120), ..settings() };
    let mut fleet = Fleet::new(quota(), START + 1_000);
    for pod in 0..3 {
        fleet.start(pod, Directory::Name, settings);
    }
    for pod in 0..3 {
        fleet.list(pod, &[address(0), address(1), address(2)]);
    }
    fleet.run(5);
    fleet.kill(0);
    let fresh = fleet.start(10, Directory::Name, settings);
    for _ in 0..200 {
        fleet.run(10);
        for pod in [1, 2, fresh] {
            fleet.list(pod, &[address(1), address(2), address(10)]);
        }
    }
    let window = (fleet.now_ms / MINUTE + 1) * MINUTE;
    fleet.run_until(window + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}
