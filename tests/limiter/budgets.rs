//! Budgets in dollars on one replica, with a manual clock.

use std::num::NonZeroU64;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use jiff::civil::date;
use proptest::prelude::*;
use quotum::ledger::{WindowKind, WindowLength, Zone};
use quotum::{Budget, BudgetAccount, BudgetError, BudgetReason, Claim, Quota, Usd};

use crate::calendar::{limiter_at, start_of};

const HOUR: Duration = Duration::from_secs(3_600);

fn usd(dollars: f64) -> Usd {
    Usd::from_dollars(dollars).unwrap()
}

fn may(day: i8) -> u64 {
    start_of(date(2027, 5, day), "UTC")
}

fn used(account: &BudgetAccount) -> Vec<Usd> {
    account.standings().iter().map(|standing| standing.used).collect()
}

#[test]
fn dollars_are_rounded_up_to_millionths() {
    for (dollars, micros) in [(0.07, 70_000), (0.1 + 0.2, 300_000), (1e-12, 1), (1.000_000_1, 1_000_001), (-0.0, 0)] {
        assert_eq!(usd(dollars).micros(), micros, "{dollars}");
    }
    assert_eq!([-1e-9, f64::NAN, f64::INFINITY, 2e13].map(Usd::from_dollars), [None; 4]);
    assert_eq!([0.0, 12.5, 0.001, 0.000_123].map(|it| usd(it).to_string()), ["$0.00", "$12.50", "$0.001", "$0.000123"]);
}

proptest! {
    #[test]
    fn an_amount_with_six_decimals_is_exact(micros in prop_oneof![0..10_000_000_u64, 0..=Budget::MAX_AMOUNT.micros()]) {
        let written = Usd::from_micros(micros).to_string();
        prop_assert_eq!(usd(written[1..].parse().unwrap()).micros(), micros);
        prop_assert_eq!(usd((micros as f64 + 0.1) / 1e6).micros(), micros + 1);
    }
}

#[test]
fn permits_are_settled_refunded_and_kept() {
    let (limiter, _) = limiter_at(may(10));
    let users = limiter.budgets("user", [Budget::usd(200).per_month(Zone::UTC)]).unwrap();
    let alice = users.caller(["alice"]);
    let permit = alice.try_acquire(usd(8.0)).unwrap();
    assert_eq!((permit.reserved(), used(&alice)), (usd(8.0), vec![usd(8.0)]));
    permit.settle(usd(3.0));
    alice.try_acquire(usd(1.0)).unwrap().settle(usd(2.0));
    alice.try_acquire(usd(50.0)).unwrap().refund();
    drop(alice.try_acquire(usd(50.0)).unwrap());
    assert_eq!(used(&alice), [usd(5.0)]);

    let decision = std::pin::pin!(alice.acquire(usd(0.5))).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(Ok(mut sent)) = decision else { panic!("a replica that is alone does not wait") };
    sent.start();
    drop(sent);
    alice.charge(usd(10.0));
    alice.give_back(usd(4.0));
    assert_eq!(alice.standings()[0].remaining(), usd(188.5));
    assert_eq!(used(&users.caller(["bob"])), [Usd::ZERO]);
}

#[test]
fn a_spent_budget_rejects_until_the_next_month() {
    let (limiter, clock) = limiter_at(may(1));
    let alice = limiter.budgets("user", [Budget::usd(0.5).per_month(Zone::UTC)]).unwrap().caller(["alice"]);
    alice.try_acquire(usd(0.45)).unwrap().settle(usd(0.45));
    clock.set(may(20));
    let spent = alice.try_acquire(usd(0.07)).unwrap_err();
    assert_eq!((spent.reason(), spent.retry_after()), (BudgetReason::Spent, Some(HOUR * 24 * 12)));
    assert_eq!(
        spent.to_string(),
        "rejected by the limit of each user: the budget of $0.50 per month (UTC) has too little left for this request \
         ($0.45 used, $0.07 requested). It resets in 12 days"
    );
    let large = alice.try_acquire(usd(0.51)).unwrap_err();
    assert_eq!((large.name(), large.reason(), large.retry_after()), ("user", BudgetReason::TooLarge, None));
    let shown = format!("{large} {large:?} {spent:?} {alice:?}");
    assert!(["token", "usd", "\0", "alice", "0000 "].iter().all(|text| !shown.contains(text)), "{shown}");

    alice.try_acquire(usd(0.05)).unwrap().settle(usd(0.05));
    clock.set(spent.standing().window_end.unix_ms());
    assert!(alice.try_acquire(usd(0.5)).is_ok());
}

#[test]
fn a_request_is_charged_to_all_budgets_or_to_none() {
    let (limiter, clock) = limiter_at(may(3));
    let (month, day) = (Budget::usd(15).per_month(Zone::UTC), Budget::usd(10).per_day(Zone::UTC));
    let alice = limiter.budgets("user", [month, day]).unwrap().caller(["alice"]);
    alice.try_acquire(usd(10.0)).unwrap().settle(usd(10.0));
    assert_eq!(alice.try_acquire(usd(1.0)).unwrap_err().standing().budget, day);
    clock.set(may(4));
    assert_eq!(alice.try_acquire(usd(6.0)).unwrap_err().standing().budget, month);
    assert_eq!(used(&alice), [Usd::ZERO, usd(10.0)]);
}

#[test]
fn a_changed_amount_keeps_the_usage_and_token_limits_are_separate() {
    let (limiter, _) = limiter_at(may(3));
    let alice = |amount: i32| limiter.budgets("user", [Budget::usd(amount).per_year(Zone::UTC)]).unwrap().caller(["a"]);
    alice(10).try_acquire(usd(10.0)).unwrap().settle(usd(10.0));
    assert_eq!(alice(12).standings()[0].remaining(), usd(2.0));
    assert!(alice(12).try_acquire(usd(2.0)).is_ok());
    for name in ["user", "usd user", "usd:user"] {
        let tokens = limiter.callers(name, [Quota::tokens(10_000_000).per_year(Zone::UTC)]).unwrap();
        assert!(tokens.caller(["a"]).try_acquire(Claim::tokens(10_000_000)).is_ok(), "{name:?}");
    }
}

#[test]
fn a_caller_beyond_the_maximum_is_not_told_that_its_budget_is_spent() {
    let (limiter, _) = limiter_at(may(3));
    let users = limiter.budgets("user", [Budget::usd(1).per(HOUR)]).unwrap().at_most(1);
    let spend = |user: u32| users.caller([user.to_string()]).try_acquire(usd(0.1)).map(|it| it.settle(usd(0.1)));
    let denied = (0..20_000).find_map(|user| spend(user).err()).unwrap();
    assert_eq!(denied.reason(), BudgetReason::Unavailable);
    assert!(denied.to_string().contains("maximum number of callers"), "{denied}");
}

#[test]
fn invalid_budgets_are_described_in_dollars() {
    let bucket = |micros| WindowKind::Bucket { burst: NonZeroU64::new(micros).unwrap() };
    let (minute, month) = (WindowLength::MINUTE.duration(), WindowKind::Month { zone: Zone::UTC });
    for (dollars, window, kind, expected) in [
        (0.0, HOUR, WindowKind::Fixed, "the budget is $0"),
        (3e6, HOUR, WindowKind::Fixed, "$3000000.00 is too large. The maximum is $2199023.255552"),
        (5.0, minute, WindowKind::Fixed, "$5.00 per 60s cannot be enforced: its window must last longer than a minute"),
        (5.0, minute * 4, WindowKind::SLIDING, "each of its parts must last longer than a minute"),
        (5.0, HOUR, bucket(100_000), "with a burst of $0.10 cannot be enforced: refilling half"),
        (5.0, HOUR, bucket(1), "the burst of $0.000001 is out of range"),
        (5.0, HOUR, month, "Omit the window"),
    ] {
        let error = Budget::new(usd(dollars), window, kind).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("token"), "{error}");
    }
    assert!(Budget::new(Budget::MAX_AMOUNT, minute + Duration::from_millis(1), WindowKind::Fixed).is_ok());

    let (limiter, _) = limiter_at(may(3));
    let hours = |count: u32| (1..=count).map(|hours| Budget::usd(1).per(HOUR * hours));
    assert!(limiter.budgets("user", hours(4)).is_ok());
    for count in [0, 5] {
        assert_eq!(limiter.budgets("user", hours(count)).unwrap_err(), BudgetError::Count("user".into()));
    }
    let twice = limiter.budgets("user", hours(1).chain(hours(1))).unwrap_err().to_string();
    assert!(twice.starts_with("each user has two budgets with the same window ($1.00 per hour)"), "{twice}");
}

#[test]
fn a_pod_that_dns_lists_alone_waits_for_peers_before_it_counts_from_zero() {
    use quotum::ledger::{Directory, RosterSettings};

    for (directory, waits) in [(Directory::Name, true), (Directory::Static, false)] {
        let mut fleet = crate::fleet::Fleet::new(Quota::tokens(1_000).per_minute(), may(10));
        fleet.start(0, directory, RosterSettings::default());
        let limiter = fleet.pods[0].limiter.clone();
        let alice = limiter.budgets("user", [Budget::usd(1).per_month(Zone::UTC)]).unwrap().caller(["alice"]);
        fleet.list(0, &[crate::fleet::address(0)]);
        for (ms, is_open) in [(2_500, !waits), (3_500, true)] {
            fleet.run_until(may(10) + ms);
            assert_eq!(
                [limiter.status().ready, alice.try_acquire(usd(0.1)).is_ok()],
                [is_open; 2],
                "{directory:?}, {ms} ms"
            );
        }
    }
}
