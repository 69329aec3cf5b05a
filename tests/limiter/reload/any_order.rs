//! Property tests with random sequences of reloads and network partitions.

use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use quotum::{Claim, Quota, Unit};

use super::START;
use crate::fleet::{DEPLOYMENT, Fleet};

const SECONDS: u64 = 10_000;

/// One event in a fleet of three pods.
#[derive(Clone, Debug)]
enum Step {
    Run(usize),
    Reload(usize, usize),
    Remove(usize),
    Forget(usize),
    Take(usize, u64),
    Cut(usize, usize),
    Heal,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => (1usize..120).prop_map(Step::Run),
        3 => (0usize..3, 0usize..3).prop_map(|(pod, quota)| Step::Reload(pod, quota)),
        1 => (0usize..3).prop_map(Step::Remove),
        1 => (0usize..3).prop_map(Step::Forget),
        6 => (0usize..3, 1u64..4_000).prop_map(|(pod, tokens)| Step::Take(pod, tokens)),
        1 => (0usize..3, 0usize..3).prop_map(|(from, to)| Step::Cut(from, to)),
        1 => Just(Step::Heal),
    ];
    prop::collection::vec(step, 1..60)
}

proptest! {
    // Use a fixed seed, so that every run tests the same reloads. The simulator in `sim/` explores new ones.
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    /// Under any sequence of reloads, a window's reservations never exceed the largest limit that any replica enforced
    /// in it.
    #[test]
    #[ignore = "study: random schedules"]
    fn no_window_holds_more_than_the_largest_limit_enforced_in_it(steps in steps()) {
        let quotas = [3_000, 9_000, 5_000].map(|amount| Quota::tokens(amount).per(Duration::from_secs(10)));
        let mut fleet = Fleet::joined(quotas[0], START + 1_000, 3);
        let mut largest = std::collections::BTreeMap::new();
        // Each pod's last configured amount. `/status` does not show pending changes of a removed limit.
        let mut configured = [quotas[0].amount(); 3];
        for step in steps {
            match step {
                Step::Run(ticks) => {
                    for _ in 0..ticks {
                        fleet.run(1);
                        note_largest(&fleet, &configured, &mut largest);
                    }
                }
                Step::Reload(pod, quota) => {
                    fleet.deploy(pod, DEPLOYMENT, quotas[quota]);
                    configured[pod] = quotas[quota].amount();
                }
                Step::Remove(pod) => fleet.remove(pod),
                Step::Forget(pod) => fleet.deploy(pod, "another", quotas[0]),
                Step::Take(pod, tokens) => { fleet.pods[pod].try_take(tokens); }
                Step::Cut(from, to) => { fleet.cut.insert((from, to)); }
                Step::Heal => fleet.cut.clear(),
            }
            note_largest(&fleet, &configured, &mut largest);
            let window = fleet.now_ms - fleet.now_ms % SECONDS;
            for start in [window.saturating_sub(SECONDS), window] {
                let max = largest.get(&start).copied().unwrap_or(u64::MAX);
                prop_assert!(fleet.used(start) <= max, "{} of {max} at {start}", fleet.used(start));
                prop_assert!(fleet.rights(start) <= max, "{} of {max} at {start}", fleet.rights(start));
            }
        }
    }
}

/// Limits of one deployment that differ in their units and windows.
fn sets() -> [Vec<Quota>; 6] {
    let of = |quota: fn(u64) -> quotum::ledger::QuotaAmount, amount, secs| quota(amount).per(Duration::from_secs(secs));
    [
        vec![of(Quota::tokens, 3_000, 10)],
        vec![of(Quota::requests, 9, 10)],
        vec![of(Quota::input_tokens, 500, 20), of(Quota::output_tokens, 500, 10)],
        vec![of(Quota::tokens, 3_000, 10), of(Quota::requests, 12, 30)],
        vec![of(Quota::tokens, 8_000, 30)],
        vec![of(Quota::requests, 40, 120)],
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, rng_seed: RngSeed::Fixed(8), ..ProptestConfig::default() })]

    /// Under any sequence of reloads that change units, every replica always enforces some limit, and no window exceeds
    /// its quota.
    #[test]
    #[ignore = "study: random schedules"]
    fn every_replica_stays_limited_while_units_change(
        steps in prop::collection::vec(prop_oneof![
            4 => (1usize..120).prop_map(Step::Run),
            3 => (0usize..3, 0usize..6).prop_map(|(pod, set)| Step::Reload(pod, set)),
            6 => (0usize..3, 1u64..900).prop_map(|(pod, tokens)| Step::Take(pod, tokens)),
            1 => (0usize..3, 0usize..3).prop_map(|(from, to)| Step::Cut(from, to)),
            1 => Just(Step::Heal),
        ], 1..60),
    ) {
        let sets = sets();
        let mut fleet = Fleet::joined(sets[0][0], START + 1_000, 3);
        let mut configured = [0; 3];
        for step in steps {
            match step {
                Step::Run(ticks) => {
                    for _ in 0..ticks {
                        fleet.run(1);
                        some_limit_everywhere(&fleet, &sets, configured)?;
                    }
                }
                Step::Reload(pod, set) => {
                    fleet.reload(pod, sets[set].iter().copied());
                    configured[pod] = set;
                }
                Step::Take(pod, tokens) => {
                    for _ in 0..3 {
                        let claim = Claim::prompt_and_output(tokens, tokens / 2);
                        let _ = fleet.pods[pod].handle.try_acquire(claim).map(|mut permit| permit.start());
                    }
                }
                Step::Cut(from, to) => { fleet.cut.insert((from, to)); }
                Step::Heal => fleet.cut.clear(),
                Step::Remove(_) | Step::Forget(_) => unreachable!("this test does not generate these steps"),
            }
            some_limit_everywhere(&fleet, &sets, configured)?;
            for quota in sets.iter().flatten() {
                let mut used = std::collections::BTreeMap::<_, u64>::new();
                for pod in &fleet.pods {
                    let windows = pod.limiter.with_ledger(|ledger, _| ledger.open_windows_of(DEPLOYMENT, *quota));
                    for (start, reserved, refunded, _) in windows {
                        *used.entry(start).or_default() += reserved - refunded;
                    }
                }
                prop_assert!(used.values().all(|used| *used <= quota.amount()), "{quota}: {used:?}");
            }
        }
        // Finally give every pod the same configuration, which must take effect everywhere.
        for pod in 0..3 {
            fleet.reload(pod, sets[1].iter().copied());
        }
        fleet.cut.clear();
        fleet.run(1_400);
        for pod in &fleet.pods {
            prop_assert_eq!(pod.handle.quotas().collect::<Vec<_>>(), sets[1].clone());
            prop_assert!(pod.limiter.status().limits[0].switches.is_empty());
        }
    }
}

/// Checks that every replica rejects an oversized request, and that its last configured quotas are in effect or
/// scheduled.
fn some_limit_everywhere(fleet: &Fleet, sets: &[Vec<Quota>; 6], configured: [usize; 3]) -> Result<(), TestCaseError> {
    for (pod, configured) in fleet.pods.iter().zip(configured) {
        let in_force: Vec<Quota> = pod.handle.quotas().collect();
        prop_assert!(!in_force.is_empty(), "no limit at {}", pod.id);
        let refused = pod.handle.try_acquire(Claim::prompt_and_output(10_000, 10_000).with(Unit::Requests, 100));
        prop_assert!(refused.is_err(), "admitted by {in_force:?}");
        let coming: Vec<Quota> = pod.limiter.status().limits[0].switches.iter().map(|switch| switch.to).collect();
        for quota in &sets[configured] {
            prop_assert!(
                in_force.contains(quota) || coming.contains(quota),
                "{quota} is neither in effect nor scheduled"
            );
        }
    }
    Ok(())
}

/// Records in `largest` the largest limit that any replica enforces in the current window. In a window's last 2 s it
/// also records the next window's, because pods may already have taken their shares of that.
fn note_largest(fleet: &Fleet, configured: &[u64; 3], largest: &mut std::collections::BTreeMap<u64, u64>) {
    for (pod, configured) in fleet.pods.iter().zip(configured).filter(|(pod, _)| pod.handle.deployment() == DEPLOYMENT)
    {
        for standing in pod.handle.standings() {
            let start = standing.window_start.unix_ms();
            let mut note = |start, amount| {
                let max = largest.entry(start).or_insert(amount);
                *max = amount.max(*max);
            };
            note(start, standing.quota.amount());
            let next = start + SECONDS;
            if fleet.now_ms + 2_000 >= next {
                let limits = pod.limiter.status().limits;
                let switch = limits.iter().flat_map(|limit| &limit.switches).find(|switch| switch.at.unix_ms() == next);
                let unless = if limits.is_empty() { *configured } else { standing.quota.amount() };
                note(next, switch.map_or(unless, |switch| switch.to.amount()));
            }
        }
    }
}
