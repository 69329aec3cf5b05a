//! The exact amounts that a deployment has after a restart with state and another amount.

use quotum::ledger::{Directory, LostPods, RosterSettings, Saved};

use super::pods::{Method, Owner, Pods, START};
use super::{Kind, LOST_PODS};
use crate::fleet::{Fleet, NullStore};

/// Spends 100 tokens at the first pod under each amount but the last, and returns what is then left.
fn left_after(amounts: &[u64], kind: Kind, count: usize, lost_pods: LostPods) -> u64 {
    let mut pods = Pods::new(count, lost_pods, Owner::Deployment, &[kind.quota(amounts[0])], START + 1_000);
    for amount in &amounts[1..] {
        assert!((0..10).all(|_| pods.send(pods.running[0], 10)));
        pods.apply(&[kind.quota(*amount)], Method::Restart);
    }
    pods.drain(1)
}

#[test]
fn restart_with_another_amount_keeps_the_usage() {
    for (kind, count) in
        crate::size::cases([(Kind::Day, 3), (Kind::Day, 1), (Kind::DayAtOnce, 3), (Kind::DayAtOnce, 1)])
    {
        for lost_pods in crate::size::cases(LOST_PODS) {
            for amounts in [&[900, 2_000][..], &[2_000, 900], &[900, 2_000, 900], &[2_000, 2_000, 900]] {
                // Only a takeover makes a larger amount usable in the running day.
                let applied = if lost_pods == LostPods::Keep { 900 } else { amounts[amounts.len() - 1] };
                let expected = left_after(&vec![applied; amounts.len()], kind, count, lost_pods);
                let left = left_after(amounts, kind, count, lost_pods);
                // Each pod rounds its part up. A takeover leaves a gap of under 1% of the amount.
                let gap = if lost_pods == LostPods::Keep { 0 } else { applied / 100 - 1 };
                let is_expected = expected > gap && (expected - gap..expected + count as u64).contains(&left);
                assert!(
                    is_expected,
                    "{left} instead of {expected}: {amounts:?}, {kind:?}, {count} pods, {lost_pods:?}"
                );
            }
        }
    }
    assert_eq!(left_after(&[900, 90], Kind::DayAtOnce, 3, LostPods::Keep), 0);
}

#[test]
fn savings_of_a_bucket_are_not_restored_as_its_neighbours_day() {
    for (spent, left) in [(300, 700), (1_000, 0)] {
        let quotas = |day| [Kind::DayAtOnce.quota(day), Kind::DailyBucket.quota(100_000)];
        let mut pods = Pods::new(1, LostPods::Keep, Owner::Deployment, &quotas(1_000), START + 1_000);
        assert!(pods.send(0, spent));
        pods.apply(&quotas(2_000), Method::Restart);
        assert_eq!(pods.drain(1), left);
    }
}

/// In this file, one of three pods had 600 of a day's 3,000 tokens left, and the fleet had 2,400.
#[test]
fn stored_totals_stay_readable() {
    for (amount, left) in [(3_000, 600), (5_000, 600), (1_000, 100), (600, 0)] {
        let mut fleet = Fleet::new(Kind::DayAtOnce.quota(amount), START);
        fleet.start(0, Directory::Alone, RosterSettings::default());
        let saved = Saved::read(include_bytes!("../state/v1-totals.state"), [7; 16]).unwrap();
        fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.keep(Some(saved), [7; 16], Box::new(NullStore), now));
        assert_eq!(fleet.drain_all(1), left, "{amount}");
    }
}

#[test]
fn a_rollout_does_not_count_usage_twice_against_a_lower_amount() {
    for lost_pods in LOST_PODS {
        let day = |amount| [Kind::DayAtOnce.quota(amount)];
        let mut pods = Pods::new(3, lost_pods, Owner::Deployment, &day(3_000), START + 1_000);
        assert!(pods.send(0, 300));
        pods.apply(&day(3_000), Method::Rollout);
        pods.apply(&day(900), Method::Restart);
        let left = pods.drain(1);
        // A takeover leaves a gap of under 1% of the amount.
        let least = if lost_pods == LostPods::Keep { 600 } else { 600 - 8 };
        assert!((least..603).contains(&left), "{left} with {lost_pods:?}");
    }
}

#[test]
fn undoing_a_raise_loses_nothing_if_the_first_state_had_no_totals() {
    let left = [900, 2_000].map(|amount| {
        let day = |amount| [Kind::DayAtOnce.quota(amount)];
        let mut pods = Pods::new(1, LostPods::Keep, Owner::Deployment, &day(900), START + 1_000);
        assert!(pods.send(0, 100));
        pods.fleet.kill(0);
        pods.apply(&day(amount), Method::Restart);
        pods.apply(&day(900), Method::Restart);
        pods.drain(1)
    });
    assert!(left[0] > 500 && left[1] == left[0], "{left:?}");
}
