//! A token bucket's quota survives transfers between pods, and an overrun is repaid once.

mod clocks;
mod level;

use std::sync::Arc;
use std::task::Poll;

use quotum::ledger::{Directory, RosterSettings};
use quotum::{Claim, Denied, Mode, Permit, Portion, Quota};

use crate::fleet::{Fleet, WakeCount, address, poll};
use crate::size::cases;
use crate::size::size;

/// The bucket is refilled by 1,000 tokens at the start of every second, and holds 7,000.
fn drained_fleet(pods: usize) -> Fleet {
    let mut fleet = full_fleet(pods, |_| {});
    acquire(&mut fleet, 0, 7_000).unwrap().settle(7_000);
    fleet
}

fn full_fleet(pods: usize, configure: fn(&mut Fleet)) -> Fleet {
    let mut fleet = Fleet::new(Quota::tokens(60_000).per_minute().bucket(8_250), 60_000);
    configure(&mut fleet);
    for pod in 0..pods {
        fleet.start(pod, Directory::Static, RosterSettings::default());
        fleet.list(pod, &(0..pods).map(address).collect::<Vec<_>>());
    }
    fleet.run(5);
    fleet.pass(size(130_000, 0)); // The last ten seconds fill the bucket.
    fleet.run_until(200_500);
    fleet
}

/// Takes all that the live pods admit, in steps of 100 tokens, in the middle of each second. Returns the total.
fn serve(fleet: &mut Fleet, seconds: std::ops::RangeInclusive<u64>) -> u64 {
    let mut served = 0;
    for second in seconds {
        fleet.run_until(200_500 + second * 1_000);
        for pod in (0..fleet.pods.len()).filter(|pod| fleet.pods[*pod].alive).collect::<Vec<_>>() {
            let (handle, wakes) = (fleet.pods[pod].handle.clone(), Arc::new(WakeCount::default()));
            loop {
                let mut acquiring = handle.acquire(Claim::tokens(100));
                let mut decision = poll(&mut acquiring, &wakes);
                fleet.settle();
                if decision.is_pending() {
                    decision = poll(&mut acquiring, &wakes);
                }
                let Poll::Ready(Ok(permit)) = decision else { break };
                permit.settle(100);
                served += 100;
            }
        }
    }
    served
}

fn acquire(fleet: &mut Fleet, pod: usize, tokens: u64) -> Result<Permit<'static>, Denied> {
    let (handle, wakes) = (fleet.pods[pod].handle.clone(), Arc::new(WakeCount::default()));
    let mut acquiring = handle.acquire(Claim::tokens(tokens));
    loop {
        if let Poll::Ready(decision) = poll(&mut acquiring, &wakes) {
            return decision.map(Permit::into_owned);
        }
        fleet.settle();
        fleet.run(1);
    }
}

#[test]
fn rejected_requests_destroy_no_quota() {
    for pods in [2, 3, 8] {
        let mut fleet = drained_fleet(pods);
        for second in 1..=6 {
            fleet.run_until(200_500 + second * 1_000);
            assert!(acquire(&mut fleet, second as usize % pods, 7_000).is_err());
        }
        fleet.run_until(207_500);
        acquire(&mut fleet, 1, 7_000).unwrap().settle(7_000);
        assert!(acquire(&mut fleet, 0, 1).is_err());
    }
}

#[test]
fn a_pod_that_collects_more_than_it_uses_lets_no_quota_expire() {
    let mut fleet = full_fleet(2, |_| {});
    acquire(&mut fleet, 0, 3_000).unwrap().settle(3_000);
    assert!(acquire(&mut fleet, 0, 5_000).is_err());
    // Three refills fill the bucket only if each pod has paid half.
    fleet.run_until(203_500);
    acquire(&mut fleet, 1, 7_000).unwrap().settle(7_000);
    assert!(acquire(&mut fleet, 0, 1).is_err());
}

#[test]
fn late_refund_of_transferred_quota_can_be_spent_until_it_expires() {
    // Of a refund of the refills of seconds 1 to 3, all is valid in second 5, and one refill in second 9.
    for (second, spendable) in [(5, 5_000), (9, 7_000)] {
        let mut fleet = drained_fleet(4);
        fleet.run_until(203_500);
        let permit = acquire(&mut fleet, 1, 3_000).unwrap();
        fleet.run_until(200_200 + second * 1_000);
        permit.settle(0);
        fleet.run(3);
        acquire(&mut fleet, 2, spendable).unwrap().settle(spendable);
        assert!(acquire(&mut fleet, 3, 1).is_err());
    }
}

#[test]
fn retry_after_is_when_the_fleet_has_saved_enough() {
    for pods in [1, 4] {
        let mut fleet = drained_fleet(pods);
        fleet.run_until(203_500);
        let retry_after = acquire(&mut fleet, 0, 5_000).unwrap_err().retry_after().unwrap();
        let at = fleet.now_ms + retry_after.as_millis() as u64;
        assert!((205_000..=205_100).contains(&at), "{pods} pods: {at}");
        fleet.run_until(at);
        assert!(acquire(&mut fleet, pods - 1, 5_000).is_ok());
    }
}

/// Empties the bucket with a response that ends in second `ends`, and returns what is served in 30 seconds.
fn served_after_overrun(mut fleet: Fleet, overrun: u64, ends: u64) -> u64 {
    let permit = acquire(&mut fleet, 0, 7_000).unwrap();
    let before = serve(&mut fleet, 1..=ends);
    permit.settle(7_000 + overrun);
    before + serve(&mut fleet, ends + 1..=30)
}

#[test]
fn overrun_is_repaid_once() {
    for (overrun, ends) in cases([(3_500, 15), (500, 0), (3_500, 0), (3_500, 4), (20_000, 2)]) {
        let served = [1, 2, 3, 8].map(|pods| served_after_overrun(full_fleet(pods, |_| {}), overrun, ends));
        assert_eq!(served, [30_000 - overrun; 4], "{overrun} in second {ends}");
    }
}

#[test]
fn overrun_is_repaid_once_with_classes_and_in_elastic_mode() {
    let setups: [fn(&mut Fleet); 2] = [
        |fleet| fleet.classes = vec![("prod", 3), ("batch", 1)],
        |fleet| fleet.policy.mode = Mode::Elastic { beta: Portion::percent(5) },
    ];
    for ends in cases([15, 2]) {
        let repaid = setups.map(|setup| {
            size([1, 2, 3], [1, 3, 8]).map(|pods| {
                let [without, with] =
                    [0, 3_500].map(|overrun| served_after_overrun(full_fleet(pods, setup), overrun, ends));
                without - with
            })
        });
        assert_eq!(repaid, [[3_500; 3]; 2], "in second {ends}");
    }
}

#[test]
fn overrun_is_repaid_once_when_a_reload_replaces_the_bucket() {
    // The reload is in second 2. The new bucket starts three seconds later, and both apply for a while.
    for (pods, ends) in cases([(1, 25), (3, 1), (1, 1), (1, 3), (3, 3), (1, 8), (3, 8), (3, 25)]) {
        let [without, with] = [0, 30_000].map(|overrun| {
            let mut fleet = full_fleet(pods, |_| {});
            let mut permit = acquire(&mut fleet, 0, 7_000).ok();
            let in_second = |second| {
                let served = serve(&mut fleet, second..=second);
                if second == 2 {
                    (0..pods).for_each(|pod| fleet.reload(pod, [Quota::tokens(60_000).per_minute().bucket(9_250)]));
                }
                permit.take_if(|_| second == ends).into_iter().for_each(|permit| permit.settle(7_000 + overrun));
                served
            };
            (1..=70).map(in_second).sum::<u64>()
        });
        // What the old bucket repays before the new one starts is repaid again.
        assert!((30_000..=33_000).contains(&(without - with)), "{pods} pods, second {ends}: {}", without - with);
    }
}

#[test]
fn overruns_on_several_pods_are_each_repaid_once() {
    let mut fleet = full_fleet(8, |_| {});
    let permits = [(0, 3_000), (1, 4_000)].map(|(pod, tokens)| acquire(&mut fleet, pod, tokens).unwrap());
    for permit in permits {
        permit.settle(6_000);
    }
    assert_eq!(serve(&mut fleet, 1..=20), 15_000);
}

#[test]
fn idle_bucket_repays_an_overrun_from_its_refills() {
    for (ends, second, level) in cases([(0, 10, 0), (0, 13, 3_000), (4, 13, 3_000), (0, 60, 7_000)]) {
        let levels = [1, 4, 8].map(|pods| {
            let mut fleet = full_fleet(pods, |_| {});
            let permit = acquire(&mut fleet, 0, 7_000).unwrap();
            fleet.run_until(200_500 + ends * 1_000);
            permit.settle(17_000);
            serve(&mut fleet, second..=second)
        });
        assert_eq!(levels, [level; 3], "in second {second}, after an overrun in second {ends}");
    }
}

#[test]
fn refund_after_a_repaid_overrun_is_spendable() {
    let served = [1, 4, 8].map(|pods| {
        let mut fleet = full_fleet(pods, |_| {});
        let [long, cancelled] = [6_500, 500].map(|tokens| acquire(&mut fleet, 0, tokens).unwrap());
        long.settle(9_500);
        assert_eq!(serve(&mut fleet, 1..=3), 0);
        cancelled.settle(0);
        serve(&mut fleet, 4..=10)
    });
    assert_eq!(served, [7_500; 3]);
}

#[test]
fn isolated_debtor_repays_the_rest_when_it_reaches_its_peers() {
    let mut fleet = full_fleet(4, |_| {});
    acquire(&mut fleet, 0, 7_000).unwrap().settle(12_000);
    assert_eq!(serve(&mut fleet, 1..=2), 0);
    fleet.cut.extend((1..4).flat_map(|peer| [(0, peer), (peer, 0)]));
    assert_eq!(serve(&mut fleet, 3..=6), 3_000);
    fleet.cut.clear();
    assert_eq!(serve(&mut fleet, 7..=20), 12_000);
}

#[test]
fn a_pod_in_debt_does_not_spend_its_next_refill_before_its_tick() {
    for pods in [1, 3] {
        let mut fleet = full_fleet(pods, |_| {});
        let permit = acquire(&mut fleet, 0, 100).unwrap();
        fleet.run_until(200_900);
        permit.settle(20_000);

        for second in 201..=205 {
            fleet.run_until(second * 1_000 - 100);
            fleet.pass(100);
            assert!(!fleet.pods[0].try_take(100), "{pods} pods, second {second}");
        }
    }
}

#[test]
fn an_overrun_of_an_earlier_slice_stops_admissions_at_once() {
    for pods in [1, 3] {
        let mut fleet = full_fleet(pods, |_| {});
        let permit = acquire(&mut fleet, 0, 100).unwrap();
        fleet.run_until(201_500);
        assert!(fleet.pods[0].try_take(100));

        permit.settle(20_000);
        assert!(!fleet.pods[0].try_take(100), "{pods} pods");
    }
}

/// Each refill is one token, so it goes to one of the pods, and a pod can be left out of all of them.
#[test]
fn without_a_wait_one_pod_can_use_a_bucket_whose_refill_is_too_small_to_divide() {
    for pod in 0..3 {
        let mut fleet = full_fleet(3, |fleet| {
            fleet.quota = Quota::tokens(60).per_minute().bucket(10);
            fleet.policy.wait = std::time::Duration::ZERO;
        });

        for second in (2..=30).step_by(2) {
            fleet.run_until(200_500 + second * 1_000);
            acquire(&mut fleet, pod, 1).unwrap_or_else(|_| panic!("pod {pod}, second {second}")).settle(1);
        }
    }
}
