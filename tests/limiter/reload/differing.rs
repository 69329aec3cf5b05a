//! Detection of pods whose limits differ. It needs no traffic and works for any number of limits.

use quotum::{Builder, Limiter, Quota};

use super::{LIMIT, MINUTE, START, fleet, minute};
use crate::fleet::{DEPLOYMENT, Fleet};

/// Returns deployments with two quotas each. Those selected by `larger` have twice the token limit.
fn many(deployments: usize, larger: impl Fn(usize) -> bool) -> Builder {
    (0..deployments).fold(Limiter::builder(), |builder, number| {
        let amount = if larger(number) { 2 * LIMIT } else { LIMIT };
        builder.deployment(format!("gpt-{number}"), [minute(amount), Quota::requests(60).per_minute()])
    })
}

fn configure(fleet: &mut Fleet, pod: usize, builder: Builder) {
    let pod = &mut fleet.pods[pod];
    pod.limiter = pod.limiter.reconfigure(builder).expect("a valid configuration");
}

/// Exchanges configurations between all pods for three rounds. Returns how many quotas each pod listed in the last
/// round.
fn exchange_configurations(fleet: &mut Fleet) -> Vec<usize> {
    let mut named = Vec::new();
    for _ in 0..3 {
        fleet.run(1);
        let configuration_of =
            |pod: &crate::fleet::Pod| (pod.id, pod.limiter.with_ledger(|ledger, now| ledger.configuration(now)));
        let configurations: Vec<_> = fleet.pods.iter().map(configuration_of).collect();
        for pod in &fleet.pods {
            pod.limiter.with_ledger(|ledger, _| {
                configurations
                    .iter()
                    .for_each(|(from, configured)| ledger.handle_configured(*from, configured.clone()));
            });
        }
        named = configurations.into_iter().map(|(_, configured)| configured.quotas.len()).collect();
    }
    named
}

/// Returns the mismatches that a pod reports, as `(limit name, peer index, peer's amount)`.
fn differing(fleet: &Fleet, pod: usize) -> Vec<(String, usize, u64)> {
    let index_of = |id| fleet.pods.iter().position(|pod| pod.id == id).expect("one of the fleet");
    let limits = fleet.pods[pod].limiter.status().limits;
    let others = limits.iter().flat_map(|limit| limit.mismatches.iter().map(|other| (limit.name.clone(), other)));
    let mut found: Vec<_> = others.map(|(name, other)| (name, index_of(other.peer), other.theirs.amount())).collect();
    found.sort();
    found
}

#[test]
fn one_mismatch_among_a_thousand_limits_is_reported_until_fixed() {
    let mut fleet = fleet(3);
    (0..3).for_each(|pod| configure(&mut fleet, pod, many(1_000, |_| false)));
    assert_eq!(exchange_configurations(&mut fleet), [0; 3], "equal configurations list no quotas");
    assert_eq!(differing(&fleet, 0), []);

    configure(&mut fleet, 2, many(1_000, |number| number == 617));
    assert!(
        exchange_configurations(&mut fleet).iter().all(|named| (1..40).contains(named)),
        "only a subset of the quotas is sent"
    );
    let name = || "gpt-617".to_owned();
    for pod in [0, 1] {
        assert_eq!(differing(&fleet, pod), [(name(), 2, 2 * LIMIT)]);
    }
    assert_eq!(differing(&fleet, 2), [(name(), 0, LIMIT), (name(), 1, LIMIT)]);

    (0..2).for_each(|pod| configure(&mut fleet, pod, many(1_000, |number| number == 617)));
    exchange_configurations(&mut fleet);
    assert_eq!((0..3).flat_map(|pod| differing(&fleet, pod)).count(), 0);
}

#[test]
fn some_mismatches_are_reported_if_too_many_to_send() {
    let mut fleet = fleet(2);
    (0..2).for_each(|pod| configure(&mut fleet, pod, many(1_000, |_| pod == 1)));
    assert_eq!(exchange_configurations(&mut fleet), [quotum::ledger::MAX_TOLD; 2]);
    assert!(differing(&fleet, 0).len() > 50, "{:?}", differing(&fleet, 0));
    // A pod stops reporting that a peer's limits differ once that peer is unreachable.
    fleet.kill(1);
    fleet.run(60);
    assert_eq!(differing(&fleet, 0), []);
}

#[test]
fn mismatch_clears_when_the_peer_removes_the_limit() {
    let mut fleet = fleet(2);
    let with = |amount: u64| Limiter::builder().deployment(DEPLOYMENT, [minute(amount)]);
    configure(&mut fleet, 1, with(2 * LIMIT));
    exchange_configurations(&mut fleet);
    fleet.run_until(START + MINUTE);
    fleet.pods[1].handle = fleet.pods[1].limiter.handle(DEPLOYMENT).expect("configured");
    assert!(fleet.pods[1].try_take(1), "spend, so that its rows carry its limit too");
    exchange_configurations(&mut fleet);
    assert_eq!(differing(&fleet, 0), [(DEPLOYMENT.to_owned(), 1, 2 * LIMIT)]);

    configure(&mut fleet, 1, Limiter::builder().deployment("another", [minute(LIMIT)]));
    exchange_configurations(&mut fleet);
    assert_eq!(differing(&fleet, 0), []);
}
