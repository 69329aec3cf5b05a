//! Tests for external charges, and for routing a refund to the replica that was charged.

use super::*;

/// Reserves 100 on replica `charged` and, if that is admitted, refunds 90 on replica `told`. Returns whether it was
/// admitted.
fn estimate(world: &mut World, charged: usize, told: usize) -> bool {
    let before = world.held.len();
    world.request(charged, 7, 100, WAIT);
    world.deliver_all();
    let is_admitted = world.held.len() > before;
    if is_admitted {
        world.give_back(told, 7, 90);
        world.deliver_all();
    }
    is_admitted
}

#[test]
fn refund_reaches_the_charged_replica() {
    for (charged, told) in (0..4).flat_map(|charged| (0..4).map(move |told| (charged, told))) {
        let mut world = World::new(4, 1_000);
        let order = world.order(7);
        let mut admitted = 0;
        while admitted < 95 && estimate(&mut world, order[charged], order[told]) {
            admitted += 1;
        }
        assert_eq!(admitted, 91, "charged at {charged}, refunded at {told}");
        assert!(world.replicas.iter_mut().all(|replica| replica.accounts.take_unplaced() == 0));
    }
}

/// Models two Envoys that use the pods round-robin, so that a refund reaches a different pod than its charge.
#[test]
fn refund_reaches_the_charged_replica_under_round_robin() {
    for replicas in 3..6 {
        for told in 0..replicas {
            let mut world = World::new(replicas, 1_000);
            let turns = (0..100).filter(|turn| estimate(&mut world, turn % replicas, (turn + told) % replicas));
            let admitted = turns.count();
            let unplaced: u64 = world.replicas.iter_mut().map(|replica| replica.accounts.take_unplaced()).sum();
            assert_eq!((admitted, unplaced), (91, 0), "{replicas} replicas, refund offset {told}");
        }
    }
}

#[test]
fn refund_without_a_charge_creates_no_rights() {
    let mut world = World::new(3, 100);
    let order = world.order(7);
    world.request(order[2], 7, 30, WAIT);
    world.deliver_all();
    (0..3).for_each(|replica| world.give_back(replica, 7, 50));
    world.deliver_all();
    world.used.clear();
    let unplaced: u64 = world.replicas.iter_mut().map(|replica| replica.accounts.take_unplaced()).sum();
    assert_eq!(unplaced, 120);
    for (amount, decision) in [(100, Ok(())), (1, Err(RejectReason::Exhausted))] {
        world.request(order[1], 7, amount, WAIT);
        world.deliver_all();
        assert_eq!(world.decided.last(), Some(&decision), "{amount}");
    }
}

#[test]
fn charge_beyond_the_rights_blocks_all_replicas() {
    let mut world = World::new(3, 1_000);
    let order = world.order(7);
    let (caller, mut asked) = (CallerId::from_bits(7), 0);
    // Each request first probes the limit with 1 token, and is charged 300 when it ends.
    while asked < 9 {
        world.request(order[asked % 3], 7, 1, WAIT);
        world.deliver_all();
        if world.held.len() <= asked {
            break;
        }
        let replica = (asked + 1) % 3;
        world.on(order[replica], |accounts, fleet, now| accounts.charge(caller, 1_000, 300, fleet, now));
        world.deliver_all();
        asked += 1;
    }
    assert_eq!(asked, 4);
}

#[test]
fn rejected_replica_learns_of_usage_beyond_the_limit() {
    let mut world = World::new(4, 100);
    let (order, caller) = (world.order(7), CallerId::from_bits(7));
    let charge = |world: &mut World, replica: usize, amount: u64| {
        world.on(order[replica], |accounts, fleet, now| accounts.charge(caller, 100, amount, fleet, now));
        world.deliver_all();
    };
    let owed = |world: &mut World, replica: usize| {
        world.request(order[replica], 7, 1, WAIT);
        world.deliver_all();
        assert_eq!(world.decided.pop(), Some(Err(RejectReason::Exhausted)));
        let now = world.now(order[replica]);
        world.replicas[order[replica]].accounts.left(caller, now).unwrap().owed
    };
    charge(&mut world, 3, 100);
    assert_eq!(owed(&mut world, 1), 0, "exactly the limit was used");
    charge(&mut world, 3, 5);
    assert_eq!(owed(&mut world, 2), 5);
}
