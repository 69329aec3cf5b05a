//! A peer's first two seconds, in which it may withhold its additions, as a pod of 0.8.0 does.

use super::*;

const OLD: usize = 0;
const NEW: usize = 1;

/// Returns a running pod that has spent a tenth of its hour, after this many further ticks.
fn one_pod(ticks: usize) -> Pods {
    let mut pods = Pods::new(hour(), 1);
    pods.has_seeds = true;
    let mut pods = pods.started();
    pods.run(PROMISED);
    pods.spend();
    pods.fleet.run(ticks);
    pods
}

/// Starts a second pod, and lets the two find each other.
fn add_pod(pods: &mut Pods) {
    pods.listed.push(NEW);
    pods.fleet.start(NEW, Directory::Name, pods.settings);
    pods.fleet.pods[NEW].limiter.set_lost_pods(pods.lost_pods);
    for pod in [OLD, NEW] {
        pods.fleet.list(pod, &[OLD, NEW].map(address));
    }
    pods.fleet.run(2);
}

/// Returns the ticks that the old pod takes to leave, if the new one withholds its additions in this many.
fn ticks_to_leave(withheld_ticks: usize) -> usize {
    let mut pods = one_pod(0);
    pods.fleet.withholding.insert(NEW);
    add_pod(&mut pods);
    pods.fleet.pods[OLD].limiter.with_ledger(Ledger::leave);

    let has_left = |tick: &usize| {
        if *tick >= withheld_ticks {
            pods.fleet.withholding.clear();
        }
        pods.fleet.run(1);
        pods.fleet.pods[OLD].limiter.with_ledger(|ledger, now| ledger.has_left(now))
    };
    (0..100).find(has_left).expect("the old pod leaves")
}

#[test]
fn leaving_pod_waits_for_a_new_peers_summary_but_not_for_ever() {
    assert!(ticks_to_leave(0) < 12);
    assert!((12..16).contains(&ticks_to_leave(12)));
    assert!((16..=20).contains(&ticks_to_leave(usize::MAX)));
}

#[test]
fn summary_is_repeated_for_a_new_peer() {
    // An unchanged summary is sent every 20 ticks anyway, so try several phases.
    for phase in [0, 5, 10, 15] {
        let mut pods = one_pod(phase);
        pods.fleet.withholding.insert(OLD);
        add_pod(&mut pods);
        pods.fleet.run(12);
        pods.fleet.withholding.clear();
        pods.fleet.run(2);

        pods.fleet.kill(OLD);
        assert_eq!(pods.drain(), LIMIT - LIMIT / 10, "phase {phase}");
    }
}

#[test]
fn callers_minute_is_not_issued_again_before_a_stopping_peer_has_reported() {
    let mut pods = one_pod(0);
    let at_old_pod = pods.caller(OLD);
    pods.fleet.run_until(pods.fleet.now_ms.next_multiple_of(60_000) + 5_000);
    assert!(pods.take_for(&at_old_pod, 10));

    pods.fleet.withholding.insert(OLD);
    add_pod(&mut pods);
    let at_new_pod = pods.caller(NEW);
    pods.fleet.pods[OLD].limiter.with_ledger(Ledger::retire);
    let mut admitted = (0..).take_while(|_| pods.take_for(&at_new_pod, 1)).count() as u64;

    pods.fleet.withholding.clear();
    pods.stop(OLD);
    pods.listed = vec![NEW];
    pods.run(PROMISED);
    admitted += (0..).take_while(|_| pods.take_for(&at_new_pod, 1)).count() as u64;
    assert_eq!(admitted, BUDGET - 10);
}
