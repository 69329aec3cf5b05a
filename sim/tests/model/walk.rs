//! Random walks through state spaces that are too large to search exhaustively.
//!
//! Invariant: the same seed takes the same walks, so every failure is reproducible.

use std::collections::BTreeSet;
use std::mem::discriminant;

use stateright::{Expectation, Model};

use super::fleet::{Action, Bounds, Fleet, State};
use super::replica::Rule;

/// Maximum number of steps in a walk.
const MAX_STEPS: usize = 250;

/// The transition cache is cleared after this many walks, because few of its entries are reused.
const WALKS_PER_CACHE: usize = 500;

/// Statistics of a series of walks.
#[derive(Debug, Default)]
pub struct WalkStats {
    pub walks: usize,
    /// Number of states visited, including repeats.
    pub steps: usize,
    /// The most rounds that a recovery needed.
    pub rounds: u8,
    /// The names of the facts that were reached.
    pub reached: BTreeSet<&'static str>,
}

/// A counterexample: the model, the name of the violated invariant, and the path.
pub type Counterexample = (Fleet, &'static str, Vec<(State, Option<Action>)>);

/// Walks for at least `steps` steps, or until an invariant is violated.
pub fn walk(rule: Rule, bounds: Bounds, seed: u64, steps: usize) -> Result<WalkStats, Box<Counterexample>> {
    let mut walked = WalkStats::default();
    let mut random = Random(seed);
    let mut fleet = Fleet::new(rule, bounds);
    let properties = fleet.properties();
    while walked.steps < steps {
        if walked.walks.is_multiple_of(WALKS_PER_CACHE) {
            fleet = Fleet::new(rule, bounds);
        }
        walked.walks += 1;
        let mut path = Vec::new();
        let mut state = fleet.init_states().remove(0);
        loop {
            for property in &properties {
                match (&property.expectation, (property.condition)(&fleet, &state)) {
                    (Expectation::Always, false) => {
                        path.push((state, None));
                        return Err(Box::new((fleet, property.name, path)));
                    }
                    (Expectation::Sometimes, true) => drop(walked.reached.insert(property.name)),
                    _ => {}
                }
            }
            if path.len() == MAX_STEPS {
                break;
            }
            let Some((action, next)) = random.step(&fleet, &state) else { break };
            path.push((std::mem::replace(&mut state, next), Some(action)));
            walked.steps += 1;
        }
        walked.rounds = walked.rounds.max(fleet.recoveries().1);
    }
    Ok(walked)
}

/// splitmix64 (Steele, Lea and Flood 2014).
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }

    /// Picks a random action that changes the state, if there is one. Half of the time the kind of action is picked
    /// first, because message deliveries would otherwise crowd out everything else.
    fn step(&mut self, fleet: &Fleet, state: &State) -> Option<(Action, State)> {
        let mut actions = Vec::new();
        fleet.actions(state, &mut actions);
        while !actions.is_empty() {
            let mut chosen = self.below(actions.len());
            if self.below(2) == 0 {
                let mut kinds: Vec<_> = actions.iter().map(kind).collect();
                kinds.dedup();
                let wanted = kinds[self.below(kinds.len())];
                let of_kind: Vec<usize> = (0..actions.len()).filter(|place| kind(&actions[*place]) == wanted).collect();
                chosen = of_kind[self.below(of_kind.len())];
            }
            let action = actions.swap_remove(chosen);
            if let Some(next) = fleet.next_state(state, action) {
                return Some((action, next));
            }
        }
        None
    }
}

fn kind(action: &Action) -> (std::mem::Discriminant<Action>, Option<std::mem::Discriminant<super::replica::Event>>) {
    let event = match action {
        Action::Happens { event, .. } => Some(discriminant(event)),
        _ => None,
    };
    (discriminant(action), event)
}
