//! Fleets that start in the middle of a long window.

use quotum::ledger::{Blocked, Directory, FirstWindow, Ledger, Note, RosterSettings, Zone};
use quotum::{Quota, QuotaAmount};

use super::{MINUTE, quota, settings};
use crate::fleet::{Fleet, address};

/// 16:40 UTC, on a day that does not start at the epoch.
const START: u64 = super::START + 10 * 24 * 60 * MINUTE;

/// Released gradually, this is 100 tokens every ten minutes.
fn amount() -> QuotaAmount {
    Quota::tokens(19_200)
}

fn whole_day() -> Quota {
    amount().per_day(Zone::UTC).at_once()
}

fn add(fleet: &mut Fleet, count: usize, first_window: FirstWindow) {
    for _ in 0..count {
        fleet.start(fleet.pods.len(), Directory::Name, RosterSettings { first_window, ..settings() });
    }
    let live: Vec<usize> = (0..fleet.pods.len()).filter(|pod| fleet.pods[*pod].alive).collect();
    let all: Vec<_> = live.iter().copied().map(address).collect();
    live.into_iter().for_each(|pod| fleet.list(pod, &all));
    fleet.run(100);
}

/// Starts two pods at 16:49 UTC.
fn started(quota: Quota, first_window: FirstWindow) -> Fleet {
    let mut fleet = Fleet::new(quota, START + 9 * MINUTE);
    add(&mut fleet, 2, first_window);
    fleet
}

/// Returns a pod's closed limits, and how many it has logged since the last call.
fn reports(fleet: &Fleet, pod: usize) -> (Vec<Blocked>, usize) {
    fleet.pods[pod].limiter.with_ledger(|ledger, now| {
        let notes = std::iter::from_fn(|| ledger.poll_note());
        let logged = notes.filter(|note| matches!(note, Note::WindowClosed { .. })).count();
        (ledger.closed(now), logged)
    })
}

#[test]
fn closed_day_is_reported_with_its_duration_and_logged_once() {
    let mut fleet = started(whole_day(), FirstWindow::Wait);
    assert_eq!(fleet.drain_all(10), 0);
    let (closed, logged) = reports(&fleet, 0);
    assert_eq!((closed.len(), logged), (1, 1));
    assert!(closed[0].why.contains("another 7 h 11 min") && closed[0].resolve.contains("=admit"), "{closed:?}");
}

#[test]
fn gradual_day_gets_exactly_the_releases_after_the_start() {
    let mut fleet = started(amount().per_day(Zone::UTC), FirstWindow::Wait);
    assert_eq!(fleet.drain_all(10), 0);
    assert!(reports(&fleet, 0).0[0].why.contains("another 1 min"));
    for minute in [10, 20] {
        fleet.run_until(START + minute * MINUTE + 1_000);
        assert_eq!(reports(&fleet, 0), (vec![], 0));
        assert_eq!(fleet.drain_all(10), 100);
    }
}

#[test]
fn closed_minute_is_not_reported() {
    assert_eq!(reports(&started(quota(), FirstWindow::Wait), 0), (vec![], 0));
}

#[test]
fn expected_day_that_is_added_later_is_open_or_reported() {
    for (first_window, admitted, reported) in [(FirstWindow::Admit, 19_200, 0), (FirstWindow::Wait, 0, 1)] {
        let mut fleet = Fleet::new(quota(), START);
        for pod in 0..2 {
            fleet.start(pod, Directory::Name, RosterSettings { first_window, ..settings() });
            fleet.pods[pod].limiter.with_ledger(|ledger, _| ledger.expect_daily_limits());
        }
        add(&mut fleet, 0, first_window);
        (0..2).for_each(|pod| fleet.deploy(pod, "daily", whole_day()));
        fleet.run(20);
        assert_eq!((reports(&fleet, 0).1, fleet.drain_all(10)), (reported, admitted), "{first_window:?}");
    }
}

#[test]
fn day_that_rollouts_hand_on_is_not_reported() {
    let mut fleet = started(whole_day(), FirstWindow::Admit);
    for old in 0..4 {
        add(&mut fleet, 1, FirstWindow::Wait);
        fleet.pods[old].limiter.with_ledger(Ledger::leave);
        fleet.run(100);
        fleet.kill(old);
        assert_eq!(reports(&fleet, old + 2), (vec![], 0));
    }
    assert_eq!(fleet.drain_all(10), 19_200);
}
