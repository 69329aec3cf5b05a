//! Recovery of a dead pod's share when its address is reused or the pods that saw it disappear are replaced.

use std::net::SocketAddr;
use std::time::Duration;

use quotum::Limiter;
use quotum::ledger::{Directory, Endpoint, Ledger, ReplicaId, RosterSettings, Timestamp};

use super::{LIMIT, MINUTE, START, quota};
use crate::fleet::{DEPLOYMENT, Fleet, address};

fn settings() -> RosterSettings {
    RosterSettings { directory: Directory::Name, absent_for: Duration::from_secs(100), ..super::settings() }
}

/// Returns three pods behind a headless Service. The first was killed at second 2.
fn with_a_dead_pod() -> Fleet {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    for pod in 0..3 {
        fleet.start(pod, Directory::Name, settings());
        fleet.list(pod, &[address(0), address(1), address(2)]);
    }
    fleet.run(10);
    fleet.kill(0);
    fleet
}

/// Runs until `ms`. Every second, each live pod gets a DNS result that lists only the live pods, and the pods tell each
/// other how long each missing pod has been absent from DNS.
fn run_until(fleet: &mut Fleet, ms: u64) {
    while fleet.now_ms < ms {
        let live: Vec<usize> = (0..fleet.pods.len()).filter(|pod| fleet.pods[*pod].alive).collect();
        let listed: Vec<SocketAddr> = live.iter().map(|pod| fleet.pods[*pod].addr).collect();
        live.iter().for_each(|pod| fleet.list(*pod, &listed));
        let limiters = || live.iter().map(|pod| &fleet.pods[*pod].limiter);
        let timers: Vec<_> = limiters().flat_map(|pod| pod.with_ledger(|ledger, now| ledger.absences(now))).collect();
        limiters().for_each(|pod| pod.with_ledger(|ledger, now| ledger.handle_absences(&timers, now)));
        fleet.run(10);
    }
}

#[test]
fn a_pod_of_another_name_at_a_dead_pods_address_makes_it_absent() {
    let mut fleet = with_a_dead_pod();
    let successor = fleet.start(0, Directory::Name, settings());
    let pod = &mut fleet.pods[successor];
    pod.limiter = Limiter::builder().deployment(DEPLOYMENT, [quota()]).clock(pod.clock.clone()).build().unwrap();
    pod.limiter.set_lost_pods(quotum::ledger::LostPods::Keep);
    pod.handle = pod.limiter.handle(DEPLOYMENT).unwrap();
    pod.id = ReplicaId::new(Timestamp::from_unix_ms(fleet.now_ms), 1);
    let slot = Endpoint { node: "another-name".into(), addr: address(0), exclusive: true };
    pod.limiter.attach(pod.id, slot, settings(), Duration::from_millis(100)).unwrap();
    run_until(&mut fleet, START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), 3 * LIMIT / 4, "not before absent_for");
    run_until(&mut fleet, START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn a_rollout_does_not_restart_the_absence_timer() {
    let mut fleet = with_a_dead_pod();
    run_until(&mut fleet, START + 70_000);
    for old in [1, 2] {
        let new = fleet.start(10 + old, Directory::Name, settings());
        let until = fleet.now_ms + 3_000;
        run_until(&mut fleet, until);
        assert!(fleet.pods[new].joined().is_some(), "it does not wait again for a pod that has been absent for long");
        fleet.pods[old].limiter.with_ledger(Ledger::leave);
        fleet.run(5);
        fleet.kill(old);
    }
    run_until(&mut fleet, START + 2 * MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn an_address_that_never_replied_stops_counting_soon_after_it_leaves_dns() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    let pod = fleet.start(0, Directory::Name, super::settings());
    fleet.list(pod, &[address(0), address(1)]);
    fleet.run_until(START + 15_000);
    run_until(&mut fleet, START + MINUTE + 1_000);
    assert_eq!(fleet.drain_all(1), LIMIT);
}

#[test]
fn a_fallback_listing_does_not_keep_a_cut_off_pod_from_fencing_itself() {
    let mut fleet = Fleet::new(quota(), START + 1_000);
    let both = [address(0), address(1)];
    for pod in 0..2 {
        fleet.start(pod, Directory::Name, settings());
        fleet.list(pod, &both);
    }
    fleet.run(10);
    fleet.cut.extend([(0, 1), (1, 0)]);
    while fleet.now_ms < START + 2 * MINUTE + 1_000 {
        // The Kubernetes API has stopped listing pod 0, but pod 0 can reach only a DNS server that still lists it.
        fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.handle_fallback_listing(&both, now));
        fleet.list(1, &both[1..]);
        fleet.run(10);
    }
    assert_eq!([fleet.pods[0].drain(1), fleet.pods[1].drain(1)], [0, LIMIT]);
}
