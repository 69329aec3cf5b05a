//! The breadth-first search, and the properties that it checks in each state.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::state::{Budget, Event, Scenario, each};
use super::world::World;

/// The polls after which a quiet fleet keeps the promises. A peer's debt can take one poll for each unit.
const QUIET_POLLS: usize = 4;

/// Returns the number of reachable states, or a shortest schedule after which `holds` is false.
pub(super) fn explore(scenario: &Scenario, mut holds: impl FnMut(&World) -> bool) -> Result<usize, Vec<Event>> {
    let start = World::new(scenario);
    let mut seen = BTreeSet::from([fingerprint(&start)]);
    let mut parents: Vec<Option<(usize, Event)>> = vec![None];
    let mut queue = VecDeque::from([(0, start)]);
    while let Some((index, world)) = queue.pop_front() {
        if !holds(&world) {
            let path = std::iter::successors(parents[index], |(parent, _)| parents[*parent]);
            let mut schedule: Vec<Event> = path.map(|(_, event)| event).collect();
            schedule.reverse();
            return Err(schedule);
        }
        for event in world.events(scenario) {
            let next = world.after(scenario, event);
            if next != world && seen.insert(fingerprint(&next)) {
                queue.push_back((parents.len(), next));
                parents.push(Some((index, event)));
            }
        }
    }
    Ok(seen.len())
}

fn fingerprint(world: &World) -> u64 {
    let mut hasher = DefaultHasher::new();
    world.hash(&mut hasher);
    hasher.finish()
}

/// Returns by how much usage would exceed the released part of the largest amount, if all rights were spent now.
pub(super) fn excess(scenario: &Scenario, world: &World) -> i8 {
    each(u8::MAX).map(|it| world.most_usage(it)).sum::<i8>() - scenario.released(world.largest, world.due())
}

/// Checks safety and the promises in every reachable state.
pub(super) fn check(scenario: &Scenario) -> Result<usize, Vec<Event>> {
    let mut checked = BTreeSet::new();
    explore(scenario, |world| {
        let quiet = quieten(scenario, *world);
        excess(scenario, world) <= world.price && (!checked.insert(fingerprint(&quiet)) || recovers(scenario, quiet))
    })
}

/// Ends the replicas that are leaving or cut off, and lets the others agree on the members.
fn quieten(scenario: &Scenario, mut world: World) -> World {
    for me in each(world.running & (world.leaving | u8::from(world.is_cut))) {
        world.apply(scenario, Event::Stop(me));
    }
    world.agree_on_members(scenario);
    world.budget = Budget::default();
    world.price = 0;
    world
}

/// Returns whether the members come to hold exactly what is unspent as far as they know, and apply an agreed amount.
fn recovers(scenario: &Scenario, mut world: World) -> bool {
    let running = world.running;
    if !each(running).any(|it| world.pods[it].covers) || each(running).all(|it| world.pods[it].configured == 0) {
        return true;
    }
    let oldest = running.trailing_zeros() as usize;
    deliver(scenario, &mut world);
    for _ in 0..QUIET_POLLS {
        world.agree_on_members(scenario);
        world.apply(scenario, Event::Poll(oldest));
        for peer in each(running).skip(1) {
            world.apply(scenario, Event::Answer(peer, oldest, 1));
            world.apply(scenario, Event::Count(oldest, peer));
        }
        deliver(scenario, &mut world);
    }
    let members = || each(running).map(|it| &world.pods[it]);
    let poller = &world.pods[oldest];
    let used = poller.used + poller.heard.iter().sum::<i8>();
    let unspent = |amount| (scenario.released(amount, world.due()) - used).max(0);
    let held: i8 = members().map(|it| it.owned().max(0)).sum();
    let is_agreed = members().all(|it| it.configured == poller.configured);
    (!is_agreed || members().all(|it| it.amount == it.configured))
        && members().any(|it| unspent(it.amount) <= held)
        && members().any(|it| unspent(it.amount) >= held)
}

/// Delivers the running replicas' rows and histories, and repays debts, until nothing changes.
fn deliver(scenario: &Scenario, world: &mut World) {
    loop {
        let before = *world;
        for me in each(world.running) {
            if world.pods[me].due < world.due() {
                world.apply(scenario, Event::Release(me));
            }
            for peer in each(world.running & !(1 << me)) {
                world.apply(scenario, Event::Hear(me, peer));
                world.apply(scenario, Event::Fetch(me, peer));
                if world.pods[me].owned() < 0 && world.pods[peer].owned() > 0 {
                    world.apply(scenario, Event::Give(peer, me));
                }
                while world.pods[me].received[peer] < world.pods[peer].given[me] {
                    world.apply(scenario, Event::Credit(me, peer));
                }
            }
        }
        if *world == before {
            return;
        }
    }
}
