//! A bounded cache of verification results, by the hash of the JWT.

use std::collections::{HashMap, VecDeque};
use std::sync::RwLock;
use std::time::Duration;

use tokio::time::Instant;

use crate::poison::IgnorePoison;

const MAX_ENTRIES: usize = 10_000;

type Hash = [u8; 32];

/// When the cache is full, the entry that was first inserted is evicted.
pub(super) struct Cache<T>(RwLock<Entries<T>>);

struct Entries<T> {
    values: HashMap<Hash, (T, Instant)>,
    /// The keys of `values`, oldest first.
    order: VecDeque<Hash>,
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self(RwLock::new(Entries { values: HashMap::new(), order: VecDeque::new() }))
    }
}

impl<T: Clone> Cache<T> {
    pub(super) fn get(&self, hash: &Hash) -> Option<T> {
        let entries = self.0.read().ignore_poison();
        let (value, expires) = entries.values.get(hash)?;
        (Instant::now() < *expires).then(|| value.clone())
    }

    pub(super) fn insert(&self, hash: Hash, value: T, lifetime: Duration) {
        let Entries { values, order } = &mut *self.0.write().ignore_poison();
        if values.insert(hash, (value, Instant::now() + lifetime)).is_none() {
            order.push_back(hash);
        }

        if order.len() > MAX_ENTRIES
            && let Some(oldest) = order.pop_front()
        {
            values.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_expire_and_the_oldest_is_evicted() {
        let hash = |number: usize| std::array::from_fn(|i| number.to_le_bytes().get(i).copied().unwrap_or(0));
        let (cache, second) = (Cache::default(), Duration::from_secs(1));
        for number in 0..=10_000 {
            cache.insert(hash(number), number, second);
        }
        cache.insert(hash(7), 7, 2 * second);
        assert_eq!([0, 1, 10_000].map(|number| cache.get(&hash(number))), [None, Some(1), Some(10_000)]);
        tokio::time::advance(second).await;
        assert_eq!([1, 7].map(|number| cache.get(&hash(number))), [None, Some(7)]);
    }
}
