//! Window kinds across a fleet: the bound that each guarantees, and how much it admits.

use std::cell::Cell;
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use quotum::ledger::{Directory, RosterSettings, WindowKind, Zone};
use quotum::{Claim, Denied, Margin, Mode, Portion, Quota, Unit};

use crate::fleet::faults::{FaultRun, step};
use crate::fleet::{self, Fleet};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// A midnight.
const START: u64 = 20_000 * DAY;

/// Spends all of every pod's local quota every 100 ms, for `for_ms`. Returns the tokens taken each time.
fn hammer(fleet: &mut Fleet, for_ms: u64, step: u64) -> Vec<u64> {
    let mut taken = Vec::new();
    for _ in 0..for_ms / 100 {
        fleet.run(1);
        taken.push(fleet.drain_all(step));
    }
    taken
}

/// Returns the largest total over any `tenths` consecutive 100 ms ticks.
fn max_in_any(taken: &[u64], tenths: usize) -> u64 {
    taken.windows(tenths).map(|interval| interval.iter().sum()).max().unwrap_or(0)
}

#[test]
fn sliding_window_holds_in_every_interval_and_admits_80_percent() {
    let mut fleet = Fleet::joined(Quota::tokens(10_000).per_minute().sliding(), START + 1_000, 3);
    fleet.run_until(START + MINUTE);
    let taken = hammer(&mut fleet, 5 * MINUTE - 100, 1);
    assert!(max_in_any(&taken, 600) <= 10_000, "{}", max_in_any(&taken, 600));
    let sum: u64 = taken.iter().sum();
    assert_eq!(sum, 5 * 4 * 2_000, "each 15 s slice admits 20% of the limit");
}

#[test]
fn fixed_window_admits_twice_the_limit_around_a_boundary() {
    let mut fleet = Fleet::joined(Quota::tokens(10_000).per_minute(), START + 1_000, 3);
    fleet.run_until(START + 2 * MINUTE - 200);
    let taken = hammer(&mut fleet, 10_000, 1);
    assert_eq!(max_in_any(&taken, 50), 20_000, "the burst that a sliding window prevents");
}

#[test]
fn request_larger_than_a_sliding_slice_is_rejected_as_too_large() {
    let fleet = Fleet::joined(Quota::tokens(10_000).per_minute().sliding(), START + 1_000, 1);
    match fleet.pods[0].handle.try_acquire(Claim::tokens(2_001)) {
        Err(Denied::TooLarge { standing, .. }) => assert_eq!(standing.limit, 2_000),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_bucket_refills_at_its_rate_and_holds_its_burst() {
    let quota = Quota::tokens(60_000).per_minute().bucket(60_000);
    let mut fleet = Fleet::joined(quota, START + 1_000, 3);
    let slice_ms = quota.lead().as_millis() as u64 * 4;
    // After idling until the bucket is full, the whole burst is available immediately.
    fleet.run_until(START + 2 * MINUTE);
    let first: u64 = fleet.drain_all(1);
    assert_eq!(first / 3, quota.largest_claim() / 3, "seven slices of rights were waiting, {slice_ms} ms each");
    assert!(first >= 50_000, "{first}");
    // After the burst, only the refill rate is available.
    let taken = hammer(&mut fleet, 4 * MINUTE, 1);
    let sum: u64 = taken.iter().sum();
    assert!((230_000..=240_000).contains(&sum), "{sum}");
    for tenths in [10, 100, 300, 600, 1_200] {
        let max = max_in_any(&taken, tenths);
        assert!(max <= 100 * tenths as u64 + 60_000, "{max} in {tenths} tenths of a second");
    }
}

#[test]
fn idle_bucket_accumulates_only_one_burst() {
    let quota = Quota::tokens(60_000).per_minute().bucket(30_000);
    let mut fleet = Fleet::joined(quota, START + 1_000, 1);
    fleet.run_until(START + 20 * MINUTE);
    assert_eq!(fleet.drain_all(1), quota.largest_claim(), "twenty minutes of refill, one burst");
    assert_eq!(fleet.drain_all(1), 0);
}

#[test]
fn late_refund_returns_to_a_bucket_unless_expired() {
    let quota = Quota::tokens(60_000).per_minute().bucket(60_000);
    let mut fleet = Fleet::joined(quota, START + 1_000, 1);
    fleet.run_until(START + 2 * MINUTE);
    let handle = fleet.pods[0].handle.clone();
    let full = quota.largest_claim();
    let refill = full / quota.lifetime();
    let slice_ms = MINUTE * refill / 60_000;
    let permit = handle.try_acquire(Claim::tokens(full)).expect("the bucket is full");
    fleet.run_until(fleet.now_ms + slice_ms);
    let refilled = fleet.drain_all(1);
    assert_eq!(refilled, refill);
    permit.settle(0);
    fleet.run(1);
    // The bucket has refilled by one step since the reservation, so the oldest step's worth of the refund has expired.
    assert_eq!(fleet.drain_all(1), full - refill, "all but what would have expired comes back");
}

#[test]
fn unused_rights_carry_over_to_the_next_slice_once() {
    let quota = Quota::tokens(60_000).per_minute().bucket(60_000);
    let mut fleet = Fleet::joined(quota, START + 1_000, 1);
    fleet.run_until(START + 2 * MINUTE);
    let refill = quota.largest_claim() / quota.lifetime();
    let slice_ms = MINUTE * refill / 60_000;
    let mut taken = 0;
    for slice in 0..20 {
        assert!(fleet.pods[0].try_take(refill / 2), "slice {slice}");
        taken += refill / 2;
        fleet.run_until(fleet.now_ms + slice_ms + 1);
    }
    assert_eq!(fleet.drain_all(1), quota.largest_claim(), "half of each refill was used, so the bucket is full");
    taken += quota.largest_claim();
    let windows = fleet.pods[0].limiter.with_ledger(|ledger, _| ledger.open_windows(fleet::DEPLOYMENT, Unit::Tokens));
    let open: u64 = windows.iter().map(|(_, reserved, refunded, _)| reserved - refunded).sum();
    let closed = taken - open;
    assert_eq!(closed % (refill / 2), 0, "{open} of {taken} in slices that are open");
    assert!(windows.len() >= 8, "{windows:?}");
}

#[test]
fn idle_bucket_status_matches_its_state_on_first_use() {
    let quota = Quota::tokens(100_000).per_minute().bucket(100_000);
    let clock = fleet::ManualClock::default();
    clock.set(START);
    let limiter = quotum::Limiter::builder().deployment("gpt", [quota]).clock(clock.clone()).build().expect("valid");
    let handle = limiter.handle("gpt").expect("configured");
    assert_eq!(handle.standings()[0].spendable, quota.largest_claim(), "without peers it owns all unexpired rights");
    assert!(handle.try_acquire(Claim::tokens(quota.largest_claim())).is_ok());

    for (mode, pods) in [(Mode::Strict, 1), (Mode::Strict, 3), (Mode::Elastic { beta: Portion::percent(10) }, 3)] {
        let mut fleet = Fleet::joined_in(mode, quota, START + 1_000, pods);
        let mut seen = std::collections::BTreeSet::new();
        // The cases cover a bucket that is filling, full, holding unspent quota from earlier refills, idle until all of
        // that has expired, and half spent.
        for (idle_ms, part) in [(9_000, 0), (60_000, 3), (7_300, 2), (7_300, 4), (15_000, 1), (3_000, 2), (90_000, 1)] {
            // Read the status after the idle time both without and with a run of the pods' periodic timer.
            for tick in [false, true] {
                fleet.pass(idle_ms);
                fleet.run(usize::from(tick));
                for pod in &fleet.pods {
                    let (name, before) = (format!("{mode:?} {pods} {idle_ms} {tick}"), pod.handle.standings()[0]);
                    assert!(pod.try_take(1));
                    let after = pod.handle.standings()[0];
                    assert_eq!(before.spendable, after.spendable + 1, "{name}");
                    assert_eq!((before.used + 1).min(before.limit), after.used, "{name}");
                    seen.insert(before.spendable);
                    let taken = after.spendable.checked_div(part);
                    assert!(taken.is_none_or(|taken| pod.try_take(taken)));
                }
            }
        }
        assert!(seen.len() >= 8, "{seen:?}");
    }
}

#[test]
fn overrun_in_an_ended_slice_is_charged_to_the_current_one() {
    let quota = Quota::tokens(60_000).per_minute().bucket(60_000);
    let mut fleet = Fleet::joined(quota, START + 1_000, 1);
    fleet.run_until(START + 2 * MINUTE);
    let handle = fleet.pods[0].handle.clone();
    let mut permit = handle.try_acquire(Claim::tokens(1_000)).expect("the bucket is full");
    permit.start();
    fleet.drain_all(1);
    let slice_ms = MINUTE * (quota.largest_claim() / quota.lifetime()) / 60_000;
    fleet.run_until(fleet.now_ms + slice_ms);
    permit.settle(3_000);
    fleet.run(1);
    let refill = quota.largest_claim() / quota.lifetime();
    assert_eq!(fleet.drain_all(1), refill - 2_000);
    let status = fleet.pods[0].limiter.status();
    assert_eq!(status.limits[0].quotas[0].1.uncovered, 0);
}

/// Takes one token at every live pod, because a pod claims its share of a window only on first use.
fn touch(fleet: &Fleet) {
    assert!(fleet.pods.iter().filter(|pod| pod.alive).all(|pod| pod.try_take(1)));
}

#[test]
fn gradual_release_limits_what_a_crash_loses_of_a_day() {
    let quota = Quota::tokens(144_000).per_day(Zone::UTC);
    let mut fleet = Fleet::joined(quota, START + 1_000, 4);
    touch(&fleet);
    fleet.pass(DAY / 10);
    fleet.run(3);
    // A daily limit is released gradually: a quarter at midnight and the rest in 144 steps. After 10% of the day, 15
    // steps are available.
    let vested = 36_000 + 15 * 750;
    assert_eq!(fleet.rights(START), vested);
    fleet.kill(3);
    let lost = fleet.pods[3].rights(START);
    assert!(lost.abs_diff(vested / 4) <= 16, "lost {lost}, expected a quarter of the amount released so far");
    let dead = fleet.pods[3].id.to_string();
    for pod in 0..3 {
        let _ = fleet.pods[pod].limiter.forget(&dead);
    }
    fleet.pass(HOUR);
    fleet.run(3);
    // In that hour, six more steps of the daily limit were released, each split among the three remaining pods.
    assert_eq!(fleet.rights(START), vested + 6 * 750);
    fleet.pass(DAY - DAY / 10 - HOUR - MINUTE);
    fleet.run(3);
    assert_eq!(fleet.rights(START), 144_000);
    let spent = fleet.drain_all(1) + 4;
    assert_eq!(spent, 144_000 - (lost - 1), "everything except the dead pod's unspent rights");
}

#[test]
fn midday_newcomer_shares_only_later_releases() {
    let quota = Quota::tokens(144_000).per_day(Zone::UTC);
    let mut fleet = Fleet::joined(quota, START + 1_000, 2);
    touch(&fleet);
    fleet.pass(6 * HOUR);
    fleet.run(3);
    let newcomer = fleet.start(2, Directory::Static, RosterSettings::default());
    let list: Vec<_> = (0..3).map(fleet::address).collect();
    for pod in 0..3 {
        fleet.list(pod, &list);
    }
    fleet.run(3);
    assert_eq!(fleet.pods[newcomer].rights(START), 0, "earlier releases belong to the other pods");
    fleet.run_until(START + 6 * HOUR + 10 * MINUTE + 5_000);
    assert_eq!(fleet.pods[newcomer].rights(START), 750 / 3);
    assert!(fleet.pods[newcomer].limiter.status().has_share);
    assert_eq!(fleet.rights(START), 36_000 + 38 * 750);
}

#[test]
fn day_without_gradual_release_is_fully_available_at_midnight() {
    let mut fleet = Fleet::joined(Quota::requests(100).per_day(Zone::UTC).at_once(), START + 1_000, 3);
    assert_eq!((0..100).filter(|_| fleet.pods.iter().any(|pod| pod.try_take(1))).count(), 100);
    fleet.run(1);
    assert!(!fleet.pods[0].try_take(1));
}

#[test]
fn retry_after_points_to_the_release_that_fits_the_request() {
    let fleet = Fleet::joined(Quota::tokens(144_000).per_day(Zone::UTC), START + 1_000, 1);
    match fleet.pods[0].handle.try_acquire(Claim::tokens(37_500)) {
        Err(denied @ Denied::Exhausted { retry_after, .. }) => {
            assert_eq!(retry_after.as_secs(), 598, "the second release brings the total to 37,500");
            assert!(denied.to_string().contains("36750 have vested so far"), "{denied}");
        }
        other => panic!("{other:?}"),
    }
    fleet.pods[0].clock.set(START + DAY - 1_000);
    assert_eq!(fleet.pods[0].handle.standings()[0].vested, 144_000, "all of it");
}

#[test]
fn rejection_mentions_gradual_release_only_where_it_applies() {
    let day = Quota::tokens(144_000).per_day(Zone::UTC);
    let sum = Mode::Sum { margin: Margin::Fixed(Portion::percent(5)) };
    for (quota, mode) in [
        (day.at_once(), Mode::Strict),
        (day, sum),
        (Quota::tokens(144_000).per_minute(), Mode::Strict),
        (Quota::tokens(144_000).per_minute().sliding(), Mode::Strict),
        (Quota::tokens(144_000).per_minute().bucket(144_000), Mode::Strict),
    ] {
        let fleet = Fleet::joined_in(mode, quota, START + 1_000, 1);
        fleet.pods[0].drain(1_000);
        let denied = fleet.pods[0].handle.try_acquire(Claim::tokens(20_000)).expect_err("drained");
        assert_eq!(denied.standing().vested, denied.standing().limit, "{quota}");
        assert!(!denied.to_string().contains("vest"), "{denied}");
    }
}

#[test]
fn unreleased_quota_is_not_attributed_to_an_unreachable_peer() {
    let mut fleet = Fleet::joined(Quota::tokens(144_000).per_day(Zone::UTC), START + 1_000, 2);
    touch(&fleet);
    fleet.run(3);
    fleet.kill(1);
    fleet.run(100);
    // The unreachable pod owns half of the daily quota released so far. The part not released yet belongs to no pod.
    assert_eq!(fleet.pods[0].drain(1) + 2, 36_750 / 2 + 1);
    let refused = |tokens| fleet.pods[0].handle.try_acquire(Claim::tokens(tokens)).expect_err("drained");
    assert!(matches!(refused(1_000), Denied::Unreachable { .. }), "{:?}", refused(1_000));
    assert!(matches!(refused(19_000), Denied::Exhausted { .. }), "{:?}", refused(19_000));
}

#[test]
fn days_follow_the_time_zone_and_daylight_saving() {
    let zone = Zone::parse_posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("valid");
    // 2026-03-29, a day of 23 hours in Berlin: from 23:00 to 22:00 UTC.
    let start = 1_774_738_800_000;
    let mut fleet = Fleet::joined(Quota::requests(10).per_day(zone).at_once(), start + 1_000, 2);
    let standing = fleet.pods[0].handle.standings()[0];
    assert_eq!(standing.window_start.unix_ms(), start);
    assert_eq!(standing.resets_in, Duration::from_millis(23 * HOUR) - Duration::from_millis(fleet.now_ms - start));
    let taken = (0..20).filter(|n| fleet.pods[n % 2].try_take(1)).count();
    assert_eq!(taken, 10);
    fleet.run_until(fleet.now_ms + 1_000);
    fleet.pass(23 * HOUR - 2_000);
    fleet.run(3);
    assert!(fleet.pods[0].try_take(1), "a new day");
}

#[test]
fn all_quotas_are_enforced_and_the_exhausted_one_is_reported() {
    let clock = fleet::ManualClock::default();
    clock.set(START + 1_000);
    let limiter = quotum::Limiter::builder()
        .deployment(
            "gpt",
            [
                Quota::tokens(1_000).per_minute(),
                Quota::tokens(1_500).per(Duration::from_secs(300)),
                Quota::requests(100).per_day(Zone::UTC).at_once(),
            ],
        )
        .clock(clock.clone())
        .build()
        .expect("valid");
    let handle = limiter.handle("gpt").expect("configured");
    let take = |tokens| handle.try_acquire(Claim::tokens(tokens)).map(|mut permit| permit.start());
    assert!(take(1_000).is_ok());
    assert_eq!(take(1).expect_err("the minute is spent").by(), Quota::tokens(1_000).per_minute());
    clock.set(START + MINUTE + 1_000);
    assert!(take(500).is_ok());
    assert_eq!(take(1).expect_err("five minutes are spent").by(), Quota::tokens(1_500).per(Duration::from_secs(300)));
    let left: Vec<u64> = handle.standings().iter().map(quotum::Standing::remaining).collect();
    assert!(left.contains(&500) && left.contains(&0) && left.contains(&98), "{left:?}");
}

/// Checks each window kind under random fault schedules. A bucket is checked as an upstream would check it, against a
/// continuously refilling token bucket that must never run dry.
#[test]
#[ignore = "study: random schedules"]
fn window_kinds_keep_their_bounds_under_random_faults() {
    let minute = Quota::tokens(100).per_minute();
    let cases = [
        (minute.of_kind(WindowKind::Sliding { parts: 3 }).expect("divides"), 1),
        (minute.bucket(100), 1),
        (minute.bucket(300), 1),
        (Quota::tokens(100).per_day(Zone::UTC), 600),
    ];
    for (quota, scale) in cases {
        let config = ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() };
        let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
        let (spent, kept) = (Cell::new(0), Cell::new(0));
        let outcome = runner.run(&prop::collection::vec(step(), 50..400), |steps| {
            let mut run = FaultRun::new(quota, Mode::Strict, START, scale);
            for step in &steps {
                run.apply(step);
                run.check()?;
            }
            spent.set(spent.get() + u32::from(!run.used.is_empty()));
            let slice = (quota.largest_claim() / quota.lifetime()) as i64;
            kept.set(kept.get() + u32::from(run.used.values().any(|used| *used > slice)));
            Ok(())
        });
        if let Err(failure) = outcome {
            panic!("{quota}: {failure}");
        }
        assert!(spent.get() >= 40, "{quota}: only {} of 60 schedules spent anything", spent.get());
        if quota.lifetime() > 1 {
            assert!(
                kept.get() >= 5,
                "{quota}: only {} of 60 schedules spent rights carried over from an earlier slice",
                kept.get()
            );
        }
    }
}
