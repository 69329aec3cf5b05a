//! Lowered amounts of long windows and buckets.

use quotum::{Claim, Quota};

use super::{LIMIT, PROMISED, Pods, long_quotas};
use crate::size::cases;

/// Less than any of the long quotas has released of `LIMIT`.
const SPENT: u64 = 600;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Method {
    Reload,
    Rollout,
    Restart,
    Crash,
}

const METHODS: [Method; 4] = [Method::Reload, Method::Rollout, Method::Restart, Method::Crash];

impl Pods {
    fn edit(&mut self, quota: Quota, method: Method) {
        self.fleet.quota = quota;
        match method {
            Method::Reload => self.live().into_iter().for_each(|pod| self.fleet.reload(pod, [quota])),
            Method::Rollout => self.roll_out(),
            Method::Restart => self.restart_all(true),
            Method::Crash => self.restart_all(false),
        }
        self.run(4);
    }
}

/// Returns each kind of long quota with `LIMIT`, and with ten times as much.
fn small_and_large() -> impl Iterator<Item = (Quota, Quota)> {
    long_quotas(LIMIT).into_iter().zip(long_quotas(10 * LIMIT))
}

/// Checks that the pods can spend what is left under a quota. A takeover ignores less than 1% of it.
#[track_caller]
fn assert_left(pods: &mut Pods, quota: Quota, case: &str) {
    let whole = Pods::new(quota, 1).started().drain();
    let left = pods.drain();
    let expected = whole - SPENT;
    assert!((expected - whole / 100..=expected).contains(&left), "{left} instead of {expected}: {quota}, {case}");
}

#[test]
fn lowered_window_applies_after_all_pods_have_restarted() {
    for (small, large) in small_and_large().filter(|(small, _)| small.lifetime() == 1) {
        for (method, size) in cases(METHODS.into_iter().flat_map(|method| [(method, 3), (method, 1)])) {
            let mut pods = Pods::new(large, size).with_state("lowered");
            pods.has_seeds = method == Method::Rollout;
            let mut pods = pods.started();
            pods.take(SPENT);
            pods.restart_all(true);
            pods.edit(small, method);
            assert_left(&mut pods, small, &format!("{method:?}, {size} pods"));
        }
    }
}

#[test]
fn lowered_day_applies_while_a_lost_pod_is_not_confirmed_dead() {
    let (small, large) = small_and_large().next().unwrap();
    let mut pods = Pods::new(large, 3).started();
    pods.take(SPENT);
    pods.fleet.kill(0);
    pods.edit(small, Method::Reload);
    pods.run(4);
    assert_left(&mut pods, small, "");
}

#[test]
fn refund_is_not_spent_while_the_usage_exceeds_a_lowered_day() {
    let (small, large) = small_and_large().next().unwrap();
    for size in [1, 3] {
        let mut pods = Pods::new(large, size).started();
        let handle = pods.fleet.pods[0].handle.clone();
        let reserve = || handle.try_acquire(Claim::tokens(LIMIT)).unwrap();
        let permits = [reserve(), reserve()];
        pods.edit(small, Method::Reload);
        pods.run(PROMISED);

        let [first, second] = permits;
        first.settle(SPENT);
        assert!(!pods.fleet.pods[0].try_take(1), "{size} pods");

        second.settle(0);
        assert_left(&mut pods, small, &format!("{size} pods"));
    }
}

#[test]
fn day_that_most_pods_have_lowered_lies_between_both_amounts() {
    let (small, large) = small_and_large().next().unwrap();
    let mut pods = Pods::new(large, 3).with_state("waits").started();
    pods.take(SPENT);
    pods.restart_all(true);
    pods.fleet.reload(3, [small]);
    pods.fleet.reload(4, [small]);
    assert_eq!(pods.drain(), (2 * small.amount() + large.amount()) / 3 - SPENT);
}

#[test]
fn lowered_day_is_not_held_back_by_steady_traffic() {
    let (small, large) = small_and_large().next().unwrap();
    let mut pods = Pods::new(large, 3).with_state("steady").started();
    pods.take(2 * LIMIT);
    pods.restart_all(true);
    pods.live().into_iter().for_each(|pod| pods.fleet.reload(pod, [small]));
    for _ in 0..30 {
        pods.fleet.pods[4].try_take(1);
        pods.fleet.run(1);
    }
    assert_eq!(pods.fleet.drain_all(1), 0);
}

#[test]
fn later_steps_of_a_lowered_day_are_not_released_twice() {
    let (small, large) = small_and_large().nth(1).unwrap();
    let mut pods = Pods::new(large, 3).with_state("steps").started();
    pods.take(2 * LIMIT);
    pods.edit(small, Method::Restart);

    let step = pods.fleet.now_ms.next_multiple_of(600_000);
    pods.fleet.run_until(step + 500);
    assert_eq!(pods.fleet.drain_all(1), 0);
}

#[test]
fn step_that_was_partly_used_under_a_larger_amount_releases_only_the_rest() {
    let (small, large) = small_and_large().nth(1).unwrap();
    let step = Pods::new(small, 1).started().fleet.now_ms.next_multiple_of(600_000);
    let mut unused = Pods::new(small, 1).started();
    unused.fleet.run_until(step + 500);
    let released = unused.drain();

    for size in [1, 3] {
        let mut pods = Pods::new(large, size).with_state("part-of-a-step");
        pods.has_seeds = true;
        let mut pods = pods.started();
        pods.take(released - 20);
        pods.edit(small, Method::Restart);

        pods.fleet.run_until(step + 500);
        let left = pods.fleet.drain_all(1) + pods.drain();
        assert_eq!(left, 20, "{size} pods");
    }
}

#[test]
fn reverted_raise_is_taken_back() {
    for (small, large) in small_and_large() {
        let pairs = METHODS.into_iter().flat_map(|raise| METHODS.map(|revert| (raise, revert)));
        let alone = METHODS.map(|method| (method, method, 1));
        for (raise, revert, size) in cases(pairs.map(|(raise, revert)| (raise, revert, 3)).chain(alone)) {
            let mut pods = Pods::new(small, size).with_state("reverted");
            pods.has_seeds = [raise, revert].contains(&Method::Rollout);
            let mut pods = pods.started();
            pods.take(SPENT);
            pods.edit(large, raise);
            pods.edit(small, revert);
            assert_left(&mut pods, small, &format!("{raise:?}, {revert:?}, {size} pods"));
        }
    }
}

#[test]
fn reverted_raise_of_a_bucket_is_taken_back_without_the_pod_that_issued_it() {
    let (small, large) = small_and_large().nth(2).unwrap();
    let mut pods = Pods::new(small, 3).started();
    pods.take(SPENT);
    pods.edit(large, Method::Reload);
    let oldest = (0..3).min_by_key(|pod| pods.fleet.pods[*pod].id).unwrap();
    pods.fleet.kill(oldest);
    pods.run(10);
    pods.edit(small, Method::Reload);
    assert_left(&mut pods, small, "");
}

#[test]
fn lowered_bucket_loses_the_tokens_above_its_capacity() {
    let (small, large) = small_and_large().nth(2).unwrap();
    for size in [1, 3] {
        let mut pods = Pods::new(large, size).started();
        pods.take(SPENT);
        pods.edit(small, Method::Reload);
        assert_left(&mut pods, small, &format!("{size} pods"));
    }
}
