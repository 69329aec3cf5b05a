//! The join protocol (register, then look up peers): newcomers, cold starts, and stale or wrong discovery results.

use std::time::Duration;

use quotum::ledger::{
    Contact, Directory, Endpoint, FirstWindow, Key, LimitId, OnSilence, ReplicaId, Roster, RosterSettings,
};
use quotum::{Quota, Timestamp};

use super::{LIMIT, MINUTE, START, quota, settings};
use crate::fleet::{Fleet, address};

#[test]
fn three_cold_pods_join_immediately_and_share_the_current_window() {
    let mut fleet = Fleet::joined(quota(), START + 30_000, 3);
    assert_eq!(fleet.drain_all(10), LIMIT);
    assert_eq!(fleet.used(START), LIMIT);
}

#[test]
fn a_replica_alone_owns_the_whole_limit() {
    let mut fleet = Fleet::new(quota(), START);
    fleet.start(0, Directory::Alone, settings());
    assert_eq!(fleet.drain_all(10), LIMIT);
}

#[test]
fn newcomer_gets_its_first_share_in_the_next_window() {
    let mut fleet = Fleet::new(quota(), START + 10_000);
    for pod in 0..2 {
        fleet.start(pod, Directory::Name, settings());
    }
    for pod in 0..2 {
        fleet.list(pod, &[address(0), address(1)]);
    }
    fleet.run(3);
    fleet.pods[0].drain(10);
    let newcomer = fleet.start(2, Directory::Name, settings());
    for pod in 0..3 {
        fleet.list(pod, &[address(0), address(1), address(2)]);
    }
    fleet.run(10);
    assert_eq!(fleet.pods[newcomer].rights(START), 0, "H5: no share of a window that it is not a member of");
    assert!(fleet.pods[newcomer].joined().expect("all peers replied") > START);
    fleet.run_until(START + MINUTE);
    let next = START + MINUTE;
    for pod in &fleet.pods {
        pod.try_take(1);
    }
    for pod in &fleet.pods {
        assert_eq!(pod.rights(next), LIMIT / 3);
    }
}

/// One new pod introduces a second to a running pod, just before a window opens. If the running pod counted the second
/// in that window, the second would take its share before it learns that the first has none.
#[test]
fn newcomer_introduced_by_another_strands_nothing() {
    let now = Timestamp::from_unix_ms(START + MINUTE - 1_900);
    let listed = [address(0), address(1), address(2)];
    let start = |pod: usize, listed: &[_]| {
        let slot = Endpoint { node: format!("pod-{pod}").into(), addr: address(pod), exclusive: true };
        let settings = RosterSettings { directory: Directory::Name, ..settings() };
        let mut roster = Roster::new(ReplicaId::new(now, pod as u128), slot, settings, now);
        roster.handle_listing(listed, now);
        roster.handle_time(Timestamp::from_unix_ms(START), Duration::from_millis(MINUTE), now);
        roster
    };
    let mut rosters = [start(0, &listed[..1]), start(1, &listed), start(2, &listed)];

    for (from, to) in [(1, 2), (2, 1), (1, 2), (1, 0), (2, 0), (0, 1), (0, 2)] {
        let contact = Contact { from: rosters[from].me(), sent_at: now, echo: Some(now) };
        let message = rosters[from].message();
        rosters[to].handle_message(&message, now);
        rosters[to].handle_contact(&contact, now);
        rosters[to].handle_time(Timestamp::from_unix_ms(START), Duration::from_millis(MINUTE), now);
    }
    assert!(rosters.iter().all(|roster| roster.first().is_some()));

    let key = Key { limit: LimitId::of("a"), quota: quota() };
    let next = quota().grid().window_at(Timestamp::from_unix_ms(START + MINUTE));
    let places = rosters.iter_mut().filter_map(|roster| roster.freeze(&key, next, now));
    assert_eq!(places.map(|place| place.share(LIMIT)).sum::<u64>(), LIMIT);
}

/// A pod gets a share only in windows that begin at least 6 s after it started, so the second newcomer is too late for
/// the next window. The first newcomer learns of it before joining, and must not set aside a share for it in that
/// window.
#[test]
fn concurrent_newcomers_strand_nothing_if_only_one_makes_the_next_window() {
    let mut fleet = Fleet::new(quota(), START + 30_000);
    let all = [address(0), address(1), address(2)];
    let next = START + MINUTE;
    fleet.start(0, Directory::Name, settings());
    fleet.list(0, &all[..1]);
    fleet.pods[0].try_take(1);
    fleet.run_until(START + 53_000);
    fleet.start(1, Directory::Name, settings());
    fleet.list(1, &all[..2]);
    fleet.cut.extend([(0, 1), (1, 0)]);
    fleet.run_until(START + 55_000);
    fleet.start(2, Directory::Name, settings());
    fleet.list(2, &all);
    fleet.run(5);
    assert_eq!(fleet.pods[1].joined(), None, "the first newcomer waits for the existing member's reply");
    fleet.cut.clear();
    fleet.run_until(next);
    let joined: Vec<u64> = fleet.pods.iter().map(|pod| pod.joined().expect("all peers replied")).collect();
    assert!(joined[1] <= next && next < joined[2], "{joined:?}: on either side of {next}");
    for pod in &fleet.pods {
        pod.try_take(1);
    }
    let rights: Vec<u64> = fleet.pods.iter().map(|pod| pod.rights(next)).collect();
    assert_eq!(rights, [LIMIT / 2, LIMIT / 2, 0]);
}

#[test]
fn lookup_without_own_address_is_ignored() {
    let mut fleet = Fleet::new(quota(), START);
    let pod = fleet.start(0, Directory::Name, settings());
    fleet.list(pod, &[address(1)]);
    fleet.run(400);
    assert_eq!(fleet.pods[pod].joined(), None);
    assert_eq!(fleet.pods[pod].drain(1), 0);
    fleet.list(pod, &[address(0)]);
    fleet.run(1);
    assert!(fleet.pods[pod].joined().is_some());
}

/// After a restart, DNS already lists the new process's address because of the earlier process. Finding its own address
/// therefore does not prove that a lookup is fresh: it may omit a pod that knows only the earlier process.
#[test]
fn stale_lookup_at_a_reused_address_is_not_final() {
    let wait = RosterSettings { first_window: FirstWindow::Wait, on_silence: OnSilence::Closed, ..settings() };
    let mut fleet = Fleet::new(quota(), START + 30_000);
    fleet.start(1, Directory::Name, wait);
    fleet.list(0, &[address(1)]);
    fleet.start(0, Directory::Name, wait);
    fleet.list(1, &[address(0), address(1)]);
    fleet.run(3);
    fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.leave(now));
    fleet.run(1);
    fleet.kill(0);
    fleet.start(1, Directory::Name, wait);
    // Give the restarted process a stale DNS result, from before the other pod registered.
    fleet.list(2, &[address(1)]);
    fleet.run(1);
    // Partition the two live pods.
    fleet.cut.extend([(1, 2), (2, 1)]);
    fleet.list(2, &[address(0), address(1)]);
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(10), LIMIT);
    assert_eq!(fleet.pods[2].joined(), None, "it waits for the pod that the stale lookup omitted");
    fleet.cut.clear();
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(10), LIMIT);
    assert!(fleet.pods[2].joined().is_some());
}

#[test]
fn cold_start_with_lagging_lookups_never_exceeds_the_limit() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    for pod in 0..3 {
        fleet.start(pod, Directory::Name, settings());
    }
    // The lookups are snapshots of one growing list. Each pod sees itself and the pods that registered before it.
    fleet.list(0, &[address(0)]);
    fleet.run(1);
    fleet.list(1, &[address(0), address(1)]);
    fleet.run(1);
    fleet.list(2, &[address(0), address(1), address(2)]);
    for window in 0..3 {
        fleet.run_until(START + window * MINUTE + 30_000);
        fleet.drain_all(10);
        assert!(fleet.used(START + window * MINUTE) <= LIMIT);
    }
    assert_eq!(fleet.used(START + 2 * MINUTE), LIMIT);
}

#[test]
fn cold_start_waits_for_unreachable_peers_h3() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    for pod in 0..2 {
        let pod = fleet.start(pod, Directory::Static, settings());
        fleet.list(pod, &[address(0), address(1)]);
    }
    fleet.cut.extend([(0, 1), (1, 0)]);
    fleet.run(100);
    assert_eq!(fleet.drain_all(1), 0, "each waits for the other");
    assert!(!fleet.pods[0].limiter.status().blocked.is_empty(), "the status names the peer that it waits for");
    fleet.cut.clear();
    fleet.run(10);
    assert_eq!(fleet.drain_all(10), LIMIT);
}

#[test]
fn listed_pod_that_never_starts_costs_only_its_own_share() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    let list = [address(0), address(1), address(2)];
    for pod in 0..2 {
        let pod = fleet.start(pod, Directory::Static, settings());
        fleet.list(pod, &list);
    }
    fleet.run_until(START + 25_000);
    assert_eq!(fleet.pods[0].joined(), None);
    fleet.run_until(START + 40_000);
    assert!(fleet.pods[0].joined().is_some(), "patience is 30 s");
    fleet.run_until(START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), 2 * (LIMIT / 3));
    // An operator confirms that the pod does not exist.
    for pod in 0..2 {
        let address = address(2).to_string();
        fleet.pods[pod].limiter.forget(&address).expect("the address is listed and never replied");
    }
    fleet.run_until(START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn closed_waits_for_ever_for_a_listed_pod() {
    let mut fleet = Fleet::new(quota(), START);
    let settings = RosterSettings { on_silence: OnSilence::Closed, ..settings() };
    let pod = fleet.start(0, Directory::Static, settings);
    fleet.list(pod, &[address(0), address(1)]);
    fleet.run_until(START + 10 * MINUTE);
    assert_eq!(fleet.pods[pod].joined(), None);
    let blocked = fleet.pods[pod].limiter.status().blocked;
    assert!(blocked[0].resolve.contains(&format!("quotum forget {}", address(1))));
}

#[test]
fn two_joiners_do_not_confirm_one_another() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    let member = fleet.start(0, Directory::Name, settings());
    fleet.list(member, &[address(0)]);
    fleet.run(2);
    fleet.pods[member].drain(10);
    let list = [address(0), address(1), address(2)];
    let joiners = [1, 2].map(|slot| fleet.start(slot, Directory::Name, settings()));
    for joiner in joiners {
        fleet.list(joiner, &list);
        fleet.cut.extend([(member, joiner), (joiner, member)]);
    }
    fleet.run(50);
    for joiner in joiners {
        assert_eq!(
            fleet.pods[joiner].joined(),
            None,
            "the joiners have replies from each other, but not from the member"
        );
        assert_eq!(fleet.pods[joiner].drain(1), 0);
    }
    fleet.cut.clear();
    fleet.run_until(START + MINUTE + 30_000);
    fleet.drain_all(1);
    assert_eq!(fleet.used(START), LIMIT);
    assert_eq!(fleet.used(START + MINUTE), LIMIT);
}

#[test]
fn newcomer_that_gives_up_computes_its_first_window_from_that_moment_j2() {
    let mut fleet = Fleet::joined(quota(), START + 1_000, 2);
    let newcomer = fleet.start(2, Directory::Name, settings());
    fleet.list(newcomer, &[address(0), address(1), address(2)]);
    fleet.cut.extend([(0, 2), (2, 0), (1, 2), (2, 1)]);
    fleet.run_until(START + 31_500);
    let first = fleet.pods[newcomer].joined().expect("gave up");
    assert!(first > START + 31_000 + 6_000, "at least lead + 2 epsilon after giving up");
}

#[test]
fn a_peer_that_the_static_list_lacks_is_shown_and_blocks_newcomers() {
    let mut fleet = Fleet::new(quota(), START);
    let stranger = fleet.start(5, Directory::Static, settings());
    fleet.list(stranger, &[address(0), address(5)]);
    let pod = fleet.start(0, Directory::Static, settings());
    fleet.list(pod, &[address(0)]);
    fleet.run(1);
    fleet.run(5);
    let shown = fleet.pods[pod].limiter.status().blocked;
    assert!(shown.iter().any(|blocked| blocked.who == address(5).to_string()), "{shown:?}");
}

/// A limiter's transfers are recorded under its replica id. If it sent them again under a new id, peers would credit
/// them twice.
#[test]
fn limiter_joins_only_once_and_transfers_nothing_twice() {
    let mut fleet = Fleet::joined(Quota::tokens(900).per_minute(), START + 5_000, 3);
    assert!(fleet.pods.iter().all(|pod| pod.try_take(1)));
    fleet.run(3);
    fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.leave(now));
    fleet.run(5);
    let limiter = fleet.pods[0].limiter.clone();
    limiter.detach();
    let id = ReplicaId::new(limiter.now(), 99);
    let slot = Endpoint { node: "pod-0".into(), addr: address(0), exclusive: true };
    let again = limiter.attach(id, slot, RosterSettings::default(), Duration::from_millis(100));
    assert!(again.is_err_and(|error| error.to_string().contains("build another one")));
    fleet.run(10);
    assert_eq!(fleet.rights(START), 900);
    fleet.drain_all(1);
    assert_eq!(fleet.used(START), 900);
}
