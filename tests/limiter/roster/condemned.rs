//! Proven gone, and alive: cut off for longer than `absent_for`, and back again.

use std::time::Duration;

use quotum::ledger::{Directory, Member, Message, ReplicaId, RosterMessage, RosterSettings, Slot, Timestamp};

use super::{LIMIT, MINUTE, START, quota, settings};
use crate::fleet::{Fleet, address};

/// Three pods behind a headless name, a minute old, which remember so many that left.
fn named(left: u128) -> Fleet {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    for pod in 0..3 {
        fleet.start(pod, Directory::Name, RosterSettings { absent_for: Duration::from_secs(120), ..settings() });
    }
    for pod in 0..3 {
        fleet.list(pod, &[address(0), address(1), address(2)]);
    }
    fleet.run(5);
    if left > 0 {
        let now = Timestamp::from_unix_ms(fleet.now_ms);
        let member = |number: u128| Member {
            id: ReplicaId::new(now, number),
            slot: Slot {
                node: format!("quotum-7d9c5b6f4-{number:05}").into(),
                addr: ([10, 1, (number / 250) as u8, (number % 250) as u8], 7946).into(),
                exclusive: true,
            },
            counts: Timestamp::ZERO,
            gone: Some(now),
            seen: 0,
        };
        let (from, watermark) = (ReplicaId::new(now, 1), Timestamp::ZERO);
        let members = (1..=left).map(member).collect();
        let message = Message::Roster(RosterMessage { from, revision: 1, floor: now, watermark, members }.into());
        fleet.pods[1].limiter.with_ledger(|ledger, now| ledger.handle_message(from, message, now));
        fleet.run(20);
        for pod in &fleet.pods {
            assert_eq!(pod.limiter.status().peers.len(), left as usize + 2, "everybody knows who left");
        }
        let told = fleet.sent.iter().filter_map(|letter| match &letter.message {
            Some(Message::Roster(roster)) => Some(roster.members.len()),
            _ => None,
        });
        assert!(told.max().is_some_and(|most| most <= 66), "in parts, that a few datagrams carry");
    }
    fleet.run_until(START + MINUTE);
    fleet
}

/// Plays a window in which everybody spends what it can; the name lists these pods. Returns what
/// was reserved.
fn window(fleet: &mut Fleet, listed: &[usize]) -> u64 {
    let window = fleet.now_ms - fleet.now_ms % MINUTE;
    let list: Vec<_> = listed.iter().copied().map(address).collect();
    for _ in 0..12 {
        fleet.run(49);
        for pod in 0..3 {
            if listed.contains(&pod) {
                fleet.list(pod, &list);
            }
        }
        fleet.drain_all(1);
    }
    let used = fleet.used(window);
    fleet.run_until(window + MINUTE);
    used
}

fn windows(fleet: &mut Fleet, windows: usize, listed: &[usize]) -> Vec<u64> {
    (0..windows).map(|_| window(fleet, listed)).collect()
}

#[test]
fn whom_nobody_hears_any_more_takes_no_share_when_it_is_declared_gone() {
    let mut fleet = named(0);
    // It hears them all, and all that they echo is of before.
    fleet.cut.extend([(0, 1), (0, 2)]);
    let used = windows(&mut fleet, 6, &[1, 2]);
    assert!(used.iter().all(|used| *used <= LIMIT), "{used:?}");
    assert_eq!(used.last(), Some(&LIMIT), "the others have all of it in the end");
}

#[test]
fn who_was_declared_gone_while_it_was_cut_off_learns_it_before_it_spends_again() {
    for (left, listed) in [(0, &[1, 2][..]), (0, &[0, 1, 2]), (300, &[0, 1, 2])] {
        let mut fleet = named(left);
        fleet.cut.extend([(0, 1), (0, 2), (1, 0), (2, 0)]);
        let cut = windows(&mut fleet, 4, &[1, 2]);
        fleet.cut.clear();
        let healed = windows(&mut fleet, 3, listed);
        assert!(cut.iter().chain(&healed).all(|used| *used <= LIMIT), "{left} left: {cut:?}, {healed:?}");
        assert_eq!(healed.last(), Some(&LIMIT));
        let status = fleet.pods[0].limiter.status();
        assert!(status.declared_gone && status.stuck().is_some(), "{:?}", status.blocked);
    }
}

#[test]
fn a_roster_of_a_thousand_reaches_everybody_a_newcomer_too() {
    let mut fleet = named(1_000);
    let newcomer = fleet.start(3, Directory::Name, settings());
    let all = [address(0), address(1), address(2), address(3)];
    (0..4).for_each(|pod| fleet.list(pod, &all));
    fleet.run(20);
    let status = fleet.pods[newcomer].limiter.status();
    assert!(status.joined.is_some(), "{:?}", status.blocked);
    assert_eq!(status.peers.iter().filter(|peer| peer.gone.is_some()).count(), 1_000);
}

#[test]
fn the_name_alone_does_not_bring_back_who_may_have_been_declared_gone() {
    let mut fleet = named(0);
    fleet.cut.extend([(0, 1), (0, 2), (1, 0), (2, 0)]);
    windows(&mut fleet, 4, &[1, 2]);
    // The name lists it again before anybody hears it.
    let listed = windows(&mut fleet, 3, &[0, 1, 2]);
    assert!(listed.iter().all(|used| *used <= LIMIT), "{listed:?}");
}

#[test]
fn who_was_cut_off_for_so_long_that_it_is_forgotten_does_not_come_back_either() {
    let mut fleet = named(0);
    fleet.cut.extend([(0, 1), (0, 2), (1, 0), (2, 0)]);
    let list = [address(1), address(2)];
    while fleet.now_ms < START + 75 * MINUTE {
        fleet.run(50);
        [1, 2].into_iter().for_each(|pod| fleet.list(pod, &list));
        fleet.drain_all(100);
    }
    assert_eq!(fleet.pods[1].limiter.status().peers.len(), 1, "nobody remembers it");
    fleet.cut.clear();
    let healed = windows(&mut fleet, 4, &[0, 1, 2]);
    assert!(healed.iter().all(|used| *used <= LIMIT), "{healed:?}");
    assert!(fleet.pods[0].limiter.status().declared_gone);
    assert_eq!(healed.last(), Some(&LIMIT));
}

#[test]
fn a_fleet_whose_pods_heard_nothing_for_long_goes_on_when_they_hear_one_another() {
    let mut fleet = named(0);
    let all = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
    fleet.cut.extend(all);
    // The name does not answer either, so nobody is proven gone.
    let dark = windows(&mut fleet, 4, &[]);
    assert_eq!(dark.last(), Some(&0));
    fleet.cut.clear();
    let healed = windows(&mut fleet, 2, &[]);
    assert_eq!(healed.last(), Some(&LIMIT), "{:?}", fleet.pods[0].limiter.status().blocked);
}

#[test]
fn a_pod_without_peers_goes_on_when_the_name_answers_again() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    fleet.start(0, Directory::Name, settings());
    fleet.list(0, &[address(0)]);
    fleet.run_until(START + 8 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), 0, "nobody has confirmed it");
    fleet.list(0, &[address(0)]);
    fleet.run_until(START + 9 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}
