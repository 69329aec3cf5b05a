//! Tests for a caller whose requests are spread over several replicas.

use super::*;
use crate::message::caller_update::CallerOp;

/// Returns a fleet in which two replicas without a share have each reserved 20 of 100, and the caller's order of
/// replicas.
fn with_two_askers() -> (World, Vec<usize>) {
    let mut world = World::new(5, 100);
    let order = world.order(7);
    // Run two windows, so that in the second the primary knows that several replicas serve the caller.
    for _ in 0..2 {
        world.wait(WINDOW);
        world.held.clear();
        for replica in [order[2], order[3]] {
            world.request(replica, 7, 20, WAIT);
            world.deliver_all();
        }
    }
    (world, order)
}

#[test]
fn primary_recalls_the_other_share_first() {
    let (mut world, order) = with_two_askers();
    world.request(order[4], 7, 20, WAIT);
    world.deliver(0);
    let asked: Vec<_> = world.messages.iter().map(|(_, to, totals)| (*to, totals.say)).collect();
    assert_eq!(asked, [(world.replicas[order[1]].id, CallerOp::Recall)]);
}

#[test]
fn refund_in_flight_is_available_to_the_next_request() {
    let (mut world, order) = with_two_askers();
    world.settle(0, 0);
    assert!(world.messages.pop().is_some());
    world.request(order[4], 7, 80, WAIT);
    world.deliver_all();
    assert_eq!(world.decided.pop(), Some(Ok(())));
}

#[test]
fn remaining_quota_after_a_refund_includes_the_other_share() {
    let (mut world, order) = with_two_askers();
    world.settle(0, 5);
    world.deliver_all();
    let now = world.now(order[0]);
    let left = world.replicas[order[0]].accounts.left(CallerId::from_bits(7), now).unwrap();
    assert_eq!(left.here + left.elsewhere, 75);
}
