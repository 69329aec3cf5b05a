//! A token bucket keeps its tokens through a start, a reload, a rollout and a restart with state.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, FirstWindow, RosterSettings, Saved};
use quotum::{Claim, Limiter, Quota};

use crate::fleet::{DEPLOYMENT, Fleet, ManualClock, NullStore, address, poll};
use crate::state::Folder;

/// The length of a daily bucket's slice, in ms. No refill within a test hides a loss.
const SLICE: u64 = 10_472_727;
const START: u64 = 170_000 * SLICE + 60_000;
const AMOUNT: u64 = 1_000;
const REFILL: u64 = 121;
const FULL: u64 = 7 * REFILL;

fn daily(amount: u64) -> Quota {
    Quota::tokens(amount).per(Duration::from_secs(86_400)).bucket(amount)
}

/// Starts pods at these addresses, beside the running ones.
fn start(fleet: &mut Fleet, slots: &[usize], first_window: FirstWindow) {
    let running = fleet.pods.iter().filter(|pod| pod.alive).map(|pod| pod.addr);
    let list = Vec::from_iter(running.chain(slots.iter().copied().map(address)));
    fleet.pass(1);
    for slot in slots {
        let pod = fleet.start(*slot, Directory::Static, RosterSettings { first_window, ..RosterSettings::default() });
        fleet.list(pod, &list);
    }
    fleet.run(10);
}

fn three_pods(state: Option<&Folder>) -> Fleet {
    let mut fleet = Fleet::new(daily(AMOUNT), START);
    fleet.state = state.map(|folder| folder.0.clone());
    start(&mut fleet, &[0, 1, 2], FirstWindow::Admit);
    fleet
}

/// Lets these pods leave, `ticks_apart` after one another. Each exits as soon as it may.
pub(crate) fn stop(fleet: &mut Fleet, pods: &[usize], ticks_apart: usize) {
    for tick in 0..100 {
        for (_, pod) in pods.iter().enumerate().filter(|(index, _)| index * ticks_apart == tick) {
            fleet.pods[*pod].limiter.with_ledger(|ledger, now| ledger.leave(now));
        }
        fleet.run(1);
        for &pod in pods {
            if fleet.pods[pod].alive && fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.has_left(now)) {
                fleet.pods[pod].limiter.detach();
                fleet.kill(pod);
            }
        }
    }
    assert!(pods.iter().all(|pod| !fleet.pods[*pod].alive));
}

fn next_slice(fleet: &mut Fleet) {
    fleet.pass(SLICE);
    fleet.run(10);
}

#[test]
fn new_fleet_starts_full_only_with_admit() {
    assert_eq!(three_pods(None).drain_all(1), FULL);
    let mut fleet = Fleet::new(daily(AMOUNT), START);
    start(&mut fleet, &[0, 1, 2], FirstWindow::Wait);
    assert_eq!(fleet.drain_all(1), 0);
}

#[test]
fn changed_amount_keeps_savings_and_usage() {
    for (spends, left) in [(false, FULL - REFILL), (true, 0)] {
        let mut fleet = three_pods(None);
        assert!(if spends { fleet.drain_all(1) == FULL } else { fleet.pods[0].try_take(1) });
        fleet.run(3);
        (0..3).for_each(|pod| fleet.reload(pod, [daily(2 * AMOUNT)]));
        next_slice(&mut fleet);
        assert_eq!(fleet.drain_all(1), left + 2 * REFILL);
    }
}

#[test]
fn rollout_loses_only_the_current_slice_and_replays_add_nothing() {
    for first_window in [FirstWindow::Admit, FirstWindow::Wait] {
        let mut fleet = three_pods(None);
        for old in 0..3 {
            start(&mut fleet, &[old + 3], first_window);
            stop(&mut fleet, &[old], 0);
        }
        next_slice(&mut fleet);
        let left = fleet.drain_all(1);
        assert!((FULL - REFILL..=FULL).contains(&left), "{first_window:?}: {left}");
        fleet.sent.clone().iter().for_each(|packet| fleet.force(packet));
        assert_eq!(fleet.drain_all(1), 0);
    }
}

#[test]
fn pods_that_stop_together_keep_the_bucket_in_their_state() {
    for (retires, order) in [(false, [0, 1, 2]), (false, [2, 1, 0]), (true, [0, 1, 2]), (true, [2, 1, 0])] {
        for ticks_apart in [0, 1, 3, 6] {
            let folder = Folder::new();
            let mut fleet = three_pods(Some(&folder));
            assert!(fleet.pods[0].try_take(10));
            for pod in (0..3).filter(|_| retires) {
                fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.retire(now));
                fleet.run(1);
            }
            stop(&mut fleet, &order, ticks_apart);
            start(&mut fleet, &[0, 1, 2], FirstWindow::Admit);
            assert_eq!(fleet.drain_all(1), FULL - 10, "retires {retires}, {order:?}, {ticks_apart} ticks apart");
        }
    }
}

#[test]
fn heir_without_a_share_does_not_restart_with_a_second_bucket() {
    let folder = Folder::new();
    let mut fleet = three_pods(Some(&folder));
    assert!(fleet.pods[0].try_take(10));
    start(&mut fleet, &[3], FirstWindow::Admit);
    stop(&mut fleet, &[0, 1, 2], 10);
    assert_eq!(fleet.drain_all(1), FULL - 10);
    fleet.kill(3);
    start(&mut fleet, &[3], FirstWindow::Admit);
    assert_eq!(fleet.drain_all(1), 0);
}

#[test]
fn refund_during_the_drain_reaches_the_heir() {
    let mut fleet = three_pods(None);
    let permit = fleet.pods[0].handle.try_acquire(Claim::tokens(200)).unwrap().into_owned();
    fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.leave(now));
    fleet.run(20);
    permit.settle(0);
    stop(&mut fleet, &[0], 0);
    next_slice(&mut fleet);
    let left = fleet.drain_all(1);
    assert!((FULL - REFILL.div_ceil(3)..=FULL).contains(&left), "{left}");
}

/// Returns a fleet in which a fourth pod has borrowed most of the bucket, and has not spent it.
fn with_unspent_loan() -> Fleet {
    let mut fleet = three_pods(None);
    start(&mut fleet, &[3], FirstWindow::Admit);
    let handle = fleet.pods[3].handle.clone();
    let mut request = handle.acquire(Claim::tokens(700));
    assert!(poll(&mut request, &Arc::default()).is_pending());
    fleet.settle();
    let Poll::Ready(Ok(permit)) = poll(&mut request, &Arc::default()) else { panic!("the bucket is full") };
    permit.settle(0);
    fleet.run(100);
    fleet
}

#[test]
fn unspent_loan_returns_to_a_lender_that_is_stopping() {
    let mut fleet = with_unspent_loan();
    fleet.pass(SLICE - fleet.now_ms % SLICE - 5_000);
    fleet.run(10);
    (0..3).for_each(|pod| fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.retire(now)));
    fleet.run(50);
    stop(&mut fleet, &[0, 1, 2], 0);
    let left = fleet.drain_all(1);
    assert!((FULL - REFILL..=FULL).contains(&left), "{left}");
}

#[test]
fn unspent_loan_outlives_its_lenders() {
    let mut fleet = with_unspent_loan();
    (0..3).for_each(|pod| stop(&mut fleet, &[pod], 0));
    next_slice(&mut fleet);
    let left = fleet.drain_all(1);
    assert!((FULL - REFILL..=FULL).contains(&left), "{left}");
}

/// Runs a limiter without peers, and returns how many of `wanted` tokens it admits.
fn run_alone(folder: &Folder, quotas: &[Quota], wanted: u64) -> u64 {
    let clock = ManualClock::default();
    clock.set(START);
    let builder = Limiter::builder().deployment(DEPLOYMENT, quotas.iter().copied());
    let limiter = builder.clock(clock).state_dir(&folder.0).build().unwrap();
    limiter.set_lost_pods(quotum::ledger::LostPods::Keep);
    let handle = limiter.handle(DEPLOYMENT).unwrap();
    (0..wanted).filter(|_| handle.try_acquire(Claim::tokens(1)).map(|permit| permit.settle(1)).is_ok()).count() as u64
}

#[test]
fn dropped_limiter_stores_its_bucket_for_any_amount() {
    let folder = Folder::new();
    assert_eq!(run_alone(&folder, &[daily(AMOUNT)], 100), 100);
    assert_eq!(run_alone(&folder, &[daily(AMOUNT)], 0), 0);
    assert_eq!(run_alone(&folder, &[daily(2 * AMOUNT)], AMOUNT), FULL - 100);
    assert_eq!(run_alone(&folder, &[daily(AMOUNT)], AMOUNT), 0);
}

/// Every later release must restore these records. The file has 747 tokens of `daily(AMOUNT)`, stored at `START`.
#[test]
fn stored_savings_stay_readable() {
    let mut fleet = Fleet::new(daily(AMOUNT), START);
    fleet.start(0, Directory::Alone, RosterSettings::default());
    let saved = Saved::read(include_bytes!("state/v1-savings.state"), [7; 16]).unwrap();
    fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.keep(Some(saved), [7; 16], Box::new(NullStore), now));
    assert_eq!(fleet.drain_all(1), FULL - 100);
}

#[test]
fn smaller_of_two_buckets_with_the_same_slices_applies() {
    let mut fleet = Fleet::new(daily(2 * AMOUNT), START);
    fleet.second_quota = Some(daily(AMOUNT));
    start(&mut fleet, &[0, 1, 2], FirstWindow::Admit);
    assert_eq!(fleet.drain_all(1), FULL);
}
