//! An exhaustive, bounded model check of the recount of one window (docs/internals/algorithm.md section 22).
//!
//! The arithmetic is the real one. Polls and replies can be lost, late or replayed. Usage and transfers arrive unit by
//! unit or never, also from dead replicas, which includes a poller's death while it spreads rights.
//!
//! A replica that has left and ended counts as dead, so usage of which no member has heard is part of the price.
//!
//! Not modelled: summaries and timers (a poll can start at any time), pages of the history, how the founders get or lose
//! their coverage, a leaver's wait for a reader, cuts that heal, skipped members' shares, refunds, classes, `elastic`
//! mode, replaced windows, and the skipping of steps that were spent under a larger amount.

mod search;
mod state;
mod world;

use self::search::{check, excess, explore};
use self::state::{Budget, Guard, Scenario, Start};

const ONE_POLL: Budget = Budget { polls: 1, spends: 0, gives: 0, crashes: 0, leaves: 0, joins: 0, reloads: 0, cuts: 0 };
const TWO_POLLS: Budget = Budget { polls: 2, ..ONE_POLL };

const PAIR: Scenario = Scenario {
    founders: 0b011,
    start: Start::Sharing,
    amount: 2,
    amounts: &[2],
    steps: 1,
    has_files: false,
    budget: TWO_POLLS,
    without: None,
};
const TRIO: Scenario = Scenario { founders: 0b111, amount: 3, amounts: &[3], ..PAIR };

const CRASH: Scenario = Scenario { budget: Budget { crashes: 1, spends: 1, ..ONE_POLL }, ..TRIO };
const TRANSFER: Scenario = Scenario { budget: Budget { crashes: 1, gives: 1, ..TWO_POLLS }, ..TRIO };
const SPREAD: Scenario = Scenario { start: Start::Added, budget: Budget { crashes: 1, ..TWO_POLLS }, ..TRIO };
const APART: Scenario = Scenario { start: Start::Apart, budget: Budget { joins: 1, ..TWO_POLLS }, ..PAIR };
const CUT: Scenario = Scenario { budget: Budget { cuts: 1, spends: 1, ..TWO_POLLS }, ..TRIO };
const HANDOFF: Scenario = Scenario { budget: Budget { leaves: 1, joins: 1, ..ONE_POLL }, ..PAIR };
const STEPS: Scenario =
    Scenario { steps: 2, amount: 4, amounts: &[2, 6], budget: Budget { reloads: 2, ..ONE_POLL }, ..PAIR };
const RESTART: Scenario = Scenario { has_files: true, budget: Budget { crashes: 1, joins: 1, ..ONE_POLL }, ..PAIR };
const AMOUNTS: Scenario = Scenario { amounts: &[1, 3], budget: Budget { reloads: 2, spends: 1, ..TWO_POLLS }, ..PAIR };

/// An older replica joins, and takes over the polls.
const TAKEOVER: Scenario = Scenario {
    founders: 0b110,
    start: Start::Added,
    amount: 3,
    amounts: &[3],
    budget: Budget { joins: 1, crashes: 1, ..TWO_POLLS },
    ..PAIR
};

/// The same after a lowered amount, which can leave the former poller in debt.
const DEBT: Scenario = Scenario {
    founders: 0b110,
    amount: 8,
    amounts: &[1, 8],
    budget: Budget { joins: 1, reloads: 4, ..TWO_POLLS },
    ..PAIR
};

/// Each new replica may have the quota or lack it.
const ROLLOUT: Scenario = Scenario {
    founders: 0b001,
    amount: 1,
    amounts: &[0, 1],
    budget: Budget { joins: 1, reloads: 2, crashes: 1, spends: 1, ..ONE_POLL },
    ..PAIR
};

#[track_caller]
fn holds(scenario: Scenario) {
    match check(&scenario) {
        Ok(states) => println!("{states} states: {scenario:?}"),
        Err(schedule) => panic!("{scenario:?} fails after {schedule:?}"),
    }
}

#[track_caller]
fn needs(guard: Guard, scenario: Scenario) {
    let scenario = Scenario { without: Some(guard), ..scenario };
    match explore(&scenario, |world| excess(&scenario, world) <= world.price) {
        Ok(states) => panic!("all {states} states are safe without {guard:?}"),
        Err(schedule) => println!("without {guard:?}: {schedule:?}"),
    }
}

#[test]
fn crashes_return_unspent_quota() {
    holds(CRASH);
    needs(Guard::SameDepartedUsage, CRASH);
}

#[test]
fn transfers_are_counted_once() {
    holds(TRANSFER);
    needs(Guard::StakeCountsTransfers, TRANSFER);
    needs(Guard::SameMembers, TRANSFER);
    needs(Guard::SamePollNumber, TRANSFER);
}

#[test]
fn poller_may_die_while_it_spreads() {
    holds(SPREAD);
}

#[test]
fn fleet_that_starts_apart_issues_once() {
    holds(APART);
    needs(Guard::OnlyOldestPolls, APART);
    needs(Guard::KnowsAllAddresses, APART);
    needs(Guard::FreezesSteps, APART);
}

#[test]
fn each_side_of_a_cut_gets_only_the_remainder() {
    holds(CUT);
}

#[test]
fn handoffs_are_counted_once() {
    holds(HANDOFF);
    needs(Guard::WaitsForLeavers, HANDOFF);
}

#[test]
fn steps_are_released_once() {
    holds(STEPS);
    needs(Guard::SameSteps, STEPS);
}

#[test]
fn restarts_stay_within_the_price() {
    holds(RESTART);
}

#[test]
fn changed_amounts_keep_usage() {
    holds(AMOUNTS);
}

#[test]
fn older_replica_takes_over_the_polls() {
    holds(TAKEOVER);
    needs(Guard::UnchangedRoster, TAKEOVER);
}

#[test]
fn debts_are_not_issued() {
    holds(DEBT);
    needs(Guard::DeductsDebts, DEBT);
}

#[test]
fn restored_quota_keeps_its_usage() {
    holds(ROLLOUT);
    needs(Guard::CoversWindow, ROLLOUT);
    needs(Guard::ReadsHistoryFirst, ROLLOUT);
    needs(Guard::HistoryWithoutQuota, ROLLOUT);
}

#[test]
fn each_price_can_be_reached() {
    for scenario in [CRASH, CUT, TRANSFER, RESTART] {
        assert!(explore(&scenario, |world| world.price <= 0 || excess(&scenario, world) != world.price).is_err());
    }
}

#[test]
#[ignore = "over a million states: run it with .ci/run model"]
fn rule_holds_in_long_runs() {
    for scenario in [CRASH, TRANSFER, SPREAD, APART, CUT, HANDOFF, STEPS, RESTART, AMOUNTS, TAKEOVER] {
        let budget = Budget { polls: 2, spends: scenario.budget.spends + 1, gives: 1, ..scenario.budget };
        holds(Scenario { budget, ..scenario });
    }
    holds(Scenario { budget: Budget { spends: 1, ..DEBT.budget }, ..DEBT });
    holds(Scenario { budget: Budget { polls: 3, crashes: 2, spends: 1, ..ONE_POLL }, ..SPREAD });
    holds(Scenario { budget: Budget { polls: 3, reloads: 4, crashes: 1, ..AMOUNTS.budget }, ..AMOUNTS });
    holds(Scenario { budget: Budget { joins: 1, crashes: 1, spends: 1, ..TWO_POLLS }, has_files: true, ..STEPS });
    holds(Scenario { budget: Budget { joins: 2, crashes: 1, leaves: 1, spends: 1, ..TWO_POLLS }, ..ROLLOUT });
}
