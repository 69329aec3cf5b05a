//! Per-caller limits across restarts, reloads and rolling updates.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::task::Poll;

use quotum::ledger::{Directory, FirstWindow, Note, RosterSettings, Zone};
use quotum::{Claim, Denied, Limiter, Quota};

use crate::fleet::{self, Fleet, ManualClock, address};

/// 08:00 UTC.
const START: u64 = 1_800_000_000_000;
const LIMIT: u64 = 30;

fn day() -> Quota {
    Quota::requests(LIMIT).per_day(Zone::offset(0).unwrap())
}

fn minute() -> Quota {
    Quota::requests(LIMIT).per_minute()
}

/// A state directory that is removed when the test ends.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        Self(std::env::temp_dir().join(format!("quotum-callers-{}-{name}", std::process::id())))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A fleet of three pods with static addresses, which tests restart and reconfigure.
struct Pods {
    fleet: Fleet,
    first_window: FirstWindow,
    /// The per-caller limits that a new pod is configured with.
    limits: Vec<(&'static str, Quota)>,
    running: [usize; 3],
}

impl Pods {
    fn new(first_window: FirstWindow, limits: &[(&'static str, Quota)], state: Option<&Folder>) -> Self {
        let mut fleet = Fleet::new(Quota::tokens(9_000).per_minute(), START + 1_000);
        fleet.state = state.map(|folder| folder.0.clone());
        let mut pods = Self { fleet, first_window, limits: limits.to_vec(), running: [0; 3] };
        (0..3).for_each(|slot| pods.start(slot));
        pods
    }

    fn start(&mut self, slot: usize) {
        let settings = RosterSettings { first_window: self.first_window, ..RosterSettings::default() };
        let pod = self.fleet.start(slot, Directory::Static, settings);
        self.running[slot] = pod;
        for (name, quota) in &self.limits {
            self.fleet.pods[pod].limiter.callers(name, [*quota]).unwrap();
        }
        let list: Vec<SocketAddr> = (0..3).map(address).collect();
        self.fleet.list(pod, &list);
    }

    fn limiter(&self, slot: usize) -> &Limiter {
        &self.fleet.pods[self.running[slot]].limiter
    }

    fn seconds(&mut self, seconds: usize) {
        self.fleet.run(10 * seconds);
    }

    fn add(&mut self, name: &'static str, quota: Quota) {
        self.limits.push((name, quota));
        (0..3).for_each(|slot| drop(self.limiter(slot).callers(name, [quota]).unwrap()));
    }

    fn leave(&mut self, slot: usize) {
        self.limiter(slot).with_ledger(|ledger, now| ledger.leave(now));
    }

    fn restart(&mut self, slots: &[usize]) {
        slots.iter().for_each(|slot| self.fleet.kill(self.running[*slot]));
        slots.iter().for_each(|slot| self.start(*slot));
    }

    fn roll(&mut self) {
        for slot in 0..3 {
            self.leave(slot);
            self.seconds(1);
            self.restart(&[slot]);
            self.seconds(8);
        }
    }

    fn request(&mut self, slot: usize, name: &str, caller: &str) -> Result<(), Denied> {
        let (_, quota) = *self.limits.iter().find(|(known, _)| *known == name).unwrap();
        let caller = self.limiter(slot).callers(name, [quota]).unwrap().caller([caller]);
        let mut waiting = Box::pin(caller.acquire(Claim::tokens(1)));
        loop {
            match fleet::poll(&mut waiting, &Arc::default()) {
                Poll::Ready(permit) => return permit.map(|mut permit| permit.start()).map_err(|no| no.denied),
                Poll::Pending => {
                    self.fleet.pass(10);
                    self.fleet.heartbeat();
                    self.fleet.settle();
                }
            }
        }
    }

    /// Sends `count` requests to the pods in turn, and returns how many were admitted.
    fn send(&mut self, count: u64, name: &str, caller: &str) -> u64 {
        (0..count).filter(|turn| self.request(*turn as usize % 3, name, caller).is_ok()).count() as u64
    }

    fn spend(&mut self, name: &str, caller: &str) -> u64 {
        self.send(3 * LIMIT, name, caller)
    }

    /// Returns how many warnings the running pods have logged, since the last call, that callers' usage was lost and
    /// restarts from zero.
    fn warnings(&self) -> usize {
        (0..3).map(|slot| warnings(self.limiter(slot))).sum()
    }
}

fn warnings(limiter: &Limiter) -> usize {
    let notes: Vec<Note> = limiter.with_ledger(|ledger, _| std::iter::from_fn(|| ledger.poll_note()).collect());
    notes.iter().filter(|note| note.to_string().contains("counts from zero")).count()
}

#[test]
fn cold_start_with_wait_serves_a_daily_limit_at_once() {
    let mut pods = Pods::new(FirstWindow::Wait, &[("key", day())], None);
    pods.seconds(1);
    assert!(pods.limiter(0).with_ledger(|ledger, now| ledger.is_ready(now)));
    assert_eq!((pods.spend("key", "alice"), pods.warnings()), (LIMIT, 3));
    assert!(matches!(pods.request(0, "key", "alice"), Err(Denied::Exhausted { .. })));
    let at_one_pod = (0..2 * LIMIT).filter(|_| pods.request(1, "key", "bob").is_ok()).count();
    assert_eq!(at_one_pod as u64, LIMIT);
}

#[test]
fn daily_limit_added_by_a_reload_is_usable_immediately() {
    for limits in [&[][..], &[("minute", minute())]] {
        let mut pods = Pods::new(FirstWindow::Admit, limits, None);
        pods.seconds(20);
        pods.add("day", day());
        pods.seconds(1);
        assert_eq!(pods.spend("day", "alice"), LIMIT);
    }
}

#[test]
fn daily_limit_added_after_a_rolling_update_does_not_affect_another() {
    let mut pods = Pods::new(FirstWindow::Admit, &[("old", day())], None);
    pods.seconds(1);
    assert_eq!(pods.send(12, "old", "alice"), 12);
    pods.roll();
    assert_eq!(pods.warnings(), 0);
    pods.add("new", day());
    pods.seconds(1);
    assert_eq!((pods.spend("new", "alice"), pods.spend("old", "alice")), (LIMIT, LIMIT - 12));
}

#[test]
fn daily_limit_added_by_a_rolling_update_is_fully_usable() {
    let mut pods = Pods::new(FirstWindow::Wait, &[], None);
    pods.seconds(20);
    pods.limits.push(("key", day()));
    pods.roll();
    assert_eq!(pods.spend("key", "alice"), LIMIT);
}

#[test]
fn rolling_updates_keep_a_day_exact() {
    let mut pods = Pods::new(FirstWindow::Wait, &[("key", day())], None);
    pods.seconds(6);
    assert_eq!((pods.send(12, "key", "alice"), pods.spend("key", "bob")), (12, LIMIT));
    pods.roll();
    pods.roll();
    let left = ["alice", "bob", "carol"].map(|caller| pods.spend("key", caller));
    assert_eq!((left, pods.warnings()), ([LIMIT - 12, 0, LIMIT], 0));
}

#[test]
fn new_pods_admit_nothing_while_the_only_pod_with_the_usage_is_cut_off() {
    let mut pods = Pods::new(FirstWindow::Wait, &[("key", day())], None);
    pods.seconds(6);
    assert_eq!(pods.spend("key", "alice"), LIMIT);
    pods.restart(&[0, 1]);
    let [a, b, holder] = pods.running;
    pods.fleet.cut.extend([(a, holder), (holder, a), (b, holder), (holder, b)]);
    pods.seconds(60);
    assert_eq!(pods.spend("key", "alice"), 0);

    let status = pods.limiter(0).status();
    let problem = status.blocked.iter().find(|blocked| blocked.kind == quotum::BlockedKind::NoBudgetShare).unwrap();
    assert_eq!(problem.who.parse().ok(), pods.limiter(2).status().addr, "the silent pod is named");

    pods.fleet.cut.clear();
    pods.seconds(20);
    assert_eq!((pods.spend("key", "alice"), pods.spend("key", "bob")), (0, LIMIT));
    pods.warnings();

    pods.restart(&[2]);
    pods.seconds(10);
    let left = ["alice", "bob", "carol"].map(|caller| pods.spend("key", caller));
    assert_eq!((left, pods.warnings()), ([0, 0, LIMIT], 0), "the last of the original pods has crashed");
}

#[test]
fn crashes_and_a_delayed_departure_lose_nothing_of_a_day() {
    let mut pods = Pods::new(FirstWindow::Wait, &[("key", day())], None);
    pods.seconds(6);
    assert_eq!(pods.spend("key", "alice"), LIMIT);
    pods.restart(&[0]);
    pods.seconds(1);
    pods.restart(&[1]);
    pods.seconds(20);
    pods.warnings();
    pods.leave(2);
    // For ten seconds, drop all of the leaving pod's messages except its member list, so that its peers cannot
    // fetch its usage.
    for _ in 0..100 {
        pods.fleet.pass(100);
        pods.fleet.tick_all();
        for letter in pods.fleet.collect() {
            let is_roster = matches!(letter.message, Some(quotum::ledger::Message::Roster(_)));
            if letter.from != pods.running[2] || is_roster {
                pods.fleet.deliver(&letter);
            }
        }
    }
    pods.seconds(30);
    pods.restart(&[2]);
    pods.seconds(20);
    assert_eq!((pods.spend("key", "alice"), pods.spend("key", "bob"), pods.warnings()), (0, LIMIT, 0));
}

#[test]
fn after_all_pods_are_killed_the_day_and_the_minute_keep_their_usage() {
    let folder = Folder::new("killed");
    let mut pods = Pods::new(FirstWindow::Admit, &[("day", day()), ("minute", minute())], Some(&folder));
    pods.seconds(1);
    assert_eq!((pods.spend("minute", "alice"), pods.send(5, "day", "alice")), (LIMIT, 5));
    pods.restart(&[0, 1, 2]);
    pods.seconds(2);
    assert_eq!(pods.spend("minute", "alice"), 0);
    assert_eq!((pods.spend("day", "alice"), pods.spend("day", "bob"), pods.warnings()), (LIMIT - 5, LIMIT, 0));
    assert_eq!(pods.fleet.drain_all(100), 9_000, "the deployment was not used before");
    pods.fleet.run_until(START + 61_000);
    assert_eq!(pods.spend("minute", "alice"), LIMIT);
}

#[test]
fn single_pod_restart_keeps_the_day_and_the_minute() {
    let folder = Folder::new("single");
    let clock = ManualClock::default();
    let run_process = |at_ms: u64| {
        clock.set(at_ms);
        let limiter = Limiter::builder().clock(clock.clone()).state_dir(&folder.0).build().unwrap();
        limiter.set_lost_pods(quotum::ledger::LostPods::Keep);
        let spend = |quota: Quota| {
            let alice = limiter.callers("key", [quota]).unwrap().caller(["alice"]);
            std::iter::from_fn(|| alice.try_acquire(Claim::tokens(1)).map(|mut it| it.start()).ok()).count() as u64
        };
        (spend(minute()), spend(day()), warnings(&limiter))
    };
    assert_eq!(run_process(START + 1_000), (LIMIT, LIMIT, 0));
    assert_eq!(run_process(START + 9_000), (0, 0, 0));
    assert_eq!(run_process(START + 61_000), (LIMIT, 0, 0));
}
