//! Limits on requests in flight on one replica, with a manual clock.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use quotum::ledger::Ledger;
use quotum::{
    AcquireSlot, BuildError, Builder, Claim, Clock, Limiter, Mode, Policy, Quota, Slot, SlotDenied, SlotReason,
    SlotsError, Timestamp,
};

const WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Default)]
struct Manual(Arc<AtomicU64>);

impl Clock for Manual {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(1_800_000_000_000 + self.0.load(Ordering::Relaxed))
    }
}

fn llama(slots: u32, mode: Mode) -> Builder {
    let policy = Policy { wait: WAIT, mode, ..Policy::default() };
    Limiter::builder().deployment_with("llama", [], policy).max_parallel_requests("llama", slots)
}

/// Builds a limiter on which requests can wait.
fn driven(builder: Builder) -> (Limiter, Manual) {
    let clock = Manual::default();
    let limiter = builder.clock(clock.clone()).build().unwrap();
    limiter.with_ledger(|ledger, _| ledger.drive());
    (limiter, clock)
}

fn poll(request: &mut AcquireSlot) -> Poll<Result<Slot, SlotDenied>> {
    pin!(request).poll(&mut Context::from_waker(Waker::noop()))
}

fn queued(limiter: &Limiter) -> AcquireSlot {
    let mut request = limiter.slots("llama").unwrap().acquire();
    assert!(poll(&mut request).is_pending());
    request
}

fn started(request: &mut AcquireSlot) -> Slot {
    let Poll::Ready(slot) = poll(request) else { panic!("the request is still waiting") };
    slot.unwrap()
}

/// Returns the first limit's requests in flight, waiting, uncovered and rejected.
fn figures(limiter: &Limiter) -> [u64; 4] {
    let status = &limiter.slot_limits()[0];
    [status.in_flight, status.waiting, status.uncovered, status.rejected]
}

#[test]
fn freed_slot_goes_to_the_oldest_request_that_still_waits() {
    let (limiter, _) = driven(llama(1, Mode::Strict));
    let first = limiter.slots("llama").unwrap().try_acquire().unwrap();
    let [gone, granted, mut third, mut last] = std::array::from_fn(|_| queued(&limiter));
    drop(gone);
    drop(first);
    assert!(poll(&mut third).is_pending());
    drop(granted); // It has been given the slot, but never saw it.
    let _third = started(&mut third);
    assert!(poll(&mut last).is_pending());
    assert_eq!(figures(&limiter), [1, 1, 0, 0]);
}

#[test]
fn request_waits_for_the_whole_of_its_wait() {
    let (limiter, clock) = driven(llama(1, Mode::Strict));
    let _first = limiter.slots("llama").unwrap().try_acquire().unwrap();
    let mut request = queued(&limiter);
    assert_eq!(limiter.with_ledger(|ledger, now| ledger.poll_timeout().map(|at| at.since(now))), Some(WAIT));
    clock.0.store(29_999, Ordering::Relaxed);
    limiter.with_ledger(Ledger::handle_timeout);
    assert!(poll(&mut request).is_pending());
    clock.0.store(30_000, Ordering::Relaxed);
    limiter.with_ledger(Ledger::handle_timeout);
    let Poll::Ready(Err(denied)) = poll(&mut request) else { panic!("the wait is over") };
    assert_eq!((denied.reason, denied.limit, denied.retry_after().as_secs()), (SlotReason::Full, 1, 1));
    assert_eq!(denied.to_string(), "too many requests are in flight (max_parallel_requests is 1)");
    assert!(poll(&mut limiter.slots("llama").unwrap().acquire().wait(Duration::ZERO).tentative()).is_ready());
    assert_eq!(figures(&limiter), [1, 0, 0, 1]);
}

#[test]
fn request_does_not_wait_if_nothing_runs_a_timer() {
    let limiter = llama(1, Mode::Strict).build().unwrap();
    let slots = limiter.slots("llama").unwrap();
    let _first = started(&mut slots.acquire());
    assert!(matches!(poll(&mut slots.acquire()), Poll::Ready(Err(_))));
}

#[test]
fn changed_limit_applies_at_once_and_ends_no_request() {
    let (limiter, _) = driven(llama(1, Mode::Strict));
    let slots = limiter.slots("llama").unwrap();
    let first = slots.try_acquire().unwrap();
    let [mut second, mut third] = std::array::from_fn(|_| queued(&limiter));
    limiter.reconfigure(llama(2, Mode::Strict)).unwrap();
    let _second = started(&mut second);
    limiter.reconfigure(llama(1, Mode::Strict)).unwrap();
    assert_eq!((slots.limit(), figures(&limiter)), (1, [2, 1, 1, 0]));
    drop(first);
    assert!(poll(&mut third).is_pending());
    let unlimited =
        limiter.reconfigure(Limiter::builder().deployment("llama", [Quota::tokens(9).per_minute()])).unwrap();
    let _more = (started(&mut third), slots.try_acquire().unwrap());
    assert_eq!(unlimited.slots("llama").unwrap_err(), SlotsError::NoLimit("llama".into()));
    assert!(unlimited.slot_limits().is_empty());
}

#[test]
fn requests_of_a_removed_deployment_keep_its_limit() {
    let (limiter, _) = driven(llama(1, Mode::Strict));
    let first = limiter.slots("llama").unwrap().try_acquire().unwrap();
    let [mut second, mut third] = std::array::from_fn(|_| queued(&limiter));
    limiter.reconfigure(Limiter::builder().max_parallel_requests("other", 5)).unwrap();
    drop(first);
    let _second = started(&mut second);
    assert!(poll(&mut third).is_pending());
}

#[test]
fn observe_counts_without_rejecting() {
    let limiter = llama(1, Mode::Observe).build().unwrap();
    let slots = [0; 3].map(|_| limiter.slots("llama").unwrap().try_acquire().unwrap());
    assert_eq!(figures(&limiter), [3, 0, 2, 0]);
    drop(slots);
    assert_eq!(figures(&limiter), [0; 4]);
}

#[test]
fn deployments_with_one_limit_id_share_slots() {
    let policy = Policy { limit_id: Some("gpu".into()), ..Policy::default() };
    let both = || Limiter::builder().deployment_with("a", [], policy.clone()).deployment_with("b", [], policy.clone());
    let limiter = both().max_parallel_requests("a", 1).build().unwrap();
    let _slot = limiter.slots("b").unwrap().try_acquire().unwrap();
    assert!(limiter.slots("a").unwrap().try_acquire().is_err());
    limiter.handle("a").unwrap().try_acquire(Claim::tokens(1 << 30)).unwrap().settle(5);

    let error = both().max_parallel_requests("a", 1).max_parallel_requests("b", 2).build().unwrap_err();
    assert!(error.to_string().contains(r#"shares its limit with "a", which has 1"#), "{error}");
    assert_eq!(both().build().unwrap_err(), BuildError::NoQuota("a".into()));
}

#[test]
fn limit_out_of_range_is_an_error() {
    let limiter = llama(1_000_000, Mode::Strict).build().unwrap();
    for slots in [0, 1_000_001] {
        assert!(llama(slots, Mode::Strict).build().unwrap_err().to_string().contains("from 1 to 1,000,000"));
        assert_eq!(limiter.caller_slots("key", slots).unwrap_err(), SlotsError::OutOfRange(slots));
    }
    assert_eq!(limiter.slots("lama").unwrap_err(), SlotsError::UnknownDeployment("lama".into()));
}

#[test]
fn each_caller_has_its_own_slots() {
    let (limiter, _) = driven(Limiter::builder());
    let (keys, larger) = (limiter.caller_slots("key", 1).unwrap(), limiter.caller_slots("key", 2).unwrap());
    let _held = ["alice", "bob"].map(|name| started(&mut keys.caller([name]).acquire()));
    assert!(matches!(poll(&mut keys.caller(["alice"]).acquire()), Poll::Ready(Err(_))));
    let second = larger.caller(["alice"]).try_acquire().unwrap();
    assert!(larger.caller(["alice"]).try_acquire().is_err());
    assert_eq!((limiter.slot_limits()[0].limit, figures(&limiter)), (2, [3, 0, 0, 2]));
    drop((second, larger));
    assert_eq!(limiter.slot_limits()[0].limit, 1);
}
