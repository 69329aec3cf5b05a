//! Random schedules of requests and faults. Each pod learns of joins, departures and cuts at its own time.

use super::fleet::{Fleet, Life, account};
use crate::protocols::long_windows::{Rejection, Request, Resume};
use crate::quota::mix;

struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        (mix(self.0) % bound as u64) as usize
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }
}

/// Runs one schedule. [`Fleet`] checks the limit at every admission. Without a crash, nothing may be lost either.
fn run(seed: u64) {
    let random = &mut Random(mix(seed));
    let mut fleet = Fleet::new(2 + random.below(4));
    let limit = random.pick(&[3, 10, 40, 200]);
    // A crash is covered only if requests wait for their backup, and the pod has one.
    let mut crashes = random.below(2);
    let (is_lossless, has_cuts) = (crashes == 0, crashes == 0 && random.below(3) > 0);
    let (loss, faults) = (random.pick(&[0, 5, 30]), random.pick(&[0, 1, 4]));
    for _ in 0..random.pick(&[300, 1_500]) {
        let running = fleet.running();
        let staying: Vec<usize> =
            running.iter().copied().filter(|pod| fleet.pods[*pod].life == Life::Running).collect();
        let pod = random.pick(&running);
        match random.below(100) {
            0..55 if !fleet.network.is_empty() => {
                let reach = random.pick(&[2, fleet.network.len()]).min(fleet.network.len());
                let message = fleet.network.remove(random.below(reach));
                if random.below(20) == 0 {
                    fleet.network.push(message.clone());
                }
                if random.below(100) >= loss {
                    fleet.deliver(message);
                }
            }
            55..65 => {
                let most = limit / random.pick(&[1, 4, 20]);
                let cost = 1 + random.below(most.max(1) as usize) as u64;
                let may_wait = !is_lossless || random.below(3) > 0;
                fleet.send(pod, Request { key: account(random.below(2) as u64), limit, cost, may_wait });
            }
            65..73 if !fleet.pods[pod].admitted.is_empty() => {
                let request = fleet.pods[pod].admitted.remove(0);
                let used = random.pick(&[0, 0, 0, request.cost / 3, request.cost]);
                fleet.settle(pod, request, used);
            }
            73..80 => fleet.pass(random.pick(&[1, 10, 40])),
            80..84 => fleet.tick(pod),
            84..92 => fleet.look(pod),
            92 => _ = fleet.quiesce(),
            93.. if random.below(14) < faults => match random.below(7) {
                0 if fleet.pods.len() < 9 => _ = fleet.start(&[]),
                1 if staying.len() > 1 + crashes && staying.contains(&pod) && fleet.cut.is_empty() => fleet.leave(pod),
                2 if has_cuts => _ = fleet.cut.insert((pod, random.pick(&running))),
                3 if has_cuts => fleet.isolate(&[pod, random.pick(&running)]),
                4 => fleet.cut.clear(),
                5 if crashes > 0 && staying.len() > 1 && staying.len() == running.len() => {
                    (fleet.pods[pod].life, crashes) = (Life::Crashed, 0);
                }
                _ => fleet.pods.iter_mut().filter(|it| it.life == Life::Crashed).for_each(|it| it.life = Life::Dead),
            },
            _ => {}
        }
    }
    fleet.cut.clear();
    fleet.pods.iter_mut().filter(|pod| pod.life == Life::Crashed).for_each(|pod| pod.life = Life::Dead);
    // Leaving pods finish their requests before they exit.
    for _ in 0..12 {
        fleet.running().into_iter().for_each(|pod| fleet.look(pod));
        fleet.running().into_iter().for_each(|pod| fleet.tick(pod));
        fleet.quiesce();
        fleet.pass(100);
    }
    fleet.run(25);
    let running = fleet.running();
    let usage = |pod| Vec::from_iter(fleet.log(pod).into_iter().filter(|row| row.key.period == account(0).period));
    for pod in &running {
        assert!(fleet.pods[*pod].life == Life::Running && fleet.pods[*pod].replica.is_active());
        assert_eq!(usage(*pod), usage(running[0]));
        assert!(fleet.pods[*pod].replica.is_idle());
    }
    for key in [account(0), account(1)] {
        fleet.spend(&running, key, limit);
        assert!(fleet.reserved.get(&key) == Some(&limit) || !is_lossless, "{:?} of {limit}", fleet.reserved.get(&key));
    }
}

fn has_stored_share(fleet: &Fleet, pod: usize) -> bool {
    let pod = &fleet.pods[pod];
    pod.life == Life::Running && pod.disk.as_ref().is_some_and(|disk| !disk.share.is_empty())
}

/// Replaces and restarts pods while pod 0 is cut off for most of the time. All logs return, so the limit must hold.
fn outage(seed: u64) {
    let random = &mut Random(mix(seed));
    let mut fleet = Fleet::with_disks(2 + random.below(3) as u64);
    fleet.resume = random.pick(&[Resume::WithoutWitness, Resume::WithWitness]);
    fleet.takes_over = random.below(2) == 0;
    let (limit, loss, faults) = (random.pick(&[10, 200, 5_000]), random.pick(&[0, 5, 20]), random.pick(&[1, 3, 10]));
    for _ in 0..2_000 {
        let running = fleet.running();
        let (pod, key) = (random.pick(&running), account(random.below(3) as u64));
        let stays = fleet.pods[pod].life == Life::Running;
        match random.below(100) {
            0..65 if !fleet.network.is_empty() => {
                let reach = random.pick(&[2, 2, fleet.network.len()]).min(fleet.network.len());
                let message = fleet.network.remove(random.below(reach));
                fleet.network.extend((random.below(20) == 0).then(|| message.clone()));
                if random.below(100) >= loss {
                    fleet.deliver(message);
                }
            }
            65..71 => {
                let own = fleet.pods[pod].replica.figures(&key, limit, fleet.now).available;
                let cost = random.pick(&[own, own, own / 3, limit / 10]).max(1);
                fleet.send(pod, Request { key, limit, cost, may_wait: true });
            }
            71..77 if !fleet.pods[pod].admitted.is_empty() => {
                let request = fleet.pods[pod].admitted.remove(0);
                fleet.settle(pod, request, random.pick(&[0, 0, request.cost / 8]));
            }
            77..82 => fleet.pass(random.pick(&[1, 10, 40])),
            82..87 => fleet.tick(pod),
            87..95 => fleet.look(pod),
            95 => _ = fleet.quiesce(),
            96.. if random.below(10) < faults => match random.below(10) {
                0 if running.len() < 6 && fleet.pods.len() < 30 => _ = fleet.start_empty(),
                1 | 2 if pod > 0 && stays && running.len() > 2 => fleet.leave(pod),
                // A pod that leaves while cut off may be heard all the same, which the guarantee excepts.
                3 | 4 if !stays && (fleet.resume == Resume::WithoutWitness || fleet.takes_over) => {}
                3 | 4 if pod > 0 && fleet.pods.len() < 30 => _ = fleet.restart(pod),
                5 | 6 => fleet.isolate(&[0]),
                7 if running.iter().all(|pod| fleet.pods[*pod].knows_from == 0) => {
                    fleet.cut.retain(|(a, b)| *a != pod && *b != pod);
                }
                8 => fleet.heal(),
                // Pods without any stored share stop waiting for pod 0, which the guarantee excepts.
                9 if fleet.pods.len() < 30 && running[1..].iter().all(|pod| has_stored_share(&fleet, *pod)) => {
                    fleet.isolate(&[0]);
                    fleet.restart_together(&running[1..]);
                }
                _ => {}
            },
            _ => {}
        }
        for (key, reserved) in &fleet.reserved {
            let available = |pod: &usize| fleet.pods[*pod].replica.figures(key, limit, fleet.now).available;
            let available: Vec<u64> = fleet.running().iter().map(available).collect();
            assert!(reserved + available.iter().sum::<u64>() <= limit, "{reserved} and {available:?} of {limit}");
        }
    }
    fleet.heal();
    fleet.run(40);
    for pod in fleet.running() {
        assert!(fleet.pods[pod].replica.is_active() && fleet.pods[pod].replica.is_idle());
    }
}

/// Sends a burst of four times the limit, and delivers the messages in any order. Returns what the fleet reserved in the
/// end, and whether it had rejected a request as unavailable.
fn burst(seed: u64, cost: u64) -> (u64, bool) {
    let random = &mut Random(mix(seed));
    let pods = 2 + random.below(5);
    let mut fleet = Fleet::new(pods);
    let (mut unsent, slowness) = (200, random.pick(&[0, 1, 10]));
    while unsent > 0 || fleet.pods.iter().any(|pod| !pod.waiting.is_empty()) {
        match random.below(1_000) {
            step if step < slowness || (unsent == 0 && fleet.network.is_empty()) => {
                fleet.pass(5);
                if fleet.now.unix_ms().is_multiple_of(100) {
                    (0..pods).for_each(|pod| fleet.tick(pod));
                }
            }
            500.. if unsent > 0 => {
                fleet.send(random.below(pods), Request { key: account(1), limit: 50 * cost, cost, may_wait: true });
                unsent -= 1;
            }
            _ if fleet.network.is_empty() => {}
            _ => {
                let message = fleet.network.remove(random.below(fleet.network.len().min(8)));
                fleet.deliver(message);
            }
        }
    }
    (fleet.reserved[&account(1)], fleet.pods.iter().any(|pod| pod.rejected.contains(&Rejection::Unavailable)))
}

/// Lets one pod reserve half of what is left, several times, and then all of it. Messages take up to 4 ms, and the pods
/// tick at different times. Returns how long the slowest request took, in ms.
fn reserve_everything(seed: u64) -> u64 {
    let random = &mut Random(mix(seed));
    let (pods, limit) = (3 + random.below(8), 1 << 30);
    let mut fleet = Fleet::new(pods);
    let phases: Vec<u64> = (0..pods).map(|_| random.below(100) as u64).collect();
    let halves = 1 + random.below(12);
    let waits = (1..=halves).chain([halves]).map(|shift| {
        fleet.send(0, Request { key: account(1), limit, cost: limit >> shift, may_wait: true });
        let began = fleet.now;
        while !fleet.pods[0].waiting.is_empty() {
            fleet.pass(1);
            (0..pods)
                .filter(|pod| fleet.now.unix_ms() % 100 == phases[*pod])
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|pod| fleet.tick(pod));
            let is_due = fleet.now.unix_ms().is_multiple_of(4);
            let (due, later) =
                std::mem::take(&mut fleet.network).into_iter().partition(|_| is_due || random.below(3) == 0);
            fleet.network = later;
            Vec::into_iter(due).for_each(|message| fleet.deliver(message));
        }
        fleet.now.since(began).as_millis() as u64
    });
    let slowest = waits.max().unwrap();
    assert_eq!(fleet.reserved[&account(1)], limit);
    slowest
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(crate::test_size(12, 256)))]

    #[test]
    fn request_for_all_that_is_left_is_served_in_a_few_rounds(seed: u64) {
        let slowest = reserve_everything(seed);
        proptest::prop_assert!(slowest <= 200, "{slowest} ms");
    }

    #[test]
    fn burst_gets_exactly_the_limit(seed: u64, cost in proptest::sample::select(&[1, 7, 1_000_000][..])) {
        proptest::prop_assert_eq!(burst(seed, cost), (50 * cost, false));
    }

    #[test]
    fn limit_holds_while_shares_are_passed_on(seed: u64) {
        outage(seed);
    }

    #[test]
    fn limit_holds_and_nothing_is_lost(seed: u64) {
        run(seed);
    }
}
