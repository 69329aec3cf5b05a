//! A caller whose requests come to several replicas.

use super::*;
use crate::ledger::Say;

/// Returns a fleet in which two replicas without a share have reserved 20 of 100 each, and its order.
fn with_two_askers() -> (World, Vec<usize>) {
    let mut world = World::new(5, 100);
    let order = world.order(7);
    // In the second window the home knows that several ask.
    for _ in 0..2 {
        world.wait(WINDOW);
        world.held.clear();
        for replica in [order[2], order[3]] {
            world.request(replica, 7, 20, WAIT);
            world.settle_down();
        }
    }
    (world, order)
}

#[test]
fn a_home_that_is_short_asks_for_the_other_share_first() {
    let (mut world, order) = with_two_askers();
    world.request(order[4], 7, 20, WAIT);
    world.deliver(0);
    let asked: Vec<_> = world.mail.iter().map(|(_, to, totals)| (*to, totals.say)).collect();
    assert_eq!(asked, [(world.replicas[order[1]].id, Say::Recall)]);
}

#[test]
fn a_refund_that_is_still_on_its_way_is_found_by_the_next_request() {
    let (mut world, order) = with_two_askers();
    world.settle(0, 0);
    assert!(world.mail.pop().is_some());
    world.request(order[4], 7, 80, WAIT);
    world.settle_down();
    assert_eq!(world.decided.pop(), Some(Ok(())));
}

#[test]
fn what_is_left_after_a_refund_has_the_other_share_in_it() {
    let (mut world, order) = with_two_askers();
    world.settle(0, 5);
    world.settle_down();
    let now = world.now(order[0]);
    let left = world.replicas[order[0]].accounts.left(CallerId::from_bits(7), now).unwrap();
    assert_eq!(left.here + left.elsewhere, 75);
}
