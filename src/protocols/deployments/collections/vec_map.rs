//! A compact map for a few entries, stored as a sorted vector.
//!
//! A ledger has tens of thousands of maps with one to five entries each, and a `BTreeMap` leaf allocates space for
//! eleven (docs/decisions/0009). This map has no unused capacity, and needs no field for it.

use std::ops::{Index, RangeInclusive, RangeTo};

/// A map entry that contains its own key.
pub(crate) trait Keyed {
    /// The type by which entries are sorted and looked up.
    type Key: Ord + Copy;

    /// Returns the entry's key, which must never change.
    fn key(&self) -> Self::Key;
}

/// A map stored as a vector of entries, sorted by key.
#[derive(Clone, Debug)]
pub(crate) struct VecMap<T>(Box<[T]>);

impl<T> Default for VecMap<T> {
    fn default() -> Self {
        Self(Box::default())
    }
}

impl<T: Keyed> VecMap<T> {
    pub(crate) fn get(&self, key: &T::Key) -> Option<&T> {
        self.find(key).ok().map(|index| &self.0[index])
    }

    pub(crate) fn get_mut(&mut self, key: &T::Key) -> Option<&mut T> {
        self.find(key).ok().map(|index| &mut self.0[index])
    }

    pub(crate) fn contains_key(&self, key: &T::Key) -> bool {
        self.find(key).is_ok()
    }

    /// Returns the entry for `key`, inserting the result of `make` if there is none. `make` must return an entry with
    /// that key.
    pub(crate) fn get_or_insert_with(&mut self, key: &T::Key, make: impl FnOnce() -> T) -> &mut T {
        let index = self.find(key).unwrap_or_else(|index| {
            let entry = make();
            let mut entries = std::mem::take(&mut self.0).into_vec();
            entries.reserve_exact(1);
            entries.insert(index, entry);
            self.0 = entries.into_boxed_slice();
            index
        });
        &mut self.0[index]
    }

    /// Returns the entry with the smallest key.
    pub(crate) fn first(&self) -> Option<&T> {
        self.0.first()
    }

    /// Removes and returns the entry with the smallest key.
    pub(crate) fn pop_first(&mut self) -> Option<T> {
        let mut entries = std::mem::take(&mut self.0).into_vec();
        let first = (!entries.is_empty()).then(|| entries.remove(0));
        self.0 = entries.into_boxed_slice();
        first
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = T::Key> + '_ {
        self.0.iter().map(T::key)
    }

    pub(crate) fn values(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }

    pub(crate) fn values_mut(&mut self) -> std::slice::IterMut<'_, T> {
        self.0.iter_mut()
    }

    pub(crate) fn range(&self, keys: RangeInclusive<T::Key>) -> &[T] {
        let from = self.0.partition_point(|entry| entry.key() < *keys.start());
        let until = self.0.partition_point(|entry| entry.key() <= *keys.end());
        &self.0[from..until.max(from)]
    }

    pub(crate) fn range_mut(&mut self, keys: RangeTo<T::Key>) -> &mut [T] {
        let until = self.0.partition_point(|entry| entry.key() < keys.end);
        &mut self.0[..until]
    }

    fn find(&self, key: &T::Key) -> Result<usize, usize> {
        self.0.binary_search_by_key(key, T::key)
    }
}

impl<T: Keyed> Index<&T::Key> for VecMap<T> {
    type Output = T;

    /// # Panics
    /// Panics if the key is not present, like `BTreeMap`.
    fn index(&self, key: &T::Key) -> &T {
        self.get(key).expect("no entry for this key")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug, PartialEq)]
    struct Entry(u16, u64);

    impl Keyed for Entry {
        type Key = u16;

        fn key(&self) -> u16 {
            self.0
        }
    }

    proptest! {
        #[test]
        fn behaves_like_btree_map(
            steps in prop::collection::vec((0u16..40, prop::option::weighted(0.9, 1u64..9)), 0..200),
        ) {
            let (mut map, mut model) = (VecMap::default(), BTreeMap::new());
            for (key, add) in steps {
                match add {
                    Some(add) => {
                        map.get_or_insert_with(&key, || Entry(key, 0)).1 += add;
                        *model.entry(key).or_insert(0) += add;
                    }
                    None => {
                        prop_assert_eq!(map.pop_first().map(|entry| (entry.0, entry.1)), model.pop_first());
                    }
                }
                let pairs = |entries: &[Entry]| entries.iter().map(|entry| (entry.0, entry.1)).collect::<Vec<_>>();
                prop_assert_eq!(pairs(&map.0), model.clone().into_iter().collect::<Vec<_>>());
                prop_assert_eq!(pairs(map.range(7..=21)), model.range(7..=21).map(|(k, v)| (*k, *v)).collect::<Vec<_>>());
                prop_assert_eq!(pairs(map.range_mut(..key)), model.range(..key).map(|(k, v)| (*k, *v)).collect::<Vec<_>>());
                prop_assert_eq!(map.get(&key).map(|entry| entry.1), model.get(&key).copied());
            }
        }
    }
}
