//! Rollouts that are faster than the DNS cache, and pods that are killed soon after SIGTERM.

use std::collections::BTreeMap;

use quotum::Claim;
use quotum::ledger::{Directory, FirstWindow, Ledger, Message, Note, OnSilence, RosterNote, RosterSettings};

use super::{LIMIT, MINUTE, START, quota, settings};
use crate::fleet::{Fleet, address};
use crate::size::cases;

/// Returns pods behind a headless Service that have used up the first window.
fn running(pods: usize, settings: RosterSettings) -> Fleet {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    let all: Vec<_> = (0..pods).map(address).collect();
    for pod in 0..pods {
        fleet.start(pod, Directory::Name, settings);
        fleet.list(pod, &all);
    }
    fleet.run(5);
    assert_eq!(fleet.drain_all(10), LIMIT);
    fleet
}

/// Shuts a pod down gracefully. It exits as soon as its limiter reports that it has finished leaving.
fn stop(fleet: &mut Fleet, pod: usize) {
    fleet.pods[pod].limiter.with_ledger(Ledger::leave);
    let deadline = fleet.now_ms + 10_000;
    while !fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.has_left(now)) {
        assert!(fleet.now_ms < deadline, "leaving takes less than the proxy allows for it");
        fleet.run(1);
    }
    fleet.kill(pod);
}

/// Replaces three pods, a second apart, while DNS lists only the old ones.
fn roll(fleet: &mut Fleet, settings: RosterSettings) {
    for old in 0..3 {
        let new = fleet.start(10 + old, Directory::Name, settings);
        fleet.list(new, &[address(0), address(1), address(2)]);
        fleet.run(10);
        stop(fleet, old);
    }
}

fn gave_up(fleet: &Fleet, pod: usize) -> bool {
    let mut notes = std::iter::from_fn(|| fleet.pods[pod].limiter.with_ledger(|ledger, _| ledger.poll_note()));
    notes.any(|note| matches!(note, Note::Roster(RosterNote::GaveUp { .. })))
}

#[test]
fn a_rollout_inside_the_dns_cache_neither_repeats_nor_loses_a_window() {
    for second in cases([5, 15, 40, 50, 53, 54, 55, 56, 57, 58, 59]) {
        let mut fleet = running(3, settings());
        fleet.run_until(START + second * 1_000);
        roll(&mut fleet, settings());
        let refreshed = fleet.now_ms + 25_000;
        while fleet.now_ms < START + MINUTE + 50_000 {
            fleet.run(10);
            if fleet.now_ms >= refreshed {
                (3..6).for_each(|pod| fleet.list(pod, &[address(10), address(11), address(12)]));
            }
            fleet.drain_all(1);
            let window = fleet.now_ms - fleet.now_ms % MINUTE;
            assert_eq!(fleet.used(window), LIMIT, "rollout at second {second}, {} ms", fleet.now_ms - START);
        }
        assert!((3..6).all(|pod| !gave_up(&fleet, pod)), "rollout at second {second}");
    }
}

#[test]
fn closed_waits_for_dns_and_does_not_take_the_rollout_for_a_cold_start() {
    let closed = RosterSettings { on_silence: OnSilence::Closed, ..settings() };
    let mut fleet = running(3, closed);
    roll(&mut fleet, closed);
    assert!((3..6).all(|pod| fleet.pods[pod].joined().is_none()));
    (3..6).for_each(|pod| fleet.list(pod, &[address(10), address(11), address(12)]));
    fleet.run(100);
    assert_eq!(fleet.drain_all(1), 0, "the stale response showed that others ran before");
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn an_unlisted_newcomer_takes_no_share_after_its_sponsor_crashed_and_restarted() {
    let wait = RosterSettings { first_window: FirstWindow::Wait, ..settings() };
    let mut fleet = running(1, settings());
    fleet.run_until(START + 45_000);
    let newcomer = fleet.start(1, Directory::Name, wait);
    fleet.list(newcomer, &[address(0)]);
    fleet.run(5);
    assert!(fleet.pods[newcomer].joined().is_some());
    fleet.kill(0);
    let restarted = fleet.start(0, Directory::Name, wait);
    fleet.cut.extend([(newcomer, restarted), (restarted, newcomer)]);
    fleet.list(restarted, &[address(0)]);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT, "the restarted pod assumes that it is alone");
    fleet.cut.clear();
    for _ in 0..3 {
        [restarted, newcomer].into_iter().for_each(|pod| fleet.list(pod, &[address(0), address(1)]));
        fleet.run(5);
    }
    assert_eq!(fleet.drain_all(1), 0);
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.pods[newcomer].drain(1), LIMIT / 2);
    assert_eq!(fleet.pods[restarted].drain(1), LIMIT / 2);
}

/// Returns a fleet in its second window. Pod 2 joined through pod 0 before DNS listed it, and both have taken their
/// shares. Pod 0 has then crashed, so pod 2 has withdrawn its join. Pod 1 is idle and has received no gossip
/// since before the window, so it has not taken its share yet.
fn withdrawn_with_a_share() -> Fleet {
    let mut fleet = Fleet::new(quota(), START + 45_000);
    for (slot, listed) in [(0, &[address(0)][..]), (1, &[address(0), address(1)]), (2, &[address(0)])] {
        fleet.start(slot, Directory::Name, settings());
        fleet.list(slot, listed);
        fleet.run(5);
    }
    fleet.run_until(START + 57_000);
    fleet.cut.extend([(0, 1), (2, 1)]);
    fleet.run_until(START + MINUTE + 1_000);
    assert!(fleet.pods[0].try_take(LIMIT / 3) && fleet.pods[2].try_take(1));
    fleet.kill(0);
    fleet.pods[2].limiter.forget(&fleet.pods[0].id.to_string()).expect("it is a member");
    fleet.run(1);
    assert_eq!(fleet.pods[2].joined(), None);
    fleet
}

/// Runs the fleet while pod 1 receives everything from pod 2 but its usage, which would make pod 1 take its share.
fn run_losing_rows(fleet: &mut Fleet, ticks: usize) {
    for _ in 0..ticks {
        fleet.sent.clear();
        fleet.run(1);
        for packet in std::mem::take(&mut fleet.sent) {
            if (packet.from, packet.to) == (2, 1) && !matches!(packet.message, Some(Message::Row(_))) {
                fleet.force(&packet);
            }
        }
    }
}

fn rejoin(fleet: &mut Fleet) {
    fleet.list(2, &[address(1), address(2)]);
    run_losing_rows(fleet, 5);
    assert!(fleet.pods[2].joined() > Some(START + MINUTE));
    fleet.cut.clear();
}

#[test]
fn a_pod_that_waits_to_join_again_still_counts_in_the_window_of_its_share() {
    let mut fleet = withdrawn_with_a_share();
    run_losing_rows(&mut fleet, 30);
    assert_eq!(fleet.pods[2].joined(), None);
    fleet.drain_all(1);
    assert_eq!(fleet.used(START + MINUTE), LIMIT);
}

#[test]
fn a_pod_that_has_joined_again_still_counts_in_the_window_of_its_share() {
    let mut fleet = withdrawn_with_a_share();
    rejoin(&mut fleet);
    fleet.drain_all(1);
    assert_eq!(fleet.used(START + MINUTE), LIMIT);
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn a_pod_that_reloads_between_its_joins_still_counts_in_the_window_of_its_share() {
    let mut fleet = withdrawn_with_a_share();
    fleet.reload(2, [quota()]);
    run_losing_rows(&mut fleet, 30);
    rejoin(&mut fleet);
    fleet.drain_all(1);
    assert_eq!(fleet.used(START + MINUTE), LIMIT);
}

/// Peers count it in a window that starts between its joins, so that window loses its share.
#[test]
fn a_pod_that_waits_to_join_again_leaves_at_most_its_share_unused() {
    let mut fleet = withdrawn_with_a_share();
    fleet.cut.clear();
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.pods[2].joined(), None);
    fleet.drain_all(1);
    let used = fleet.used(START + 2 * MINUTE);
    assert!((LIMIT / 2..=LIMIT).contains(&used), "{used}");
    fleet.list(2, &[address(1), address(2)]);
    fleet.run_until(START + 3 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

/// It does not know who took shares between its two joins, although it announces the first window of the earlier one.
#[test]
fn a_pod_that_has_joined_again_is_no_sponsor() {
    let mut fleet = withdrawn_with_a_share();
    rejoin(&mut fleet);
    stop(&mut fleet, 1);
    let newcomer = fleet.start(3, Directory::Name, settings());
    fleet.list(newcomer, &[address(2)]);
    fleet.run(10);
    assert_eq!(fleet.pods[newcomer].joined(), None);
    fleet.list(newcomer, &[address(2), address(3)]);
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert!(fleet.pods[newcomer].joined().is_some());
    assert_eq!(fleet.drain_all(1), LIMIT);
}

/// Two newcomers that DNS does not list yet each reach only one member, and both members then crash. Neither newcomer
/// knows of the other, so neither may join.
#[test]
fn a_death_that_no_member_reported_does_not_complete_a_sponsored_join_h2() {
    let mut fleet = running(2, settings());
    fleet.cut.extend([(0, 1), (1, 0), (1, 2), (2, 1), (0, 3), (3, 0), (2, 3), (3, 2)]);
    for slot in [2, 3] {
        fleet.start(slot, Directory::Name, settings());
        fleet.list(slot, &[address(0), address(1)]);
    }
    fleet.run(5);
    (0..2).for_each(|member| fleet.kill(member));
    for (newcomer, unheard) in [(2, 1), (3, 0)] {
        fleet.pods[newcomer].limiter.forget(&fleet.pods[unheard].id.to_string()).expect("its sponsor named it");
    }
    fleet.run(5);
    assert_eq!([fleet.pods[2].joined(), fleet.pods[3].joined()], [None, None]);
}

#[test]
fn a_pod_that_stops_between_a_peers_tick_and_its_own_hands_the_next_window_over() {
    let mut fleet = running(2, settings());
    fleet.run_until(START + 57_900);
    fleet.pass(500);
    fleet.pods[1].limiter.with_ledger(Ledger::handle_tick);
    fleet.heartbeat();
    stop(&mut fleet, 0);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn restarts_in_place_just_before_a_window_do_not_lose_it() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 3);
    fleet.drain_all(10);
    fleet.run_until(START + 54_300);
    for slot in 0..3 {
        stop(&mut fleet, slot);
        let new = fleet.start(slot, Directory::Static, settings());
        fleet.list(new, &[address(0), address(1), address(2)]);
        fleet.run(2);
    }
    fleet.run_until(START + MINUTE + 10_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn a_pod_killed_after_it_retired_costs_no_later_window() {
    let mut fleet = running(3, settings());
    fleet.pods[0].limiter.with_ledger(Ledger::retire);
    fleet.run(20);
    fleet.kill(0);
    let replacement = fleet.start(10, Directory::Name, settings());
    fleet.list(replacement, &[address(0), address(1), address(2), address(10)]);
    fleet.run(5);
    assert!(fleet.pods[replacement].joined().is_some(), "the cached address of the killed pod is not waited for");
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn a_retired_pod_passes_on_its_share_of_a_window_that_is_about_to_start() {
    let mut fleet = running(3, settings());
    fleet.drain_all(10);
    fleet.run_until(START + 59_000);
    fleet.pods[0].limiter.with_ledger(Ledger::retire);
    fleet.run(5);
    fleet.kill(0);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn a_retired_pod_serves_from_the_rights_of_its_peers() {
    let mut fleet = running(3, settings());
    fleet.run_until(START + 57_000);
    fleet.pods[0].limiter.with_ledger(Ledger::retire);
    fleet.run_until(START + MINUTE + 1_000);
    assert!(!fleet.pods[0].limiter.status().declared_gone);
    assert_eq!(fleet.pods[0].rights(START + MINUTE), 0);
    let handle = fleet.pods[0].handle.clone();
    let mut acquire = Box::pin(handle.acquire(Claim::tokens(10)));
    let wakes = std::sync::Arc::default();
    assert!(crate::fleet::poll(&mut acquire, &wakes).is_pending());
    fleet.settle();
    assert!(matches!(crate::fleet::poll(&mut acquire, &wakes), std::task::Poll::Ready(Ok(_))));
}

#[test]
fn a_pod_without_peers_keeps_its_shares_after_sigterm() {
    let mut fleet = running(1, settings());
    fleet.run_until(START + 57_000);
    fleet.pods[0].limiter.with_ledger(Ledger::retire);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn patience_counts_from_when_a_peer_was_first_contacted() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    (0..2).for_each(|pod| _ = fleet.start(pod, Directory::Name, settings()));
    fleet.run_until(START + 32_000);
    (0..2).for_each(|pod| fleet.list(pod, &[address(0), address(1)]));
    fleet.run(3);
    assert!(!gave_up(&fleet, 0) && !gave_up(&fleet, 1));
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn isolated_newcomer_stays_unready_for_absent_for() {
    let mut fleet = running(1, settings());
    let newcomer = fleet.start(1, Directory::Name, settings());
    fleet.cut.extend([(0, newcomer), (newcomer, 0)]);
    for (minute, ready) in [(1, false), (4, false), (6, true)] {
        while fleet.now_ms < START + minute * MINUTE {
            fleet.list(newcomer, &[address(0), address(1)]);
            fleet.run(50);
        }
        assert_eq!(fleet.pods[newcomer].limiter.status().ready, ready, "minute {minute}");
    }
}

#[test]
fn a_newcomer_does_not_give_up_on_a_pod_with_another_key() {
    let mut fleet = running(1, settings());
    let newcomer = fleet.start(1, Directory::Name, settings());
    fleet.cut.extend([(0, newcomer), (newcomer, 0)]);
    while fleet.now_ms < START + 2 * MINUTE + 1_000 {
        [0, newcomer].into_iter().for_each(|pod| fleet.list(pod, &[address(0), address(1)]));
        fleet.sent.clear();
        fleet.run(50);
        assert!(fleet.sent.iter().any(|letter| letter.from == 0), "the member greets the listed address");
        let rejected = BTreeMap::from([(address(0), "another key")]);
        fleet.pods[newcomer].limiter.with_ledger(|ledger, now| ledger.handle_rejected(rejected, now));
    }
    assert!(!fleet.pods[newcomer].limiter.status().ready);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

/// The DNS cache lasts as long as `patience`, and hides the newcomer from itself and from the member.
#[test]
fn time_behind_a_dns_cache_does_not_end_the_wait_for_a_pod_with_another_key() {
    for is_greeted_first in [true, false] {
        let mut fleet = running(2, settings());
        let newcomer = fleet.start(2, Directory::Name, settings());
        if !is_greeted_first {
            fleet.cut.extend([(0, newcomer), (newcomer, 0), (1, newcomer), (newcomer, 1)]);
        }
        // The pod at address 9 has another key, so no member knows it.
        let stale = if is_greeted_first { [address(9), address(1)] } else { [address(0), address(1)] };
        fleet.list(newcomer, &stale);
        fleet.run_until(fleet.now_ms + 31_000);
        if is_greeted_first {
            let rejected = BTreeMap::from([(stale[0], "another key")]);
            fleet.pods[newcomer].limiter.with_ledger(|ledger, now| ledger.handle_rejected(rejected, now));
        }
        fleet.list(newcomer, &[stale[0], stale[1], address(2)]);
        fleet.run(50);
        assert!(fleet.pods[newcomer].joined().is_none(), "greeted first: {is_greeted_first}");
    }
}
