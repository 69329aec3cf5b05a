//! Smoke tests of the simulator: a few seeds, some of them run twice, and a few planted bugs. CI runs all scenarios and
//! planted bugs in an optimised build.

use crate::canary::Canary;
use crate::catalogue::{scenario, scenarios};
use crate::runner::{in_parallel, run_seed};
use crate::size::{cases, size};

#[test]
fn swarm_seeds_have_no_violations() {
    let swarm = scenario("swarm").expect("it exists");
    in_parallel(
        size(1, 6),
        |number| run_seed(swarm, 1 + number as u64, number < 2, None),
        |number, result| {
            let violation = match result {
                Ok(outcome) => outcome.violation,
                Err(violation) => Some(violation),
            };
            assert_eq!(violation, None, "seed {}", 1 + number);
        },
    );
}

#[test]
#[ignore = "study: simulates whole fleets"]
fn pods_swarm_seeds_have_no_violations() {
    let swarm = scenario("pods-swarm").expect("it exists");
    in_parallel(
        2,
        |number| run_seed(swarm, 1 + number as u64, number < 1, None),
        |number, result| {
            let violation = match result {
                Ok(outcome) => outcome.violation,
                Err(violation) => Some(violation),
            };
            assert_eq!(violation, None, "seed {}", 1 + number);
        },
    );
}

#[test]
#[ignore = "study: simulates whole fleets"]
fn mixed_releases_pass_and_planted_bug_is_caught() {
    let upgrade = scenario("pods-upgrade").expect("it exists");
    in_parallel(
        2,
        |number| run_seed(upgrade, 1, false, [None, Some(Canary::TransferUnderAnotherName)][number]),
        |number, result| {
            let outcome = result.unwrap_or_else(|violation| panic!("{number}: {violation:?}"));
            assert_eq!(outcome.violation.is_some(), number == 1, "{number}: {:?}", outcome.violation);
        },
    );
}

#[test]
#[ignore = "study: simulates whole fleets"]
fn proxies_over_tcp_have_no_violations() {
    let outcome = run_seed(scenario("pods-http").expect("it exists"), 1, true, None).expect("nothing panics");
    assert_eq!(outcome.violation, None);
    assert!(outcome.figures.admitted > 50, "{:?}", outcome.figures);
}

#[test]
#[ignore = "study: simulates whole fleets"]
fn tenants_are_isolated_and_planted_bug_is_caught() {
    let tenants = scenario("tenants").expect("it exists");
    for seed in 1..=3 {
        let outcome = run_seed(tenants, seed, seed == 1, None).expect("nothing panics");
        assert_eq!(outcome.violation, None, "seed {seed}");
        assert!(outcome.reached.contains("service was due"), "seed {seed}");
    }
    let planted = |seed| run_seed(tenants, seed, false, Some(Canary::RuleDropped)).expect("nothing panics");
    assert!((1..20).any(|seed| planted(seed).violation.is_some()));
}

#[test]
#[ignore = "study: simulates whole fleets"]
fn scenarios_that_break_a_condition_stay_within_its_bound() {
    for name in ["first-window-admit", "false-death", "edge"] {
        let outcome = run_seed(scenario(name).expect("it exists"), 1, false, None).expect("nothing panics");
        assert_eq!(outcome.violation, None, "{name}");
    }
}

#[test]
fn kinds_modes_and_limit_changes_have_no_violations() {
    for name in cases(["sliding", "bucket", "elastic", "sum", "limit-change", "changes"]) {
        let outcome = run_seed(scenario(name).expect("it exists"), 1, false, None).expect("nothing panics");
        assert_eq!(outcome.violation, None, "{name}");
    }
}

#[test]
fn about_half_of_the_swarm_is_strict_in_fixed_windows() {
    let swarm = scenario("swarm-amounts").expect("it exists");
    let plans = (1..=400).map(|seed| swarm.plan(seed));
    let usual = plans.filter(|plan| plan.has_fixed_windows() && plan.mode == quotum::Mode::Strict).count();
    assert!((170..=230).contains(&usual), "{usual} of 400");
}

#[test]
#[ignore = "study: simulates whole fleets"]
fn planted_bugs_of_kinds_and_modes_are_caught() {
    let canaries = [
        Canary::SlicesTooLarge,
        Canary::CarriedAndKept,
        Canary::MarginForgotten,
        Canary::OldLimitKept,
        Canary::DealtForgotten,
    ];
    for canary in canaries {
        let (.., name) = Canary::ALL.iter().find(|(listed, ..)| *listed == canary).expect("it is listed");
        let scenario = scenario(name).expect("it exists");
        let caught = (1..20).any(|seed| match run_seed(scenario, seed, false, Some(canary)) {
            Ok(outcome) => outcome.violation.is_some(),
            Err(_) => true,
        });
        assert!(caught, "{canary:?}");
    }
}

#[test]
fn planted_bugs_are_caught() {
    let swarm = scenario("swarm").expect("it exists");
    for canary in
        cases([Canary::ChargeOffByOne, Canary::TransferWithoutDebit, Canary::DoubleSettle, Canary::TransferToAnother])
    {
        let caught = (1..20).any(|seed| match run_seed(swarm, seed, false, Some(canary)) {
            Ok(outcome) => outcome.violation.is_some(),
            Err(_) => true,
        });
        assert!(caught, "{canary:?}");
    }
}

#[test]
fn names_are_unique() {
    let mut names: Vec<&str> = scenarios().map(|scenario| scenario.name).collect();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), scenarios().count());
    let mut canaries: Vec<&str> = Canary::ALL.iter().map(|(_, name, ..)| *name).collect();
    canaries.sort_unstable();
    canaries.dedup();
    assert_eq!(canaries.len(), Canary::ALL.len());
}
