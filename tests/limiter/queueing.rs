//! Queueing of requests that wait for quota: wake-ups, FIFO order, cancellation, and two pods that both have waiters.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::Directory;
use quotum::{Claim, Denied, Policy, Quota};

use crate::fleet::{Fleet, WakeCount, poll};

const MINUTE: u64 = 60_000;
const LIMIT: u64 = 9_000;
const START: u64 = 1_000 * MINUTE;

/// Returns three joined pods that have each used one token of the current window and know each other's usage.
fn warm() -> Fleet {
    let mut fleet = Fleet::joined(Quota::tokens(LIMIT).per_minute(), START + 1_000, 3);
    for pod in 0..3 {
        assert!(fleet.pods[pod].try_take(1));
    }
    fleet.run(3);
    fleet
}

fn tokens(amount: u64) -> Claim {
    Claim::tokens(amount)
}

#[test]
fn queued_request_is_served_with_rights_from_a_peer() {
    let mut fleet = warm();
    let wakes = Arc::new(WakeCount::default());
    let handle = fleet.pods[0].handle.clone();
    let mut waiting = handle.acquire(tokens(4_000));
    assert!(poll(&mut waiting, &wakes).is_pending(), "its own share is 3,000");
    fleet.settle();
    assert_eq!(wakes.count(), 1);
    let Poll::Ready(Ok(permit)) = poll(&mut waiting, &wakes) else { panic!("peers had 6,000") };
    permit.settle(4_000);
    assert_eq!(fleet.used(START), 4_003);
}

/// Asserts that a request is served by a pod without quota, although its peers reply only after so many 100 ms.
fn assert_outlasts_a_stall(amount: u64, steps: usize) {
    let mut fleet = Fleet::new(Quota::tokens(LIMIT).per_minute(), START + 1_000);
    fleet.policy.wait = Duration::from_secs(5);
    for slot in 0..3 {
        fleet.start(slot, Directory::Static, Default::default());
        fleet.list(slot, &[0, 1, 2].map(crate::fleet::address));
    }
    fleet.run_until(START + MINUTE + 5_000);
    let wakes = Arc::new(WakeCount::default());
    let handle = fleet.pods[0].handle.clone();
    handle.try_acquire(tokens(handle.standings()[0].spendable)).unwrap().start();

    let mut waiting = handle.acquire(tokens(amount)).wait_for_refunds();
    assert!(poll(&mut waiting, &wakes).is_pending());
    for _ in 0..steps {
        fleet.collect();
        fleet.pass(100);
        fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
        assert!(poll(&mut waiting, &wakes).is_pending());
    }
    fleet.run(5);
    assert!(matches!(poll(&mut waiting, &wakes), Poll::Ready(Ok(_))));
}

#[test]
fn request_without_a_fallback_outlasts_a_stall_of_peers_that_have_plenty() {
    assert_outlasts_a_stall(100, 5);
}

#[test]
fn request_without_a_fallback_outlasts_a_late_reply_of_peers_that_have_just_enough() {
    assert_outlasts_a_stall(2_000, 1);
}

#[test]
fn a_refund_wakes_the_head_of_the_queue() {
    let fleet = warm();
    let handle = fleet.pods[0].handle.clone();
    let held = handle.try_acquire(tokens(2_900)).expect("its share is 3,000");
    let wakes = Arc::new(WakeCount::default());
    let mut waiting = handle.acquire(tokens(1_000));
    assert!(poll(&mut waiting, &wakes).is_pending());
    held.refund();
    assert_eq!(wakes.count(), 1, "no lost wake-up");
    assert!(matches!(poll(&mut waiting, &wakes), Poll::Ready(Ok(_))));
}

#[test]
fn new_requests_do_not_overtake_the_queue() {
    let fleet = warm();
    let handle = fleet.pods[0].handle.clone();
    let wakes = Arc::new(WakeCount::default());
    let mut large = handle.acquire(tokens(4_000));
    assert!(poll(&mut large, &wakes).is_pending());
    assert!(handle.try_acquire(tokens(1)).is_err(), "it would fit, but another request is queued");
    let mut small = handle.acquire(tokens(1));
    assert!(poll(&mut small, &wakes).is_pending(), "it queues behind the large request");
    drop(large);
    assert!(matches!(poll(&mut small, &wakes), Poll::Ready(Ok(_))), "the queue moved up");
    assert!(handle.try_acquire(tokens(1)).is_ok(), "the queue is empty");
}

#[test]
fn requests_are_served_in_order() {
    let mut fleet = warm();
    let handle = fleet.pods[0].handle.clone();
    let wakes = Arc::new(WakeCount::default());
    let mut first = handle.acquire(tokens(4_000));
    let mut second = handle.acquire(tokens(4_000));
    assert!(poll(&mut first, &wakes).is_pending());
    assert!(poll(&mut second, &wakes).is_pending());
    fleet.settle();
    assert!(matches!(poll(&mut first, &wakes), Poll::Ready(Ok(_))));
    assert!(matches!(poll(&mut second, &wakes), Poll::Ready(Ok(_))));
    assert_eq!(handle.standings()[0].used, 3, "both permits were dropped unstarted, so they refunded themselves");
}

#[test]
fn dropped_waiter_passes_its_grant_to_the_next() {
    let mut fleet = warm();
    let handle = fleet.pods[0].handle.clone();
    let wakes = Arc::new(WakeCount::default());
    let mut given = handle.acquire(tokens(8_000));
    assert!(poll(&mut given, &wakes).is_pending());
    let mut next = handle.acquire(tokens(8_500));
    assert!(poll(&mut next, &wakes).is_pending());
    fleet.settle();
    assert_eq!(wakes.count(), 1, "the head was served");
    assert!(poll(&mut next, &wakes).is_pending(), "8,500 are not left");
    drop(given);
    fleet.settle();
    assert!(matches!(poll(&mut next, &wakes), Poll::Ready(Ok(_))), "the dropped future passed its credit on");
}

#[test]
fn a_cancelled_waiter_holds_nothing() {
    let fleet = warm();
    let handle = fleet.pods[0].handle.clone();
    let wakes = Arc::new(WakeCount::default());
    let mut cancelled = handle.acquire(tokens(4_000));
    assert!(poll(&mut cancelled, &wakes).is_pending());
    drop(cancelled);
    assert_eq!(fleet.pods[0].limiter.status().limits[0].parked, 0);
    assert!(handle.try_acquire(tokens(2_999)).is_ok());
}

#[test]
fn queued_request_is_rejected_at_its_deadline() {
    let mut fleet = warm();
    fleet.cut.extend([(0, 1), (0, 2), (1, 0), (2, 0)]);
    let handle = fleet.pods[0].handle.clone();
    let wakes = Arc::new(WakeCount::default());
    let mut waiting = handle.acquire(tokens(4_000));
    assert!(poll(&mut waiting, &wakes).is_pending());
    fleet.pass(20);
    let due = fleet.pods[0].limiter.with_ledger(|ledger, _| ledger.poll_timeout()).expect("a request is queued");
    assert!(due.unix_ms() <= fleet.now_ms);
    fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
    assert_eq!(wakes.count(), 1);
    assert!(matches!(poll(&mut waiting, &wakes), Poll::Ready(Err(_))));
    assert!(handle.try_acquire(tokens(2_999)).is_ok(), "the queue is empty");
}

#[test]
fn two_pods_with_waiters_do_not_deadlock() {
    let mut fleet = warm();
    // Both pods have 2,999 tokens and need 6,500. With the third pod's quota, one of the two requests can be served.
    let wakes = Arc::new(WakeCount::default());
    let (one, two) = (fleet.pods[0].handle.clone(), fleet.pods[1].handle.clone());
    let mut first = one.acquire(tokens(6_500));
    assert!(poll(&mut first, &wakes).is_pending());
    fleet.pass(3);
    let mut second = two.acquire(tokens(6_500));
    assert!(poll(&mut second, &wakes).is_pending());
    for _ in 0..5 {
        fleet.settle();
        fleet.pass(3);
        for pod in &fleet.pods {
            pod.limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
        }
    }
    let served = |poll: Poll<Result<quotum::Permit<'_>, Denied>>| matches!(poll, Poll::Ready(Ok(_)));
    assert!(served(poll(&mut first, &wakes)), "the older waiter got what the younger one held");
    assert!(!served(poll(&mut second, &wakes)));
}

#[test]
fn request_is_rejected_immediately_if_the_fleet_is_exhausted() {
    let fleet = warm();
    for pod in 0..3 {
        fleet.pods[pod].drain(1);
    }
    let mut fleet = fleet;
    fleet.run(3);
    let wakes = Arc::new(WakeCount::default());
    let handle = fleet.pods[0].handle.clone();
    let mut hopeless = handle.acquire(tokens(100));
    let Poll::Ready(Err(Denied::Exhausted { standing, retry_after, .. })) = poll(&mut hopeless, &wakes) else {
        panic!("no pod has rights left")
    };
    assert_eq!(standing.used, LIMIT);
    assert!(retry_after >= standing.resets_in, "not before the next window");
    assert!(retry_after <= standing.resets_in + Duration::from_secs(6), "the jitter is at most 10% of the window");
}

#[test]
fn request_larger_than_the_limit_is_not_retryable() {
    let fleet = warm();
    let denied = fleet.pods[0].handle.try_acquire(tokens(LIMIT + 1)).expect_err("it can never fit");
    assert!(matches!(denied, Denied::TooLarge { requested, .. } if requested == LIMIT + 1));
    assert_eq!(denied.retry_after(), None);
}

#[test]
fn debt_is_covered_by_the_rights_of_peers() {
    let mut fleet = warm();
    let handle = fleet.pods[0].handle.clone();
    let mut permit = handle.try_acquire(tokens(2_999)).expect("its share");
    permit.start();
    permit.settle(5_000);
    assert_eq!(handle.standings()[0].debt, 2_001);
    fleet.settle();
    assert_eq!(handle.standings()[0].debt, 0);
    fleet.run(1);
    assert!(fleet.used(START) <= LIMIT);
    assert_eq!(fleet.rights(START), LIMIT);
}

#[test]
fn debt_with_nothing_left_anywhere_is_counted_as_uncovered() {
    let mut fleet = warm();
    let handle = fleet.pods[0].handle.clone();
    let mut permit = handle.try_acquire(tokens(2_999)).expect("its share");
    permit.start();
    for pod in 1..3 {
        fleet.pods[pod].drain(1);
    }
    permit.settle(2_999 + 70);
    fleet.run_until(START + 4 * MINUTE);
    let limits = fleet.pods[0].limiter.status().limits;
    assert_eq!(limits[0].quotas[0].1.uncovered, 70);
}

#[test]
fn replayed_rights_request_transfers_nothing() {
    let mut fleet = warm();
    let wakes = Arc::new(WakeCount::default());
    let handle = fleet.pods[0].handle.clone();
    let mut waiting = handle.acquire(tokens(4_000));
    assert!(poll(&mut waiting, &wakes).is_pending());
    let letters = fleet.collect();
    for letter in &letters {
        fleet.deliver(letter);
    }
    fleet.settle();
    let before: Vec<u64> = (0..3).map(|pod| fleet.pods[pod].rights(START)).collect();
    for letter in &letters {
        fleet.deliver(letter);
    }
    fleet.settle();
    let after: Vec<u64> = (0..3).map(|pod| fleet.pods[pod].rights(START)).collect();
    assert_eq!(before, after);
}

#[test]
fn nothing_is_transferred_to_a_peer_that_cannot_receive() {
    let mut fleet = warm();
    // Pod 0 can send but not receive, so quota transferred to it would be lost.
    fleet.cut.extend([(1, 0), (2, 0)]);
    fleet.run(20);
    let wakes = Arc::new(WakeCount::default());
    let handle = fleet.pods[0].handle.clone();
    let before = fleet.pods[1].rights(START) + fleet.pods[2].rights(START);
    let mut waiting = handle.acquire(tokens(4_000));
    let _ = poll(&mut waiting, &wakes);
    fleet.settle();
    assert_eq!(fleet.pods[1].rights(START) + fleet.pods[2].rights(START), before);
}

#[test]
fn lost_transfer_is_never_duplicated() {
    let mut fleet = warm();
    let wakes = Arc::new(WakeCount::default());
    let handle = fleet.pods[0].handle.clone();
    let mut waiting = handle.acquire(tokens(4_000));
    assert!(poll(&mut waiting, &wakes).is_pending());
    for letter in fleet.collect() {
        fleet.deliver(&letter);
    }
    // The replies that carry the transferred quota are lost, and the pods that sent them crash.
    let _ = fleet.collect();
    fleet.kill(1);
    fleet.kill(2);
    fleet.run(10);
    assert!(poll(&mut waiting, &wakes).is_ready());
    fleet.pods[0].drain(1);
    assert!(fleet.used(START) <= LIMIT);
    assert!(fleet.rights(START) < LIMIT);
}

#[test]
fn queued_request_is_served_by_the_next_window() {
    let mut fleet = Fleet::joined(Quota::tokens(LIMIT).per_minute(), START + 1_000, 2);
    fleet.policy = Policy::default();
    fleet.pods[0].drain(1);
    fleet.pods[1].drain(10);
    fleet.run_until(START + MINUTE - 100);
    fleet.pods[1].limiter.with_ledger(|ledger, _| ledger.peers());
    let wakes = Arc::new(WakeCount::default());
    let handle = fleet.pods[0].handle.clone();
    fleet.pass(90);
    let mut waiting = handle.acquire(tokens(1));
    match poll(&mut waiting, &wakes) {
        Poll::Ready(Err(denied)) => {
            let again = denied.retry_after().expect("the request is retryable");
            assert!(again >= Duration::from_millis(10), "the window ends in 10 ms: {again:?}");
        }
        Poll::Ready(Ok(_)) => panic!("the window is spent"),
        Poll::Pending => {
            fleet.pass(12);
            fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
            assert!(matches!(poll(&mut waiting, &wakes), Poll::Ready(Ok(_))));
        }
    }
}

#[test]
fn standalone_limiter_owns_the_whole_limit() {
    let limiter = quotum::Limiter::builder()
        .deployment("gpt", [Quota::tokens(LIMIT).per_minute(), Quota::requests(1).per_minute()])
        .build()
        .expect("valid");
    let handle = limiter.handle("gpt").expect("configured above");
    let permit = handle.try_acquire(tokens(LIMIT)).expect("it owns the whole limit");
    assert!(limiter.status().ready);
    permit.refund();
}

#[test]
fn without_a_cluster_acquire_is_try_acquire() {
    let mut fleet = Fleet::new(Quota::tokens(LIMIT).per_minute(), START);
    let alone = fleet.start(0, Directory::Alone, quotum::ledger::RosterSettings::default());
    let wakes = Arc::new(WakeCount::default());
    let handle = fleet.pods[alone].handle.clone();
    let mut all = handle.acquire(tokens(LIMIT));
    let Poll::Ready(Ok(mut permit)) = poll(&mut all, &wakes) else { panic!("it owns the whole limit") };
    permit.start();
    let mut more = handle.acquire(tokens(1));
    assert!(matches!(poll(&mut more, &wakes), Poll::Ready(Err(_))), "there are no peers to wait for");
}

#[test]
fn backward_clock_step_does_not_extend_a_wait() {
    for parked_before in [false, true] {
        let mut fleet = warm();
        // The peers stop replying.
        fleet.cut = [(0, 1), (0, 2)].into();
        let step = |fleet: &mut Fleet| {
            fleet.offsets.insert(0, -10_000);
            fleet.pass(1);
        };
        let wakes = Arc::<WakeCount>::default();
        let handle = fleet.pods[0].handle.clone();
        if !parked_before {
            step(&mut fleet);
        }
        let mut waiting = handle.acquire(tokens(4_000));
        assert!(poll(&mut waiting, &wakes).is_pending());
        if parked_before {
            step(&mut fleet);
        }
        fleet.pass(Policy::default().wait.as_millis() as u64);
        fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
        let refused = poll(&mut waiting, &wakes);
        assert!(matches!(refused, Poll::Ready(Err(_))), "queued before the step: {parked_before}: {refused:?}");
    }
}

#[test]
fn without_a_wait_only_a_request_above_one_share_waits_for_a_transfer() {
    let fixed = Quota::tokens(LIMIT).per_minute();
    for (quota, large) in [(fixed, 7_000), (fixed.bucket(LIMIT), 6_000), (fixed.sliding(), 1_500)] {
        let mut fleet = Fleet::new(quota, START + 1_000);
        fleet.policy.wait = Duration::ZERO;
        for slot in 0..3 {
            fleet.start(slot, Directory::Static, Default::default());
            fleet.list(slot, &[0, 1, 2].map(crate::fleet::address));
        }
        fleet.run_until(START + MINUTE + 5_000);
        let handle = fleet.pods[0].handle.clone();
        let wakes = Arc::default();
        let at_once = |amount| poll(&mut handle.acquire(tokens(amount)), &wakes).map(|it| it.is_ok());

        let share = handle.try_acquire(tokens(handle.standings()[0].spendable)).unwrap();
        assert_eq!(at_once(10), Poll::Ready(false), "a small request does not wait");
        share.refund();
        assert!(handle.try_acquire(tokens(large)).is_err());

        let mut waiting = handle.acquire(tokens(large));
        assert!(poll(&mut waiting, &wakes).is_pending(), "{quota:?}");
        assert_eq!(at_once(10), Poll::Ready(true), "the transfer blocks no other request");
        fleet.settle();
        let Poll::Ready(Ok(permit)) = poll(&mut waiting, &wakes) else { panic!("the fleet is idle: {quota:?}") };
        permit.settle(large);
        assert_eq!(at_once(large), Poll::Ready(false), "the peers have too little");
    }
}
