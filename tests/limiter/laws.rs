//! Property tests of the ledger's invariants under random schedules.

use std::cell::Cell;

use crdts::{CmRDT, PNCounter};
use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use quotum::ledger::{
    Contact, Directory, Key, LimitId, Message, ReplicaId, RequestKind, RosterSettings, Row, Timestamp, Window, WindowId,
};
use quotum::{Claim, Limiter, Margin, Mode, Policy, Portion, Quota, Standing};

use crate::fleet::faults::{FaultRun, step};
use crate::fleet::{self, Fleet, Packet};
use crate::size::size;

const MINUTE: u64 = 60_000;
const START: u64 = 1_000 * MINUTE;
const LIMIT: u64 = 100;

/// Converts a counter of the `crdts` crate, which is a big integer, to `u64`. The values here are small.
fn to_u64(value: impl ToString) -> u64 {
    value.to_string().parse().expect("a small number")
}

fn minute() -> Quota {
    Quota::tokens(LIMIT).per_minute()
}

/// The main safety property. The total quota that the pods own, and therefore usage, never exceeds the limit under any
/// order of message loss, duplication, reordering, delay, joins, leaves, crashes and restarts.
#[test]
fn the_sum_of_rights_never_exceeds_the_limit() {
    let cases = size(40, 400);
    let config =
        ProptestConfig { cases, max_shrink_iters: 2_000, failure_persistence: None, ..ProptestConfig::default() };
    // Use a fixed seed, so that every run tests the same fault schedules. The simulator in `sim/` explores new ones.
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    // Track coverage, because the property holds trivially if nothing is spent.
    let (spent, shared, moved) = (Cell::new(0), Cell::new(0), Cell::new(0));
    let outcome = runner.run(&prop::collection::vec(step(), 50..400), |steps| {
        let mut run = FaultRun::new(minute(), Mode::Strict, START, 1);
        for step in &steps {
            run.apply(step);
            run.check()?;
        }
        let spenders =
            |slice: &Window| run.fleet.pods.iter().filter(|pod| pod.used(slice.start().unix_ms()) > 0).count();
        spent.set(spent.get() + u32::from(!run.used.is_empty()));
        shared.set(shared.get() + u32::from(run.used.keys().any(|slice| spenders(slice) > 1)));
        let has_transfer =
            |letter: &Packet| matches!(&letter.message, Some(Message::Row(row)) if !row.given.is_empty());
        moved.set(moved.get() + u32::from(run.fleet.sent.iter().any(has_transfer)));
        Ok(())
    });
    if let Err(failure) = outcome {
        panic!("{failure}");
    }
    assert!(spent.get() >= cases * 3 / 4, "only {} of {cases} schedules spent anything", spent.get());
    assert!(shared.get() >= cases * 3 / 8, "only {} of {cases} schedules had two spenders", shared.get());
    assert!(moved.get() >= cases * 3 / 8, "only {} of {cases} schedules moved rights", moved.get());
}

/// Under random faults, `elastic` mode exceeds the limit by at most its configured fraction `beta`. The total quota
/// that pods own stays within the limit, as in `strict` mode.
#[test]
#[ignore = "study: random schedules"]
fn an_elastic_limit_is_exceeded_by_beta_at_most() {
    let config =
        ProptestConfig { cases: 400, max_shrink_iters: 2_000, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    // Track coverage, because the property holds trivially if no schedule ever exceeds the limit.
    let (stretched, repaid) = (Cell::new(0), Cell::new(0));
    let outcome = runner.run(&prop::collection::vec(step(), 50..400), |steps| {
        let mut run = FaultRun::new(minute(), Mode::Elastic { beta: Portion::percent(20) }, START, 1);
        for (index, step) in steps.iter().enumerate() {
            run.apply(step);
            if index % 50 == 49 {
                run.drain();
            }
            run.check()?;
        }
        stretched.set(stretched.get() + u32::from(run.used.values().any(|used| *used > LIMIT as i64)));
        let debt = |letter: &Packet| matches!(&letter.message, Some(Message::Request(request)) if request.kind == RequestKind::Debt);
        repaid.set(repaid.get() + u32::from(run.fleet.sent.iter().any(debt)));
        Ok(())
    });
    if let Err(failure) = outcome {
        panic!("{failure}");
    }
    assert!(stretched.get() >= 100, "only {} of 400 schedules went over the limit at all", stretched.get());
    assert!(repaid.get() >= 200, "only {} of 400 schedules requested rights to cover a debt", repaid.get());
}

/// The invariant of `sum` mode, in which pods own no shares and only add up each other's reported usage. After every
/// step, each replica can spend exactly the limit minus the safety margin minus the usage it knows of, even if messages
/// are lost, duplicated or late.
#[test]
#[ignore = "study: random schedules"]
fn sum_wallet_equals_limit_minus_margin_and_known_usage() {
    let config =
        ProptestConfig { cases: 400, max_shrink_iters: 2_000, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let (over, heard) = (Cell::new(0), Cell::new(0));
    let outcome = runner.run(&prop::collection::vec(step(), 50..400), |steps| {
        let mut run = FaultRun::new(minute(), Mode::Sum { margin: Margin::Fixed(Portion::percent(10)) }, START, 1);
        for (index, step) in steps.iter().enumerate() {
            run.apply(step);
            if index % 50 == 49 {
                run.drain();
            }
            run.check()?;
            for pod in run.fleet.pods.iter().filter(|pod| pod.alive) {
                let standing = pod.handle.standings()[0];
                let left = (LIMIT - LIMIT / 10).saturating_sub(standing.used);
                prop_assert_eq!(standing.spendable, left, "{:?}", standing);
                prop_assert_eq!((pod.rights(run.fleet.now_ms / MINUTE * MINUTE), standing.debt), (0, 0));
                let own = pod.used(run.fleet.now_ms / MINUTE * MINUTE);
                heard.set(heard.get() + u32::from(standing.used > own && own > 0));
            }
        }
        over.set(over.get() + u32::from(run.used.values().any(|used| *used > LIMIT as i64)));
        Ok(())
    });
    if let Err(failure) = outcome {
        panic!("{failure}");
    }
    assert!(over.get() >= 300, "only {} of 400 schedules exceeded the limit", over.get());
    assert!(heard.get() >= 50_000, "only {} checks found a spending replica that knew of a peer's usage", heard.get());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, max_shrink_iters: 2_000, ..ProptestConfig::default() })]

    /// Every reserved token is in exactly one state: still reserved, settled as used, or refunded.
    #[test]
    fn every_reserved_token_is_conserved(steps in prop::collection::vec((0u8..4, 1u64..50, any::<prop::sample::Index>()), 0..200)) {
        let mut fleet = Fleet::new(Quota::tokens(LIMIT).per_minute(), START);
        let pod = fleet.start(0, Directory::Alone, RosterSettings::default());
        let handle = fleet.pods[pod].handle.clone();
        let mut model = 0u64; // Reference model: a single counter.
        let mut held: Vec<quotum::Permit<'_>> = Vec::new();
        for (kind, amount, index) in steps {
            match kind {
                0 | 1 => match handle.try_acquire(Claim::tokens(amount)) {
                    Ok(permit) => {
                        prop_assert!(model + amount <= LIMIT);
                        model += amount;
                        held.push(permit);
                    }
                    Err(_) => prop_assert!(model + amount > LIMIT, "rejected although it fits"),
                },
                _ if held.is_empty() => {}
                2 => {
                    let permit = held.swap_remove(index.index(held.len()));
                    model -= permit.claim().amount(quotum::Unit::Tokens);
                    if amount % 2 == 0 { permit.refund() } else { drop(permit) }
                }
                _ => {
                    let mut permit = held.swap_remove(index.index(held.len()));
                    let reserved = permit.claim().amount(quotum::Unit::Tokens);
                    let actual = amount.min(reserved);
                    model -= reserved - actual;
                    permit.start();
                    permit.settle(actual);
                }
            }
            let standing = handle.standings()[0];
            prop_assert_eq!(standing.used, model);
            prop_assert_eq!(standing.used + standing.spendable, LIMIT);
        }
    }

    /// Merging rows (the usage records that replicas gossip) is commutative, associative and idempotent. Any order and
    /// duplication gives the same total as a PN-counter from `crdts`.
    #[test]
    fn rows_merge_like_a_pn_counter(
        rows in prop::collection::vec((0u128..4, 0u64..1_000, 0u64..500, 1u64..50), 1..24),
        shuffled in Just(()).prop_perturb(|(), mut rng| rng.random::<u64>()),
        repeated in prop::collection::vec(any::<prop::sample::Index>(), 0..24),
    ) {
        let quota = Quota::tokens(1_000_000).per_minute();
        let rows: Vec<Row> = rows.into_iter().map(|(replica, reserved, refunded, version)| row(quota, replica, reserved, refunded.min(reserved), version)).collect();
        let mut oracle: PNCounter<u128> = PNCounter::new();
        for row in &rows {
            let mut up = oracle.inc_many(row.replica.bits(), 0);
            up.dot.counter = row.reserved;
            oracle.apply(up);
            let mut down = oracle.dec_many(row.replica.bits(), 0);
            down.dot.counter = row.refunded;
            oracle.apply(down);
        }
        let mut again = rows.clone();
        again.extend(repeated.iter().map(|index| index.get(&rows).clone()));
        let mut state = shuffled;
        for place in (1..again.len()).rev() {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            again.swap(place, (state >> 33) as usize % (place + 1));
        }
        let expected = to_u64(oracle.read());
        prop_assert_eq!(standing_after(quota, Mode::Strict, &rows).used, expected);
        prop_assert_eq!(standing_after(quota, Mode::Strict, &again).used, expected);
        // In `sum` mode, the spendable amount is the limit minus a 10% safety margin minus that same total, including
        // late refunds.
        let sum = Mode::Sum { margin: Margin::Fixed(Portion::percent(10)) };
        for rows in [&rows, &again] {
            let standing = standing_after(quota, sum, rows);
            prop_assert_eq!((standing.used, standing.spendable), (expected, 900_000 - expected));
        }
    }
}

fn row(quota: Quota, replica: u128, reserved: u64, refunded: u64, version: u64) -> Row {
    Row {
        replica: ReplicaId::new(Timestamp::from_unix_ms(START), replica),
        key: Key { limit: LimitId::of(fleet::DEPLOYMENT), quota },
        window: WindowId::starting(Timestamp::from_unix_ms(START)),
        version,
        reserved,
        refunded,
        given: Vec::new(),
        is_settled: false,
        part: None,
        spendable: 0,
        demand: 0,
        typical: 0,
    }
}

/// Delivers these gossiped usage records to a fresh limiter and returns the resulting quota status.
fn standing_after(quota: Quota, mode: Mode, rows: &[Row]) -> Standing {
    let clock = fleet::ManualClock::default();
    clock.set(START + 5_000);
    let limiter: Limiter = Limiter::builder()
        .deployment_with(fleet::DEPLOYMENT, [quota], Policy { mode, ..Policy::default() })
        .clock(clock)
        .seed(1)
        .build()
        .expect("valid");
    let from = ReplicaId::new(Timestamp::from_unix_ms(START), 99);
    limiter.with_ledger(|ledger, now| {
        ledger.handle_contact(Contact { from, sent_at: now, echo: None }, now);
        for row in rows {
            ledger.handle_message(from, Message::Row(row.clone()), now);
        }
    });
    limiter.handle(fleet::DEPLOYMENT).expect("configured").standings()[0]
}
