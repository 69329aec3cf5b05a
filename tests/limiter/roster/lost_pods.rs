//! Silent pods with each setting of `lost_pods`. The simulator's `lost-*` scenarios cover rollouts and partitions.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, LostPods, OnSilence, RosterSettings, Zone};
use quotum::{Claim, Quota};

use super::{LIMIT, START};
use crate::fleet::{Fleet, WakeCount, address, poll};

const WINDOW: u64 = 10_000;

/// Three pods on a static list.
struct Pods {
    fleet: Fleet,
    lost_pods: LostPods,
    settings: RosterSettings,
}

fn short() -> Quota {
    Quota::tokens(LIMIT).per(Duration::from_millis(WINDOW))
}

fn daily() -> Quota {
    Quota::tokens(30).per_day(Zone::UTC)
}

impl Pods {
    fn new(lost_pods: LostPods, quota: Quota, running: usize) -> Self {
        let settings = RosterSettings { absent_for: Duration::from_secs(30), ..RosterSettings::default() };
        let mut pods = Self { fleet: Fleet::new(quota, START), lost_pods, settings };
        (0..running).for_each(|slot| _ = pods.start(slot));
        pods.run(2);
        pods
    }

    fn start(&mut self, slot: usize) -> usize {
        let pod = self.fleet.start(slot, Directory::Static, self.settings);
        self.fleet.pods[pod].limiter.set_lost_pods(self.lost_pods);
        self.fleet.list(pod, &[0, 1, 2].map(address));
        self.fleet.run(1);
        pod
    }

    fn restart(&mut self, pod: usize) -> usize {
        self.fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.leave(now));
        self.run(1);
        self.fleet.kill(pod);
        self.start(pod)
    }

    fn run(&mut self, seconds: usize) {
        self.fleet.run(10 * seconds);
    }

    fn cut_off(&mut self, pod: usize) {
        self.fleet.cut.extend((0..9).flat_map(|other| [(pod, other), (other, pod)]));
    }

    /// Returns the live pods' shares of the next window.
    fn next_shares(&mut self) -> u64 {
        self.fleet.run_until((self.fleet.now_ms + 2_500).next_multiple_of(WINDOW));
        self.fleet.drain_all(100)
    }

    fn wait_for<T>(&mut self, future: impl Future<Output = T>) -> T {
        let (mut future, wakes) = (Box::pin(future), Arc::new(WakeCount::default()));
        loop {
            let first = poll(&mut future, &wakes);
            self.fleet.settle();
            match if first.is_ready() { first } else { poll(&mut future, &wakes) } {
                Poll::Ready(result) => return result,
                Poll::Pending => self.fleet.run(1),
            }
        }
    }

    /// Returns what one pod admits for the deployment, including what it can borrow.
    fn spend(&mut self, pod: usize) -> u64 {
        let handle = self.fleet.pods[pod].handle.clone();
        let mut admit = || self.wait_for(handle.acquire(Claim::tokens(100))).map(|permit| permit.settle(100)).ok();
        std::iter::from_fn(&mut admit).count() as u64 * 100
    }

    /// Returns what one pod admits for a caller.
    fn spend_as(&mut self, pod: usize, quota: Quota, user: u8) -> usize {
        let caller = self.fleet.pods[pod].limiter.callers("user", [quota]).unwrap().caller([[user]]);
        std::iter::from_fn(|| self.wait_for(caller.acquire(Claim::tokens(1))).map(|it| it.settle(1)).ok()).count()
    }

    fn define(&mut self, quota: Quota) {
        self.fleet.pods.iter().for_each(|pod| _ = pod.limiter.callers("user", [quota]).unwrap());
        self.run(3);
    }
}

#[test]
fn restarted_pods_count_a_dead_pod_once_and_forget_it_once() {
    let mut pods = Pods::new(LostPods::Keep, short(), 3);
    pods.fleet.kill(2);
    pods.run(10);
    let new = pods.restart(0);
    pods.run(17);
    assert!(!pods.fleet.pods[new].limiter.status().ready, "the dead pod has been silent for less than patience");
    pods.run(3);
    assert!(pods.fleet.pods[new].limiter.status().ready, "the new pod continues its peer's wait");
    pods.run(6);
    assert_eq!(pods.next_shares(), LIMIT * 2 / 3);
    let advice = &pods.fleet.pods[1].limiter.status().silent[0].resolve;
    assert!(advice.contains("gossip.lost_pods: failover"), "{advice}");

    pods.fleet.pods[1].limiter.forget(&pods.fleet.pods[2].id.to_string()).unwrap();
    pods.run(6);
    assert_eq!(pods.next_shares(), LIMIT);
    pods.restart(1);
    pods.run(10);
    assert_eq!(pods.next_shares(), LIMIT);
}

#[test]
fn new_pod_waits_its_own_patience_for_a_pod_that_its_peer_hears() {
    for lost_pods in [LostPods::Keep, LostPods::Reclaim] {
        let mut pods = Pods::new(lost_pods, short(), 3);
        pods.run(31);
        pods.fleet.cut.extend([(3, 2), (2, 3)]);
        let new = pods.restart(0);
        pods.run(28);
        assert_eq!(pods.fleet.pods[new].joined(), None);
    }
}

#[test]
fn dead_pods_share_is_reclaimed_only_in_windows_that_it_cannot_have_spent() {
    let mut pods = Pods::new(LostPods::Reclaim, Quota::tokens(LIMIT).per_minute(), 3);
    pods.fleet.cut.extend([(2, 0), (2, 1)]);
    assert_eq!(pods.fleet.pods[2].drain(100), LIMIT / 3);
    pods.fleet.kill(2);
    pods.run(10);
    let limiter = &pods.fleet.pods[0].limiter;
    assert_eq!(limiter.with_ledger(|ledger, _| ledger.reclaimed()), [pods.fleet.pods[2].id.to_string()]);
    assert!(limiter.status().silent[0].why.ends_with("have taken over its share"));
    assert_eq!(pods.spend(0), LIMIT * 2 / 3, "the idle pods divide the running window only now");
}

#[test]
fn status_asks_for_forget_only_if_a_lost_pods_budgets_need_it() {
    for (lost_pods, needs_forget) in [(LostPods::Failover, true), (LostPods::Reclaim, false)] {
        let mut pods = Pods::new(lost_pods, short(), 3);
        pods.fleet.kill(2);
        pods.run(10);

        let advice = pods.fleet.pods[0].limiter.status().silent.remove(0).resolve;
        assert_eq!(advice.contains("stays unused until you run: quotum forget"), needs_forget, "{advice}");
        assert_eq!(advice.contains("no action is needed"), !needs_forget, "{advice}");
    }
}

#[test]
fn returned_pod_drops_its_reclaimed_share() {
    for leaves in [false, true] {
        let mut pods = Pods::new(LostPods::Reclaim, short(), 3);
        pods.cut_off(2);
        pods.fleet.run_until(START + 2 * WINDOW);
        pods.fleet.cut.clear();
        pods.run(1);
        if leaves {
            pods.fleet.pods[2].limiter.with_ledger(|ledger, now| ledger.leave(now));
            pods.run(1);
            assert!(pods.fleet.pods[2].limiter.with_ledger(|ledger, now| ledger.has_left(now)));
        }
        let by_others = pods.fleet.pods[1].drain(100) + pods.spend(0);
        assert_eq!([by_others, pods.spend(2)], [LIMIT, 0]);
        assert_eq!(pods.next_shares(), LIMIT);
    }
}

#[test]
fn refills_that_a_cut_has_doubled_last_at_most_a_window() {
    let level = |is_cut: bool, after_return_ms: u64| {
        let mut pods = Pods::new(LostPods::Reclaim, short().bucket(LIMIT), 3);
        is_cut.then(|| pods.cut_off(2));
        pods.run(25);
        pods.fleet.cut.clear();
        pods.run(after_return_ms as usize / 1_000);
        pods.fleet.pods[1].drain(100) + pods.spend(0) + pods.spend(2)
    };

    let full = level(false, 1_000);
    assert!(full > LIMIT / 2);
    assert!((full - 100..=full * 4 / 3 + 100).contains(&level(true, 1_000)));
    assert!(level(true, 5_000 + WINDOW).abs_diff(full) <= 100);
}

#[test]
fn returned_holder_does_not_lend_a_callers_reclaimed_half() {
    let quota = Quota::tokens(10).per(Duration::from_millis(WINDOW));
    let mut pods = Pods::new(LostPods::Reclaim, short(), 3);
    pods.define(quota);
    pods.cut_off(2);
    pods.fleet.run_until(START + 2 * WINDOW);
    pods.fleet.cut.clear();
    pods.run(1);
    for user in 0..12 {
        // A request that borrows and is refunded leaves the returned pod with its own half and that of a peer.
        let caller = pods.fleet.pods[2].limiter.callers("user", [quota]).unwrap().caller([[user]]);
        drop(pods.wait_for(caller.acquire(Claim::tokens(6))));
        let by_others = pods.spend_as(0, quota, user) + pods.spend_as(1, quota, user);
        assert!((4..=10).contains(&by_others), "user {user}: {by_others}");
    }
}

#[test]
fn long_windows_and_slots_follow_after_absent_for_also_across_a_restart() {
    let mut pods = Pods::new(LostPods::Reclaim, short(), 3);
    pods.define(daily());
    pods.fleet.kill(2);
    pods.run(10);
    assert_eq!(pods.spend_as(0, daily(), 0), 20);
    let new = pods.restart(0);
    pods.define(daily());
    pods.run(27);
    assert_eq!(pods.spend_as(new, daily(), 0), 10);
    let new = pods.restart(1);
    pods.define(daily());
    let slots = pods.fleet.pods[new].limiter.caller_slots("user", 6).unwrap().caller(["a"]);
    pods.run(8);
    assert_eq!([0, 1].map(|user| pods.spend_as(new, daily(), user)), [0, 30]);
    assert_eq!(Vec::from_iter((0..7).filter_map(|_| pods.wait_for(slots.acquire()).ok())).len(), 6);
}

#[test]
fn fleet_without_usage_waits_for_every_address_before_it_admits_in_long_windows() {
    let mut pods = Pods::new(LostPods::Keep, short(), 2);
    pods.define(daily());
    pods.run(60);
    assert_eq!(pods.spend_as(0, daily(), 0), 0);
    let advice = format!("{:?}", pods.fleet.pods[0].limiter.status().blocked);
    assert!(advice.contains(&format!("quotum forget {}", address(2))), "{advice}");
    (0..2).for_each(|pod| _ = pods.fleet.pods[pod].limiter.forget(&address(2).to_string()).unwrap());
    pods.run(3);
    assert_eq!(pods.spend_as(0, daily(), 0), 30);
}

#[test]
fn cold_start_with_a_slow_pod_keeps_the_first_window() {
    let mut pods = Pods::new(LostPods::Reclaim, Quota::tokens(LIMIT).per_minute(), 2);
    pods.run(15);
    pods.start(2);
    pods.run(1);
    assert_eq!(pods.spend(0), LIMIT);
}

#[test]
fn new_pods_form_no_majority_with_on_silence_closed() {
    let mut pods = Pods::new(LostPods::Reclaim, short(), 0);
    pods.settings.on_silence = OnSilence::Closed;
    (0..2).for_each(|slot| _ = pods.start(slot));
    pods.run(40);
    assert_eq!(pods.next_shares(), 0);

    pods.start(2);
    pods.run(4);
    pods.fleet.kill(2);
    pods.run(10);
    pods.restart(0);
    pods.run(10);
    assert_eq!(pods.next_shares(), LIMIT, "a new pod follows the decision of the majority that it replaces");
}

#[test]
fn pod_that_sends_undecodable_frames_is_not_reclaimed() {
    let mut pods = Pods::new(LostPods::Reclaim, short(), 3);
    pods.cut_off(2);
    for pod in &pods.fleet.pods[..2] {
        pod.limiter.with_ledger(|ledger, now| ledger.handle_rejected([(address(2), "another key")].into(), now));
    }
    pods.run(10);
    assert_eq!(pods.next_shares(), LIMIT);
}

#[test]
fn failover_in_one_cluster_recovers_rate_limits_but_not_daily_limits() {
    let mut pods = Pods::new(LostPods::Failover, short(), 3);
    pods.define(daily());
    pods.cut_off(2);
    pods.run(45);
    assert_eq!(pods.next_shares(), LIMIT + LIMIT / 3);
    assert_eq!((pods.spend_as(0, daily(), 1), pods.spend_as(2, daily(), 1)), (20, 10));
    pods.fleet.cut.clear();
    pods.run(5);
    assert_eq!((pods.next_shares(), pods.spend_as(2, daily(), 2)), (LIMIT, 30));
}
