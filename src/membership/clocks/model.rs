//! An exhaustive check of the rule for clock steps, in connected fleets of one to three pods.
//!
//! The rule is the production code. A pod's ledger and state file are reduced to the latest window that it has taken.

use std::collections::BTreeSet;

use super::rule::{PeerClock, Reading, Support, Timekeeper, agree, offset_from_majority, support};

const MINUTE: i64 = 60_000;
const OFFSETS: [i64; 5] = [0, MINUTE / 2, -MINUTE / 2, 60 * MINUTE, -60 * MINUTE];
const DEPTH: usize = 6;

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    FollowsEveryStep,
    IgnoresOpposition,
    /// A restart lowers the stored window to what the clock makes plausible.
    CapsStoredWindow,
    UnreadyOnAnyDifference,
}

#[derive(Debug, PartialEq)]
enum Violation {
    SpentTwice,
    WrongTime,
    AllUnready,
    NotFollowed,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Pod {
    offset: i64,
    keeper: Timekeeper,
    frozen: i64,
    spent: BTreeSet<i64>,
    was_ever_wrong: bool,
    started_wrong: bool,
}

/// The uptime is also the true time, so a keeper's `base` is its error.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    uptime: i64,
    pods: Vec<Pod>,
}

impl World {
    fn heard_by(&self, me: usize) -> Vec<PeerClock> {
        let others = self.pods.iter().enumerate().filter(|(pod, _)| *pod != me).map(|(_, it)| it.keeper);
        others.map(|it| PeerClock { skew: it.base - self.pods[me].keeper.base, step: it.step }).collect()
    }

    fn reading(&self, pod: usize) -> Reading {
        Reading { clock: self.uptime + self.pods[pod].offset, uptime: self.uptime }
    }

    fn is_outvoted(&self, pod: usize, bug: Option<Bug>) -> bool {
        let heard = self.heard_by(pod);
        match bug {
            Some(Bug::UnreadyOnAnyDifference) => heard.iter().any(|it| !agree(it.skew, 0)),
            _ => !agree(offset_from_majority(&heard, heard.len()), 0),
        }
    }

    /// Lets every pod tick twice, and take its window.
    fn tick(&mut self, bug: Option<Bug>) -> Result<(), Violation> {
        let size = self.pods.len();
        for me in (0..size).chain(0..size) {
            let reading = self.reading(me);
            let mut judged = support(self.pods[me].keeper.step, &self.heard_by(me), size - 1);
            match bug {
                Some(Bug::FollowsEveryStep) => self.pods[me].keeper = Timekeeper::starting(reading),
                Some(Bug::IgnoresOpposition) if judged == Support::Opposed => judged = Support::Unopposed,
                _ => {}
            }
            let window = self.pods[me].keeper.advance(reading, Some(judged)) / MINUTE;
            if window > self.pods[me].frozen && !self.is_outvoted(me, bug) {
                self.pods[me].frozen = window;
                if !self.pods[me].spent.insert(window) {
                    return Err(Violation::SpentTwice);
                }
            }
            if (0..size).all(|pod| self.is_outvoted(pod, bug)) {
                return Err(Violation::AllUnready);
            }
        }
        // One sound clock keeps every pod on the true time that has started on it.
        let has_sound_clock = self.pods.iter().any(|it| !it.was_ever_wrong);
        if has_sound_clock && self.pods.iter().any(|it| !it.started_wrong && it.keeper.base != 0) {
            return Err(Violation::WrongTime);
        }
        Ok(())
    }

    /// Checks that pods whose clocks all agree use that time a minute later, or ask for a restart if it is far behind.
    fn check_progress(&self, bug: Option<Bug>) -> Result<(), Violation> {
        if self.pods.iter().all(|it| it.offset == self.pods[0].offset) {
            let mut later = Self { uptime: self.uptime + MINUTE, ..self.clone() };
            later.tick(bug)?;
            let restarts = |pod: &Pod| pod.keeper.step < -MINUTE && pod.keeper.has_step_lasted(later.uptime);
            if later.pods.iter().any(|it| it.keeper.base != it.offset && !restarts(it)) {
                return Err(Violation::NotFollowed);
            }
        }
        Ok(())
    }

    /// Time passes, the first pod restarts, or the clocks of the first few pods step together.
    fn successors(&self, bug: Option<Bug>) -> Vec<Self> {
        let mut next = Vec::from([5_000, MINUTE].map(|ms| Self { uptime: self.uptime + ms, ..self.clone() }));
        let mut restarted = self.clone();
        let pod = &mut restarted.pods[0];
        (pod.keeper, pod.started_wrong) = (Timekeeper::starting(self.reading(0)), pod.offset != 0);
        if bug == Some(Bug::CapsStoredWindow) {
            pod.frozen = pod.frozen.min(self.reading(0).clock / MINUTE);
        }
        next.push(restarted);
        for count in 1..=self.pods.len() {
            next.extend(OFFSETS.map(|offset| {
                let mut stepped = self.clone();
                for pod in &mut stepped.pods[..count] {
                    pod.offset = offset;
                    pod.was_ever_wrong |= offset != 0;
                }
                stepped
            }));
        }
        next
    }
}

fn explore(size: usize, bug: Option<Bug>) -> Result<(), Violation> {
    let uptime = 1_000 * MINUTE;
    let keeper = Timekeeper::starting(Reading { clock: uptime, uptime });
    let pod = Pod { offset: 0, keeper, frozen: 0, spent: BTreeSet::new(), was_ever_wrong: false, started_wrong: false };
    let mut worlds = BTreeSet::from([World { uptime, pods: vec![pod; size] }]);
    for _ in 0..DEPTH {
        for mut world in std::mem::take(&mut worlds).iter().flat_map(|it| it.successors(bug)) {
            world.tick(bug)?;
            world.check_progress(bug)?;
            worlds.insert(world);
        }
    }
    Ok(())
}

#[test]
fn the_rule_holds_in_every_order_of_steps_and_restarts() {
    for size in 1..=3 {
        assert_eq!(explore(size, None), Ok(()), "{size} pods");
    }
}

#[test]
fn wrong_rules_are_caught() {
    assert_eq!(explore(3, Some(Bug::FollowsEveryStep)), Err(Violation::WrongTime));
    assert_eq!(explore(3, Some(Bug::IgnoresOpposition)), Err(Violation::WrongTime));
    assert_eq!(explore(3, Some(Bug::CapsStoredWindow)), Err(Violation::SpentTwice));
    assert_eq!(explore(2, Some(Bug::UnreadyOnAnyDifference)), Err(Violation::AllUnready));
}

#[test]
fn an_even_split_or_a_silent_majority_outvotes_nobody() {
    let heard = [MINUTE, MINUTE, 0].map(|skew| PeerClock { skew, step: 0 });
    assert_eq!(offset_from_majority(&heard, 3), 0);
    assert_eq!(offset_from_majority(&heard[..2], 4), 0);
    assert_eq!(offset_from_majority(&heard[..2], 2), -MINUTE);
}
