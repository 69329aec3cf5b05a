//! The seeds that are known to fail: those of `waste` from `known-waste.txt`, those of `retry-after-parallel` from
//! `known-retries.txt`, and those of `jobs-chats` from `known-waits.txt`.
//!
//! Each list covers the seeds up to some number. Among these, it excuses only a delay up to the seed's ceiling, a failed
//! retry of a seed without one, or wasted quota down to the seed's floor. A listed seed that passes is a failure. Later
//! seeds are as likely to miss those goals, so they must only be safe.

use std::collections::BTreeMap;
use std::fmt;

use crate::jobs::{FILL_INVARIANT, WAIT_INVARIANT};
use crate::oracle::Violation;
use crate::traffic::RETRY_INVARIANT;
use crate::waste;

/// The invariant that a listed seed violates by passing.
pub(crate) const INVARIANT: &str = "only failing seeds are listed";

/// The invariants that are goals of the scenarios with a list. None of them is about an excess.
pub(crate) const GOALS: [&str; 4] = [waste::INVARIANT, RETRY_INVARIANT, WAIT_INVARIANT, FILL_INVARIANT];

/// The invariants whose entries have a ceiling.
const DELAYS: [&str; 2] = [RETRY_INVARIANT, WAIT_INVARIANT];

pub(crate) const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/known-waste.txt");

const HEADER: &str = "\
# Seeds of the scenario `waste`, from 1 to 500, that are known to fail. This list may only shrink, and a floor may only rise.
# To rewrite it: cargo sim known-waste --seeds 500
";

/// How many points a new floor lies below the measured percentage, which any change of timing moves a little.
const FLOOR_MARGIN: u64 = 5;

/// How often a seed that is below its floor is run again, each time with other network delays.
const RERUNS: u64 = 4;

/// Returns the percentage that follows `label` in a text.
fn percent_after(label: &str, text: &str) -> Option<u64> {
    text.split_once(label)?.1.split_once('%')?.0.parse().ok()
}

/// Returns the number that follows `label` in a text, up to a space.
fn number_after(label: &str, text: &str) -> Option<u64> {
    text.split_once(label)?.1.split_once(' ')?.0.parse().ok()
}

/// Failing seeds, each with a description. For `waste`, it begins with the least that the fleet must serve.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct KnownWaste {
    entries: BTreeMap<u64, String>,
    /// The last seed that the list covers.
    last_seed: u64,
}

impl KnownWaste {
    /// Returns a scenario's list, which is empty for most.
    pub(crate) fn of(scenario: &str) -> Self {
        let list = match scenario {
            waste::SCENARIO => Self::parse(include_str!("../known-waste.txt"), 500),
            "retry-after-parallel" => Self::parse(include_str!("../known-retries.txt"), 1_000),
            "jobs-chats" => Self::parse(include_str!("../known-waits.txt"), 40),
            _ => Self::parse("", u64::MAX),
        };
        list.expect("each line of a list is `SEED: DESCRIPTION`")
    }

    fn parse(text: &str, last_seed: u64) -> Option<Self> {
        let entries = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
            let (seed, description) = line.split_once(": ")?;
            Some((seed.parse().ok()?, description.to_owned()))
        });
        Some(Self { entries: entries.collect::<Option<_>>()?, last_seed })
    }

    pub(crate) fn contains(&self, seed: u64) -> bool {
        self.entries.contains_key(&seed)
    }

    fn floor(&self, seed: u64) -> Option<u64> {
        percent_after("floor ", self.entries.get(&seed)?)
    }

    /// Replaces a result below the seed's floor by the median of several runs, because network delays alone move some
    /// results by more than the margin. `rerun` runs the seed with the delays that a number selects.
    pub(crate) fn median(&self, seed: u64, found: Violation, rerun: impl Fn(u64) -> Option<Violation>) -> Violation {
        // This is `None` for any other violation, which therefore sorts first.
        let served = |it: &Violation| percent_after("served ", &it.text).filter(|_| it.invariant == waste::INVARIANT);
        if served(&found).is_none() || served(&found) >= self.floor(seed) {
            return found;
        }

        let mut runs: Vec<Violation> = (1..=RERUNS).filter_map(rerun).chain([found]).collect();
        runs.sort_by_key(served);
        // The runs that pass would sort last. If the median is one of them, the best run that fails stands for it.
        let middle = (RERUNS as usize / 2).min(runs.len() - 1);
        let index = if served(&runs[0]).is_some() { middle } else { 0 };
        runs.swap_remove(index)
    }

    /// Returns the violation that a sweep reports for a seed whose run found `violation`.
    pub(crate) fn judge(&self, seed: u64, violation: Option<Violation>) -> Option<Violation> {
        match violation {
            Some(found) if seed > self.last_seed && GOALS.contains(&found.invariant) => None,
            Some(found) if self.contains(seed) && DELAYS.contains(&found.invariant) => {
                let entry = &self.entries[&seed];
                let is_excused = match number_after("ceiling ", entry) {
                    Some(ms) => number_after("must wait ", &found.text).is_some_and(|us| us <= ms * 1_000),
                    None => found.text.contains("was rejected again"),
                };
                (!is_excused).then(|| Violation { text: format!("{}, but its entry is: {entry}", found.text), ..found })
            }
            Some(found) if found.invariant == waste::INVARIANT => match self.floor(seed) {
                Some(floor) if percent_after("served ", &found.text) >= Some(floor) => None,
                Some(floor) => {
                    Some(Violation { text: format!("below its floor of {floor}%, {}", found.text), ..found })
                }
                None => Some(found),
            },
            None if self.contains(seed) => {
                let text = format!("seed {seed} passes. Remove it from its list, sim/known-*.txt");
                Some(Violation { at: 0, invariant: INVARIANT, text })
            }
            other => other,
        }
    }

    /// Lists a seed that wasted quota, or removes one that passed.
    pub(crate) fn record(&mut self, seed: u64, violation: Option<Violation>) {
        match violation {
            Some(found) if found.invariant == waste::INVARIANT => {
                // The traffic's other parameters are too long for a list, and a replay prints them.
                let description = found.text.split(", tokenizer").next().unwrap_or_default();
                let floor = percent_after("served ", description).map(|served| served.saturating_sub(FLOOR_MARGIN));
                let floor = floor.max(self.floor(seed)).unwrap_or_default();
                self.entries.insert(seed, format!("floor {floor}%; {}", description.replace("Traffic { ", "")));
            }
            Some(_) => {}
            None => _ = self.entries.remove(&seed),
        }
    }
}

impl fmt::Display for KnownWaste {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HEADER)?;
        for (seed, description) in &self.entries {
            writeln!(f, "{seed}: {description}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violation(invariant: &'static str) -> Violation {
        Violation { at: 0, invariant, text: "served 70%".to_owned() }
    }

    #[test]
    fn only_waste_of_a_listed_seed_is_excused() {
        let known = KnownWaste::parse("7: floor 70%\n9: floor 71%", 500).expect("valid");
        let found = [None, Some(waste::INVARIANT), Some("token bucket limit")];
        let judge = |seed| found.map(|found| known.judge(seed, found.map(violation)).map(|it| it.invariant));
        assert_eq!(judge(7), [Some(INVARIANT), None, Some("token bucket limit")]);
        assert_eq!(judge(8), found);
        assert_eq!(judge(9)[1], Some(waste::INVARIANT));
    }

    #[test]
    fn result_below_the_floor_is_replaced_by_the_median_unless_a_run_is_unsafe() {
        let known = KnownWaste::parse("7: floor 71%", 500).expect("valid");
        let serving = |percent: u64| Violation { text: format!("served {percent}%"), ..violation(waste::INVARIANT) };
        assert_eq!(known.median(7, serving(71), |_| Some(serving(0))), serving(71));
        assert_eq!(known.median(7, serving(60), |run| Some(serving(68 + run))), serving(70));
        assert_eq!(known.median(7, serving(60), |run| (run < 3).then(|| serving(80 + run))), serving(82));
        let unsafe_run = violation("token bucket limit");
        let rerun = |run| Some(if run == 3 { unsafe_run.clone() } else { serving(80) });
        assert_eq!(known.median(7, serving(60), rerun), unsafe_run);
    }

    #[test]
    fn seed_after_the_list_must_only_be_safe() {
        let known = KnownWaste::of(waste::SCENARIO);
        assert_eq!(known.judge(501, Some(violation(waste::INVARIANT))), None);
        assert!(known.judge(501, Some(violation("token bucket limit"))).is_some());
        assert!(KnownWaste::of("retry-after").judge(501, Some(violation(RETRY_INVARIANT))).is_some());
    }

    #[test]
    fn retry_time_is_excused_up_to_its_ceiling() {
        let known = KnownWaste::parse("7: ceiling 5 ms; sent away\n9: a retry is rejected", 500).expect("valid");
        let found = ["must wait 5000 us", "must wait 5001 us", "was rejected again"]
            .map(|text| Violation { text: text.into(), ..violation(RETRY_INVARIANT) });
        let excused = |seed| found.clone().map(|found| known.judge(seed, Some(found)).is_none());
        assert_eq!([7, 8, 9].map(excused), [[true, false, false], [false; 3], [false, false, true]]);
    }

    #[test]
    fn rewriting_lists_only_waste_and_keeps_seeds_that_did_not_run() {
        let mut known = KnownWaste::parse("1: old\n2: old\n5: floor 68%", 500).expect("valid");
        known.record(2, None);
        known.record(3, Some(violation(waste::INVARIANT)));
        known.record(5, Some(violation(waste::INVARIANT)));
        known.record(4, Some(violation("nothing panics")));
        assert_eq!(known.to_string(), format!("{HEADER}1: old\n3: floor 65%; served 70%\n5: floor 68%; served 70%\n"));
        assert_eq!(KnownWaste::parse(&known.to_string(), 500), Some(known));
    }
}
