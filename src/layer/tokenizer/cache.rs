//! A cache of what tokenizing gave for recent texts, because a conversation repeats its earlier turns in every request.
//!
//! Invariants: its size is fixed, and it holds only hashes. Their key is secret, so a caller cannot construct a text
//! that gets another's count.

use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{LazyLock, Mutex};

use crate::poison::IgnorePoison;

/// The entries that a hash chooses among. The one that was used longest ago is replaced.
const WAYS: usize = 8;

/// Together with [`WAYS`], this gives 131,072 texts in about 2 MiB: a thousand conversations of a hundred messages.
const SETS: usize = 1 << 14;

static CACHE: LazyLock<Cache> = LazyLock::new(|| Cache::new(SETS));

/// The result of tokenizing one text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::layer) struct Count {
    /// The text's bytes less its tokens.
    pub(in crate::layer) saved: u32,
    /// How much of the request's tokenizing budget it took.
    pub(in crate::layer) cost: u32,
}

struct Cache {
    key: RandomState,
    /// Each set has its latest entry first.
    sets: Vec<Mutex<[(u64, Count); WAYS]>>,
}

/// Returns the count of `input`, which must be all that `count` depends on.
pub(in crate::layer) fn cached(input: impl Hash, count: impl FnOnce() -> Count) -> Count {
    CACHE.get(input, count)
}

impl Cache {
    fn new(sets: usize) -> Self {
        Self { key: RandomState::new(), sets: (0..sets).map(|_| Mutex::default()).collect() }
    }

    fn get(&self, input: impl Hash, count: impl FnOnce() -> Count) -> Count {
        let hash = self.key.hash_one(input);
        let lock = || self.sets[hash as usize % self.sets.len()].lock().ignore_poison();

        // The set is not locked while a text is counted, so the entry is looked up again afterwards.
        let known = lock().iter().find(|(known, _)| *known == hash).map(|(_, count)| *count);
        let count = known.unwrap_or_else(count);

        let mut set = lock();
        let replaced = set.iter().position(|(known, _)| *known == hash).unwrap_or(WAYS - 1);
        set.copy_within(..replaced, 1);
        set[0] = (hash, count);
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_in_use_is_counted_once_while_others_are_replaced() {
        let (cache, mut counted) = (Cache::new(1), Vec::new());
        for saved in (1..20).flat_map(|other| [0, other]).chain([19, 1]) {
            let count = || {
                counted.push(saved);
                Count { saved, cost: 0 }
            };
            assert_eq!(cache.get(saved, count).saved, saved);
        }
        assert_eq!(counted, Vec::from_iter((0..20).chain([1])));
    }
}
