//! Faulty clocks: skewed, stepping, or far in the future.

use std::collections::BTreeMap;

use quotum::ledger::{Directory, FirstWindow, Message, RosterSettings, Row, Timestamp, WindowId};
use quotum::{Claim, Limiter, Quota};

use crate::fleet::{self, Fleet, ManualClock};

const MINUTE: u64 = 60_000;
const LIMIT: u64 = 9_000;
const START: u64 = 1_000 * MINUTE;

fn quota() -> Quota {
    Quota::tokens(LIMIT).per_minute()
}

/// Returns a fleet with one pod per clock offset, in milliseconds.
fn skewed(offsets: &[i64]) -> Fleet {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    fleet.offsets = offsets.iter().copied().enumerate().collect::<BTreeMap<_, _>>();
    let list: Vec<_> = (0..offsets.len()).map(fleet::address).collect();
    for slot in 0..offsets.len() {
        let pod = fleet.start(slot, Directory::Static, RosterSettings::default());
        fleet.list(pod, &list);
    }
    fleet.run(5);
    fleet
}

#[test]
fn clocks_within_epsilon_hold_the_limit() {
    let mut fleet = skewed(&[0, 1_900, -1_900]);
    for window in 1..4 {
        fleet.run_until(START + window * MINUTE + 30_000);
        fleet.drain_all(1);
        assert_eq!(fleet.used(START + window * MINUTE), LIMIT);
    }
}

#[test]
fn replica_with_a_skewed_clock_takes_no_share_and_reports_it() {
    let mut fleet = skewed(&[0, 0, 5_000]);
    fleet.run_until(START + MINUTE + 30_000);
    fleet.drain_all(1);
    let blocked = fleet.pods[2].limiter.status().blocked;
    assert!(blocked.iter().any(|blocked| blocked.kind == quotum::BlockedKind::ClockOffset), "{blocked:?}");
    assert_eq!(fleet.pods[2].used(START + MINUTE), 0);
    let skew = fleet.pods[0].limiter.status().peers.iter().filter_map(|peer| peer.skew_ms).max();
    assert!(skew.is_some_and(|skew| (4_900..5_100).contains(&skew)), "peers measure it: {skew:?}");
    // Correct the clock.
    fleet.offsets.clear();
    fleet.run_until(START + 2 * MINUTE + 30_000);
    fleet.drain_all(1);
    assert_eq!(fleet.pods[2].used(START + 2 * MINUTE), LIMIT / 3);
}

#[test]
fn two_pods_with_skewed_clocks_both_keep_their_shares() {
    let mut fleet = skewed(&[0, 5_000]);
    fleet.run_until(START + MINUTE + 30_000);
    fleet.drain_all(1);
    assert_eq!(fleet.used(START + MINUTE), LIMIT);
}

#[test]
fn rows_of_windows_far_ahead_are_ignored_and_counted() {
    let fleet = skewed(&[0, 0]);
    let row = Row {
        replica: fleet.pods[1].id,
        key: quotum::ledger::Key { limit: quotum::ledger::LimitId::of(fleet::DEPLOYMENT), quota: quota() },
        window: WindowId::starting(Timestamp::from_unix_ms(START + 5 * MINUTE)),
        version: 1,
        reserved: 100,
        refunded: 0,
        given: vec![(fleet.pods[0].id, 1_000)],
        is_settled: false,
        part: None,
        spendable: 0,
        demand: 0,
        typical: 0,
    };
    let from = fleet.pods[1].id;
    fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.handle_message(from, Message::Row(row), now));
    assert_eq!(fleet.pods[0].limiter.status().ignored.future_window, 1);
}

#[test]
fn reply_from_the_far_future_is_ignored_counted_and_reported() {
    // A peer whose clock is an hour ahead has already decided which pods share the windows up to an hour from now. If
    // the newcomer accepted its reply, it would get no share until then.
    let mut fleet = Fleet::new(quota(), START + 1_000);
    fleet.offsets = BTreeMap::from([(0, 3_600_000)]);
    let fast = fleet.start(0, Directory::Name, RosterSettings::default());
    fleet.list(fast, &[fleet::address(0)]);
    fleet.run(2);
    fleet.pods[fast].try_take(1);
    let settings = RosterSettings { first_window: FirstWindow::Wait, ..RosterSettings::default() };
    let newcomer = fleet.start(1, Directory::Name, settings);
    fleet.list(newcomer, &[fleet::address(0), fleet::address(1)]);
    fleet.run(20);
    let status = fleet.pods[newcomer].limiter.status();
    assert_eq!(status.joined, None);
    assert!(status.ignored.future_answer > 0);
    assert!(status.blocked.iter().any(|blocked| blocked.why.contains("clock")), "{:?}", status.blocked);
}

#[test]
fn backward_clock_step_does_not_reopen_the_previous_window() {
    let mut fleet = skewed(&[0]);
    fleet.run_until(START + MINUTE - 1_000);
    fleet.pods[0].try_take(1);
    fleet.run_until(START + MINUTE + 10_000);
    let spent = fleet.pods[0].used(START);
    // Step back into the previous window, which still had capacity.
    fleet.offsets = BTreeMap::from([(0, -15_000)]);
    fleet.pass(100);
    fleet.pods[0].drain(1);
    assert_eq!(fleet.pods[0].used(START), spent);
    assert_eq!(fleet.pods[0].used(START + MINUTE), LIMIT, "reservations are charged to the latest window");
}

/// A limiter without peers sees its clock jump a day ahead for one reading, then return to the correct time.
#[test]
fn clock_jump_ahead_blocks_the_replica_and_reports_for_how_long() {
    let clock = ManualClock::default();
    clock.set(START);
    let limiter =
        Limiter::builder().deployment("gpt", [quota()]).clock(clock.clone()).build().expect("a valid configuration");
    let handle = limiter.handle("gpt").expect("configured");
    let day = 24 * 60 * MINUTE;
    clock.set(START + day);
    handle.try_acquire(Claim::tokens(1)).expect("fits").settle(1);
    clock.set(START);
    // The limiter stays in the future window, because going back to an earlier one could let that window's quota be
    // spent twice.
    let status = limiter.status();
    let blocked = status.blocked.iter().find(|blocked| blocked.why.contains("clock")).expect("the clock is reported");
    assert!(blocked.why.contains("86400"), "{blocked:?}");
    assert!(blocked.resolve.contains("restart"), "{blocked:?}");
    assert_eq!(status.clock_behind.as_millis() as u64, day);
    assert!(status.stuck().is_some_and(|why| why.contains("86400 s")), "the status recommends a restart");
    handle.try_acquire(Claim::tokens(LIMIT - 1)).expect("the rest of that window").settle(LIMIT - 1);
    let denied = handle.try_acquire(Claim::tokens(1)).expect_err("nothing is left of it");
    assert!(denied.retry_after().is_some_and(|after| after.as_millis() as u64 >= day), "{denied}");
    clock.set(START + day + MINUTE + 50);
    assert!(handle.try_acquire(Claim::tokens(LIMIT)).is_ok(), "the clock has caught up");
    assert!(limiter.status().blocked.is_empty() && limiter.status().stuck().is_none());
}

#[test]
fn clock_jump_ahead_does_not_distort_measured_peer_skew() {
    let mut fleet = skewed(&[0, 0, 0]);
    fleet.offsets.insert(0, 60_000);
    fleet.pods[0].clock.set(fleet.now_ms + 60_000);
    fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
    fleet.offsets.clear();
    fleet.run(5);
    let skews: Vec<_> = fleet.pods[0].limiter.status().peers.iter().filter_map(|peer| peer.skew_ms).collect();
    assert!(skews.iter().all(|skew| skew.abs() < 1_000), "{skews:?}");
    let blocked = fleet.pods[0].limiter.status().blocked;
    assert!(blocked.iter().all(|blocked| !blocked.why.contains("median")), "its clock is right now: {blocked:?}");
}

#[test]
fn replica_whose_messages_are_lost_reports_it_and_keeps_its_share() {
    let mut fleet = skewed(&[0, 0, 0, 0]);
    fleet.run_until(START + MINUTE);
    fleet.cut.extend([(0, 1), (0, 2), (0, 3)]);
    for window in 1..4 {
        fleet.run_until(START + window * MINUTE + 50_000);
        fleet.drain_all(1);
        assert_eq!(fleet.used(START + window * MINUTE), LIMIT, "each pod spends its own share");
    }
    let status = fleet.pods[0].limiter.status();
    assert!(status.blocked.iter().all(|blocked| !blocked.why.contains("clock")), "{:?}", status.blocked);
    let why = &status.blocked.first().expect("the problem is reported").why;
    assert!(why.contains("hears 3 peers, and none of them has heard it"), "{why}");
    assert!(status.peers.iter().all(|peer| peer.skew_ms.is_some_and(|skew| skew.abs() < 200)), "{:?}", status.peers);
    fleet.cut.clear();
    fleet.run(5);
    assert!(fleet.pods[0].limiter.status().blocked.is_empty());
}

#[test]
fn clock_skew_is_reported_in_rejections_and_status() {
    let mut fleet = skewed(&[0, 0, 3_000]);
    fleet.run_until(START + MINUTE + 30_000);
    fleet.drain_all(1);
    fleet.run(2);
    let refusals: Vec<String> = fleet.pods.iter().map(|pod| rejection_message(&pod.handle)).collect();
    assert!(refusals[2].contains("its clock is more than 2 s off"), "{refusals:?}");
    assert!(refusals[..2].iter().all(|why| why.contains("clock of a replica is more than 2 s off")), "{refusals:?}");
    let shares: Vec<bool> = fleet.pods.iter().map(|pod| pod.limiter.status().has_share).collect();
    assert_eq!(shares, [true, true, false]);
}

fn rejection_message(handle: &quotum::Handle) -> String {
    handle.try_acquire(Claim::tokens(500)).expect_err("nothing is left").to_string()
}

#[test]
fn skew_at_the_threshold_does_not_flap() {
    let mut fleet = skewed(&[0, 0, 2_000]);
    let mut notes = 0;
    for tick in 0..600 {
        // The measured skew varies by a few milliseconds between frames.
        fleet.offsets.insert(2, 2_000 + [-20, 15, 0, 5][tick % 4]);
        fleet.run(1);
        let new_notes =
            fleet.pods[2].limiter.with_ledger(|ledger, _| std::iter::from_fn(|| ledger.poll_note()).count());
        notes += new_notes;
    }
    assert!(notes <= 2, "{notes} notes in a minute");
    fleet.offsets.insert(2, 1_000);
    fleet.run(5);
    assert!(fleet.pods[2].limiter.status().has_share || fleet.pods[2].limiter.status().blocked.is_empty());
}

#[test]
fn only_a_majority_makes_a_pod_unready() {
    let ready = |offsets: &[i64]| Vec::from_iter(skewed(offsets).pods.iter().map(|pod| pod.limiter.status().ready));
    assert_eq!(ready(&[0, 0, 3_000]), [true, true, false]);
    assert_eq!(ready(&[0, 3_000]), [true; 2]);
    assert_eq!(ready(&[0, 0, 5_000, 5_000]), [true; 4]);
}

#[test]
fn state_from_the_future_is_kept_and_status_gives_the_way_out() {
    let folder = std::env::temp_dir().join(format!("quotum-future-state-{}", std::process::id()));
    let clock = ManualClock::default();
    let start_at = |ms: u64| {
        clock.set(ms);
        let builder = Limiter::builder().deployment("gpt", [quota()]).state_dir(&folder);
        let limiter = builder.clock(clock.clone()).build().expect("a valid configuration");
        limiter.set_lost_pods(quotum::ledger::LostPods::Keep);
        limiter
    };
    let admits = |limiter: &Limiter| limiter.handle("gpt").expect("configured").try_acquire(Claim::tokens(1)).is_ok();
    assert!(admits(&start_at(START + 60 * MINUTE + 1_000)));
    let restarted = start_at(START + 1_000);
    assert!(!admits(&restarted));
    assert!(restarted.status().blocked.iter().any(|it| it.resolve.contains("delete quotum.state")));
    drop(restarted);
    std::fs::remove_file(folder.join("quotum.state")).expect("it exists");
    assert!(admits(&start_at(START + 2_000)));
    std::fs::remove_dir_all(&folder).expect("it exists");
}
