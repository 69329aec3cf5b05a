//! Limits that some pods do not know yet, or no longer: their shares are passed on.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::{Claim, Quota, Unit};

use super::{LIMIT, MINUTE, START, fleet, knowing, minute, spend_alone};
use crate::fleet::{DEPLOYMENT, Fleet};

#[test]
fn who_does_not_know_a_deployment_passes_its_share_on() {
    let mut fleet = knowing(1, minute(LIMIT));
    for window in 0..3 {
        fleet.run_until(START + window * MINUTE + 1_000);
        assert_eq!(spend_alone(&mut fleet, 0), LIMIT, "window {window}: the one that knows can spend it all");
        assert!(fleet.rights(START + window * MINUTE) <= LIMIT);
    }
    assert_eq!(fleet.pods[1].limiter.status().held, 1, "and it is shown");
    fleet.kill(0);
    fleet.run_until(START + 8 * MINUTE);
    assert_eq!(fleet.pods[1].limiter.status().held, 0, "nobody speaks of it any more");
    assert_eq!(fleet.pods[1].limiter.with_ledger(|ledger, _| ledger.keys_held()), 1);
}

#[test]
fn a_removed_deployment_is_passed_on_too() {
    let mut fleet = fleet(3);
    for pod in [1, 2] {
        fleet.deploy(pod, "another", minute(LIMIT));
    }
    for window in 0..2 {
        fleet.run_until(START + window * MINUTE + 1_000);
        assert_eq!(spend_alone(&mut fleet, 0), LIMIT, "window {window}");
    }
}

#[test]
fn who_knows_neither_version_holds_one_of_them() {
    let mut fleet = knowing(2, minute(LIMIT));
    fleet.reload(1, [minute(2 * LIMIT)]);
    for window in 1..4 {
        fleet.run_until(START + window * MINUTE + 1_000);
        for pod in [0, 1] {
            spend_alone(&mut fleet, pod);
        }
        let (used, rights) = (fleet.used(START + window * MINUTE), fleet.rights(START + window * MINUTE));
        assert!(used <= rights && rights <= 2 * LIMIT, "{used} of {rights}");
        assert!(used >= LIMIT, "the replicas that need them have them: {used} of {rights}");
    }
    fleet.reload(0, [minute(2 * LIMIT)]);
    fleet.run_until(START + 5 * MINUTE + 1_000);
    spend_alone(&mut fleet, 0);
    assert_eq!(fleet.used(START + 5 * MINUTE), 2 * LIMIT, "and follows them");
}

#[test]
fn windows_of_two_lengths_are_not_held_for_the_same_time() {
    let mut fleet = knowing(2, minute(LIMIT));
    fleet.reload(1, [Quota::tokens(LIMIT).per(Duration::from_secs(20))]);
    fleet.run_until(START + 21_000);
    fleet.pods[0].try_take(1);
    fleet.pods[1].try_take(1);
    fleet.run(5);
    let windows =
        |fleet: &Fleet| fleet.pods[2].limiter.with_ledger(|ledger, _| ledger.open_windows(DEPLOYMENT, Unit::Tokens));
    assert_eq!(windows(&fleet).len(), 1, "it holds its share of the minute");
    fleet.reload(0, [Quota::tokens(LIMIT).per(Duration::from_secs(20))]);
    fleet.run_until(START + MINUTE + 1_000);
    fleet.pods[1].try_take(1);
    fleet.run(5);
    assert_eq!(windows(&fleet).last().map(|window| window.3), Some(LIMIT / 3), "and then of the 20 s");
}

#[test]
fn who_learns_of_a_limit_it_held_switches_as_everybody_does() {
    let mut fleet = knowing(1, minute(LIMIT));
    fleet.pods[0].try_take(1);
    fleet.run(2);
    fleet.deploy(2, DEPLOYMENT, minute(2 * LIMIT));
    assert_eq!(fleet.pods[2].drain(1), LIMIT / 3, "this window is counted as it was held");
    fleet.deploy(1, DEPLOYMENT, minute(LIMIT));
    assert_eq!(fleet.pods[1].drain(1), LIMIT / 3, "the same version: nothing to wait for");
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.pods[2].drain(1), 2 * LIMIT / 3);
}

#[test]
fn who_does_not_know_a_bucket_deals_no_time_of_it_twice_when_its_amount_changes() {
    let (old, new) = (minute(60_000).bucket(60_000), minute(60_600).bucket(60_600));
    let mut fleet = knowing(1, old);
    fleet.run_until(START + 90_000);
    fleet.reload(0, [new]);
    let at = fleet.pods[0].limiter.status().limits[0].switches[0].at.unix_ms();
    fleet.run_until(at - 1_500);
    let mut taken: Vec<u64> = Vec::new();
    for _ in 0..60 {
        fleet.run(1);
        let mut sum = fleet.pods[0].drain(500);
        let (handle, wakes) = (fleet.pods[0].handle.clone(), Arc::default());
        for _ in 0..20 {
            let mut waiting = handle.acquire(Claim::tokens(2_000));
            let mut answer = fleet::poll(&mut waiting, &wakes);
            if answer.is_pending() {
                fleet.settle();
                answer = fleet::poll(&mut waiting, &wakes);
            }
            let Poll::Ready(Ok(mut permit)) = answer else { break };
            permit.start();
            sum += 2_000;
        }
        taken.push(sum);
    }
    assert!(taken.iter().sum::<u64>() >= 40_000, "it gets what the others hold: {taken:?}");
    // The larger rate and the larger burst, in every interval of whole tenths of a second.
    for from in 0..taken.len() {
        for to in from..taken.len() {
            let (sum, tenths) = (taken[from..=to].iter().sum::<u64>(), (to - from + 1) as u64);
            assert!(sum <= 60_600 + 101 * tenths, "{sum} in {tenths} tenths of a second");
        }
    }
}

/// Returns a fleet in which pods 1 and 2 hold the first minute of a limit for pod 0, which is then killed.
fn holding_for_a_dead_pod() -> Fleet {
    let mut fleet = knowing(1, minute(LIMIT));
    fleet.pods[0].try_take(1);
    fleet.run(2);
    fleet.kill(0);
    fleet
}

#[test]
fn a_held_limit_whose_windows_have_ended_does_not_delay_a_new_one() {
    let per_20s = Quota::tokens(900).per(Duration::from_secs(20));
    // The new quota, and this pod's third of its first window or slice.
    for (new, share) in [(per_20s, 300), (per_20s.sliding(), 60), (minute(900).sliding(), 60)] {
        let mut fleet = holding_for_a_dead_pod();
        fleet.run_until(START + MINUTE + 1_000);
        assert_eq!(fleet.pods[1].limiter.status().held, 1, "the ended window is still open for settlements");
        fleet.deploy(1, DEPLOYMENT, new);
        assert_eq!(fleet.pods[1].drain(1), share, "{new}");
    }
}

#[test]
fn a_new_limit_has_no_share_of_a_window_that_overlaps_an_ended_held_one() {
    let mut fleet = holding_for_a_dead_pod();
    fleet.run_until(START + MINUTE + 1_000);
    fleet.deploy(1, DEPLOYMENT, Quota::tokens(900).per(Duration::from_secs(120)));
    assert_eq!(fleet.pods[1].drain(1), 0, "the share of the first minute was available to the dead pod");
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.pods[1].drain(1), 300);
}

#[test]
fn a_held_limit_ends_with_its_running_window_when_a_new_one_arrives_just_before_that() {
    let mut fleet = holding_for_a_dead_pod();
    fleet.run_until(START + MINUTE - 1_000);
    fleet.deploy(1, DEPLOYMENT, Quota::tokens(900).per(Duration::from_secs(20)));
    assert_eq!(fleet.pods[1].drain(1), LIMIT / 3, "the running window is counted as it was held");
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.pods[1].drain(1), 300);
}
