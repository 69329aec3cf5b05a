//! Tests of the per-caller API: multiple quotas, refunds, redefined limits and window kinds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::quota::Zone;
use crate::{Claim, Clock, Denied, Limiter, Quota, Timestamp, Unit};

#[derive(Clone, Default)]
struct ManualClock(Arc<AtomicU64>);

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_unix_ms(60_000_000 + self.0.load(Ordering::Relaxed))
    }
}

fn limiter() -> (Limiter, ManualClock) {
    let clock = ManualClock::default();
    (Limiter::builder().clock(clock.clone()).build().unwrap(), clock)
}

#[test]
fn all_quotas_are_charged_or_none() {
    let (limiter, _) = limiter();
    let keys = limiter.callers("key", [Quota::tokens(100).per_minute(), Quota::requests(2).per_minute()]).unwrap();
    let alice = keys.caller(["alice"]);
    let used = |unit: Unit| alice.standings().iter().find(|standing| standing.quota.unit() == unit).unwrap().used;
    alice.try_acquire(Claim::tokens(10)).unwrap().settle(10);
    alice.try_acquire(Claim::tokens(10)).unwrap().settle(4);
    let rejected = alice.try_acquire(Claim::tokens(10)).unwrap_err();
    assert_eq!(rejected.denied.by(), Quota::requests(2).per_minute());
    assert_eq!((used(Unit::Tokens), used(Unit::Requests)), (14, 2));
    assert!(!rejected.to_string().contains("alice") && rejected.to_string().contains("each key"), "{rejected}");
}

#[test]
fn permit_refunds_unused_quota() {
    let (limiter, clock) = limiter();
    let keys = limiter.callers("key", [Quota::tokens(100).per_minute()]).unwrap();
    let alice = keys.caller(["alice"]);
    let left = || alice.standings()[0].remaining();
    drop(alice.try_acquire(Claim::tokens(60)).unwrap());
    assert_eq!(left(), 100, "a permit that was never started is refunded");
    let mut started = alice.try_acquire(Claim::tokens(60)).unwrap();
    started.start();
    drop(started);
    assert_eq!(left(), 40, "a started permit stays charged");
    alice.try_acquire(Claim::tokens(40)).unwrap().refund();
    let late = alice.try_acquire(Claim::tokens(40)).unwrap();
    clock.0.store(60_000, Ordering::Relaxed);
    assert_eq!(left(), 100, "the new window starts unused");
    late.settle(0);
    assert_eq!(left(), 100, "a late settlement does not affect the new window");
}

#[test]
fn redefining_a_limit_does_not_allocate_twice() {
    let (limiter, _) = limiter();
    let spend = |amount| {
        let keys = limiter.callers("key", [Quota::tokens(amount).per_minute()]).unwrap();
        let alice = keys.caller(["alice"]);
        std::iter::from_fn(|| alice.try_acquire(Claim::tokens(10)).ok()).map(|permit| permit.settle(10)).count()
    };
    assert_eq!([spend(100), spend(100), spend(120), spend(50)], [10, 0, 2, 0]);
}

#[test]
fn value_boundaries_distinguish_callers() {
    let (limiter, _) = limiter();
    let pairs = limiter.callers("user and model", [Quota::requests(1).per_minute()]).unwrap();
    for values in [["ab", "c"], ["a", "bc"], ["", "abc"]] {
        pairs.caller(values).try_acquire(Claim::tokens(1)).unwrap().settle(1);
    }
    assert!(pairs.caller(["ab", "c"]).try_acquire(Claim::tokens(1)).is_err());
}

#[test]
fn callers_beyond_capacity_are_rejected() {
    let (limiter, _) = limiter();
    let keys = limiter.callers("key", [Quota::requests(1).per_minute()]).unwrap().at_most(1);
    let rejected =
        (0..1_000_u32).find_map(|value| keys.caller([value.to_le_bytes()]).try_acquire(Claim::tokens(1)).err());
    let rejected = rejected.unwrap();
    assert!(
        matches!(rejected.denied, Denied::Unreachable { .. })
            && rejected.to_string().contains("maximum number of callers"),
        "{rejected}"
    );
}

#[test]
fn long_quotas_with_the_same_windows_count_separately_and_keep_their_usage() {
    let (limiter, _) = limiter();
    let (amount, zone) = (Quota::requests(10), Zone::UTC);
    let used = |quotas: &[Quota]| {
        let alice = limiter.callers("user", quotas.iter().copied()).unwrap().caller(["alice"]);
        alice.try_acquire(Claim::tokens(1)).unwrap().start();
        alice.standings().iter().map(|standing| standing.used).collect::<Vec<_>>()
    };
    assert_eq!(used(&[amount.per_day(zone), amount.per(Duration::from_secs(86_400))]), [1, 1]);
    assert_eq!(used(&[amount.per_month(zone)]), [1]);
    assert_eq!(used(&[amount.per_month(zone), amount.per(Duration::from_secs(30 * 86_400))]), [1, 2]);
}

#[test]
fn invalid_limits_have_specific_errors() {
    let (limiter, _) = limiter();
    let minute = Quota::tokens(100).per_minute();
    let cases: [(&[Quota], &str); 5] = [
        (&[], "needs 1 to 4 quotas"),
        (&[Quota::tokens(100).per(Duration::from_millis(999))], "its window must last a second to 366 days"),
        (&[minute, Quota::tokens(9).per_minute()], "two quotas with the same unit and window"),
        (&[Quota::tokens(100).per_second().sliding()], "each of its parts must last a second to 366 days"),
        (&[Quota::tokens(6_000).per_minute().bucket(150)], "refilling half of its burst must last a second"),
    ];
    for (quotas, expected) in cases {
        let error = limiter.callers("key", quotas.iter().copied()).unwrap_err().to_string();
        assert!(error.contains(expected) && error.contains("key"), "{error}");
    }
}

#[test]
fn flood_of_new_callers_does_not_evict_active_ones() {
    let (limiter, clock) = limiter();
    let keys = limiter.callers("key", [Quota::requests(5).per_minute()]).unwrap().at_most(1_000);
    let is_served = |number: u64| {
        let caller = keys.caller([number.to_le_bytes()]);
        caller.try_acquire(Claim::tokens(1)).map(|permit| permit.settle(1)).is_ok()
    };
    assert!((0..500).all(is_served));
    // Each flood starts after the previous minute's accounts have expired.
    for minute in 1..4 {
        clock.0.store(minute * 70_000, Ordering::Relaxed);
        let invented = (1..20_001).filter(|number| is_served(minute * 1_000_000 + number)).count();
        assert!(invented < 2_500, "{invented}");
        assert!((0..500).all(is_served), "in minute {minute}");
    }
}

/// Sends requests at each of `instants` until one is rejected. Returns the time of every admitted request.
fn greedy(quota: Quota, instants: impl Iterator<Item = u64>) -> Vec<u64> {
    let (limiter, clock) = limiter();
    let alice = limiter.callers("key", [quota]).unwrap().caller(["alice"]);
    let mut admitted = Vec::new();
    for ms in instants {
        clock.0.store(ms, Ordering::Relaxed);
        while let Ok(permit) = alice.try_acquire(Claim::tokens(1)) {
            permit.settle(1);
            admitted.push(ms);
        }
    }
    admitted
}

proptest::proptest! {
    #[test]
    fn sliding_windows_and_buckets_hold_in_every_interval(
        amount in 5..40_u64,
        burst in 3..20_u64,
        instants in proptest::collection::btree_set(0..200_000_u64, 1..40),
    ) {
        let minute = Quota::requests(amount).per_minute();
        let sliding = greedy(minute.sliding(), instants.iter().copied());
        assert!(sliding.windows(amount as usize + 1).all(|run| run[amount as usize] - run[0] > 60_000));
        let bucket = greedy(minute.bucket(burst), instants.iter().copied());
        for (first, from) in bucket.iter().enumerate() {
            assert!(bucket[first..].iter().zip(1..).all(|(to, count)| count <= burst + amount * (to - from) / 60_000));
        }
    }
}

#[test]
fn steady_caller_gets_full_bucket_rate_and_80_percent_of_sliding_window() {
    let minute = Quota::requests(60).per_minute();
    let admitted = [minute.bucket(20), minute.sliding()].map(|quota| greedy(quota, (0..600_000).step_by(1_000)).len());
    assert_eq!(admitted, [600, 480]);
}

#[test]
fn daily_limit_resets_at_local_midnight() {
    // The clock starts at 16:40 UTC, which is 23:40 in this zone.
    let day = Quota::requests(2).per_day(Zone::offset(7 * 3_600).unwrap());
    let minutes = greedy(day, (0..1_500).map(|minute| minute * 60_000)).into_iter().map(|ms| ms / 60_000);
    assert_eq!(minutes.collect::<Vec<_>>(), [0, 0, 20, 20, 1_460, 1_460]);
}

#[test]
fn too_large_rejection_reports_the_slice_limit() {
    let (limiter, _) = limiter();
    let quota = Quota::tokens(1_000).per_minute().sliding();
    let rejected =
        limiter.callers("key", [quota]).unwrap().caller(["alice"]).try_acquire(Claim::tokens(201)).unwrap_err();
    let Denied::TooLarge { standing, .. } = rejected.denied else { panic!("{rejected}") };
    assert_eq!((standing.quota, standing.limit), (quota, 200));
}

#[test]
fn a_debt_ends_when_the_parts_of_all_replicas_are_repaid_or_expire() {
    use crate::message::debt::{DebtKey, DebtMessage, Owed};
    use crate::message::{Message, ReplicaId};

    let ((limiter, clock), quota) = (limiter(), Quota::tokens(100).per_minute());
    let caller = |limit| limiter.callers("key", [Quota::tokens(limit).per_minute()]).unwrap().caller(["a"]);
    let minutes = |count: u64| clock.now().plus(Duration::from_secs(60 * count));
    let debt = |limit| caller(limit).fleet_debts().next().unwrap();
    caller(100).own_debts().owe(quota, 350, Timestamp::NEVER);
    let owed = Owed { lasting: 140, per_window: 100, ..Owed::default() };
    let report = Message::Debt(DebtMessage::Report(DebtKey::new(caller(100).id, quota), owed));
    limiter.with_ledger(|ledger, now| ledger.handle_message(ReplicaId::from_bits(1), report, now));
    assert_eq!((debt(100).amount(), debt(100).end()), (490, minutes(6)));
    assert_eq!([10, 11].map(|needed| debt(100).leaves(needed)), [Some(minutes(5)), Some(minutes(6))]);
    assert_eq!((debt(1_000).leaves(10), debt(1_000).end()), (None, minutes(5)));
    caller(100).own_debts().owe(quota, 95, minutes(9));
    assert_eq!((debt(100).leaves(10), debt(100).end()), (Some(minutes(6)), minutes(7)));
    caller(100).own_debts().owe(quota, 10_000, minutes(9));
    assert_eq!(debt(100).end(), minutes(14));
}
