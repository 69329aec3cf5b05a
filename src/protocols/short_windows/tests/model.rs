//! Bounded model checking of one caller's limit on three replicas: the real accounts, with every order of steps.
//!
//! Messages are never removed from the network and may be delivered at any step. This models loss, delay and
//! duplication.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::*;

const CALLER: u128 = 7;

/// Odd, so that the two shares differ.
const LIMIT: u64 = 3;

/// The number of steps explored from each initial state.
fn max_depth() -> usize {
    crate::test_size(5, 7)
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A request at one replica. Amounts are odd, because the test harness uses the lock-free wallet only for even
    /// amounts. The wallet only holds part of its account's rights, so the model can omit it.
    Request {
        replica: usize,
        amount: u64,
    },
    Deliver(usize),
    Refund,
    /// Time passes, so rights requests are retried and a leaving replica hands off.
    Wait,
    /// The primary leaves, and hands off to the last replica in the caller's order.
    Leave,
    /// A planted bug: a replica drops its accounts before their window has ended.
    Forget(usize),
}

/// Builds an initial state for the search.
type InitialState = fn() -> World;

fn new_caller() -> World {
    World::new(3, LIMIT)
}

/// Returns a fleet in which a window has just begun, and the advance request for its quota is still in flight.
fn prefetch_in_flight() -> World {
    let mut world = new_caller();
    for _ in 0..2 {
        world.request(world.order(CALLER)[2], CALLER, 1, WAIT);
        world.deliver_all();
    }
    world.held.clear();
    world.wait(WINDOW - 100);
    world.wait(100);
    assert_eq!(world.messages.len(), 1);
    world
}

/// The primary leaves after it has transferred rights.
fn handing_over() -> World {
    let mut world = new_caller();
    world.request(world.order(CALLER)[2], CALLER, 1, WAIT);
    world.deliver(0);
    take(&mut world, Step::Leave);
    world
}

fn take(world: &mut World, step: Step) {
    match step {
        Step::Request { replica, amount } => drop(world.request(replica, CALLER, amount, WAIT)),
        Step::Deliver(place) => {
            world.messages.push(world.messages[place]);
            world.deliver(world.messages.len() - 1);
        }
        Step::Refund => world.settle(0, 0),
        Step::Wait => world.wait(10),
        Step::Leave => {
            let order = world.order(CALLER);
            world.leave(order[0], order[2]);
            world.hand_over(order[0], usize::MAX);
        }
        Step::Forget(replica) => world.replicas[replica].accounts = new_caller().replicas.swap_remove(replica).accounts,
    }
}

fn steps(world: &World) -> Vec<Step> {
    let requests = (0..3).flat_map(|replica| [1, LIMIT].map(|amount| Step::Request { replica, amount }));
    let new = (0..world.messages.len()).filter(|place| !world.messages[..*place].contains(&world.messages[*place]));
    let mut steps: Vec<Step> = requests.filter(|_| world.queued.len() < 2).chain(new.map(Step::Deliver)).collect();
    steps.extend((!world.held.is_empty()).then_some(Step::Refund));
    steps.extend((!world.queued.is_empty()).then_some(Step::Wait));
    steps.extend(world.replicas.iter().all(|replica| replica.leaving.is_none()).then_some(Step::Leave));
    steps
}

/// Returns the amount reserved in the current window, plus what all replicas could still reserve without a message.
fn rights(world: &mut World) -> u64 {
    let caller = CallerId::from_bits(CALLER);
    let now = world.now(0);
    let start = WindowLength::SECOND.window_at(now).start();
    let left = world.replicas.iter_mut().filter_map(|replica| replica.accounts.left(caller, now));
    left.map(|left| left.here).sum::<u64>() + world.used.get(&(start, caller)).map_or(0, |used| used.unsigned_abs())
}

fn fingerprint(world: &World) -> u64 {
    let mail: BTreeSet<String> = world.messages.iter().map(|message| format!("{message:?}")).collect();
    let accounts: Vec<&Accounts> = world.replicas.iter().map(|replica| &replica.accounts).collect();
    BuildHasherDefault::<DefaultHasher>::default().hash_one((mail, world.at, format!("{accounts:?} {:?}", world.held)))
}

/// Searches breadth-first. Returns the number of states, or the first path after which the rights exceed the limit.
fn search(beginning: InitialState, planted: &[Step]) -> Result<usize, Vec<Step>> {
    let mut seen = BTreeSet::new();
    let mut paths = vec![Vec::new()];
    for depth in 0..=max_depth() {
        for path in std::mem::take(&mut paths) {
            let mut world = beginning();
            path.iter().for_each(|step| take(&mut world, *step));
            if rights(&mut world) > LIMIT {
                return Err(path);
            }
            if seen.insert(fingerprint(&world)) && depth < max_depth() {
                paths.extend(steps(&world).iter().chain(planted).map(|step| [&path[..], &[*step]].concat()));
            }
        }
    }
    Ok(seen.len())
}

#[test]
#[ignore = "study: exhaustive model check"]
fn rights_never_exceed_the_limit_in_any_order() {
    let beginnings: [InitialState; 3] = [new_caller, prefetch_in_flight, handing_over];
    for beginning in beginnings {
        let states = search(beginning, &[]).unwrap();
        println!("{states} states in {} steps", max_depth());
        assert!(states > 500);
    }
}

#[test]
#[ignore = "study: exhaustive model check"]
fn dropping_an_account_early_is_detected() {
    assert!(search(new_caller, &[0, 1, 2].map(Step::Forget)).is_err());
}
