//! Limits that only some pods have configured. The other pods still get a share of such a limit (they "hold" it), and
//! transfer it on request.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::{Claim, Quota, Unit};

use super::{LIMIT, MINUTE, START, fleet, minute, partly_configured, spend_alone};
use crate::fleet::{DEPLOYMENT, Fleet};

#[test]
fn pod_without_the_deployment_transfers_its_share() {
    let mut fleet = partly_configured(1, minute(LIMIT));
    for window in 0..3 {
        fleet.run_until(START + window * MINUTE + 1_000);
        assert_eq!(
            spend_alone(&mut fleet, 0),
            LIMIT,
            "window {window}: the only configured pod can spend the whole limit"
        );
        assert!(fleet.rights(START + window * MINUTE) <= LIMIT);
    }
    assert_eq!(fleet.pods[1].limiter.status().held, 1, "the status counts the held quota");
    fleet.kill(0);
    fleet.run_until(START + 8 * MINUTE);
    assert_eq!(fleet.pods[1].limiter.status().held, 0, "the quota is dropped once no peer reports it");
    assert_eq!(fleet.pods[1].limiter.with_ledger(|ledger, _| ledger.keys_held()), 1);
}

#[test]
fn pod_that_removed_the_deployment_transfers_its_share() {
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
fn unconfigured_pod_holds_one_of_two_versions() {
    let mut fleet = partly_configured(2, minute(LIMIT));
    fleet.reload(1, [minute(2 * LIMIT)]);
    for window in 1..4 {
        fleet.run_until(START + window * MINUTE + 1_000);
        for pod in [0, 1] {
            spend_alone(&mut fleet, pod);
        }
        let (used, rights) = (fleet.used(START + window * MINUTE), fleet.rights(START + window * MINUTE));
        assert!(used <= rights && rights <= 2 * LIMIT, "{used} of {rights}");
        assert!(used >= LIMIT, "the rights reach the replicas that need them: {used} of {rights}");
    }
    fleet.reload(0, [minute(2 * LIMIT)]);
    fleet.run_until(START + 5 * MINUTE + 1_000);
    spend_alone(&mut fleet, 0);
    assert_eq!(fleet.used(START + 5 * MINUTE), 2 * LIMIT, "the unconfigured pod follows its peers to the new amount");
}

#[test]
fn two_window_lengths_are_not_held_for_the_same_period() {
    let mut fleet = partly_configured(2, minute(LIMIT));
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
    assert_eq!(
        windows(&fleet).last().map(|window| window.3),
        Some(LIMIT / 3),
        "then it holds its share of the 20 s window"
    );
}

#[test]
fn configuring_a_held_limit_switches_at_the_next_window() {
    let mut fleet = partly_configured(1, minute(LIMIT));
    fleet.pods[0].try_take(1);
    fleet.run(2);
    fleet.deploy(2, DEPLOYMENT, minute(2 * LIMIT));
    assert_eq!(fleet.pods[2].drain(1), LIMIT / 3, "the current window keeps the held amount");
    fleet.deploy(1, DEPLOYMENT, minute(LIMIT));
    assert_eq!(fleet.pods[1].drain(1), LIMIT / 3, "the same version: nothing to wait for");
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.pods[2].drain(1), 2 * LIMIT / 3);
}

#[test]
fn held_bucket_is_not_allocated_twice_when_its_amount_changes() {
    let (old, new) = (minute(60_000).bucket(60_000), minute(60_600).bucket(60_600));
    let mut fleet = partly_configured(1, old);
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
            let mut result = fleet::poll(&mut waiting, &wakes);
            if result.is_pending() {
                fleet.settle();
                result = fleet::poll(&mut waiting, &wakes);
            }
            let Poll::Ready(Ok(mut permit)) = result else { break };
            permit.start();
            sum += 2_000;
        }
        taken.push(sum);
    }
    assert!(taken.iter().sum::<u64>() >= 40_000, "it gets what the others hold: {taken:?}");
    // Every interval of whole 100 ms ticks must stay within the larger rate plus the larger burst.
    for from in 0..taken.len() {
        for to in from..taken.len() {
            let (sum, tenths) = (taken[from..=to].iter().sum::<u64>(), (to - from + 1) as u64);
            assert!(sum <= 60_600 + 101 * tenths, "{sum} in {tenths} tenths of a second");
        }
    }
}

/// Returns a fleet in which only pod 0 had a limit configured and has been killed. Pods 1 and 2 still keep their shares
/// of its first minute.
fn holding_for_a_dead_pod() -> Fleet {
    let mut fleet = partly_configured(1, minute(LIMIT));
    fleet.pods[0].try_take(1);
    fleet.run(2);
    fleet.kill(0);
    fleet
}

#[test]
fn a_held_limit_whose_windows_have_ended_does_not_delay_a_new_one() {
    let per_20s = Quota::tokens(900).per(Duration::from_secs(20));
    // Each case is a new quota, and this pod's third of its first window (or of the first part of a sliding window).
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
fn held_limit_replaced_just_before_a_boundary_ends_with_its_window() {
    let mut fleet = holding_for_a_dead_pod();
    fleet.run_until(START + MINUTE - 1_000);
    fleet.deploy(1, DEPLOYMENT, Quota::tokens(900).per(Duration::from_secs(20)));
    assert_eq!(fleet.pods[1].drain(1), LIMIT / 3, "the current window keeps the held amount");
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.pods[1].drain(1), 300);
}
