//! Live replicas that are declared dead because they were partitioned for longer than `absent_for`, and then reconnect.

use std::time::Duration;

use quotum::ledger::{Directory, Endpoint, Member, Message, ReplicaId, RosterMessage, RosterSettings, Timestamp};

use super::{LIMIT, MINUTE, START, quota, settings};
use crate::fleet::{Fleet, address};
use crate::size::cases;
use crate::size::size;

/// Returns three pods behind a headless Service, one minute after their start. Their member lists also contain `left`
/// replicas that have departed.
fn behind_service(left: u128) -> Fleet {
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
            slot: Endpoint {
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
            assert_eq!(pod.limiter.status().peers.len(), left as usize + 2, "every pod knows the departed replicas");
        }
        let roster_sizes = fleet.sent.iter().filter_map(|letter| match &letter.message {
            Some(Message::Roster(roster)) => Some(roster.members.len()),
            _ => None,
        });
        assert!(
            roster_sizes.max().is_some_and(|most| most <= 66),
            "the roster is sent in chunks that fit in a few datagrams"
        );
    }
    fleet.run_until(START + MINUTE);
    fleet
}

/// Runs one window in which every pod spends all it can and DNS lists the pods in `listed`. Returns the tokens
/// reserved.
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
fn replica_that_cannot_send_takes_no_share_once_declared_dead() {
    let mut fleet = behind_service(0);
    // Cut only pod 0's outgoing links. It still receives from its peers, but they acknowledge only frames that it sent
    // before the cut.
    fleet.cut.extend([(0, 1), (0, 2)]);
    let used = windows(&mut fleet, 6, &[1, 2]);
    assert!(used.iter().all(|used| *used <= LIMIT), "{used:?}");
    assert_eq!(used.last(), Some(&LIMIT), "the other pods eventually get the whole limit");
}

#[test]
fn replica_declared_dead_in_a_partition_finds_out_before_spending() {
    for (left, listed) in cases([(0, &[1, 2][..]), (0, &[0, 1, 2]), (300, &[0, 1, 2])]) {
        let mut fleet = behind_service(left);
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
fn roster_of_a_thousand_reaches_a_newcomer() {
    let departed = size(150, 1_000);
    let mut fleet = behind_service(departed);
    let newcomer = fleet.start(3, Directory::Name, settings());
    let all = [address(0), address(1), address(2), address(3)];
    (0..4).for_each(|pod| fleet.list(pod, &all));
    fleet.run(20);
    let status = fleet.pods[newcomer].limiter.status();
    assert!(status.joined.is_some(), "{:?}", status.blocked);
    assert_eq!(status.peers.iter().filter(|peer| peer.gone.is_some()).count() as u128, departed);
}

#[test]
fn dns_alone_does_not_revive_a_replica_that_may_be_declared_dead() {
    let mut fleet = behind_service(0);
    fleet.cut.extend([(0, 1), (0, 2), (1, 0), (2, 0)]);
    windows(&mut fleet, 4, &[1, 2]);
    // DNS lists pod 0 again while it is still partitioned from its peers.
    let listed = windows(&mut fleet, 3, &[0, 1, 2]);
    assert!(listed.iter().all(|used| *used <= LIMIT), "{listed:?}");
}

#[test]
#[ignore = "study: statistics over long simulated load"]
fn replica_pruned_during_a_long_partition_does_not_return() {
    let mut fleet = behind_service(0);
    fleet.cut.extend([(0, 1), (0, 2), (1, 0), (2, 0)]);
    let list = [address(1), address(2)];
    while fleet.now_ms < START + 75 * MINUTE {
        fleet.run(50);
        [1, 2].into_iter().for_each(|pod| fleet.list(pod, &list));
        fleet.drain_all(100);
    }
    assert_eq!(fleet.pods[1].limiter.status().peers.len(), 1, "pod 0 has been pruned from the roster");
    fleet.cut.clear();
    let healed = windows(&mut fleet, 4, &[0, 1, 2]);
    assert!(healed.iter().all(|used| *used <= LIMIT), "{healed:?}");
    assert!(fleet.pods[0].limiter.status().declared_gone);
    assert_eq!(healed.last(), Some(&LIMIT));
}

#[test]
fn fully_partitioned_fleet_resumes_after_healing() {
    let mut fleet = behind_service(0);
    let all = [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)];
    fleet.cut.extend(all);
    // DNS is down too, so no pod is confirmed dead.
    let dark = windows(&mut fleet, 4, &[]);
    assert_eq!(dark.last(), Some(&0));
    fleet.cut.clear();
    let healed = windows(&mut fleet, 2, &[]);
    assert_eq!(healed.last(), Some(&LIMIT), "{:?}", fleet.pods[0].limiter.status().blocked);
}

#[test]
fn single_pod_resumes_when_dns_recovers() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    fleet.start(0, Directory::Name, settings());
    fleet.list(0, &[address(0)]);
    fleet.run_until(START + 8 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), 0, "neither DNS nor a peer has confirmed the pod");
    fleet.list(0, &[address(0)]);
    fleet.run_until(START + 9 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}
