//! Budgets and old members in a fleet of two sites. The simulator's `sites-*` scenarios cover rate limits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, LostPods, NameAnswer, RosterSettings, Zone};
use quotum::{Claim, Quota};

use super::{LIMIT, START};
use crate::fleet::{Fleet, WakeCount, address, poll};

const WINDOW: u64 = 10_000;
const DAILY: usize = 40;

/// Pods with even numbers are in one site, and those with odd numbers in the other.
struct Sites {
    fleet: Fleet,
    lost_pods: LostPods,
    /// Addresses under the second site's name at which no pod runs.
    stale: Vec<SocketAddr>,
}

fn daily() -> Quota {
    Quota::tokens(DAILY as u64).per_day(Zone::UTC)
}

impl Sites {
    fn new(lost_pods: LostPods) -> Self {
        let fleet = Fleet::new(Quota::tokens(LIMIT).per(Duration::from_millis(WINDOW)), START);
        let mut sites = Self { fleet, lost_pods, stale: Vec::new() };
        (0..4).for_each(|_| sites.start());
        sites.run(2);
        sites
    }

    fn start(&mut self) {
        let settings = RosterSettings { absent_for: Duration::from_secs(20), ..RosterSettings::default() };
        let pod = self.fleet.start(self.fleet.pods.len(), Directory::Name, settings);
        self.fleet.pods[pod].limiter.set_lost_pods(self.lost_pods);
    }

    fn stop(&mut self, pod: usize) {
        self.fleet.pods[pod].limiter.with_ledger(|ledger, now| ledger.leave(now));
        self.run(2);
        self.fleet.kill(pod);
    }

    fn cut(&mut self) {
        self.fleet.cut.extend((0..81).map(|link| (link / 9, link % 9)).filter(|(from, to)| from % 2 != to % 2));
    }

    /// During a cut, the other site's name is empty.
    fn look_up(&self) {
        let live = || self.fleet.pods.iter().enumerate().filter(|(_, pod)| pod.alive);
        for (number, pod) in live() {
            let answers = [0, 1].map(|site| {
                let listed = live().filter(|(it, _)| it % 2 == site && !self.fleet.cut.contains(&(*it, number)));
                let stale = self.stale.iter().copied().filter(|_| site == 1);
                NameAnswer {
                    name: site.to_string(),
                    listed: listed.map(|(_, pod)| pod.addr).chain(stale).collect(),
                    error: None,
                }
            });
            let union: Vec<SocketAddr> = answers.iter().flat_map(|answer| answer.listed.clone()).collect();
            pod.limiter.with_ledger(|ledger, now| {
                ledger.handle_names(answers.into(), now);
                ledger.handle_listing(&union, now);
            });
        }
    }

    fn run(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.look_up();
            self.fleet.run(10);
        }
    }

    fn next_shares(&mut self) -> u64 {
        self.run(((self.fleet.now_ms + 2_500).next_multiple_of(WINDOW) - self.fleet.now_ms).div_ceil(1_000) as usize);
        self.fleet.drain_all(50)
    }

    fn define_daily_limit(&mut self) {
        self.fleet.pods.iter().for_each(|pod| _ = pod.limiter.callers("team", [daily()]).unwrap());
        self.run(3);
    }

    /// Returns how much of a team's daily limit one pod admits.
    fn spend(&mut self, pod: usize, team: &str) -> usize {
        let caller = self.fleet.pods[pod].limiter.callers("team", [daily()]).unwrap().caller([team]);
        std::iter::from_fn(|| self.finish(caller.acquire(Claim::tokens(1))).map(|permit| permit.settle(1)).ok()).count()
    }

    fn finish<T>(&mut self, request: impl Future<Output = T>) -> T {
        let mut request = Box::pin(request);
        let wakes = Arc::new(WakeCount::default());
        loop {
            match poll(&mut request, &wakes) {
                Poll::Ready(result) => return result,
                Poll::Pending => self.fleet.run(1),
            }
        }
    }
}

#[test]
fn daily_limit_holds_through_a_long_cut_with_a_rollout() {
    for (lost_pods, limits) in crate::size::cases([(LostPods::Keep, 1), (LostPods::Failover, 2)]) {
        let mut sites = Sites::new(lost_pods);
        sites.define_daily_limit();
        sites.cut();
        sites.run(40);
        assert_eq!((sites.spend(0, "early"), sites.spend(1, "early")), (DAILY / 2, DAILY / 2));
        for old in 0..4 {
            sites.start();
            sites.define_daily_limit();
            sites.run(32);
            sites.stop(old);
        }
        assert_eq!(sites.next_shares(), limits * LIMIT);
        assert_eq!(sites.spend(4, "early") + sites.spend(5, "early"), 0);
        let in_cut = sites.spend(4, "late") + sites.spend(5, "late");
        assert_eq!(in_cut, DAILY, "{lost_pods:?}");
        sites.fleet.cut.clear();
        sites.run(15);
        assert_eq!(sites.next_shares(), LIMIT);
        assert_eq!([sites.spend(6, "early"), sites.spend(7, "late"), sites.spend(7, "healed")], [0, 0, DAILY]);
    }
}

#[test]
fn lost_site_holds_its_part_of_a_daily_limit_until_it_is_forgotten() {
    let mut sites = Sites::new(LostPods::Failover);
    sites.define_daily_limit();
    [1, 3].into_iter().for_each(|pod| sites.fleet.kill(pod));
    sites.run(40);
    assert_eq!((sites.next_shares(), sites.spend(0, "team")), (LIMIT, DAILY / 2));
    for lost in [1, 3].map(|pod| sites.fleet.pods[pod].id.to_string()) {
        sites.fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.forget(&lost, now)).unwrap();
    }
    sites.run(10);
    assert_eq!(sites.spend(2, "team"), DAILY / 2);
}

#[test]
fn new_pod_counts_cut_off_pods_that_are_older_than_a_removed_one() {
    let mut sites = Sites::new(LostPods::Keep);
    sites.start();
    sites.run(5);
    sites.stop(4);
    // A departed pod stays on the roster for an hour.
    while sites.fleet.pods[0].limiter.status().peers.len() > 3 {
        sites.fleet.pass(7_000);
        sites.look_up();
        sites.fleet.run(1);
    }
    sites.cut();
    sites.start();
    sites.run(35);
    sites.stop(1);
    assert_eq!(sites.next_shares(), LIMIT);
}

#[test]
fn crash_is_confirmed_beside_an_empty_site_even_if_its_witnesses_are_replaced() {
    for lost_pods in [LostPods::Keep, LostPods::Failover] {
        let mut sites = Sites::new(lost_pods);
        sites.define_daily_limit();
        [1, 3].into_iter().for_each(|pod| sites.stop(pod));
        sites.fleet.kill(0);
        sites.start();
        sites.run(5);
        sites.stop(2);
        sites.run(60);
        sites.define_daily_limit();
        assert_eq!((sites.next_shares(), sites.spend(4, "team")), (LIMIT, DAILY), "{lost_pods:?}");
    }
}

#[test]
fn stale_records_of_a_forgotten_site_cost_nothing_after_a_rollout() {
    for lost_pods in [LostPods::Keep, LostPods::Failover] {
        let mut sites = Sites::new(lost_pods);
        sites.define_daily_limit();
        sites.stale = vec![address(21), address(23)];
        for old in 0..4 {
            sites.start();
            sites.define_daily_limit();
            sites.run(12);
            sites.stop(old);
        }
        sites.run(15);
        assert_eq!((sites.next_shares(), sites.spend(4, "team")), (LIMIT, DAILY), "{lost_pods:?}");
    }
}

#[test]
fn pod_behind_a_broken_link_is_offered_for_forgetting_only_once_nobody_hears_it() {
    for lost_pods in [LostPods::Keep, LostPods::Failover] {
        let mut sites = Sites::new(lost_pods);
        sites.fleet.cut.extend([(0, 1), (1, 0)]);
        for is_dead in [false, true] {
            sites.run(8);
            let silent = sites.fleet.pods[0].limiter.with_ledger(|ledger, now| ledger.silent(now));
            assert_eq!(silent[0].resolve.contains("quotum forget"), is_dead, "{silent:?}");
            sites.fleet.kill(1);
        }
    }
}

#[test]
fn new_pods_serve_every_caller_in_their_first_window() {
    let mut sites = Sites::new(LostPods::Keep);
    let users = |sites: &Sites, pod: usize| {
        sites.fleet.pods[pod].limiter.callers("user", [Quota::tokens(60).per_minute()]).unwrap()
    };
    (0..4).for_each(|pod| _ = users(&sites, pod));
    sites.run(1);
    (0..4).for_each(|_| sites.start());
    (4..8).for_each(|pod| _ = users(&sites, pod));
    sites.run(2);
    for (user, pod) in (0..20).flat_map(|user| (0..8).rev().map(move |pod| (user, pod))) {
        let caller = users(&sites, pod).caller([user.to_string()]);
        sites.finish(caller.acquire(Claim::tokens(1))).unwrap().settle(1);
    }
}

#[test]
fn each_side_gets_a_callers_slots_only_with_failover() {
    for (lost_pods, seconds, started) in [(LostPods::Failover, 16, 3), (LostPods::Keep, 16, 0)] {
        let mut sites = Sites::new(lost_pods);
        let users = Vec::from_iter(sites.fleet.pods.iter().map(|pod| pod.limiter.caller_slots("user", 3).unwrap()));
        sites.run(2);
        sites.cut();
        sites.run(seconds);
        // The other side has the oldest pod, and so all three slots.
        for _ in 0..2 {
            let slots = [1, 3, 1].map(|pod| sites.finish(users[pod].caller(["a"]).acquire().into_future()));
            assert_eq!(slots.iter().flatten().count(), started, "{lost_pods:?} after {seconds} s");
        }
    }
}
