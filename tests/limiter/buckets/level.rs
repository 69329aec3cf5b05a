//! Every pod reports the tokens that the fleet can really spend.

use std::time::Duration;

use quotum::Quota;
use quotum::ledger::{Directory, FirstWindow, RosterSettings};

use super::{acquire, full_fleet};
use crate::fleet::{Fleet, address};

/// Compares each pod's report with what the pods then admit, after idle times of up to more than a whole refill.
#[track_caller]
fn assert_level(scenario: impl Fn() -> Fleet) {
    let mut wrong = Vec::new();
    for slices in [0, 1, 2, 4, 6, 9] {
        let mut fleet = scenario();
        idle(&mut fleet, slices);
        let live = fleet.pods.iter().filter(|pod| pod.alive);
        let shown = Vec::from_iter(live.map(|pod| pod.handle.standings()[0].available()));
        let admitted = fleet.drain_all(100) + fleet.drain_all(1);
        if shown.iter().any(|shown| *shown != admitted) {
            wrong.push(format!("after {slices} slices, {shown:?} were shown and {admitted} admitted"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn idle(fleet: &mut Fleet, slices: u64) {
    let standing = fleet.pods.last().unwrap().handle.standings()[0];
    fleet.run(2);
    for _ in 0..slices {
        fleet.pass(standing.window_end.since(standing.window_start).as_millis() as u64 - 1_000);
        fleet.run(10);
    }
}

fn spent(pods: usize, tokens: u64) -> Fleet {
    let mut fleet = full_fleet(pods, |_| {});
    acquire(&mut fleet, 0, tokens).unwrap().settle(tokens);
    fleet
}

fn start(fleet: &mut Fleet, slot: usize, pods: usize, first_window: FirstWindow) {
    let pod = fleet.start(slot, Directory::Static, RosterSettings { first_window, ..RosterSettings::default() });
    fleet.list(pod, &Vec::from_iter((0..pods).map(address)));
}

fn stop(fleet: &mut Fleet, pods: std::ops::Range<usize>) {
    pods.clone().for_each(|pod| fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.leave(now)));
    fleet.run(3);
    for pod in pods {
        fleet.pods[pod].limiter.with_ledger(|ledger, _| ledger.close_state());
        fleet.kill(pod);
    }
}

#[test]
fn refills_are_shown() {
    for (pods, tokens) in [(1, 6_000), (3, 2_000), (3, 6_000), (5, 7_000)] {
        assert_level(|| spent(pods, tokens));
    }
}

#[test]
fn level_does_not_dip_at_a_refill_and_is_full_at_the_reported_time() {
    for (pods, tokens) in [(1, 4_500), (3, 1_500), (3, 7_000)] {
        let mut fleet = spent(pods, tokens);
        fleet.run(1);
        let handle = fleet.pods[pods - 1].handle.clone();
        let mut before = handle.standings()[0];
        for _ in 0..before.resets_in.as_millis() / 100 {
            assert!(before.available() < 7_000);
            fleet.pass(100);
            assert!(handle.standings()[0].available() >= before.available());
            fleet.tick_all();
            fleet.settle();
            before = handle.standings()[0];
        }
        assert_eq!((before.available(), before.resets_in), (7_000, Duration::ZERO));
    }
}

#[test]
fn late_refund_is_shown() {
    for tokens in [2_000, 7_000] {
        assert_level(|| {
            let mut fleet = full_fleet(3, |_| {});
            let permit = acquire(&mut fleet, 0, tokens).unwrap();
            fleet.run(30);
            permit.settle(tokens * 3 / 4);
            fleet
        });
    }
}

#[test]
fn new_fleet_shows_what_it_starts_with() {
    for (first_window, amount) in
        [(FirstWindow::Admit, 100_000), (FirstWindow::Wait, 100_000), (FirstWindow::Admit, 10)]
    {
        assert_level(|| {
            let mut fleet = Fleet::new(Quota::tokens(amount).per_minute().bucket(amount), 600_000);
            (0..3).for_each(|slot| start(&mut fleet, slot, 3, first_window));
            fleet.run(3);
            fleet
        });
    }
}

#[test]
fn daily_bucket_shows_usage_of_hours_ago() {
    assert_level(|| {
        let day = Quota::tokens(10_000).per(Duration::from_secs(86_400)).bucket(10_000);
        let mut fleet = Fleet::joined(day, 864_000_000, 3);
        idle(&mut fleet, 8);
        acquire(&mut fleet, 0, 8_000).unwrap().settle(8_000);
        fleet
    });
}

#[test]
fn crashed_pods_tokens_are_not_available() {
    let crashed = || {
        let mut fleet = spent(3, 2_000);
        fleet.kill(1);
        fleet.run(10);
        fleet
    };
    assert_level(crashed);
    assert!(crashed().pods[0].handle.standings()[0].margin_unreachable > 2_300);
    assert_level(|| {
        let mut fleet = crashed();
        start(&mut fleet, 1, 3, FirstWindow::Admit);
        fleet.run(10);
        fleet
    });
}

#[test]
fn level_follows_a_reload() {
    assert_level(|| {
        let mut fleet = spent(3, 6_000);
        (0..3).for_each(|pod| fleet.reload(pod, [Quota::tokens(120_000).per_minute().bucket(16_500)]));
        fleet
    });
}

#[test]
fn level_follows_a_rollout() {
    for replaced in [1, 3] {
        assert_level(|| {
            let mut fleet = Fleet::joined(Quota::tokens(10_000).per_minute().bucket(10_000), 600_000, 3);
            idle(&mut fleet, 8);
            acquire(&mut fleet, 0, 2_000).unwrap().settle(2_000);
            for slot in 0..replaced {
                stop(&mut fleet, slot..slot + 1);
                start(&mut fleet, slot, 3, FirstWindow::Admit);
                fleet.run(30);
            }
            fleet
        });
    }
}

#[test]
fn stored_tokens_are_shown_before_the_first_request() {
    let folder = std::env::temp_dir().join(format!("quotum-level-{}", std::process::id()));
    for pods in [1, 3] {
        assert_level(|| {
            _ = std::fs::remove_dir_all(&folder);
            let mut fleet = Fleet::new(Quota::tokens(10_000).per_minute().bucket(10_000), 600_000);
            fleet.state = Some(folder.clone());
            (0..pods).for_each(|slot| start(&mut fleet, slot, pods, FirstWindow::Admit));
            idle(&mut fleet, 8);
            acquire(&mut fleet, 0, 2_000).unwrap().settle(2_000);
            stop(&mut fleet, 0..pods);
            (0..pods).for_each(|slot| start(&mut fleet, slot, pods, FirstWindow::Admit));
            fleet.run(10);
            fleet
        });
    }
    std::fs::remove_dir_all(folder).unwrap();
}

#[test]
fn small_request_leaves_the_bucket_full_after_the_next_refill() {
    for ticks_before in 0..10 {
        let mut fleet = full_fleet(3, |_| {});
        fleet.run(ticks_before);
        acquire(&mut fleet, 1, 10).unwrap().settle(10);

        fleet.run(20);

        let shown = Vec::from_iter(fleet.pods.iter().map(|pod| pod.handle.standings()[0].available()));
        assert_eq!(shown, [7_000; 3], "after {ticks_before} ticks");
    }
}
