//! Charges from outside: who is charged, and where an amount that was not used is given back.

use super::*;

/// Reserves 100 and uses 10; another replica is told to give back the rest. Returns whether it was admitted.
fn estimate(world: &mut World, charged: usize, told: usize) -> bool {
    let before = world.held.len();
    world.request(charged, 7, 100, WAIT);
    world.settle_down();
    let is_admitted = world.held.len() > before;
    if is_admitted {
        world.give_back(told, 7, 90);
        world.settle_down();
    }
    is_admitted
}

#[test]
fn what_is_given_back_elsewhere_finds_who_was_charged() {
    for (charged, told) in (0..4).flat_map(|charged| (0..4).map(move |told| (charged, told))) {
        let mut world = World::new(4, 1_000);
        let order = world.order(7);
        let mut admitted = 0;
        while admitted < 95 && estimate(&mut world, order[charged], order[told]) {
            admitted += 1;
        }
        assert_eq!(admitted, 91, "charged at {charged}, given back at {told}");
        assert!(world.replicas.iter_mut().all(|replica| replica.accounts.take_unplaced() == 0));
    }
}

/// As two Envoys do it that ask pods in turn: what one pod has charged, another is told to give back.
#[test]
fn a_refund_finds_who_was_charged_whoever_holds_the_rights() {
    for replicas in 3..6 {
        for told in 0..replicas {
            let mut world = World::new(replicas, 1_000);
            let turns = (0..100).filter(|turn| estimate(&mut world, turn % replicas, (turn + told) % replicas));
            let admitted = turns.count();
            let unplaced: u64 = world.replicas.iter_mut().map(|replica| replica.accounts.take_unplaced()).sum();
            assert_eq!((admitted, unplaced), (91, 0), "{replicas} replicas, {told} further");
        }
    }
}

#[test]
fn what_was_never_charged_gives_no_rights() {
    let mut world = World::new(3, 100);
    let order = world.order(7);
    world.request(order[2], 7, 30, WAIT);
    world.settle_down();
    (0..3).for_each(|replica| world.give_back(replica, 7, 50));
    world.settle_down();
    world.used.clear();
    let unplaced: u64 = world.replicas.iter_mut().map(|replica| replica.accounts.take_unplaced()).sum();
    assert_eq!(unplaced, 120);
    for (amount, decision) in [(100, Ok(())), (1, Err(No::Exhausted))] {
        world.request(order[1], 7, amount, WAIT);
        world.settle_down();
        assert_eq!(world.decided.last(), Some(&decision), "{amount}");
    }
}

#[test]
fn a_charge_beyond_the_rights_stops_everybody() {
    let mut world = World::new(3, 1_000);
    let order = world.order(7);
    let (caller, mut asked) = (CallerId::from_bits(7), 0);
    // A look first, 300 at the end.
    while asked < 9 {
        world.request(order[asked % 3], 7, 1, WAIT);
        world.settle_down();
        if world.held.len() <= asked {
            break;
        }
        let replica = (asked + 1) % 3;
        world.on(order[replica], |accounts, fleet, now| accounts.charge((caller, 1_000), 300, fleet, now));
        world.settle_down();
        asked += 1;
    }
    assert_eq!(asked, 4);
}

#[test]
fn who_is_refused_hears_whether_more_was_used_than_the_limit() {
    let mut world = World::new(4, 100);
    let (order, caller) = (world.order(7), CallerId::from_bits(7));
    let charge = |world: &mut World, replica: usize, amount: u64| {
        world.on(order[replica], |accounts, fleet, now| accounts.charge((caller, 100), amount, fleet, now));
        world.settle_down();
    };
    let owed = |world: &mut World, replica: usize| {
        world.request(order[replica], 7, 1, WAIT);
        world.settle_down();
        assert_eq!(world.decided.pop(), Some(Err(No::Exhausted)));
        let now = world.now(order[replica]);
        world.replicas[order[replica]].accounts.left(caller, now).unwrap().owed
    };
    charge(&mut world, 3, 100);
    assert_eq!(owed(&mut world, 1), 0, "exactly all of it");
    charge(&mut world, 3, 5);
    assert_eq!(owed(&mut world, 2), 5);
}
