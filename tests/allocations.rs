//! Tests that the fast path does not allocate.
//!
//! Allocations are counted per thread, so the tests can run in parallel.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use allocation_counter::measure;
use quotum::{Claim, Handle, Limiter, Permit, Quota, Timestamp, Unit};

/// A time in the middle of a window. Near a boundary a request is also charged to the adjacent window, and opening that
/// window allocates.
const MID_WINDOW_MS: u64 = 1_800_000_000_000 + 30_000;

/// Number of requests per measurement, enough to catch an occasional allocation.
const REQUESTS: usize = 1_000;

#[derive(Debug)]
struct FixedClock;

impl quotum::Clock for FixedClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(MID_WINDOW_MS)
    }
}

fn limiter() -> Limiter {
    let quotas = [Quota::tokens(1_000_000_000).per_minute(), Quota::requests(1_000_000).per_minute()];
    let limiter = Limiter::builder().clock(FixedClock).deployment("one", quotas[..1].to_vec());
    let limiter = limiter.deployment("two", quotas).build().expect("the config should be valid");
    for deployment in ["one", "two"] {
        let handle = limiter.handle(deployment).expect("configured above");
        // Make one request before measuring, because the first use of a window allocates.
        handle.try_acquire(Claim::tokens(1)).expect("the quota is large enough").settle(1);
    }
    limiter
}

/// Returns the number of allocations made by [`REQUESTS`] calls of `request`.
fn allocations(deployment: &str, request: impl Fn(&Handle)) -> u64 {
    let handle = limiter().handle(deployment).expect("configured above");
    measure(|| (0..REQUESTS).for_each(|_| request(&handle))).count_total
}

fn reserve(handle: &Handle) -> Permit<'_> {
    handle.try_acquire(Claim::tokens(100)).expect("the quota is large enough")
}

#[test]
fn reserve_and_settle_do_not_allocate() {
    assert_eq!(allocations("one", |handle| reserve(handle).settle(100)), 0);
}

#[test]
fn two_quotas_do_not_allocate() {
    assert_eq!(allocations("two", |handle| reserve(handle).settle(100)), 0);
}

#[test]
fn refunds_and_adjustments_do_not_allocate() {
    assert_eq!(allocations("two", |handle| reserve(handle).settle(60)), 0, "a settlement below the estimate");
    assert_eq!(
        allocations("two", |handle| reserve(handle).settle(140)),
        0,
        "a settlement above the estimate, within the wallet"
    );
    assert_eq!(allocations("two", |handle| reserve(handle).refund()), 0, "a refund");
    assert_eq!(allocations("two", |handle| drop(reserve(handle))), 0, "a permit that was dropped");
    let actual = Claim::tokens(90).with(Unit::Requests, 1);
    assert_eq!(allocations("two", |handle| reserve(handle).settle_claim(actual)), 0, "a settlement in every unit");
}

#[test]
fn async_acquire_does_not_allocate_on_the_fast_path() {
    let count = allocations("two", |handle| {
        let mut acquire = pin!(handle.acquire(Claim::tokens(100)));
        let Poll::Ready(permit) = acquire.as_mut().poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("the fast path should not wait");
        };
        permit.expect("the quota is large enough").settle(100);
    });
    assert_eq!(count, 0);
}

#[test]
fn owned_permit_does_not_allocate() {
    assert_eq!(allocations("one", |handle| reserve(handle).into_owned().settle(100)), 0);
}

#[test]
fn allocation_counter_detects_allocations() {
    // The slow path may allocate: a rejection carries the quota status in a `Box`.
    let handle = limiter().handle("one").expect("configured above");
    let rejected = measure(|| assert!(handle.try_acquire(Claim::tokens(u64::MAX)).is_err()));
    assert!(rejected.count_total > 0);
}

#[test]
fn reused_caller_handle_does_not_allocate() {
    let quotas = [Quota::tokens(1_000_000_000).per_minute(), Quota::requests(1_000_000).per_minute()];
    let alice = limiter().callers("user", quotas).expect("the quotas should be valid").caller(["alice"]);
    let request = |_| alice.try_acquire(Claim::tokens(100)).expect("the quota is large enough").settle(60);
    // Warm up, because a caller's first two requests allocate: the first its usage records, and the second its
    // fast-path counters.
    (0..2).for_each(request);
    assert_eq!(measure(|| (0..REQUESTS).for_each(request)).count_total, 0);
}

#[test]
fn caller_lookup_per_request_does_not_allocate_and_charges_exactly() {
    let users =
        limiter().callers("user", [Quota::tokens(1_000_000_000).per_minute()]).expect("the quota should be valid");
    let request =
        |used| users.caller(["alice"]).try_acquire(Claim::tokens(100)).expect("the quota is large enough").settle(used);
    request(100);
    assert_eq!(measure(|| (0..1_000).flat_map(|_| [60, 130, 100, 100]).for_each(request)).count_total, 0);
    assert_eq!(users.caller(["alice"]).standings()[0].used, 100 + 390_000);
}
