//! Tests for prefetching rights before their window starts.

use super::*;

/// The offset into a window at which the next one is prefetched.
const AHEAD: u64 = WINDOW - 150;

/// Sends this many requests of 10 tokens to a replica. Returns how many were admitted, and how many were queued.
fn spend(world: &mut World, replica: usize, requests: usize) -> (usize, usize) {
    let before = world.held.len();
    let waits = (0..requests).filter(|_| {
        let admission = world.request(replica, 7, 10, WAIT);
        world.deliver_all();
        matches!(admission, Admission::Queued(_))
    });
    let waits = waits.count();
    (world.held.len() - before, waits)
}

/// Advances to the next window, and calls `meanwhile` while the prefetch requests are in flight.
fn next_window(world: &mut World, meanwhile: impl FnOnce(&mut World)) {
    world.wait(AHEAD);
    meanwhile(world);
    world.deliver_all();
    world.wait(WINDOW - AHEAD);
}

/// Returns a fleet whose caller has spent 60 of 100 on one replica, and that replica. `rank` is its position in the
/// caller's rendezvous order, where 0 is the primary.
fn with_sticky_caller(rank: usize) -> (World, usize) {
    let mut world = World::new(4, 100);
    let replica = world.order(7)[rank];
    assert_eq!(spend(&mut world, replica, 6).0, 6);
    (world, replica)
}

#[test]
fn sticky_caller_waits_only_in_its_first_window() {
    for rank in 0..3 {
        let (mut world, replica) = with_sticky_caller(rank);
        for requests in [10, 1, 10] {
            next_window(&mut world, |_| {});
            assert_eq!(spend(&mut world, replica, requests), (requests, 0), "rank {rank}");
        }
    }
}

#[test]
fn no_prefetch_for_one_off_spread_or_idle_callers() {
    let is_quiet = |world: &mut World| assert_eq!(world.messages, []);
    let mut once = World::new(4, 100);
    let order = once.order(7);
    spend(&mut once, order[2], 1);
    next_window(&mut once, is_quiet);

    let (mut several, _) = with_sticky_caller(2);
    spend(&mut several, order[3], 2);
    next_window(&mut several, is_quiet);

    let (mut gone, _) = with_sticky_caller(2);
    next_window(&mut gone, |world| assert_eq!(world.messages.len(), 1));
    next_window(&mut gone, is_quiet);
}

#[test]
fn prefetched_rights_follow_a_caller_that_moves() {
    for leaves in [false, true] {
        let (mut world, replica) = with_sticky_caller(2);
        let other = world.order(7)[3];
        next_window(&mut world, |world| {
            world.deliver_all();
            if leaves {
                world.replace(replica);
            }
        });
        assert_eq!(spend(&mut world, other, 11).0, 10);
    }
}

#[test]
fn lost_prefetch_message_loses_no_rights() {
    for delivered in 0..4 {
        let (mut world, replica) = with_sticky_caller(2);
        next_window(&mut world, |world| {
            (0..delivered).for_each(|_| world.deliver(0));
            assert!(world.messages.pop().is_some());
        });
        assert_eq!(spend(&mut world, replica, 11).0, 10, "after {delivered}");
    }
}

#[test]
fn lowered_limit_applies_despite_a_larger_prefetch() {
    let (mut world, replica) = with_sticky_caller(2);
    let other = world.order(7)[3];
    world.limit = 30;
    next_window(&mut world, |_| {});
    assert_eq!(spend(&mut world, replica, 10).0, 3);
    world.limit = 50;
    assert_eq!(spend(&mut world, replica, 10).0, 2, "a raised limit applies immediately");
    next_window(&mut world, |_| {});
    assert_eq!(spend(&mut world, other, 10).0, 5);
}

#[test]
fn caller_that_reached_its_limit_is_still_prefetched() {
    let (mut world, replica) = with_sticky_caller(2);
    assert_eq!(spend(&mut world, replica, 5).0, 4);
    next_window(&mut world, |_| {});
    assert_eq!(spend(&mut world, replica, 11), (10, 1));
    // Another pod can recall the refund that this pod kept.
    world.settle(world.held.len() - 1, 0);
    let other = world.order(7)[3];
    assert_eq!(spend(&mut world, other, 2).0, 1);
}
