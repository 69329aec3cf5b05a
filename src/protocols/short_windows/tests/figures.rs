//! Tests that compare the usage that replicas report with what the fleet has actually reserved.

use proptest::prelude::*;

use super::*;
use crate::protocols::short_windows::Usage;

const CALLER: CallerId = CallerId::from_bits(7);

impl World {
    pub(super) fn reporting(mut self) -> Self {
        self.replicas.iter_mut().for_each(|replica| replica.accounts.report_usage());
        self
    }

    fn figures(&mut self, replica: usize) -> Usage {
        self.figures_after(replica, false)
    }

    fn figures_after(&mut self, replica: usize, was_exhausted: bool) -> Usage {
        self.on(replica, |accounts, fleet, now| accounts.figures(CALLER, was_exhausted, fleet, now)).unwrap().fleet
    }

    /// Serves a request as the server does, and returns the usage that its response would report.
    fn serve(&mut self, replica: usize, amount: u64) -> Usage {
        let (before, limit) = (self.held.len(), self.limit);
        self.request(replica, 7, amount, WAIT);
        self.deliver_all();
        if self.held.len() > before {
            self.on(replica, |accounts, fleet, now| accounts.refresh(CALLER, limit, fleet, now));
            self.deliver_all();
        }
        self.figures_after(replica, self.held.len() == before)
    }

    fn reserved(&self) -> u64 {
        self.held.iter().map(|held| held.amount).sum()
    }
}

/// Each request is a replica and an amount.
fn assert_not_far_overstated(replicas: usize, requests: impl IntoIterator<Item = (usize, u64)>) {
    let mut world = World::new(replicas, 10_000).reporting();
    for (replica, amount) in requests {
        let (left, truth) = (world.serve(replica, amount).left, 10_000 - world.reserved());
        assert!(left <= truth + 10_000 / 10, "{left} for {truth}");
    }
}

#[test]
fn remaining_quota_is_corrected_after_a_large_request_elsewhere() {
    assert_not_far_overstated(4, [(0, 1), (1, 1_001), (0, 1)]);
}

proptest! {
    #[test]
    fn small_limits_are_shown_exactly(
        limit in 1u64..60,
        replicas in 1usize..6,
        requests in proptest::collection::vec((any::<prop::sample::Index>(), 1u64..9), 1..40),
    ) {
        let mut world = World::new(replicas, limit).reporting();
        for (replica, amount) in requests {
            let (amount, before) = (amount.min(limit), world.reserved());
            let figures = world.serve(replica.index(replicas), amount);
            if world.reserved() > before {
                prop_assert_eq!(figures.left, limit - world.reserved());
            } else {
                prop_assert!(figures.used + amount > limit && figures.used <= before, "{:?} of {}", figures, before);
            }
        }
    }

    #[test]
    fn remaining_quota_is_never_far_overstated(
        replicas in 2usize..6,
        requests in proptest::collection::vec((any::<prop::sample::Index>(), prop_oneof![1u64..5, 1u64..3_000]), 1..80),
    ) {
        let requests = requests.into_iter().map(|(replica, amount)| (replica.index(replicas), amount));
        assert_not_far_overstated(replicas, requests);
    }

    #[test]
    #[ignore = "study: random schedules"]
    fn large_limits_are_shown_within_a_sixteenth_and_end_at_zero(replicas in 2usize..6) {
        let mut world = World::new(replicas, 1_000).reporting();
        for turn in 0..1_000 {
            let (left, truth) = (world.serve(turn % replicas, 1).left, 1_000 - world.reserved());
            prop_assert!(left.abs_diff(truth) <= 1_000 / 16 && (truth > 0 || left == 0), "{} for {}", left, truth);
        }
    }
}

#[test]
fn share_of_unreachable_replica_is_neither_used_nor_left() {
    let mut world = World::new(3, 90).reporting();
    let order = world.order(7);
    world.end(order[1]);
    world.serve(order[2], 45);
    assert_eq!(world.serve(order[0], 1), Usage { used: 45, left: 0, in_flight: 0 });
}

#[test]
fn overuse_lowers_remaining_quota_before_it_is_covered() {
    let mut world = World::new(2, 100).reporting();
    let order = world.order(7);
    world.serve(order[1], 50);
    let charge = Charge { caller: CALLER, start: world.held[0].start, reserved: 50, used: 100 };
    world.on(order[1], |accounts, fleet, now| accounts.settle(charge, fleet, now));
    // Deliver the usage report, but not the rights request that follows it.
    world.deliver(0);
    assert_eq!(world.figures(order[0]), Usage { used: 100, left: 0, in_flight: 0 });
}

#[test]
fn usage_is_counted_once_after_any_replica_has_left() {
    for leaver in 0..3 {
        let mut world = World::new(3, 90).reporting();
        for replica in 0..3 {
            world.serve(replica, 20);
        }
        world.replace(leaver);
        for replica in (0..3).filter(|replica| *replica != leaver) {
            assert!(world.serve(replica, 15).left <= 90 - world.reserved());
        }
        assert_eq!(world.reserved(), 90);
        assert_eq!(world.serve((leaver + 1) % 3, 1), Usage { used: 90, left: 0, in_flight: 0 }, "{leaver}");
    }
}

#[test]
fn reservations_in_flight_on_another_replica_are_known_until_they_are_settled() {
    let mut world = World::new(3, 100).reporting();
    let order = world.order(7);
    world.serve(order[2], 80);
    let start = world.held[0].start;
    world.on(order[2], |accounts, fleet, _| accounts.begin_request(CALLER, start, 80, fleet));
    assert_eq!(world.serve(order[0], 50), Usage { used: 80, left: 20, in_flight: 80 });
    world.on(order[2], |accounts, fleet, _| accounts.end_request(CALLER, start, 80, fleet));
    world.deliver_all();
    assert_eq!(world.figures(order[0]), Usage { used: 80, left: 20, in_flight: 0 });
}

#[test]
fn a_replica_without_recent_requests_gets_no_summaries() {
    let mut world = World::new(3, 900).reporting();
    let order = world.order(7);
    let sent = [0, 300].map(|ms| {
        world.serve(order[1], 1);
        world.wait(ms);
        world.request(order[0], 7, 100, WAIT);
        world.on(order[0], |accounts, fleet, now| accounts.refresh(CALLER, 900, fleet, now));
        world.messages.len()
    });
    assert_eq!(sent, [1, 0]);
}

#[test]
fn a_replica_that_holds_the_whole_limit_sends_no_reports() {
    let mut world = World::new(3, 100).reporting();
    let last = world.order(7)[2];
    world.serve(last, 60);
    world.request(last, 7, 20, WAIT);
    world.on(last, |accounts, fleet, now| accounts.refresh(CALLER, 100, fleet, now));
    assert_eq!((world.messages.len(), world.figures(last).left), (0, 20));
}

#[test]
fn primary_without_reports_is_awaited_once_and_its_share_counts_as_used() {
    let mut world = World::new(2, 100);
    let order = world.order(7);
    world.replicas[order[1]].accounts.report_usage();
    world.request(order[0], 7, 50, WAIT);
    let waits = [0, 300].map(|ms| {
        world.wait(ms);
        world.serve(order[1], 25);
        world.on(order[1], |accounts, _, now| accounts.awaits_reply(CALLER, now))
    });
    assert_eq!(waits, [true, false]);
    assert_eq!(world.serve(order[1], 1), Usage { used: 100, left: 0, in_flight: 0 });
}

#[test]
fn a_refund_of_a_spent_limit_is_usable_at_every_replica() {
    for [charged, told, asking] in (0..27).map(|case| [case % 3, case / 3 % 3, case / 9]) {
        let mut world = World::new(3, 1_000).reporting();
        world.serve(charged, 1_000);
        // These rejections make the primary recall all rights, and the charged replica keep its refunds.
        for replica in [told, charged] {
            world.serve(replica, 500);
        }
        world.give_back(told, 7, 1_000);
        world.deliver_all();
        let before = world.held.len();
        world.serve(asking, 10);
        let has_cached_rejection = asking == told || asking == charged;
        assert!(world.held.len() > before || has_cached_rejection, "{charged}, {told}, {asking}");
    }
}
