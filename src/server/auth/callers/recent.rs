//! Label values of the callers that recently sent a request to this pod.
//!
//! Accounts are stored and gossiped under a hash, so this is the only source of names that the callers file lacks.
//!
//! Invariant: memory use is bounded regardless of the number of callers.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};

use crate::config::model::callers::LabelValues;
use crate::poison::IgnorePoison;

/// Number of callers in a generation. A caller is remembered until at least this many others of its kind have come.
const GENERATION: usize = 1_000;

/// Callers whose label values are longer than this in total, in bytes, are not remembered.
const MAX_BYTES: usize = 1_024;

/// The recent callers of each kind, such as `team`. A flood of users therefore evicts no team.
#[derive(Default)]
pub(super) struct RecentByKind(Mutex<BTreeMap<String, Arc<Recent>>>);

/// The recent callers of one kind.
#[derive(Default)]
pub(super) struct Recent {
    hasher: RandomState,
    /// The current generation and the previous one. The keys are hashes, so that a lookup does not allocate.
    generations: Mutex<[HashMap<u64, LabelValues>; 2]>,
}

impl RecentByKind {
    pub(super) fn of(&self, each: &str) -> Arc<Recent> {
        Arc::clone(self.0.lock().ignore_poison().entry(each.to_owned()).or_default())
    }
}

impl Recent {
    pub(super) fn record(&self, values: &[&[u8]]) {
        // A request that names no model has an empty value for that label.
        let has_empty = values.iter().any(|value| value.is_empty());
        if has_empty || values.iter().map(|value| value.len()).sum::<usize>() > MAX_BYTES {
            return;
        }

        let hash = self.hasher.hash_one(values);
        let [current, previous] = &mut *self.generations.lock().ignore_poison();
        if current.contains_key(&hash) {
            return;
        }

        let values = previous.remove(&hash).unwrap_or_else(|| values.iter().map(|value| value.to_vec()).collect());
        if current.len() >= GENERATION {
            *previous = std::mem::take(current);
        }
        current.insert(hash, values);
    }

    pub(super) fn list(&self) -> Vec<LabelValues> {
        let generations = self.generations.lock().ignore_poison();
        generations.iter().flat_map(HashMap::values).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_callers_keeps_active_ones_and_bounded_memory() {
        let recent = Recent::default();
        recent.record(&[b"idle"]);
        for number in 0..10 * GENERATION {
            recent.record(&[number.to_string().as_bytes()]);
            if number % GENERATION == 0 {
                recent.record(&[b"active"]);
            }
        }
        recent.record(&[&[b'x'; MAX_BYTES + 1]]);
        let all = recent.list();
        let count = |name: &[u8]| all.iter().filter(|values| values[0].starts_with(name)).count();
        assert_eq!([count(b"active"), count(b"idle"), count(b"x")], [1, 0, 0]);
        assert!(all.len() <= 2 * GENERATION);
    }
}
