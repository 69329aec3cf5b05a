//! Model check of the membership protocol: explores every reachable state of small fleets, using the production roster
//! (a replica's list of members, from which it computes its shares).
//!
//! [`quotum::ledger::Roster`] runs unmodified, with its messages, its shares by rank and its clocks. The rest is
//! modelled:
//!
//! - Processes start, crash, leave, and restart in the same slot (address) or a new one. Each process is called a
//!   *life*.
//! - Discovery lists every live registered process, and may or may not list dead ones.
//! - Operators confirm deaths.
//! - Newcomers give up waiting, but only when all unreachable peers are dead. The guarantee excludes the other case.
//! - The network keeps every roster message ever published, and delivers each at any time, repeatedly or never.
//! - Two overlapping windows have 4 units each. A replica first uses (*touches*) them in any order, or not at all.
//! - Replicas transfer single units.
//!
//! From every reached state, `calm.rs` runs a recovery phase: no more faults, all deaths confirmed, and the live
//! replicas' messages delivered in rounds. Within a few rounds every live replica must take its share of the next
//! window, the shares must add up to the limit, and each replica must be able to collect all of it. This turns liveness
//! into a state invariant.
//!
//! Time consists of a few instants, chosen in `replica.rs` so that every time comparison in the protocol hits its
//! boundary case with clocks that are 2 s fast or slow, the tolerated maximum.
//!
//! # What is left out
//!
//! `absence.rs` checks confirmation of death by absence, and self-fencing. The roster's integration tests and the
//! simulator cover garbage collection, static lists, misjudged clocks, giving up on a live replica, and retransmission.
//! A message is handled together with its frame by the process that it reaches; relays are not modelled separately.
//!
//! # State space reduction
//!
//! - A replica's next state depends only on its state, the instant and one event. The production code runs once per
//!   such triple, and a fleet state is a handful of indices.
//! - Every check treats a window that could be touched as touched. It is really touched only just before an event that
//!   would change its share. A process that dies is assumed to have touched every window that it could.
//! - Messages that can have no further effect are dropped, and `Roster::canonical` removes irrelevant state.
//!
//! None of this hides a violation. Touching only adds rights, and messages are merged by union, minimum or first write,
//! so a second delivery has no effect.
//!
//! # What is covered
//!
//! | search | lives | covers | states |
//! |---|---|---|---|
//! | `two_lives_*` | 2 | every message, early and late; a crash, a leave, a confirmed death, giving up, repeated lookups | exhaustive |
//! | `three_lives_*` | 3 | see each test; with `newest`, only each sender's newest message is in flight | exhaustive |
//! | `four_lives_*` | 4 | two members and two newcomers, with links cut as H1 and H2 require | breadth-first, bounded steps |
//! | `three_lives_crash_*` | 3 | a crash, a leave, a confirmed death and a newcomer that gives up; `wait` and `admit` | breadth-first, bounded steps |
//! | `sponsored_*` | 3-4 | cached discovery that omits newcomers, while their sponsors leave, crash or restart | breadth-first, bounded steps; random walks |
//! | `reconfiguration_*` | 1 | every sequence of seven changes to one limit, on the production limiter | exhaustive |
//! | `everything_at_once_*` | 4 | three at a time; all of [`EVERYTHING`], every message ever sent, three transfers | seeded random walks |
//! | `without_*`, `a_*`, `admit_*` | 2-3 | the protocol with one rule removed; a violation must be found | until the first violation |
//!
//! Each scenario of docs/internals/algorithm.md section 7 must be reached by a search: H1 and H2 by `four_lives_*`, H3,
//! H4, H5, H6 and J2 by `two_lives_wait`, J1 by `three_lives_admit_*`, J3 by `three_lives_restart_*`.
//!
//! `QUOTUM_MODEL=full cargo test --release -p quotum-sim --test model -- --nocapture` uses larger bounds, which takes
//! 2.5 hours of CPU time, and up to 15 GB for each test thread. Its larger search of restarts is not exhaustive.

#![allow(unreachable_pub, reason = "a test binary has no reachable items")]

mod model {
    mod absence;
    pub mod calm;
    mod changes;
    pub mod facts;
    pub mod fleet;
    pub mod replica;
    pub mod searches;
    mod sites;
    pub mod walk;
}

use std::time::Instant;

use model::calm;
use model::facts::{self, Fact};
use model::fleet::{Action, Bounds, Fleet, State};
use model::replica::{Removed, Rule};
use model::searches::{
    CROSSED, EVERYTHING, FAST_FIRST, JOINT, NEWCOMER, RESTART, ROLLOUT, SLOW_FIRST, SPONSOR_RESTARTS, TWO,
};
use model::walk::walk;
use quotum::ledger::FirstWindow::{self, Admit, Wait};
use stateright::{Checker, Expectation, HasDiscoveries, Model};

fn rule(first_window: FirstWindow, clocks: [i64; 4]) -> Rule {
    Rule { first_window, removed: Removed::Nothing, clocks, cached: false }
}

fn cached(clocks: [i64; 4]) -> Rule {
    Rule { cached: true, ..rule(Wait, clocks) }
}

fn is_full() -> bool {
    std::env::var("QUOTUM_MODEL").is_ok_and(|wanted| wanted == "full")
}

/// How far a search must go, so that it cannot shrink unnoticed.
#[derive(Clone, Copy)]
enum Until {
    /// Explore all reachable states, of which there must be at least this many.
    Exhausted { states: usize },
    /// This many steps from the initial state, breadth-first.
    Steps(usize),
}

/// Runs a search and asserts that every invariant holds and that every situation in `bounds.reaches` occurs.
fn holds(name: &str, rule: Rule, bounds: Bounds, until: Until) {
    let begin = Instant::now();
    let search = Fleet::new(rule, bounds).checker();
    let search = match until {
        Until::Steps(steps) => search.target_state_count(steps),
        Until::Exhausted { .. } => search,
    };
    // Stop only on a violation. By default the checker would also stop once it has an example of every required
    // situation.
    let checker = search.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let states = checker.unique_state_count();
    let (replicas, letters, steps) = checker.model().book().sizes();
    let (calms, rounds) = checker.model().recoveries();
    println!(
        "{name}: {states} states, {} steps, depth {}; {replicas} replica states, {letters} messages, {steps} \
         replica transitions; {calms} fleets recovered within {rounds} rounds; {:?}",
        checker.state_count(),
        checker.max_depth(),
        begin.elapsed()
    );
    if let Some(violation) = violation(&checker) {
        panic!("{name}: {violation}");
    }
    for fact in bounds.reaches {
        assert!(checker.discovery(fact.name()).is_some(), "{name}: {fact:?} was never reached");
    }
    if let Until::Exhausted { states: least } = until {
        assert!(states >= least, "{name}: explored {states} states, expected at least {least}");
    }
}

/// Runs random walks and asserts that every invariant holds and that every situation in `bounds.reaches` occurs.
fn holds_on_walks(name: &str, rule: Rule, bounds: Bounds, steps: usize) {
    let begin = Instant::now();
    let walked = match walk(rule, bounds, 4, steps) {
        Ok(walked) => walked,
        Err(found) => panic!("{name}: {}", counterexample(&found.0, found.1, &found.2)),
    };
    println!("{name}: {walked:?}; {:?}", begin.elapsed());
    for fact in bounds.reaches {
        assert!(walked.reached.contains(fact.name()), "{name}: {fact:?} was never reached");
    }
}

/// Searches the protocol with one rule removed, and asserts that an invariant fails.
fn fails(removed: Removed, rule: Rule, bounds: Bounds) {
    let rule = Rule { removed, ..rule };
    let search = Fleet::new(rule, bounds).checker().finish_when(HasDiscoveries::AnyFailures);
    let checker = search.target_state_count(3_000_000).spawn_bfs().join();
    let broken = broken(&checker);
    assert!(!broken.is_empty(), "removing {removed:?} violated no invariant");
    let is_liveness = broken.iter().all(|name| facts::is_liveness(name));
    assert_eq!(is_liveness, removed.only_blocks(), "{removed:?} broke {broken:?}");
}

/// Returns the names of the invariants that do not hold.
fn broken(checker: &impl Checker<Fleet>) -> Vec<&'static str> {
    let properties = checker.model().properties();
    let invariants = properties.iter().filter(|property| property.expectation == Expectation::Always);
    invariants.map(|invariant| invariant.name).filter(|name| checker.discovery(name).is_some()).collect()
}

/// Returns the counterexample of the first violated invariant.
fn violation(checker: &impl Checker<Fleet>) -> Option<String> {
    let name = *broken(checker).first()?;
    Some(counterexample(checker.model(), name, &checker.discovery(name)?.into_vec()))
}

/// Formats a counterexample: its actions and the final state of each replica.
fn counterexample(fleet: &Fleet, name: &str, path: &[(State, Option<Action>)]) -> String {
    let mut text = format!("invariant violated: {name}");
    for (state, action) in path {
        if let Some(action) = action {
            text += &format!("\n  at {}: {action:?}", state.time);
        }
    }
    let (last, _) = path.last().expect("a path has a state");
    let mut book = fleet.book();
    let example = calm::example(&fleet.rule, &mut book, &last.living());
    if let Some((how, calmed)) = example.filter(|_| facts::is_liveness(name)) {
        text += &format!("\nafter {how}");
        calmed.into_iter().for_each(|replica| text += &format!("\n{}", book.describe(replica)));
        return text;
    }
    for life in 0..usize::from(last.started) {
        let process = &last.processes[life];
        let what = if process.alive { book.describe(process.replica) } else { format!("{process:#?}") };
        text += &format!("\n{what}");
    }
    text
}

#[test]
fn two_lives_wait() {
    let reaches = &[
        Fact::LaterWindowFirst,
        Fact::Restarted,
        Fact::SilentAtColdStart,
        Fact::RestartedAlone,
        Fact::NewcomerWithoutEntitlement,
        Fact::GoneAtStart,
        Fact::GaveUpOnHolder,
    ];
    let bounds = Bounds { reaches, ..TWO };
    if is_full() {
        let bounds = Bounds { crashes: 2, leaves: 2, proofs: 2, ..bounds };
        holds("two lives, slow first", rule(Wait, SLOW_FIRST), bounds, Until::Exhausted { states: 1_000_000 });
        holds("two lives", rule(Wait, FAST_FIRST), bounds, Until::Exhausted { states: 1_000_000 });
    }
    holds("two lives", rule(Wait, FAST_FIRST), bounds, Until::Exhausted { states: 700_000 });
}

#[test]
fn two_lives_admit() {
    let reaches = &[Fact::Excepted, Fact::SilentAtColdStart, Fact::Restarted, Fact::NewcomerWithoutEntitlement];
    let bounds = Bounds { reaches, ..TWO };
    if is_full() {
        let bounds = Bounds { crashes: 2, leaves: 2, proofs: 2, ..bounds };
        holds("two lives, admit", rule(Admit, FAST_FIRST), bounds, Until::Exhausted { states: 5_000_000 });
        holds("two lives, admit, slow first", rule(Admit, SLOW_FIRST), bounds, Until::Exhausted { states: 1_000_000 });
    }
    let bounds = Bounds { instants: &[0, 1, 3], gives_up: false, ..bounds };
    holds("two lives, admit", rule(Admit, SLOW_FIRST), bounds, Until::Exhausted { states: 200_000 });
}

#[test]
fn three_lives_restart_in_any_slot_j3() {
    let reaches = &[Fact::Restarted, Fact::RestartedAlone, Fact::AnsweredForTheDead, Fact::NewcomerWithoutEntitlement];
    let bounds = Bounds { reaches, ..RESTART };
    if is_full() {
        let bounds = Bounds { gives_up: true, instants: &[0, 1, 2, 3], ..bounds };
        // All states of these bounds need more than 20 GB.
        holds("three lives, restart", rule(Wait, FAST_FIRST), bounds, Until::Steps(20_000_000));
    }
    holds("three lives, restart", rule(Wait, FAST_FIRST), bounds, Until::Exhausted { states: 900_000 });
}

#[test]
fn three_lives_with_all_old_messages() {
    if is_full() {
        let bounds = Bounds { instants: &[0, 1, 3], ..NEWCOMER };
        holds("three lives, newcomer", rule(Wait, FAST_FIRST), bounds, Until::Exhausted { states: 300_000 });
    }
    holds("three lives, newcomer", rule(Wait, SLOW_FIRST), NEWCOMER, Until::Exhausted { states: 100_000 });
}

#[test]
fn three_lives_cold_at_once() {
    let bounds = Bounds {
        cold: 3,
        warm: 0,
        newest: true,
        gives_up: false,
        reaches: &[Fact::SilentAtColdStart],
        instants: if is_full() { &[0, 1, 3] } else { &[0, 3] },
        ..NEWCOMER
    };
    holds("three lives, cold", rule(Wait, FAST_FIRST), bounds, Until::Exhausted { states: 100_000 });
}

#[test]
fn three_lives_admit_after_the_only_witness_died_j1() {
    let bounds = Bounds {
        crashes: 2,
        proofs: 2,
        newest: true,
        gives_up: is_full(),
        reaches: &[Fact::OnlyWitnessDied, Fact::Excepted],
        ..NEWCOMER
    };
    holds("three lives, admit", rule(Admit, FAST_FIRST), bounds, Until::Exhausted { states: 100_000 });
}

#[test]
fn four_lives_two_leavers_and_two_joiners_h1() {
    let bounds = Bounds { crashes: 0, leaves: 2, proofs: 0, reaches: &[Fact::TwoLeaversTwoJoiners], ..CROSSED };
    let steps = if is_full() { 200_000_000 } else { 1_200_000 };
    holds("four lives, two leave", rule(Wait, FAST_FIRST), bounds, Until::Steps(steps));
}

#[test]
fn four_lives_two_crashes_and_two_joiners_h2() {
    let bounds = Bounds { crashes: 2, leaves: 0, proofs: 2, reaches: &[Fact::OldAckAndGone], ..CROSSED };
    let steps = if is_full() { 200_000_000 } else { 1_200_000 };
    holds("four lives, two crash", rule(Wait, FAST_FIRST), bounds, Until::Steps(steps));
}

#[test]
fn sponsored_newcomers_share_safely_while_their_sponsor_leaves_or_crashes() {
    let bounds = Bounds { reaches: &[Fact::Sponsored, Fact::OutlivedSponsors], ..ROLLOUT };
    let steps = if is_full() { 20_000_000 } else { 600_000 };
    holds("sponsored, rollout", cached(FAST_FIRST), bounds, Until::Steps(steps));
}

#[test]
fn sponsored_newcomers_share_safely_while_their_sponsor_restarts() {
    let bounds = Bounds { reaches: &[Fact::Sponsored, Fact::Restarted], ..SPONSOR_RESTARTS };
    let steps = if is_full() { 20_000_000 } else { 600_000 };
    holds("sponsored, restart", cached(SLOW_FIRST), bounds, Until::Steps(steps));
}

#[test]
fn sponsored_newcomers_share_safely_on_long_walks() {
    let steps = if is_full() { 1_000_000 } else { 30_000 };
    let four = Bounds { cold: 2, warm: 2, lives: 4, alive: 4, newest: false, reaches: &[Fact::Sponsored], ..ROLLOUT };
    let restarts = Bounds { lives: 4, alive: 3, crashes: 2, reaches: &[Fact::Sponsored], ..SPONSOR_RESTARTS };
    for (name, bounds) in [
        ("sponsored, two leave", Bounds { crashes: 0, leaves: 2, proofs: 0, ..four }),
        ("sponsored, two crash", Bounds { crashes: 2, leaves: 0, proofs: 2, ..four }),
        ("sponsored, restarts", restarts),
    ] {
        holds_on_walks(name, cached(FAST_FIRST), bounds, steps);
    }
}

#[test]
fn without_lease_newcomer_overlaps_restarted_sponsor() {
    fails(Removed::Lease, cached(SLOW_FIRST), SPONSOR_RESTARTS);
}

/// A new pod that cached DNS omits joins through an existing member, its sponsor. If the sponsor leaves and its address
/// is reused while that response is still served, the limit can be exceeded. docs/guarantees.md therefore excludes this
/// case.
#[test]
fn a_stale_response_with_reused_sponsor_address_exceeds_limit() {
    fails(Removed::Nothing, cached(SLOW_FIRST), Bounds { crashes: 0, leaves: 1, ..SPONSOR_RESTARTS });
}

#[test]
fn three_transfers_among_three_holders() {
    let bounds = Bounds { cold: 3, warm: 3, transfers: 3, leaves: 1, newest: true, ..NEWCOMER };
    holds("three transfers", rule(Wait, FAST_FIRST), bounds, Until::Exhausted { states: 9_000 });
}

#[test]
fn three_lives_crash_leave_and_newcomer_wait() {
    let reaches = &[Fact::NewcomerWithoutEntitlement];
    let steps = if is_full() { 15_000_000 } else { 1_000_000 };
    holds("three lives, all", rule(Wait, FAST_FIRST), Bounds { reaches, ..JOINT }, Until::Steps(steps));
}

#[test]
fn three_lives_crash_leave_and_newcomer_admit() {
    let reaches = &[Fact::Excepted];
    let steps = if is_full() { 15_000_000 } else { 1_000_000 };
    holds("three lives, all, admit", rule(Admit, FAST_FIRST), Bounds { reaches, ..JOINT }, Until::Steps(steps));
}

#[test]
fn everything_at_once_wait() {
    let reaches = &[
        Fact::LaterWindowFirst,
        Fact::Restarted,
        Fact::SilentAtColdStart,
        Fact::RestartedAlone,
        Fact::NewcomerWithoutEntitlement,
        Fact::GoneAtStart,
        Fact::GaveUpOnHolder,
    ];
    let steps = if is_full() { 2_000_000 } else { 60_000 };
    holds_on_walks("everything, wait", rule(Wait, FAST_FIRST), Bounds { reaches, ..EVERYTHING }, steps);
}

#[test]
fn everything_at_once_admit() {
    let reaches = &[
        Fact::LaterWindowFirst,
        Fact::Restarted,
        Fact::Excepted,
        Fact::SilentAtColdStart,
        Fact::NewcomerWithoutEntitlement,
        Fact::OnlyWitnessDied,
    ];
    let steps = if is_full() { 2_000_000 } else { 60_000 };
    holds_on_walks("everything, admit", rule(Admit, SLOW_FIRST), Bounds { reaches, ..EVERYTHING }, steps);
}

#[test]
fn walks_detect_removed_rules() {
    for removed in [
        Removed::Acks,
        Removed::Floor,
        Removed::Entitlement,
        Removed::LeavingStops,
        Removed::Listing,
        Removed::Debit,
        Removed::Retransmission,
        Removed::DeathPropagation,
        Removed::Goodbye,
        Removed::Forgetting,
        Removed::Echo,
    ] {
        let rule = Rule { removed, ..rule(Wait, FAST_FIRST) };
        let Err(found) = walk(rule, EVERYTHING, 4, 60_000) else {
            panic!("removing {removed:?} violated no invariant");
        };
        assert_eq!(facts::is_liveness(found.1), removed.only_blocks(), "{removed:?} broke {:?}", found.1);
    }
}

#[test]
fn without_acks_holder_does_not_count_newcomer() {
    fails(Removed::Acks, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn without_floor_restart_spends_window_twice_h4() {
    fails(Removed::Floor, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn without_gone_in_first_newcomer_overlaps_dead_replica() {
    fails(Removed::GoneInFirst, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn admit_despite_dead_peer_is_unsafe() {
    fails(Removed::GoneInFirst, rule(Admit, FAST_FIRST), NEWCOMER);
}

#[test]
fn without_start_window_in_acks_newcomer_overlaps_fixed_window() {
    fails(Removed::Counts, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn without_new_floor_giving_up_is_unsafe_j2() {
    fails(Removed::LateFloor, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn admit_despite_unreachable_peer_is_unsafe_h3_j1() {
    fails(Removed::LateFloor, rule(Admit, FAST_FIRST), Bounds { crashes: 2, newest: true, ..NEWCOMER });
}

#[test]
fn without_floor_in_reply_restart_hides_dead_replica_j3() {
    fails(Removed::FloorOfReply, rule(Wait, FAST_FIRST), RESTART);
}

#[test]
fn without_entitlement_newcomer_takes_allocated_share_h5() {
    fails(Removed::Entitlement, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn a_death_dated_one_tick_early_is_unsafe_h6() {
    fails(Removed::TickOfProof, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn a_goodbye_dated_one_tick_early_is_unsafe_h6() {
    fails(Removed::TickOfGoodbye, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn a_leaver_that_keeps_taking_shares_exceeds_limit() {
    fails(Removed::LeavingStops, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn a_list_that_omits_a_replica_exceeds_limit() {
    fails(Removed::Listing, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn a_transfer_credited_twice_exceeds_limit() {
    fails(
        Removed::MergeOfTransfers,
        rule(Wait, FAST_FIRST),
        Bounds { cold: 3, warm: 3, transfers: 3, newest: true, ..NEWCOMER },
    );
}

#[test]
fn a_transfer_without_debit_exceeds_limit() {
    fails(Removed::Debit, rule(Wait, FAST_FIRST), Bounds { cold: 3, warm: 3, transfers: 3, newest: true, ..NEWCOMER });
}

#[test]
fn without_retransmission_newcomer_is_stuck() {
    fails(Removed::Retransmission, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn without_propagating_deaths_fleet_is_stuck() {
    fails(Removed::DeathPropagation, rule(Wait, FAST_FIRST), NEWCOMER);
}

#[test]
fn without_goodbye_share_is_not_released() {
    fails(Removed::Goodbye, rule(Wait, FAST_FIRST), TWO);
}

#[test]
fn without_forget_dead_share_is_not_released() {
    fails(Removed::Forgetting, rule(Admit, FAST_FIRST), TWO);
}

#[test]
fn without_echoes_listed_address_blocks_forever() {
    fails(Removed::Echo, rule(Admit, FAST_FIRST), TWO);
}
