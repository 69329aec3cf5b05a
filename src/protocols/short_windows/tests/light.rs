//! Tests that a light caller keeps half of its limit when a replica is lost, and what that costs a healthy fleet.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

impl World {
    fn next_window(&mut self) {
        self.wait(WINDOW - 150 - self.at % WINDOW);
        self.deliver_all();
        self.wait(150);
        self.held.clear();
    }

    /// Returns whether a request is admitted. The reply to its first message takes `delay_ms`.
    fn admits(&mut self, replica: usize, amount: u64, delay_ms: u64) -> bool {
        let before = self.held.len();
        self.request(replica, 7, amount, WAIT);
        if delay_ms > 0 {
            if !self.messages.is_empty() {
                self.deliver(0);
            }
            self.wait(delay_ms);
        }
        self.deliver_all();
        self.held.len() > before
    }

    /// Returns how much these replicas admit, in turn, before the first rejection.
    fn drain(&mut self, replicas: &[usize]) -> u64 {
        replicas.iter().cycle().take_while(|replica| self.admits(**replica, 1, 0)).count() as u64
    }
}

/// The replicas that one window's requests go to.
fn routes() -> impl Strategy<Value = Vec<usize>> {
    prop_oneof![vec(0..6_usize, 0..6), (0..6_usize, 0..6_usize).prop_map(|(replica, count)| vec![replica; count])]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn light_caller_keeps_half_whichever_replica_is_lost(
        replicas in 2..7_usize,
        (limit, reserved, used) in prop::sample::select(vec![(15, 1, 1), (60, 1, 1), (100, 2, 2), (100, 9, 1)]),
        windows in vec(routes(), 1..4),
        lost in 0..6_usize,
        later in vec(0..6_usize, 1..4),
        delay_ms in prop::sample::select(vec![0_u64, 15, 150]),
        reports: bool,
    ) {
        let world = World::new(replicas, limit);
        let mut world = if reports { world.reporting() } else { world };
        for window in &windows {
            world.next_window();
            for replica in window {
                prop_assert!(world.admits(replica % replicas, reserved, delay_ms));
                world.settle(0, used);
                world.deliver_all();
            }
        }
        world.replicas[lost % replicas].lives = false;
        let healthy = Vec::from_iter(later.iter().map(|step| (lost + 1 + step % (replicas - 1)) % replicas));
        let served = windows[windows.len() - 1].len() as u64 * used + world.drain(&healthy);
        prop_assert!(served >= limit / 2, "{served} of {limit}");
    }

    #[test]
    fn whole_limit_is_usable_after_a_replica_returns(
        replicas in 3..7_usize,
        before in routes(),
        meanwhile in routes(),
        (paused, last) in (0..6_usize, 0..6_usize),
    ) {
        let mut world = World::new(replicas, 40);
        for replica in &before {
            prop_assert!(world.admits(replica % replicas, 1, 0));
        }
        world.replicas[paused % replicas].lives = false;
        for step in &meanwhile {
            prop_assert!(world.admits((paused + 1 + step % (replicas - 1)) % replicas, 1, 0));
        }
        world.replicas[paused % replicas].lives = true;
        world.wait(100);
        world.deliver_all();
        world.drain(&[last % replicas]);
        prop_assert_eq!(world.held.len(), 40);
    }
}

#[test]
fn halves_stay_apart_if_both_arrive_after_the_request_gave_up() {
    let mut world = World::new(4, 100);
    let order = world.order(7);
    assert!(world.admits(order[2], 1, 0));
    world.request(order[0], 7, 1, WAIT);
    world.wait(150);
    world.wait(150);
    world.deliver_all();
    assert_eq!(world.decided.pop(), Some(Err(RejectReason::Unanswered)));
    world.replicas[order[0]].lives = false;
    assert_eq!(world.drain(&order[3..]), 49);
}

/// After slow replies, two replicas can each believe that all requests of the caller go to them.
#[test]
fn halves_stay_apart_after_two_replicas_have_prefetched_one_each() {
    for (next, lost) in (0..4).flat_map(|next| (0..4).map(move |lost| (next, lost))) {
        let mut world = World::new(4, 100);
        let order = world.order(7);
        for ranks in [&[2, 2][..], &[3, 3, 2], &[next]] {
            world.next_window();
            for rank in ranks {
                assert!(world.admits(order[*rank], 9, 150));
                world.settle(0, 1);
                world.deliver_all();
            }
        }
        world.replicas[lost].lives = false;
        let served = 1 + world.drain(&[(lost + 1) % 4]);
        assert!(served >= 50, "{served} of 100 after a request at rank {next} and the loss of {lost}");
    }
}

/// A caller with a limit of 200 requests on four replicas. It has three windows of each of two phases.
#[derive(Clone, Copy, Debug)]
struct Traffic<'a> {
    requests: [usize; 2],
    /// The replicas that requests go to in turn, by their rank in the caller's order.
    ranks: [&'a [usize]; 2],
    /// In the second phase, a window's requests all arrive before any message.
    is_burst: bool,
    wait: Duration,
}

impl Traffic<'_> {
    fn rejections(self, prefetches_all: bool) -> usize {
        // Requests of 2 go through the wallet.
        let rejections = [1, 2].map(|size| {
            let mut world = World { prefetches_all, ..World::new(4, 200 * size) };
            let (order, mut rejected) = (world.order(7), 0);
            for phase in [0, 0, 0, 1, 1, 1] {
                for rank in self.ranks[phase].iter().cycle().take(self.requests[phase]) {
                    world.request(order[*rank], 7, size, self.wait);
                    if phase == 0 || !self.is_burst {
                        world.deliver_all();
                    }
                }
                world.deliver_all();
                rejected += self.requests[phase] - world.held.len();
                world.next_window();
            }
            rejected
        });
        rejections.iter().sum()
    }
}

const ROUTES: [&[usize]; 7] = [&[0], &[1], &[2], &[3], &[2, 0], &[2, 1, 0], &[3, 2, 1, 0]];

/// Returns the rejections of requests that cannot wait, with a whole and with a half prefetch, for each kind of growth.
/// Checks that no request that can wait is rejected.
fn rejections_with_growth(ranks: [&[usize]; 2]) -> Vec<[usize; 2]> {
    let tenfold = [3, 5, 10, 11, 15, 20].map(|requests| [requests, requests * 10]);
    let growths = tenfold.into_iter().flat_map(|it| [(it, false), (it, true)]);
    let growths = growths.chain([([3, 3], false), ([3, 200], false), ([200, 200], true)]);
    Vec::from_iter(growths.map(|(requests, is_burst)| {
        let traffic = Traffic { requests, ranks, is_burst, wait: Duration::ZERO };
        assert_eq!(Traffic { wait: WAIT, ..traffic }.rejections(false), 0, "{traffic:?}");
        [true, false].map(|prefetches_all| traffic.rejections(prefetches_all))
    }))
}

#[test]
fn growing_caller_is_rejected_no_more_than_with_a_whole_prefetch() {
    for ranks in ROUTES {
        let rejections = rejections_with_growth([ranks; 2]);
        assert!(rejections.iter().all(|[whole, half]| half <= whole), "{ranks:?}: {rejections:?}");
    }
}

#[test]
#[ignore = "study: every change of routes"]
fn callers_that_grow_and_change_replicas_are_rejected_no_more_in_total() {
    let changes = ROUTES.into_iter().flat_map(|first| ROUTES.map(|second| [first, second]));
    let rejections = Vec::from_iter(changes.filter(|[first, second]| first != second).flat_map(rejections_with_growth));
    let [whole, half] = [0, 1].map(|index| rejections.iter().map(|it| it[index]).sum::<usize>());
    let worse = rejections.iter().filter(|[whole, half]| half > whole).count();
    println!(
        "{whole} rejections with a whole prefetch, {half} with half; {worse} of {} cases have more",
        rejections.len()
    );
    assert!(half <= whole);
}
