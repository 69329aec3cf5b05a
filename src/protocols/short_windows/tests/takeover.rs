//! Takeovers of a caller's rights while some of them are in transit.

use super::*;

const CALLER: u128 = 7;

/// A fleet with takeovers, in which `requester` takes `relay` for the primary.
struct Chain {
    world: World,
    primary: usize,
    relay: usize,
    requester: usize,
}

impl Chain {
    /// The primary and the relay each start with half of the limit of 100.
    fn new() -> Self {
        let mut world = World::new(3, 100);
        let order = world.order(CALLER);
        let next_window = Timestamp::from_unix_ms(BEGIN + WINDOW);
        // A takeover needs a change in the window. This replica has started and left without a share.
        let departed = (ReplicaId::from_bits(u128::MAX / 2), Timestamp::ZERO, Timestamp::ZERO, false);

        for me in 0..3 {
            let is_requester = me == order[2];
            let others = (0..3).filter(|other| *other != me).map(|other| {
                let counts = if is_requester && other == order[0] { next_window } else { Timestamp::ZERO };
                (world.replicas[other].id, counts, NEVER, true)
            });
            let first = if is_requester { next_window } else { Timestamp::ZERO };
            let view = Snapshot::for_test((world.replicas[me].id, first, NEVER), others.chain([departed]));
            world.views.insert(me, view.with_takeover());
            world.replicas[me].accounts.report_usage();
        }
        Self { world, primary: order[0], relay: order[1], requester: order[2] }
    }

    /// Returns whether a request is admitted, when every message arrives at once and a recall is repeated if necessary.
    fn admits(&mut self, replica: usize, amount: u64) -> bool {
        let permits = |world: &World| world.held.iter().filter(|held| held.replica == replica).count();
        let before = permits(&self.world);
        self.world.request(replica, CALLER, amount, WAIT);
        self.world.deliver_all();
        if !self.world.queued.is_empty() {
            self.world.wait(20);
            self.world.deliver_all();
        }
        permits(&self.world) > before
    }
}

#[test]
fn rights_in_transit_between_two_peers_are_not_taken_over() {
    let mut chain = Chain::new();
    chain.world.request(chain.requester, CALLER, 50, WAIT);
    while chain.world.messages.iter().any(|(from, ..)| *from == chain.requester) {
        chain.world.deliver(0);
    }
    let in_transit = std::mem::take(&mut chain.world.messages);
    assert!(in_transit.iter().any(|(from, _, update)| *from == chain.relay && update.given == 50));

    assert!(!chain.admits(chain.primary, 100));

    chain.world.messages = in_transit;
    chain.world.deliver_all();
    assert_eq!(Vec::from_iter(chain.world.held.iter().map(|held| held.replica)), [chain.requester]);
}

#[test]
fn lost_loan_that_its_borrower_no_longer_waits_for_is_spent_only_once() {
    let mut chain = Chain::new();
    chain.world.request(chain.requester, CALLER, 50, Duration::from_millis(1));
    while chain.world.messages.iter().any(|(from, ..)| *from == chain.requester) {
        chain.world.deliver(0);
    }
    chain.world.messages.clear();
    chain.world.wait(300);

    let is_taken_over = chain.admits(chain.primary, 100);
    assert_ne!(chain.admits(chain.requester, 50), is_taken_over);
}

#[test]
fn request_waits_for_a_slow_borrower_to_confirm_its_loan() {
    let mut chain = Chain::new();
    assert!(chain.admits(chain.requester, 10));
    chain.world.wait(200);
    chain.world.decided.clear();

    let requester = chain.world.replicas[chain.requester].id;
    chain.world.request(chain.primary, CALLER, 60, WAIT);
    while let Some(next) = chain.world.messages.iter().position(|(_, to, _)| *to != requester) {
        chain.world.deliver(next);
    }
    chain.world.deliver_all();
    chain.world.wait(20);
    chain.world.deliver_all();

    assert_eq!(chain.world.decided, [Ok(())]);
}

#[test]
fn rights_that_a_peer_has_passed_on_are_not_taken_over() {
    let mut chain = Chain::new();
    assert!(chain.admits(chain.requester, 10));
    chain.world.wait(200);
    // The requester's rights seem to be missing, until it returns 40 of them.
    assert!(chain.admits(chain.primary, 60));
    assert!(chain.admits(chain.requester, 30));
    chain.world.wait(200);

    assert!(!chain.admits(chain.primary, 10));
}

#[test]
fn primary_finds_the_rights_that_a_stand_in_has_fetched_for_a_peer() {
    let mut world = World::new(3, 100);
    let order = world.order(CALLER);
    let primary = order[0];
    let relay = order[1];
    let requester = order[2];
    // The primary becomes reachable for the requester while its request is on the way to the stand-in.
    world.partitions.push((primary.min(requester), primary.max(requester)));
    world.request(requester, CALLER, 60, WAIT);
    world.partitions.clear();
    assert_eq!(world.messages[0].1, world.replicas[relay].id);
    world.deliver_all();
    world.wait(100);
    world.deliver_all();

    world.request(primary, CALLER, 40, WAIT);
    world.deliver_all();
    assert_eq!(world.decided, [Ok(()), Ok(())]);
}

#[test]
fn returned_primary_finds_a_loan_although_the_first_report_is_lost() {
    let mut world = World::new(3, 100);
    let order = world.order(CALLER);
    let primary = order[0];
    let requester = order[2];
    for other in [order[1], requester] {
        world.partitions.push((primary.min(other), primary.max(other)));
    }
    world.request(requester, CALLER, 1, WAIT);
    world.deliver_all();

    world.partitions.clear();
    world.wait(100);
    assert!(!std::mem::take(&mut world.messages).is_empty(), "no report was sent");
    world.wait(100);
    world.deliver_all();

    world.request(primary, CALLER, 90, WAIT);
    world.deliver_all();
    assert_eq!(world.decided, [Ok(()), Ok(())]);
}

#[test]
fn lost_rights_are_taken_over_after_a_transfer_between_two_peers() {
    let mut chain = Chain::new();
    assert!(chain.admits(chain.requester, 50));
    chain.world.request(chain.primary, CALLER, 1, WAIT);
    // The primary loses its other 49, as if a replica had ended with them.
    chain.world.replicas[chain.primary].accounts.forfeit();

    let is_admitted_at_once = chain.admits(chain.primary, 49);
    chain.world.wait(200);
    assert!(is_admitted_at_once || chain.admits(chain.primary, 49));
}

#[test]
fn transfer_that_a_cut_has_delayed_is_not_added_to_its_replacement() {
    let mut world = World::new(2, 100);
    let order = world.order(CALLER);
    let admits = |world: &mut World, replica, amount| {
        let held = world.held.len();
        world.request(replica, CALLER, amount, WAIT);
        world.deliver_all();
        world.held.len() > held
    };
    for replica in &mut world.replicas {
        replica.accounts.report_usage();
    }

    // The primary gives away its half, and the cut begins before that arrives.
    world.request(order[1], CALLER, 100, WAIT);
    while world.messages.iter().any(|(from, ..)| *from == order[1]) {
        world.deliver(0);
    }
    assert!(world.messages.iter().any(|(from, _, update)| *from == order[0] && update.given == 50));
    world.partitions.push((0, 1));
    world.deliver_all();
    for me in 0..2 {
        let view = world.fleet(me).with_takeover().skipping_unreachable_peers();
        world.views.insert(me, view);
    }

    // The other replica replaces that half, and spends the whole limit.
    world.wait(10_000);
    assert!(world.decided.contains(&Ok(())) || admits(&mut world, order[1], 100));

    world.partitions.clear();
    world.views.clear();
    assert!(!admits(&mut world, order[1], 1));
}
