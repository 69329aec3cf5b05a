//! Tests of logs that have lost usage.

use super::fleet::{DAY, Fleet, Life, account};
use crate::protocols::long_windows::{AccountKey, LogState, Period};

const LIMIT: u64 = 120;

/// Returns a fleet that has 90 left, and has run for a while.
fn used_fleet(pods: u64) -> Fleet {
    let mut fleet = Fleet::with_disks(pods);
    assert_eq!(fleet.acquire(0, account(1), LIMIT, 30), Ok(()));
    fleet.run(50);
    fleet
}

fn lose_log(fleet: &mut Fleet, pod: usize) {
    let disk = fleet.pods[pod].disk.as_mut().unwrap();
    disk.records.clear();
    disk.share.clear();
    disk.state = Some(LogState::Damaged);
}

/// Returns what all pods together can spend, once they have settled.
fn left(fleet: &mut Fleet) -> u64 {
    fleet.run(10);
    fleet.spend(&fleet.running(), account(1), LIMIT)
}

#[test]
fn a_peer_supplies_the_usage_whether_it_runs_or_restarts() {
    for restarted in [&[0][..], &[0, 1, 2]] {
        let mut fleet = used_fleet(3);
        lose_log(&mut fleet, 0);
        fleet.restart_together(restarted);
        fleet.heal();
        assert_eq!(left(&mut fleet), 90);
    }
}

#[test]
fn without_any_whole_log_the_window_stays_closed_through_restarts_and_replacements() {
    let mut fleet = used_fleet(2);
    (0..2).for_each(|pod| lose_log(&mut fleet, pod));
    let new = fleet.restart_together(&[0, 1]);
    assert_eq!(left(&mut fleet), 0);

    let new = fleet.restart_together(&new);
    assert_eq!(left(&mut fleet), 0);

    new.into_iter().for_each(|pod| _ = fleet.replace(pod));
    assert_eq!(left(&mut fleet), 0);
}

#[test]
fn a_whole_log_that_returns_later_opens_the_window() {
    let mut fleet = used_fleet(2);
    fleet.pods[1].life = Life::Dead;
    lose_log(&mut fleet, 0);
    fleet.restart_together(&[0]);
    assert_eq!(left(&mut fleet), 0);

    fleet.restart(1);
    assert_eq!(left(&mut fleet), 90);
}

#[test]
fn an_operator_opens_the_window_at_one_pod() {
    let mut fleet = used_fleet(2);
    (0..2).for_each(|pod| lose_log(&mut fleet, pod));
    let new = fleet.restart_together(&[0, 1]);
    assert_eq!(left(&mut fleet), 0);

    fleet.pods[new[0]].disk.as_mut().unwrap().state = Some(LogState::Accepted);
    fleet.reserved.clear();
    fleet.restart(new[0]);
    assert_eq!(left(&mut fleet), LIMIT);
}

#[test]
fn the_next_window_is_open() {
    let mut fleet = used_fleet(1);
    lose_log(&mut fleet, 0);
    let new = fleet.restart(0);
    fleet.pass(DAY.as_millis() as u64);
    fleet.run(3);

    let today = account(1).period;
    let next = AccountKey { period: Period { start: today.end, end: today.end.plus(DAY), ..today }, ..account(1) };
    assert_eq!(fleet.spend(&[new], next, LIMIT), LIMIT);
}
