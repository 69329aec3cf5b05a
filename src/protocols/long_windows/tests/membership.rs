//! An exhaustive check of whole replicas, through every short sequence of joins, departures, restarts and lost peers.
//!
//! After each event, messages either travel to the end, or for so few trips that the next event interrupts the protocol.
//! Every pod spends a little between the events, and all that it can in every state. `schedules.rs` reorders messages.

use super::fleet::{Disk, Fleet, Life, account};
use crate::protocols::long_windows::Request;

const LIMIT: u64 = 6_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// Pod 0 loses all of its peers, or only this one.
    Isolate,
    Cut(usize),
    Heal,
    Join,
    Leave(usize),
    Restart(usize),
    /// A pod starts from an exact copy of what pod 1's disk held at the beginning.
    StartSnapshot,
}

struct Search {
    snapshot: Disk,
    /// The numbers of one-way trips after which the next event may come.
    interruptions: &'static [usize],
    path: Vec<(Event, Option<usize>)>,
    states: usize,
}

impl Search {
    fn visit(&mut self, fleet: &Fleet, depth: usize) {
        self.check(fleet.clone());
        let staying = Vec::from_iter((1..fleet.pods.len()).filter(|pod| fleet.pods[*pod].life == Life::Running));
        let mut events = vec![Event::Join, if fleet.cut.is_empty() { Event::Isolate } else { Event::Heal }];
        events
            .extend(self.path.iter().all(|(event, _)| *event != Event::StartSnapshot).then_some(Event::StartSnapshot));
        for &pod in &staying {
            events.extend(fleet.cut.is_empty().then_some(Event::Cut(pod)));
            events
                .extend((staying.len() > 1).then_some([Event::Leave(pod), Event::Restart(pod)]).into_iter().flatten());
        }
        for event in events.into_iter().filter(|_| depth > 0) {
            for trips in self.interruptions.iter().copied().map(Some).chain([None]) {
                self.path.push((event, trips));
                self.visit(&self.after(fleet.clone(), event, trips), depth - 1);
                self.path.pop();
            }
        }
    }

    fn after(&self, mut fleet: Fleet, event: Event, trips: Option<usize>) -> Fleet {
        match event {
            Event::Isolate => fleet.isolate(&[0]),
            Event::Cut(pod) => fleet.cut.extend([(0, pod), (pod, 0)]),
            Event::Heal => fleet.cut.clear(),
            Event::Join => _ = fleet.start_empty(),
            Event::Leave(pod) => fleet.leave(pod),
            Event::Restart(pod) => _ = fleet.restart(pod),
            Event::StartSnapshot => _ = fleet.start_from(self.snapshot.clone()),
        }
        fleet.pass(100);
        for pod in fleet.running() {
            fleet.look(pod);
            spend(&mut fleet, pod, 4);
            fleet.tick(pod);
        }
        match trips {
            Some(trips) => (0..trips).for_each(|_| fleet.trip()),
            None => fleet.run(3),
        }
        fleet
    }

    /// [`Fleet`] checks the limit at every admission. This also checks that the pods without pod 0 keep their part.
    fn check(&mut self, mut fleet: Fleet) {
        self.states += 1;
        let available = |pod: &usize| fleet.pods[*pod].replica.figures(&account(2), LIMIT, fleet.now).available;
        let unused: Vec<u64> = fleet.running().iter().map(available).collect();
        assert!(unused.iter().sum::<u64>() <= LIMIT);
        // A restart needs a second pod with a share as its witness, and no other process with its node name.
        let is_restart = |event: &Event| matches!(event, Event::Restart(_));
        let mut events = self.path.iter().map(|(event, _)| *event);
        let has_witness = !events
            .clone()
            .skip_while(|it| !matches!(it, Event::Leave(_) | Event::StartSnapshot))
            .any(|it| is_restart(&it));
        if has_witness
            && self.path.iter().all(|(_, trips)| trips.is_none())
            && !events.any(|it| matches!(it, Event::Cut(_)))
        {
            assert_eq!(unused.iter().sum::<u64>(), LIMIT);
        }
        for _ in 0..3 {
            fleet.running().into_iter().for_each(|pod| spend(&mut fleet, pod, 1));
            fleet.run(2);
            fleet.cut.clear();
        }
    }
}

impl Drop for Search {
    fn drop(&mut self) {
        println!("{} states; the last path was {:?}", self.states, self.path);
    }
}

/// Spends one of `parts` parts of what a pod has.
fn spend(fleet: &mut Fleet, pod: usize, parts: u64) {
    let cost = fleet.pods[pod].replica.figures(&account(1), LIMIT, fleet.now).available / parts;
    if cost > 0 {
        fleet.send(pod, Request { key: account(1), limit: LIMIT, cost, may_wait: true });
    }
}

fn search(depth: usize, interruptions: &'static [usize]) {
    let fleet = Fleet::with_disks(3);
    let snapshot = fleet.pods[1].disk.clone().unwrap();
    let mut search = Search { snapshot, interruptions, path: Vec::new(), states: 0 };
    search.visit(&fleet, depth);
    search.path.push((Event::Isolate, None));
    search.visit(&search.after(fleet, Event::Isolate, None), depth);
}

#[test]
fn rule_holds_in_short_runs() {
    search(crate::test_size(2, 3), &[]);
    search(crate::test_size(1, 2), &[1, 3, 5]);
}

#[test]
#[ignore = "takes minutes: run it with .ci/run model"]
fn rule_holds_in_long_runs() {
    search(3, &[1, 3, 5]);
    search(4, &[]);
}
