//! Budgets and old members in a fleet of two sites. The simulator's `sites-*` scenarios cover rate limits.

use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use quotum::ledger::{Directory, LostPods, NameAnswer, RosterSettings, Zone};
use quotum::{Claim, Quota};

use super::{LIMIT, START};
use crate::fleet::{Fleet, WakeCount, poll};

const WINDOW: u64 = 10_000;
const DAILY: usize = 40;

/// Pods with even numbers are in one site, and those with odd numbers in the other.
struct Sites {
    fleet: Fleet,
    lost_pods: LostPods,
}

fn daily() -> Quota {
    Quota::tokens(DAILY as u64).per_day(Zone::UTC)
}

impl Sites {
    fn new(lost_pods: LostPods) -> Self {
        let fleet = Fleet::new(Quota::tokens(LIMIT).per(Duration::from_millis(WINDOW)), START);
        let mut sites = Self { fleet, lost_pods };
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
        let versions = live().map(|(_, pod)| (pod.id, 3)).collect();
        for (number, pod) in live() {
            let answers = [0, 1].map(|site| {
                let listed = live().filter(|(it, _)| it % 2 == site && !self.fleet.cut.contains(&(*it, number)));
                NameAnswer { name: site.to_string(), listed: listed.map(|(_, pod)| pod.addr).collect(), error: None }
            });
            let union: Vec<SocketAddr> = answers.iter().flat_map(|answer| answer.listed.clone()).collect();
            pod.limiter.with_ledger(|ledger, now| {
                ledger.handle_names(answers.into(), now);
                ledger.handle_listing(&union, now);
                ledger.handle_versions(3, &versions);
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
        let admit = || {
            let (mut request, wakes) = (Box::pin(caller.acquire(Claim::tokens(1))), Arc::new(WakeCount::default()));
            loop {
                match poll(&mut request, &wakes) {
                    Poll::Ready(result) => return result.map(|permit| permit.settle(1)).ok(),
                    Poll::Pending => self.fleet.run(1),
                }
            }
        };
        std::iter::from_fn(admit).count()
    }
}

#[test]
fn daily_limit_holds_through_a_long_cut_with_a_rollout() {
    for (lost_pods, limits) in [(LostPods::Keep, 1), (LostPods::Failover, 2)] {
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
