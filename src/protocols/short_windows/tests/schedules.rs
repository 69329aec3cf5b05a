//! Property tests with random schedules of requests, membership changes and network faults.

use std::time::Duration;

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    Request { replica: usize, caller: u128, amount: u64, waits: bool },
    Settle { place: usize, used: u64 },
    GiveBack { replica: usize, amount: u64 },
    Refresh { replica: usize, caller: u128 },
    Deliver(usize),
    Repeat(usize),
    Lose(usize),
    Wait(u64),
    Cut(usize, usize),
    Heal,
    Leave { replica: usize, heir: usize },
    End(usize),
    Join { ahead: i64 },
}

fn step() -> impl Strategy<Value = Step> {
    let place = || 0usize..64;
    prop_oneof![
        12 => (place(), 0u128..2, 1u64..13, any::<bool>())
            .prop_map(|(replica, caller, amount, waits)| Step::Request { replica, caller, amount, waits }),
        6 => (place(), 0u64..13).prop_map(|(place, used)| Step::Settle { place, used }),
        2 => (place(), 1u64..13).prop_map(|(replica, amount)| Step::GiveBack { replica, amount }),
        2 => (place(), 0u128..2).prop_map(|(replica, caller)| Step::Refresh { replica, caller }),
        24 => place().prop_map(Step::Deliver),
        3 => place().prop_map(Step::Repeat),
        3 => place().prop_map(Step::Lose),
        6 => (0u64..120).prop_map(Step::Wait),
        1 => (place(), place()).prop_map(|(one, other)| Step::Cut(one, other)),
        1 => Just(Step::Heal),
        2 => (place(), place()).prop_map(|(replica, heir)| Step::Leave { replica, heir }),
        1 => place().prop_map(Step::End),
        1 => (-1_900i64..1_900).prop_map(|ahead| Step::Join { ahead }),
    ]
}

fn play(limit: u64, replicas: usize, steps: Vec<Step>) {
    let mut world = World::new(replicas, limit);
    for step in steps {
        let (all, mail) = (world.replicas.len(), world.messages.len().max(1));
        match step {
            Step::Request { replica, caller, amount, waits } if world.replicas[replica % all].lives => {
                world.request(replica % all, caller, amount.min(limit), if waits { WAIT } else { Duration::ZERO });
            }
            Step::Settle { place, used } if !world.held.is_empty() => {
                // Only caller 0 is settled. Caller 1 gets external refunds only.
                let place = place % world.held.len();
                if world.held[place].caller == CallerId::from_bits(0) {
                    world.settle(place, used);
                }
            }
            Step::GiveBack { replica, amount } if world.replicas[replica % all].lives => {
                // Refund at most what was charged. The oracle could not tell how much of a larger refund was applied.
                let start = Timestamp::from_unix_ms(world.now(replica % all).unix_ms() / WINDOW * WINDOW);
                let charged = world.used.get(&(start, CallerId::from_bits(1))).map_or(0, |used| *used as u64);
                world.give_back(replica % all, 1, amount.min(charged));
            }
            Step::Refresh { replica, caller } if world.replicas[replica % all].lives => {
                world.on(replica % all, |accounts, fleet, now| {
                    accounts.report_usage();
                    accounts.refresh(CallerId::from_bits(caller), limit, fleet, now);
                });
            }
            Step::Deliver(place) if !world.messages.is_empty() => world.deliver(place % mail),
            Step::Repeat(place) if !world.messages.is_empty() => world.messages.push(world.messages[place % mail]),
            Step::Lose(place) if !world.messages.is_empty() => {
                world.messages.swap_remove(place % mail);
            }
            Step::Wait(ms) => world.wait(ms),
            Step::Cut(one, other) => {
                world.partitions.push(((one % all).min(other % all), (one % all).max(other % all)))
            }
            Step::Heal => world.partitions.clear(),
            Step::Leave { replica, heir } if world.replicas[replica % all].lives => {
                world.leave(replica % all, heir % all);
            }
            Step::End(replica) if world.replicas[replica % all].lives => world.end(replica % all),
            Step::Join { ahead } if all < 8 => {
                // The new replica's first window starts after every window that any replica has allocated so far.
                let first = (world.at + 4_000) / WINDOW * WINDOW;
                world.join(Timestamp::from_unix_ms(first), ahead);
            }
            _ => {}
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// [`World::hold`] asserts the limit after every reservation.
    #[test]
    #[ignore = "study: random schedules"]
    fn never_more_than_the_limit_is_reserved(
        limit in 1u64..13,
        replicas in 1usize..5,
        steps in proptest::collection::vec(step(), 0..400),
    ) {
        play(limit, replicas, steps);
    }
}

/// Each request is a replica and an amount.
fn assert_whole_limit_is_usable(limit: u64, replicas: usize, requests: impl IntoIterator<Item = (usize, u64)>) {
    let mut world = World::new(replicas, limit);
    let mut used = 0;
    for (replica, amount) in requests {
        let amount = amount.min(limit);
        let before = world.held.len();
        world.request(replica, 7, amount, WAIT);
        world.deliver_all();
        assert_eq!(world.held.len() > before, used + amount <= limit, "{used} of {limit} used, {amount} asked");
        used += if world.held.len() > before { amount } else { 0 };
    }
}

#[test]
fn small_request_is_admitted_after_a_larger_one_was_rejected() {
    assert_whole_limit_is_usable(22, 2, [(1, 12), (1, 11), (1, 1)]);
}

proptest! {
    /// While all replicas are reachable, a request is rejected only if it does not fit in the rest of the whole limit.
    #[test]
    fn whole_limit_is_usable_without_faults(
        limit in 1u64..60,
        replicas in 1usize..6,
        requests in proptest::collection::vec((any::<prop::sample::Index>(), 1u64..20), 1..40),
    ) {
        let requests = requests.into_iter().map(|(replica, amount)| (replica.index(replicas), amount));
        assert_whole_limit_is_usable(limit, replicas, requests);
    }
}
