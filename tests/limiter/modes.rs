//! The `elastic` and `sum` modes: when and by how much they may exceed a limit.

use quotum::ledger::{Directory, Message, OnSilence, RosterSettings};
use quotum::{BuildError, Claim, Denied, Limiter, Margin, Mode, Policy, Portion, Quota};

use crate::fleet::{self, Fleet, ManualClock, address};

const MINUTE: u64 = 60_000;
const START: u64 = 1_000 * MINUTE;
const LIMIT: u64 = 1_000;

fn quota() -> Quota {
    Quota::tokens(LIMIT).per_minute()
}

/// Returns a pod's figures for usage above its only limit: the excess that the mode allows, the excess beyond that, the
/// most that the mode allows, and the excess expected in the current window.
fn overshoot_stats(fleet: &Fleet, pod: usize) -> (u64, u64, u64, u64) {
    let (_, counts, over) = fleet.pods[pod].limiter.status().limits[0].quotas[0];
    let over = over.expect("the mode has an overshoot bound");
    (counts.overshoot, counts.uncovered, over.bound, over.expected)
}

fn cut_all(fleet: &mut Fleet) {
    let pods = fleet.pods.len();
    fleet.cut = (0..pods).flat_map(|from| (0..pods).map(move |to| (from, to))).collect();
}

mod elastic {
    use super::*;

    const MODE: Mode = Mode::Elastic { beta: Portion::percent(10) };

    #[test]
    fn a_partition_spends_the_allowance_of_every_share_and_no_more() {
        let mut fleet = Fleet::joined_in(MODE, quota(), START + 5_000, 4);
        cut_all(&mut fleet);
        assert_eq!(fleet.drain_all(1), 1_100, "the limit plus beta x limit");
        assert_eq!(fleet.rights(START), LIMIT, "total rights are the same as in strict mode");
    }

    #[test]
    fn an_allowance_is_repaid_from_rights_that_peers_hold() {
        let mut fleet = Fleet::joined_in(MODE, quota(), START + 5_000, 4);
        assert_eq!(fleet.pods[0].drain(1), 275);
        assert_eq!(fleet.pods[0].handle.standings()[0].debt, 25);
        assert_eq!(overshoot_stats(&fleet, 0).3, 25, "not covered yet");
        fleet.run(2);
        let standing = fleet.pods[0].handle.standings()[0];
        assert_eq!(standing.debt, 0, "three peers hold 750");
        assert!(standing.spendable >= 25, "the allowance can be spent again: {standing:?}");
        // Usage exceeds the limit by at most the 10% that this `elastic` mode allows, however quota moves between pods.
        let mut taken = 275;
        for _ in 0..40 {
            taken += fleet.drain_all(1);
            fleet.run(1);
        }
        assert!((LIMIT..=1_100).contains(&taken), "{taken}");
        assert_eq!(fleet.used(START), taken);
        assert_eq!(fleet.rights(START), LIMIT);
    }

    #[test]
    fn replica_without_a_share_has_no_allowance() {
        let mut fleet = Fleet::new(quota(), START + 5_000);
        fleet.policy.mode = MODE;
        let settings = RosterSettings { on_silence: OnSilence::Closed, ..RosterSettings::default() };
        let pod = fleet.start(0, Directory::Static, settings);
        fleet.list(pod, &[address(0), address(1)]);
        fleet.run(3);
        assert_eq!(fleet.pods[pod].joined(), None);
        assert_eq!(fleet.pods[pod].drain(1), 0);
        assert_eq!(fleet.pods[pod].handle.standings()[0].spendable, 0);
    }

    #[test]
    fn allowance_is_never_transferred_or_handed_off() {
        let mut fleet = Fleet::joined_in(MODE, quota(), START + 5_000, 2);
        assert_eq!(fleet.pods[0].drain(1), 550);
        fleet.run(2);
        assert_eq!(fleet.pods[1].handle.standings()[0].spendable, 500, "50 of its 500 repaid the other's debt");
        fleet.pods[1].limiter.with_ledger(|ledger, now| ledger.leave(now));
        fleet.run(5);
        assert_eq!(fleet.pods[0].drain(1), 500, "its own allowance again, plus the 450 handed off");
        assert_eq!(fleet.used(START), 1_050);
        let left = fleet.pods[1].limiter.with_ledger(|ledger, now| ledger.has_left(now));
        assert!(left, "an unspent allowance does not delay leaving");
    }

    #[test]
    fn excess_is_overshoot_within_the_allowance_and_uncovered_beyond() {
        let mut fleet = Fleet::joined_in(MODE, quota(), START + 5_000, 2);
        cut_all(&mut fleet);
        let handle = fleet.pods[0].handle.clone();
        let mut permit = handle.try_acquire(Claim::tokens(520)).expect("500 and 20 of 50");
        permit.start();
        assert_eq!(overshoot_stats(&fleet, 0), (0, 0, 100, 20));
        permit.settle(580);
        assert_eq!(overshoot_stats(&fleet, 0), (0, 0, 100, 80));
        assert_eq!(fleet.pods[0].handle.standings()[0].debt, 80);
        fleet.run_until(START + 4 * MINUTE);
        assert_eq!(overshoot_stats(&fleet, 0), (50, 30, 100, 0));
        assert_eq!(overshoot_stats(&fleet, 1).0, 0);
    }

    #[test]
    fn joining_forfeits_standalone_rights_and_their_allowance() {
        let clock = ManualClock::default();
        clock.set(START + 5_000);
        let policy = Policy { mode: MODE, ..Policy::default() };
        let limiter = Limiter::builder().deployment_with("a", [quota()], policy).clock(clock).build().expect("valid");
        let handle = limiter.handle("a").expect("configured");
        assert_eq!(handle.standings()[0].spendable, 1_100);
        for amount in [1_000, 30] {
            handle.try_acquire(Claim::tokens(amount)).expect("covered").settle(amount);
        }
        let id = quotum::ledger::ReplicaId::new(limiter.now(), 5);
        let slot = quotum::ledger::Endpoint { node: "pod".into(), addr: address(0), exclusive: true };
        let settings = RosterSettings { directory: Directory::Static, ..RosterSettings::default() };
        limiter.attach(id, slot, settings, std::time::Duration::from_millis(100)).expect("it joins once");
        let standing = handle.standings()[0];
        assert_eq!((standing.spendable, standing.used, standing.debt), (0, 1_030, 30));
    }
}

mod sum {
    use super::*;

    const TENTH: Mode = Mode::Sum { margin: Margin::Fixed(Portion::percent(10)) };
    const AUTO: Mode = Mode::Sum { margin: Margin::Auto };

    /// Returns how much a pod can still spend, given the fleet-wide usage it knows of.
    fn spendable(fleet: &Fleet, pod: usize) -> u64 {
        fleet.pods[pod].handle.standings()[0].spendable
    }

    #[test]
    fn a_partition_reaches_the_bound_and_no_more() {
        let mut fleet = Fleet::joined_in(TENTH, quota(), START + 5_000, 4);
        cut_all(&mut fleet);
        assert_eq!(overshoot_stats(&fleet, 0).2, 3 * 900 - 100);
        assert_eq!(fleet.drain_all(1), LIMIT + 3 * 900 - 100);
    }

    #[test]
    fn margin_and_bound_are_correct_for_tiny_slices() {
        // A sliding limit of 10 per minute admits 2 per slice (15 s part of the window), and a 20% safety margin of
        // that must not round to zero. With 1 per slice there can be no margin, or nothing would ever be admitted.
        let fifth = Mode::Sum { margin: Margin::Fixed(Portion::percent(20)) };
        for (limit, bound) in [(10, 0), (5, 5)] {
            let mut fleet = Fleet::joined_in(fifth, Quota::tokens(limit).per_minute().sliding(), START + 14_000, 2);
            cut_all(&mut fleet);
            assert_eq!(overshoot_stats(&fleet, 0).2, bound);
            let mut used = 0;
            for at_s in [14, 16, 31, 46, 61] {
                fleet.run_until(START + at_s * 1_000);
                used += fleet.drain_all(1);
            }
            assert_eq!(used, limit + bound, "usage over 47 seconds, which span five slices");
        }
    }

    #[test]
    fn connected_replicas_admit_the_limit_minus_the_margin() {
        let mut fleet = Fleet::joined_in(TENTH, quota(), START + 5_000, 4);
        let mut taken = 0;
        for _ in 0..30 {
            for pod in 0..4 {
                taken += u64::from(fleet.pods[pod].try_take(10)) * 10;
                fleet.run(1);
            }
        }
        assert_eq!(taken, 900);
        assert_eq!(fleet.used(START), 900);
        assert!(fleet.pods.iter().all(|pod| pod.handle.standings()[0].margin_unreachable == 100));
        assert_eq!(fleet.rights(START), 0);
    }

    #[test]
    fn admits_before_joining_and_requests_no_rights() {
        let mut fleet = Fleet::new(quota(), START + 5_000);
        fleet.policy.mode = TENTH;
        let settings = RosterSettings { on_silence: OnSilence::Closed, ..RosterSettings::default() };
        let pod = fleet.start(0, Directory::Static, settings);
        fleet.list(pod, &[address(0), address(1)]);
        fleet.run(3);
        assert_eq!(fleet.pods[pod].joined(), None);
        assert_eq!(spendable(&fleet, pod), 900);
        assert_eq!(overshoot_stats(&fleet, pod).2, 800, "the listed but unreachable pod may also admit 900");
        assert_eq!(fleet.pods[pod].drain(1), 900);
        let denied = fleet.pods[pod].handle.try_acquire(Claim::tokens(5)).expect_err("nothing is left");
        assert!(matches!(denied, Denied::Exhausted { .. }), "{denied}: no replica can spend the margin");
        fleet.run(3);
        assert!(!fleet.sent.iter().any(|letter| matches!(letter.message, Some(Message::Request(_)))));
    }

    #[test]
    fn request_over_the_limit_minus_a_fixed_margin_is_too_large() {
        let fleet = Fleet::joined_in(TENTH, quota(), START + 5_000, 2);
        let denied = fleet.pods[0].handle.try_acquire(Claim::tokens(901)).expect_err("more than 900");
        assert!(matches!(denied, Denied::TooLarge { requested: 901, .. }), "{denied}");
        assert!(fleet.pods[0].try_take(900));
    }

    #[test]
    fn late_refund_by_a_peer_becomes_spendable() {
        let mut fleet = Fleet::joined_in(TENTH, quota(), START + 5_000, 2);
        let handle = fleet.pods[1].handle.clone();
        let permit = handle.try_acquire(Claim::tokens(600)).expect("900 are there");
        fleet.run(1);
        assert_eq!(spendable(&fleet, 0), 300);
        permit.refund();
        fleet.run(1);
        assert_eq!(spendable(&fleet, 0), 900);
    }

    #[test]
    fn refund_by_a_peer_wakes_queued_requests() {
        let mut fleet = Fleet::joined_in(TENTH, quota(), START + 5_000, 2);
        let permit = fleet.pods[1].handle.clone();
        let permit = permit.try_acquire(Claim::tokens(500)).expect("900 are there");
        fleet.run(1);
        let handle = fleet.pods[0].handle.clone();
        let (mut waiting, wakes) = (handle.acquire(Claim::tokens(600)), std::sync::Arc::default());
        assert!(fleet::poll(&mut waiting, &wakes).is_pending());
        permit.refund();
        fleet.pods[1].limiter.with_ledger(|ledger, now| ledger.handle_tick(now));
        fleet.settle();
        assert_eq!(wakes.count(), 1);
        assert!(matches!(fleet::poll(&mut waiting, &wakes), std::task::Poll::Ready(Ok(_))));
    }

    #[test]
    fn automatic_margin_tracks_possibly_unreported_peer_usage() {
        let mut fleet = Fleet::joined_in(AUTO, quota(), START + 5_000, 2);
        assert_eq!(
            (spendable(&fleet, 0), overshoot_stats(&fleet, 0).2),
            (LIMIT, LIMIT),
            "nothing measured, nothing held back"
        );
        // Pod 1 spends 200 tokens per second for two seconds.
        for _ in 0..20 {
            assert!(fleet.pods[1].try_take(20));
            fleet.run(1);
        }
        let held_back = |fleet: &Fleet| LIMIT - fleet.pods[0].handle.standings()[0].used - spendable(fleet, 0);
        let connected = held_back(&fleet);
        assert!((40..=80).contains(&connected), "expected about 2 x two ticks of 20 tokens: {connected}");
        cut_all(&mut fleet);
        fleet.run(10);
        let silent = held_back(&fleet);
        assert!((300..=480).contains(&silent), "expected about 2 x one second of up to 200 tokens: {silent}");
        let (.., expected) = overshoot_stats(&fleet, 0);
        assert_eq!(expected, 0, "the margin is twice the expected unreported usage");
        fleet.run(300);
        assert_eq!(held_back(&fleet), LIMIT / 2, "the margin is capped at the peer's even share");
        fleet.cut.clear();
        fleet.run(20);
        assert!(held_back(&fleet) <= 80, "the peer is reachable again");
        // A new window starts with no unreported usage, however long the peer has been unreachable.
        cut_all(&mut fleet);
        fleet.run_until(START + MINUTE);
        assert!(held_back(&fleet) <= 40);
    }

    /// Returns the demand that pod 1 reports to its peers, in tokens per second.
    fn demand(fleet: &Fleet) -> u64 {
        fleet.pods[1].limiter.with_ledger(|ledger, _| ledger.own_rows()[0].demand)
    }

    #[test]
    fn low_rates_are_measured_accurately() {
        // Take one token once per `every` ticks of 100 ms.
        for (every, per_second) in [(1, 10.0), (2, 5.0), (5, 2.0), (20, 0.5)] {
            let mut fleet = Fleet::joined_in(AUTO, quota(), START + 5_000, 2);
            let mut sum = 0;
            for tick in 0..400 {
                assert!(tick % every != 0 || fleet.pods[1].try_take(1));
                fleet.run(1);
                // Skip the first ten seconds, while the estimate converges.
                sum += if tick < 100 { 0 } else { demand(&fleet) };
            }
            let mean = sum as f64 / 300.0;
            assert!((mean - per_second).abs() <= per_second / 20.0, "{mean} for {per_second}");
            fleet.run(100);
            assert_eq!(demand(&fleet), 0, "demand decays to zero without traffic");
        }
    }

    #[test]
    fn automatic_margin_accounts_for_low_rates() {
        let mut fleet = Fleet::joined_in(AUTO, quota(), START + 5_000, 2);
        for _ in 0..50 {
            assert!(fleet.pods[1].try_take(1));
            fleet.run(1);
        }
        cut_all(&mut fleet);
        fleet.run(10);
        let held_back = LIMIT - fleet.pods[0].handle.standings()[0].used - spendable(&fleet, 0);
        assert!((18..=28).contains(&held_back), "expected about 2 x one second of 10 tokens: {held_back}");
    }

    #[test]
    fn exhausted_limit_sends_no_rights_requests() {
        let mut fleet = Fleet::joined_in(TENTH, quota(), START + 5_000, 2);
        assert_eq!(fleet.pods[0].drain(10), 900);
        let handle = fleet.pods[0].handle.clone();
        let (mut waiting, wakes) = (handle.acquire(Claim::tokens(5)), std::sync::Arc::default());
        let refused = fleet::poll(&mut waiting, &wakes);
        assert!(
            matches!(refused, std::task::Poll::Ready(Err(Denied::Exhausted { .. }))),
            "there is nothing to wait for"
        );
        fleet.run(3);
        assert!(!fleet.sent.iter().any(|letter| matches!(letter.message, Some(Message::Request(_)))));
    }

    #[test]
    fn oversized_request_does_not_count_as_demand() {
        let mut fleet = Fleet::joined_in(AUTO, quota(), START + 5_000, 3);
        assert!(fleet.pods.iter().all(|pod| pod.try_take(1)));
        fleet.run(30);
        let giant = Claim::prompt_and_output(10, 128 * i32::MAX as u64);
        assert!(matches!(fleet.pods[0].handle.try_acquire(giant), Err(Denied::TooLarge { .. })));
        for _ in 0..30 {
            fleet.run(1);
            assert!(spendable(&fleet, 1) > LIMIT - 20, "{}", spendable(&fleet, 1));
        }
    }

    #[test]
    fn expected_overshoot_is_measured_with_a_fixed_margin() {
        let mut fleet = Fleet::joined_in(Mode::Sum { margin: Margin::Fixed(Portion::ZERO) }, quota(), START + 5_000, 2);
        for _ in 0..20 {
            assert!(fleet.pods[1].try_take(20));
            fleet.run(1);
        }
        cut_all(&mut fleet);
        fleet.run(10);
        let expected = overshoot_stats(&fleet, 0).3;
        assert!((150..=225).contains(&expected), "expected one second of up to 200 tokens: {expected}");
    }

    #[test]
    fn overshoot_and_uncovered_usage_are_split_proportionally() {
        let mut fleet = Fleet::joined_in(TENTH, quota(), START + 5_000, 2);
        cut_all(&mut fleet);
        let spend = |fleet: &Fleet, pod: usize, reserved, used| {
            let handle = fleet.pods[pod].handle.clone();
            let mut permit = handle.try_acquire(Claim::tokens(reserved)).expect("900 each");
            permit.start();
            permit.settle(used);
        };
        spend(&fleet, 0, 900, 900);
        spend(&fleet, 1, 900, 1_100);
        fleet.cut.clear();
        fleet.run_until(START + 4 * MINUTE);
        let (one, other) = (overshoot_stats(&fleet, 0), overshoot_stats(&fleet, 1));
        // 2,000 tokens were used of 1,000. The mode allows 800 of that excess, and the other 200 count as uncovered.
        assert_eq!((one.0 + other.0, one.1 + other.1), (800, 200));
        assert_eq!((one.0, one.1), (360, 90), "45% of each, since this pod used 900 of the 2,000");
    }

    #[test]
    fn dead_predecessor_counts_toward_the_bound() {
        let mut fleet = Fleet::joined_in(TENTH, quota(), START + 5_000, 3);
        fleet.kill(2);
        fleet.pass(1);
        let again = fleet.start(2, Directory::Static, RosterSettings::default());
        fleet.list(again, &[address(0), address(1), address(2)]);
        fleet.run(3);
        assert_eq!(overshoot_stats(&fleet, 0).2, 3 * 900 - 100, "the dead one may have spent 900");
        fleet.run_until(START + 3 * MINUTE);
        assert_eq!(overshoot_stats(&fleet, 0).2, 2 * 900 - 100);
    }

    #[test]
    fn sum_replica_transfers_no_rights_to_a_strict_peer() {
        let mut fleet = Fleet::joined_in(Mode::Strict, quota(), START + 5_000, 1);
        fleet.policy.mode = TENTH;
        let other = fleet.start(1, Directory::Name, RosterSettings::default());
        fleet.list(other, &[address(0), address(1)]);
        fleet.run(3);
        assert_eq!(fleet.pods[0].drain(1), LIMIT);
        fleet.run(1);
        assert_eq!(spendable(&fleet, other), 0, "it sees the strict peer's usage");
        let strict = fleet.pods[0].handle.clone();
        let (mut waiting, wakes) = (strict.acquire(Claim::tokens(5)), std::sync::Arc::default());
        let _ = fleet::poll(&mut waiting, &wakes);
        fleet.settle();
        assert_eq!(fleet.pods[other].rights(START), 0);
        assert_eq!(fleet.used(START), LIMIT);
    }
}

/// A token bucket works by carrying a pod's unspent quota forward in time, but in `sum` mode pods own no quota to
/// carry.
#[test]
fn sum_mode_supports_sliding_and_daily_windows_but_not_buckets() {
    let build = |quota| {
        let policy = Policy { mode: Mode::Sum { margin: Margin::Auto }, ..Policy::default() };
        Limiter::builder().deployment_with("a", [quota], policy).build()
    };
    let refused = build(Quota::tokens(100_000).per_minute().bucket(100_000)).expect_err("a bucket");
    assert!(matches!(refused, BuildError::SumOfBucket { .. }), "{refused}");
    let day = Quota::tokens(100_000).per(std::time::Duration::from_secs(86_400));
    for quota in [day, Quota::tokens(100_000).per_minute().sliding()] {
        let limiter = build(quota).expect("valid");
        let handle = limiter.handle("a").expect("configured");
        assert_eq!(handle.standings()[0].spendable, quota.largest_claim());
        assert!(handle.try_acquire(Claim::tokens(quota.largest_claim())).is_ok());
    }
}

/// When the mode is reloaded under traffic, each window keeps the mode it was opened in.
#[test]
fn mode_change_applies_from_the_next_window() {
    let modes = [
        Mode::Strict,
        Mode::Elastic { beta: Portion::percent(10) },
        Mode::Sum { margin: Margin::Fixed(Portion::percent(10)) },
    ];
    for (old, new) in modes.iter().flat_map(|old| modes.iter().map(move |new| (*old, *new))) {
        let fleet = &mut Fleet::joined_in(old, quota(), START + 5_000, 2);
        cut_all(fleet);
        let bound = |mode: Mode| LIMIT + mode.overshoot_bound(quota(), 2).expect("the mode has an overshoot bound");
        assert!(fleet.pods.iter().all(|pod| pod.try_take(100)));
        for pod in &mut fleet.pods {
            let policy = Policy { mode: new, edge: std::time::Duration::ZERO, ..Policy::default() };
            let wanted = Limiter::builder().deployment_with(fleet::DEPLOYMENT, [quota()], policy);
            pod.limiter = pod.limiter.reconfigure(wanted).expect("valid");
            pod.handle = pod.limiter.handle(fleet::DEPLOYMENT).expect("configured");
        }
        fleet.run(1);
        assert_eq!(200 + fleet.drain_all(1), bound(old), "{old} to {new}");
        fleet.run_until(START + MINUTE);
        assert_eq!(fleet.drain_all(1), bound(new), "{old} to {new}");
        assert_eq!(fleet.used(START + MINUTE), bound(new));
    }
}

#[test]
fn deployments_that_share_a_limit_must_have_the_same_mode() {
    let policy = |mode| Policy { mode, limit_id: Some("shared".into()), ..Policy::default() };
    let build = |one, other| {
        Limiter::builder()
            .deployment_with("a", [quota()], policy(one))
            .deployment_with("b", [quota()], policy(other))
            .build()
    };
    let elastic = Mode::Elastic { beta: Portion::percent(5) };
    assert!(build(elastic, elastic).is_ok());
    for other in [Mode::Strict, Mode::Observe, Mode::Elastic { beta: Portion::percent(6) }] {
        let clash = build(elastic, other).expect_err("the modes differ");
        assert!(matches!(clash, BuildError::SharedMode { .. }), "{clash}");
        assert!(clash.to_string().contains("elastic with beta 0.05"), "{clash}");
    }
}
