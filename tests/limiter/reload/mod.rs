//! Reloading limits in a running fleet: which version each pod enforces, and from when.

mod any_order;
mod differing;
mod held;
mod lengths;
mod readded;
mod units;

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, Key, LimitId, Message, RosterSettings, Row, WindowId};
use quotum::{Claim, Limiter, Mode, Policy, Quota, Unit};

use crate::fleet::{self, DEPLOYMENT, Fleet};

const MINUTE: u64 = 60_000;
const LIMIT: u64 = 9_000;
const START: u64 = 1_000 * MINUTE;

fn minute(tokens: u64) -> Quota {
    Quota::tokens(tokens).per_minute()
}

fn fleet(pods: usize) -> Fleet {
    Fleet::joined(minute(LIMIT), START + 1_000, pods)
}

/// Spends every pod's own quota and what peers transfer to it, in enough rounds to use up the limit. Returns the total.
fn spend(fleet: &mut Fleet) -> u64 {
    let mut spent = 0;
    for _ in 0..6 {
        let handles: Vec<_> = fleet.pods.iter().filter(|pod| pod.alive).map(|pod| pod.handle.clone()).collect();
        let mut waiting = Vec::new();
        spent += fleet.drain_all(1);
        for handle in &handles {
            waiting.push((handle.acquire(Claim::tokens(1)), Arc::default()));
        }
        for (waiting, wakes) in &mut waiting {
            if let Poll::Ready(Ok(mut permit)) = fleet::poll(waiting, wakes) {
                permit.start();
                spent += 1;
            }
        }
        fleet.settle();
        for (mut waiting, wakes) in waiting {
            // Poll only futures that were woken. One that completed above must not be polled again.
            if wakes.count() > 0
                && let Poll::Ready(Ok(mut permit)) = fleet::poll(&mut waiting, &wakes)
            {
                permit.start();
                spent += 1;
            }
        }
    }
    spent
}

fn switches(fleet: &Fleet, pod: usize) -> Vec<(u64, u64)> {
    let status = fleet.pods[pod].limiter.status();
    status.limits[0].switches.iter().map(|switch| (switch.to.amount(), switch.at.unix_ms())).collect()
}

/// Returns three pods, of which only the first `pods` have the deployment configured.
fn partly_configured(pods: usize, quota: Quota) -> Fleet {
    let mut fleet = Fleet::new(quota, START + 1_000);
    let list: Vec<_> = (0..3).map(fleet::address).collect();
    for pod in 0..3 {
        fleet.deployment = if pod < pods { DEPLOYMENT } else { "another" };
        let at = fleet.start(pod, Directory::Static, RosterSettings::default());
        fleet.list(at, &list);
    }
    fleet.run(3);
    fleet
}

/// Reserves `tokens` at one pod, with a quota transfer from peers if needed but without advancing time. Returns whether
/// it succeeded.
fn take_with_peers(fleet: &mut Fleet, pod: usize, tokens: u64) -> bool {
    let handle = fleet.pods[pod].handle.clone();
    let wakes = Arc::default();
    let mut waiting = handle.acquire(Claim::tokens(tokens));
    let mut result = fleet::poll(&mut waiting, &wakes);
    if result.is_pending() {
        fleet.settle();
        result = fleet::poll(&mut waiting, &wakes);
    }
    match result {
        Poll::Ready(Ok(mut permit)) => permit.start(),
        Poll::Ready(Err(_)) | Poll::Pending => return false,
    }
    true
}

/// Spends all that one pod can get, including transfers from its peers. Returns the fleet's usage in the current
/// minute.
fn spend_alone(fleet: &mut Fleet, pod: usize) -> u64 {
    fleet.pods[pod].drain(1);
    for tokens in [500; 60].into_iter().chain([50; 40]).chain([1; 40]) {
        take_with_peers(fleet, pod, tokens);
        fleet.run(1);
    }
    fleet.pods[pod].drain(1);
    fleet.used(fleet.now_ms - fleet.now_ms % MINUTE)
}

#[test]
fn a_limit_changes_at_the_next_window_start_and_not_before() {
    for limit in [LIMIT / 3, LIMIT * 2] {
        let mut fleet = fleet(1);
        fleet.pods[0].try_take(1_000);
        fleet.reload(0, [minute(limit)]);
        assert_eq!(switches(&fleet, 0), [(limit, START + MINUTE)], "the status shows the pending change");
        assert_eq!(fleet.pods[0].drain(1), LIMIT - 1_000, "this window keeps its limit");
        fleet.run_until(START + MINUTE);
        assert_eq!(fleet.pods[0].drain(1), limit);
        assert_eq!(fleet.pods[0].handle.quotas().collect::<Vec<_>>(), [minute(limit)]);
        assert_eq!(switches(&fleet, 0), []);
    }
}

#[test]
fn old_and_new_side_by_side_spend_at_most_the_larger_limit() {
    for (old, new) in [(LIMIT, 2 * LIMIT), (2 * LIMIT, LIMIT)] {
        let mut fleet = Fleet::joined(minute(old), START + 1_000, 3);
        let mut expected = old;
        for pod in 0..4 {
            let window = START + pod as u64 * MINUTE;
            fleet.run_until(window + 1_000);
            spend(&mut fleet);
            assert_eq!(fleet.used(window), expected, "{pod} of 3 have switched from {old} to {new}");
            assert!(expected <= old.max(new));
            if pod < 3 {
                fleet.reload(pod, [minute(new)]);
                expected = expected - old / 3 + new / 3;
            }
        }
        fleet.run(20);
        for pod in 0..3 {
            let limit = &fleet.pods[pod].limiter.status().limits[0];
            assert_eq!(limit.mismatches, [], "all pods enforce the same limit again");
        }
    }
}

/// While pods have different limits, quota from the larger limit can also be transferred to and through pods that have
/// the smaller one.
#[test]
fn no_transfer_is_lost_while_amounts_differ() {
    let mut fleet = fleet(4);
    fleet.reload(3, [minute(2 * LIMIT)]);
    fleet.run_until(START + MINUTE + 1_000);
    for _ in 0..200 {
        fleet.pods[0].drain(10);
        fleet.run(1);
    }
    assert!(fleet.pods[0].used(START + MINUTE) > LIMIT, "with its peers' rights it spends more than its own limit");
    spend(&mut fleet);
    assert_eq!(fleet.used(START + MINUTE), LIMIT / 4 * 3 + 2 * LIMIT / 4);
}

#[test]
fn change_within_the_lead_time_skips_the_next_window() {
    let mut fleet = fleet(2);
    spend(&mut fleet);
    fleet.run_until(START + MINUTE - 1_000);
    fleet.reload(0, [minute(2 * LIMIT)]);
    assert_eq!(switches(&fleet, 0), [(2 * LIMIT, START + 2 * MINUTE)]);
    fleet.run_until(START + MINUTE + 1_000);
    spend(&mut fleet);
    assert_eq!(fleet.used(START + MINUTE), LIMIT, "the window's shares were already fixed");
}

#[test]
fn a_window_that_a_fast_peer_has_opened_here_keeps_its_limit() {
    let mut fleet = fleet(2);
    spend(&mut fleet);
    fleet.offsets.insert(1, 2_000);
    fleet.run_until(START + MINUTE - 3_500);
    fleet.reload(0, [minute(2 * LIMIT)]);
    // The peer's clock is ahead, so it has already sent a usage record for the next window. That window keeps the old
    // limit, and the change applies one window later.
    assert_eq!(switches(&fleet, 0), [(2 * LIMIT, START + 2 * MINUTE)]);
}

#[test]
fn pending_change_can_be_cancelled_or_replaced() {
    let mut fleet = fleet(2);
    fleet.reload(0, [minute(2 * LIMIT)]);
    fleet.reload(0, [minute(3 * LIMIT)]);
    assert_eq!(switches(&fleet, 0), [(3 * LIMIT, START + MINUTE)], "the second replaces the first");
    fleet.reload(0, [minute(LIMIT)]);
    assert_eq!(switches(&fleet, 0), [], "nothing is left to change");
    fleet.run_until(START + MINUTE - 1_000);
    fleet.reload(0, [minute(2 * LIMIT)]);
    fleet.reload(0, [minute(3 * LIMIT)]);
    fleet.run_until(START + 2 * MINUTE - 1_000);
    fleet.reload(0, [minute(4 * LIMIT)]);
    let pending = [(3 * LIMIT, START + 2 * MINUTE), (4 * LIMIT, START + 3 * MINUTE)];
    assert_eq!(switches(&fleet, 0), pending, "a change stays once its window's shares are fixed");
}

#[test]
fn new_window_length_starts_at_an_old_window_boundary() {
    let mut fleet = fleet(2);
    fleet.pods[0].try_take(1_000);
    fleet.run_until(START + 5_000);
    fleet.reload(0, [Quota::tokens(1_000).per(Duration::from_secs(20))]);
    assert_eq!(switches(&fleet, 0), [(1_000, START + MINUTE)]);
    fleet.run_until(START + 59_000);
    assert_eq!(spend(&mut fleet), LIMIT - 1_000, "until then the old limit applies, and its rights can be transferred");
    fleet.run_until(START + MINUTE);
    assert_eq!(fleet.pods[0].drain(1), 500, "its share of the new one, and no more of the old");
    assert_eq!(fleet.pods[1].drain(1), LIMIT / 2);
    // Change the window length back to 60 s. That takes effect at the start of the next minute.
    fleet.reload(0, [minute(LIMIT)]);
    assert_eq!(switches(&fleet, 0), [(LIMIT, START + 2 * MINUTE)]);
    fleet.run_until(START + 2 * MINUTE);
    spend(&mut fleet);
    assert_eq!(fleet.used(START + 2 * MINUTE), LIMIT);
}

#[test]
fn a_reservation_just_before_a_switch_is_charged_and_settled_on_both_sides() {
    for new in [minute(LIMIT * 2), Quota::tokens(LIMIT * 2).per(Duration::from_secs(30))] {
        let mut fleet = Fleet::new(minute(LIMIT), START + 1_000);
        fleet.policy = Policy { edge: Duration::from_millis(50), ..Policy::default() };
        fleet.start(0, Directory::Alone, RosterSettings::default());
        fleet.reload(0, [new]);
        let at = switches(&fleet, 0)[0].1;
        fleet.pass(at - 20 - fleet.now_ms);
        let handle = fleet.pods[0].handle.clone();
        let permit = handle.try_acquire(Claim::tokens(100)).expect("fits both");
        let charged = |fleet: &Fleet| (fleet.used(START), fleet.used(at));
        assert_eq!(charged(&fleet), (100, 100));
        fleet.pass(5_000);
        assert!(fleet.pods[0].try_take(7));
        permit.settle(60);
        assert_eq!(charged(&fleet), (60, 67));
    }
}

#[test]
fn request_queued_across_a_switch_is_charged_to_the_new_limit() {
    let mut fleet = Fleet::new(minute(LIMIT), START + 1_000);
    fleet.policy.wait = Duration::from_secs(30);
    let list: Vec<_> = (0..2).map(fleet::address).collect();
    for pod in 0..2 {
        let at = fleet.start(pod, Directory::Static, RosterSettings::default());
        fleet.list(at, &list);
    }
    fleet.run(3);
    fleet.pods[0].drain(1);
    fleet.reload(0, [Quota::tokens(1_000).per(Duration::from_secs(20))]);
    fleet.run_until(START + 59_500);
    fleet.pods[0].drain(1);
    fleet.cut.insert((0, 1));
    let (handle, wakes) = (fleet.pods[0].handle.clone(), Arc::default());
    let mut waiting = handle.acquire(Claim::tokens(100));
    assert!(fleet::poll(&mut waiting, &wakes).is_pending());
    fleet.run_until(START + MINUTE);
    let Poll::Ready(Ok(permit)) = fleet::poll(&mut waiting, &wakes) else { panic!("the new window has its share") };
    assert_eq!(fleet.pods[0].used(START + MINUTE), 100);
    permit.settle(40);
    assert_eq!(fleet.pods[0].used(START + MINUTE), 40, "and settled there");
}

#[test]
fn added_unit_applies_from_the_next_window_and_removal_is_immediate() {
    let mut fleet = fleet(1);
    fleet.reload(0, [minute(LIMIT), Quota::requests(2).per_minute()]);
    assert_eq!((0..5).filter(|_| fleet.pods[0].try_take(1)).count(), 5, "not yet");
    fleet.run_until(START + MINUTE);
    assert_eq!((0..5).filter(|_| fleet.pods[0].try_take(1)).count(), 2);
    let kept = fleet.pods[0].handle.clone();
    let permit = kept.try_acquire(Claim::tokens(0).with(Unit::Requests, 0)).expect("nothing");
    fleet.reload(0, [minute(LIMIT)]);
    assert_eq!((0..5).filter(|_| fleet.pods[0].try_take(1)).count(), 5, "lifted");
    permit.settle(0);
    assert!(!fleet.pods[0].try_take(LIMIT), "the token quota still applies");
}

#[test]
fn existing_handle_enforces_a_newly_added_unit() {
    let mut fleet = fleet(1);
    fleet.reload(0, [minute(LIMIT), Quota::requests(2).per_minute()]);
    fleet.run_until(START + MINUTE);
    // Claim zero tokens, so that only the added request quota can reject.
    let taken = (0..5).filter(|_| fleet.pods[0].handle.try_acquire(Claim::tokens(0)).map(|mut p| p.start()).is_ok());
    assert_eq!(taken.count(), 2);
}

#[test]
fn a_permit_from_before_a_change_settles_into_what_it_was_charged_to() {
    let mut fleet = fleet(1);
    let kept = fleet.pods[0].handle.clone();
    let (small, large) = (kept.try_acquire(Claim::tokens(100)), kept.try_acquire(Claim::tokens(100)));
    fleet.reload(0, [Quota::tokens(1_000).per(Duration::from_secs(20))]);
    fleet.run_until(START + 65_000);
    assert!(fleet.pods[0].try_take(300));
    small.expect("fits").settle(30);
    large.expect("fits").settle(150);
    assert_eq!(fleet.used(START), 180);
    assert_eq!(fleet.used(START + MINUTE), 300, "the new window is unaffected");
}

#[test]
fn a_removed_deployment_is_limited_while_a_handle_is_kept_and_then_forgotten() {
    let clock = fleet::ManualClock::default();
    clock.set(START);
    let build =
        |ids: &[&str]| ids.iter().fold(Limiter::builder(), |builder, id| builder.deployment(*id, [minute(LIMIT)]));
    let first = build(&["a", "b"]).clock(clock.clone()).seed(1).build().expect("valid");
    let kept = first.handle("b").expect("configured");
    let mut permit = kept.try_acquire(Claim::tokens(LIMIT - 100)).expect("fits");
    permit.start();
    let second = first.reconfigure(build(&["a"])).expect("valid");
    assert!(second.handle("b").is_err());
    assert_eq!(second.status().limits.len(), 1);
    assert!(kept.try_acquire(Claim::tokens(101)).is_err(), "still limited");
    permit.settle(100);
    assert_eq!(kept.standings()[0].used, 100, "and still settled");
    let third = second.reconfigure(build(&["a", "b"])).expect("valid");
    assert_eq!(third.handle("b").expect("configured again").standings()[0].used, 100, "the same limit");
    let fourth = third.reconfigure(build(&["a"])).expect("valid");
    drop((first, second, third, kept));
    for _ in 0..5 {
        clock.set(fourth.now().unix_ms() + MINUTE);
        fourth.with_ledger(|ledger, now| ledger.handle_tick(now));
    }
    assert_eq!(fourth.with_ledger(|ledger, _| ledger.keys_held()), 1, "its memory is free");
    let fifth = fourth.reconfigure(build(&["a", "b"])).expect("valid");
    assert!(fifth.handle("b").expect("configured").try_acquire(Claim::tokens(LIMIT)).is_ok());
}

#[test]
fn a_removed_and_readded_limit_does_not_get_a_second_share_of_its_window() {
    let mut fleet = fleet(3);
    spend(&mut fleet);
    for _ in 0..3 {
        for pod in 0..3 {
            fleet.remove(pod);
        }
        fleet.run(5);
        for pod in 0..3 {
            fleet.reload(pod, [minute(LIMIT)]);
        }
        spend(&mut fleet);
    }
    assert_eq!(fleet.used(START), LIMIT);
}

#[test]
fn a_policy_changes_at_once_for_kept_handles_too() {
    let mut fleet = fleet(1);
    fleet.pods[0].drain(1);
    fleet.policy = Policy { mode: Mode::Observe, ..fleet.policy };
    fleet.reload(0, [minute(LIMIT)]);
    assert!(fleet.pods[0].try_take(1), "observe mode does not reject");
    assert_eq!(fleet.pods[0].handle.policy().mode, Mode::Observe);
    assert_eq!(switches(&fleet, 0), [], "no limit has changed");
}

#[test]
fn deployments_that_share_a_limit_change_together() {
    let clock = fleet::ManualClock::default();
    clock.set(START);
    let policy = Policy { limit_id: Some("shared".into()), ..Policy::default() };
    let build = |ids: &[&str], quotas: &[Quota]| {
        let quotas = || quotas.iter().copied();
        ids.iter().fold(Limiter::builder(), |all, id| all.deployment_with(*id, quotas(), policy.clone()))
    };
    let both = [minute(LIMIT), Quota::requests(3).per_minute()];
    let first = build(&["a", "b"], &[minute(LIMIT)]).clock(clock.clone()).seed(1).build().expect("valid");
    let (a, b) = (first.handle("a").expect("configured"), first.handle("b").expect("configured"));
    first.reconfigure(build(&["a"], &both)).expect("valid");
    clock.set(START + MINUTE);
    let take = |handle: &quotum::Handle| handle.try_acquire(Claim::tokens(1)).map(|mut permit| permit.start()).is_ok();
    assert!(take(&a) && take(&b) && take(&a));
    assert!(!take(&b), "the removed deployment's handle still uses the shared limit");
}

#[test]
fn a_new_deployment_is_limited_at_once() {
    let mut fleet = partly_configured(0, minute(LIMIT));
    fleet.run_until(START + MINUTE + 1_000);
    for pod in 0..3 {
        fleet.deploy(pod, DEPLOYMENT, minute(LIMIT));
    }
    fleet.drain_all(1);
    assert_eq!(fleet.used(START + MINUTE), LIMIT);
}

#[test]
#[ignore = "study: fills the table of limits"]
fn limits_held_for_peers_are_capped() {
    let mut fleet = partly_configured(0, minute(LIMIT));
    let row = |number: u64, replica| Row {
        replica,
        key: Key { limit: LimitId::from_bits(number), quota: minute(LIMIT) },
        window: WindowId::starting(quotum::Timestamp::from_unix_ms(START)),
        version: 1,
        reserved: 0,
        refunded: 0,
        given: Vec::new(),
        is_settled: false,
        part: None,
        spendable: 0,
        demand: 0,
        typical: 0,
    };
    let peer = fleet.pods[1].id;
    for number in 0..2_000 {
        let message = Message::Row(row(number, peer));
        fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.handle_message(peer, message, now));
    }
    let status = fleet.pods[0].limiter.status();
    assert_eq!((status.held, status.ignored.too_many_keys), (1_024, 976));
    fleet.run_until(START + 4 * MINUTE);
    assert_eq!(fleet.pods[0].limiter.status().held, 0, "held limits expire");
}

#[test]
fn a_wrong_configuration_changes_nothing() {
    let mut fleet = fleet(1);
    let wrong = Limiter::builder().deployment(DEPLOYMENT, [minute(1)]).deployment("other", []);
    let error = fleet.pods[0].limiter.reconfigure(wrong).expect_err("no quota");
    assert!(error.to_string().contains("\"other\""), "{error}");
    assert_eq!(switches(&fleet, 0), []);
    fleet.run_until(START + MINUTE);
    assert_eq!(fleet.pods[0].drain(1), LIMIT);
}
