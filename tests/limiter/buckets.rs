//! A token bucket's quota survives transfers between pods.

use std::sync::Arc;
use std::task::Poll;

use quotum::{Claim, Denied, Permit, Quota};

use crate::fleet::{Fleet, WakeCount, poll};

/// The bucket is refilled by 1,000 tokens at the start of every second, and holds 7,000.
fn drained_fleet(pods: usize) -> Fleet {
    let mut fleet = Fleet::joined(Quota::tokens(60_000).per_minute().bucket(8_250), 60_000, pods);
    fleet.run_until(200_500);
    acquire(&mut fleet, 0, 7_000).unwrap().settle(7_000);
    fleet
}

fn acquire(fleet: &mut Fleet, pod: usize, tokens: u64) -> Result<Permit<'static>, Denied> {
    let (handle, wakes) = (fleet.pods[pod].handle.clone(), Arc::new(WakeCount::default()));
    let mut acquiring = handle.acquire(Claim::tokens(tokens));
    loop {
        if let Poll::Ready(decision) = poll(&mut acquiring, &wakes) {
            return decision.map(Permit::into_owned);
        }
        fleet.settle();
        fleet.run(1);
    }
}

#[test]
fn rejected_requests_destroy_no_quota() {
    for pods in [2, 3, 8] {
        let mut fleet = drained_fleet(pods);
        for second in 1..=6 {
            fleet.run_until(200_500 + second * 1_000);
            assert!(acquire(&mut fleet, second as usize % pods, 7_000).is_err());
        }
        fleet.run_until(207_500);
        acquire(&mut fleet, 1, 7_000).unwrap().settle(7_000);
        assert!(acquire(&mut fleet, 0, 1).is_err());
    }
}

#[test]
fn late_refund_of_transferred_quota_can_be_spent_until_it_expires() {
    // Of a refund of the refills of seconds 1 to 3, all is valid in second 5, and one refill in second 9.
    for (second, spendable) in [(5, 5_000), (9, 7_000)] {
        let mut fleet = drained_fleet(4);
        fleet.run_until(203_500);
        let permit = acquire(&mut fleet, 1, 3_000).unwrap();
        fleet.run_until(200_200 + second * 1_000);
        permit.settle(0);
        fleet.run(3);
        acquire(&mut fleet, 2, spendable).unwrap().settle(spendable);
        assert!(acquire(&mut fleet, 3, 1).is_err());
    }
}

#[test]
fn retry_after_is_when_the_fleet_has_saved_enough() {
    for pods in [1, 4] {
        let mut fleet = drained_fleet(pods);
        fleet.run_until(203_500);
        let retry_after = acquire(&mut fleet, 0, 5_000).unwrap_err().retry_after().unwrap();
        let at = fleet.now_ms + retry_after.as_millis() as u64;
        assert!((205_000..=205_100).contains(&at), "{pods} pods: {at}");
        fleet.run_until(at);
        assert!(acquire(&mut fleet, pods - 1, 5_000).is_ok());
    }
}
