//! A pod whose clock is behind can borrow a bucket's savings after its peers have begun the next slice.

use std::sync::Arc;
use std::task::Poll;

use quotum::ledger::{Directory, RosterSettings};
use quotum::{Claim, Quota};

use crate::fleet::{Fleet, address, poll};

/// The pod whose clock is behind by 1.9 s.
const SLOW: usize = 0;

/// The start of a slice, by the clocks of the other pods.
const REFILL: u64 = 200_000;

/// Returns three pods with a full bucket. It is refilled by 3,000 tokens every 10 s, and holds 21,000.
fn full_fleet() -> Fleet {
    let mut fleet = Fleet::new(Quota::tokens(18_000).per_minute().bucket(24_750), 60_000);
    fleet.offsets.insert(SLOW, -1_900);
    for pod in 0..3 {
        fleet.start(pod, Directory::Static, RosterSettings::default());
        fleet.list(pod, &[0, 1, 2].map(address));
    }
    fleet.run_until(REFILL - 5_000);
    fleet
}

/// Returns whether a pod admits a request before any time has passed.
fn admits(fleet: &mut Fleet, pod: usize, tokens: u64) -> bool {
    let handle = fleet.pods[pod].handle.clone();
    let wakes = Arc::default();
    let mut acquiring = handle.acquire(Claim::tokens(tokens));

    let mut decision = poll(&mut acquiring, &wakes);
    if decision.is_pending() {
        fleet.settle();
        decision = poll(&mut acquiring, &wakes);
    }

    let Poll::Ready(Ok(permit)) = decision else { return false };
    permit.settle(tokens);
    true
}

/// Takes all that a pod admits, in steps of 100 tokens. Returns the total.
fn drain(fleet: &mut Fleet, pod: usize) -> u64 {
    std::iter::from_fn(|| admits(fleet, pod, 100).then_some(100)).sum()
}

#[test]
fn slow_pod_borrows_what_its_peers_have_carried_over() {
    let mut fleet = full_fleet();
    assert!(admits(&mut fleet, SLOW, 9_000));

    fleet.run_until(REFILL + 500);
    assert!(admits(&mut fleet, SLOW, 12_000));
}

#[test]
fn slow_pod_borrows_from_peers_that_were_idle() {
    let mut fleet = full_fleet();
    fleet.run_until(REFILL + 500);

    // The peers' oldest refills have expired by their clocks, and their newest are not due by the slow one.
    assert!(admits(&mut fleet, SLOW, 19_000));
}

#[test]
fn carried_quota_is_spent_once() {
    for order in [[SLOW, 1, 2], [1, SLOW, 2], [1, 2, SLOW]] {
        let mut fleet = full_fleet();
        assert!(admits(&mut fleet, SLOW, 12_000));

        let mut served = 12_000;
        for after_ms in [500, 5_000] {
            fleet.run_until(REFILL + after_ms);
            for pod in order {
                served += drain(&mut fleet, pod);
            }
        }
        assert_eq!(served, 24_000, "a full bucket and one refill, in the order {order:?}");
    }
}

#[test]
fn refill_is_not_lent_before_its_slice() {
    let mut fleet = full_fleet();
    assert!(admits(&mut fleet, SLOW, 20_000));

    fleet.run_until(REFILL + 500);
    assert_eq!(drain(&mut fleet, SLOW), 1_000);
}
