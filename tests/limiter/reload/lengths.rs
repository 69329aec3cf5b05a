//! Changes of window length or kind. No window of either length admits more than the larger limit.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, RosterSettings, WindowKind, WindowLength};
use quotum::{Claim, Quota};

use super::{LIMIT, MINUTE, START, minute, partly_configured, switches};
use crate::fleet::{self, Fleet};
use crate::size::cases;

fn seconds(amount: u64, seconds: u64) -> Quota {
    Quota::tokens(amount).per(Duration::from_secs(seconds))
}

/// Spends all of a pod's own quota and all that it can get from peers. Returns the total.
fn greedy(fleet: &mut Fleet, pod: usize) -> u64 {
    let mut taken = fleet.pods[pod].drain(1);
    for tokens in [3_000, 1_000, 100, 1].into_iter().flat_map(|tokens| [tokens; 2]) {
        let (handle, wakes) = (fleet.pods[pod].handle.clone(), Arc::default());
        let mut waiting = handle.acquire(Claim::tokens(tokens));
        let mut result = fleet::poll(&mut waiting, &wakes);
        if result.is_pending() {
            fleet.settle();
            result = fleet::poll(&mut waiting, &wakes);
        }
        if let Poll::Ready(Ok(mut permit)) = result {
            permit.start();
            taken += tokens;
        }
        drop(waiting);
        taken += fleet.pods[pod].drain(1);
    }
    taken
}

/// Makes peers transfer quota to a pod until it has `tokens`, without spending any.
fn collect(fleet: &mut Fleet, pod: usize, tokens: u64) {
    let (handle, wakes) = (fleet.pods[pod].handle.clone(), Arc::default());
    let mut waiting = handle.acquire(Claim::tokens(tokens));
    assert!(fleet::poll(&mut waiting, &wakes).is_pending());
    fleet.settle();
    let Poll::Ready(Ok(permit)) = fleet::poll(&mut waiting, &wakes) else { panic!("the fleet has enough rights") };
    permit.refund();
}

/// Runs three pods under saturating load while the window changes between 60 s and 20 s.
///
/// Only the first `configured_pods` have the limit, and each reloads at its second in `reload_at`. Returns the highest
/// usage in any 60 s window and in any 20 s window.
fn worst(configured_pods: usize, quotas: [Quota; 2], reload_at: [Option<u64>; 3]) -> (u64, u64) {
    let mut fleet = partly_configured(configured_pods, quotas[0]);
    let mut taken = std::collections::BTreeMap::<u64, u64>::new();
    for second in (2..180).filter(|second| [1, 5, 10, 18].contains(&(second % 20))) {
        for (pod, reload_at) in reload_at.iter().enumerate().take(configured_pods) {
            if *reload_at == Some(second) {
                fleet.reload(pod, [quotas[1]]);
            }
        }
        fleet.run_until(START + second * 1_000);
        // Rotate the order, because the pod that goes first gets the most.
        for pod in (0..configured_pods).map(|pod| (pod + second as usize) % configured_pods) {
            *taken.entry(second).or_default() += greedy(&mut fleet, pod);
        }
    }
    let max = |length: u64| {
        let windows = (0..180 / length).map(|window| taken.range(window * length..(window + 1) * length));
        windows.map(|window| window.map(|(_, sum)| sum).sum()).max().unwrap_or(0)
    };
    (max(60), max(20))
}

#[test]
fn length_change_admits_at_most_the_larger_limit() {
    for (configured_pods, reload_at) in cases([(3, [Some(5), Some(70), None]), (2, [Some(30), None, None])]) {
        let (in_a_minute, in_20_s) = worst(configured_pods, [minute(LIMIT), seconds(LIMIT, 20)], reload_at);
        assert!(in_20_s <= LIMIT, "{in_20_s} in 20 s, {configured_pods} pods configured");
        assert!(in_a_minute <= 3 * LIMIT, "{in_a_minute} in a minute");
        let (in_a_minute, in_20_s) = worst(configured_pods, [seconds(LIMIT / 3, 20), minute(LIMIT)], reload_at);
        assert!(in_a_minute <= LIMIT, "{in_a_minute} in a minute, {configured_pods} pods configured");
        assert!(in_20_s <= LIMIT, "{in_20_s} in 20 s");
    }
}

#[test]
fn rights_transferred_before_a_change_are_not_allocated_again() {
    let mut fleet = partly_configured(3, minute(LIMIT));
    for pod in [0, 1] {
        fleet.reload(pod, [seconds(LIMIT, 20)]);
    }
    fleet.run_until(START + 19_000);
    // Pod 2, which has not reloaded, gets the other pods' quota just before they could switch to the new window length.
    collect(&mut fleet, 2, LIMIT - 10);
    fleet.run_until(START + 21_000);
    let taken: Vec<u64> = (0..3).map(|pod| greedy(&mut fleet, pod)).collect();
    assert_eq!(taken.iter().sum::<u64>(), LIMIT, "{taken:?} within one window of 20 s");
}

#[test]
fn both_limits_apply_while_unaligned_windows_overlap() {
    // Boundaries of 60 s and 45 s windows coincide every three minutes, next at 120 s after `START`.
    let mut fleet = Fleet::joined(minute(1_000), START + 1_000, 1);
    fleet.reload(0, [seconds(700, 45)]);
    let at = switches(&fleet, 0)[0].1;
    let ends = START + MINUTE;
    assert_eq!(at, START + 30_000);
    fleet.run_until(at - 1_000);
    let before = fleet.pods[0].drain(1);
    fleet.run_until(at);
    assert_eq!(before, 1_000);
    assert_eq!(fleet.pods[0].drain(1), 0, "the per-minute limit applies until its window ends");
    assert_eq!(fleet.pods[0].handle.quotas().count(), 2);
    fleet.run_until(ends);
    assert_eq!(fleet.pods[0].drain(1), 700);
    assert_eq!(fleet.pods[0].handle.quotas().collect::<Vec<_>>(), [seconds(700, 45)]);
}

/// Pod 0 changes its window length, so its old and new windows overlap, and transfers whatever pod 1 requests. Pod 1
/// has the new length from the start in the first case, and keeps the old length in the second.
#[test]
fn transfers_during_an_overlap_count_in_both_windows() {
    // The new length begins at 30 s, the minute ends at 60 s.
    let (ends, at) = (START + MINUTE, START + 30_000);
    let short = |amount| seconds(amount, 45);

    let mut fleet = Fleet::joined(short(LIMIT / 2), START - 2 * MINUTE, 2);
    fleet.reload(0, [minute(LIMIT)]);
    fleet.run_until(START + 1_000);
    assert_eq!(fleet.pods[0].handle.quotas().collect::<Vec<_>>(), [minute(LIMIT)]);
    fleet.reload(0, [short(LIMIT / 2)]);
    let mut in_the_minute = fleet.drain_all(1);
    fleet.run_until(at + 1_000);
    in_the_minute += greedy(&mut fleet, 1);
    assert!(in_the_minute <= LIMIT, "{in_the_minute} in a minute");
    fleet.run_until(ends + 1_000);
    assert_eq!(greedy(&mut fleet, 1), LIMIT / 4, "rights withheld for the minute are transferred once it ends");

    let mut fleet = Fleet::joined(minute(LIMIT / 2), START + 1_000, 2);
    fleet.reload(0, [short(LIMIT)]);
    fleet.run_until(at - 5_000);
    collect(&mut fleet, 1, LIMIT / 2);
    fleet.run_until(at + 1_000);
    let mut in_45_s = greedy(&mut fleet, 1);
    assert_eq!(in_45_s, LIMIT / 2, "all of the minute, half of it from the first pod");
    fleet.run_until(ends + 1_000);
    in_45_s += fleet.drain_all(1);
    assert_eq!(in_45_s, LIMIT, "rights transferred from the minute are deducted from the first 45 s window");
}

/// Returns the highest usage in any 60 s interval while the quota `new` replaces `old`. Quota is spent as early as
/// possible, except that the old limit's last fixed window is spent in its last second, which is the worst case.
fn max_in_any_minute(pods: usize, old: Quota, new: Quota) -> u64 {
    let mut fleet = Fleet::joined(old, START + 1_000, pods);
    fleet.run_until(START + 5_000);
    (0..pods).for_each(|pod| fleet.reload(pod, [new]));
    let at = switches(&fleet, 0)[0].1;
    let mut taken = std::collections::BTreeMap::<u64, u64>::new();
    while fleet.now_ms < at + 3 * MINUTE {
        fleet.run(5);
        let is_held_back = old.window() == WindowLength::MINUTE && (at - MINUTE..at - 700).contains(&fleet.now_ms);
        if !is_held_back || old.kind() != WindowKind::Fixed {
            *taken.entry(fleet.now_ms).or_default() += fleet.drain_all(1);
        }
    }
    taken.keys().map(|from| taken.range(from..&(from + MINUTE)).map(|(_, sum)| sum).sum()).max().unwrap_or(0)
}

#[test]
fn change_to_or_from_sliding_or_bucket_admits_at_most_the_larger_limit() {
    let fixed = minute(LIMIT / 2);
    let others = [minute(LIMIT).sliding(), minute(LIMIT * 3 / 4).bucket(LIMIT / 4)];
    for (pods, other) in cases([1, 3].into_iter().flat_map(|pods| others.map(|other| (pods, other)))) {
        for (old, new) in [(other, fixed), (fixed, other), (others[0], others[1]), (others[1], others[0])] {
            let max = max_in_any_minute(pods, old, new);
            // Two adjacent fixed windows of `LIMIT / 2` also admit this much around their boundary.
            assert!(max <= LIMIT, "{max} in a minute, {pods} pods change from {old} to {new}");
        }
    }
}

/// If the window length is changed by restarting pods instead of reloading, old and new pods can together admit more
/// than either limit. docs/guarantees-reference.md allows up to their sum.
#[test]
fn length_change_by_restarts_can_admit_both_limits() {
    let mut fleet = Fleet::joined(minute(LIMIT), START + 1_000, 2);
    fleet.run_until(START + MINUTE + 1_000);
    (0..2).for_each(|pod| assert!(fleet.pods[pod].try_take(1)));
    fleet.pods[1].limiter.with_ledger(|ledger, now| ledger.leave(now));
    fleet.run(20);
    fleet.kill(1);
    fleet.quota = seconds(LIMIT, 20);
    let next = fleet.start(1, Directory::Static, RosterSettings::default());
    fleet.list(next, &[fleet::address(0), fleet::address(1)]);
    fleet.run_until(START + MINUTE + 41_000);
    let taken = fleet.drain_all(1);
    assert_eq!(taken, LIMIT - 2 + LIMIT / 2, "all of the minute, and the newcomer's part of the 20 s");
}
