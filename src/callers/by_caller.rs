//! A table by caller that only grows.
//!
//! Knows that an id is a hash already. Must not know what is kept. A caller is found by one read of memory that is in no cache,
//! where the standard table needs two, one after the other (docs/decisions/0038). The invariant it keeps: a fifth of its cells is
//! free, so that every search ends soon.

use std::hash::{BuildHasher, RandomState};

use crate::quota::CallerId;

/// See the [file's docs](self).
#[derive(Debug)]
pub(super) struct ByCaller<T> {
    /// A power of two of them. A caller stands in the first one from its hash on that was free.
    cells: Vec<Option<(CallerId, T)>>,
    len: usize,
    /// Secret, so that nobody can search for values that share a cell.
    key: u128,
}

impl<T> Default for ByCaller<T> {
    fn default() -> Self {
        let secret = RandomState::new();
        let key = (u128::from(secret.hash_one(0)) << 64) | u128::from(secret.hash_one(1));
        Self { cells: vec![None], len: 0, key }
    }
}

impl<T> ByCaller<T> {
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, caller: CallerId) -> Option<&T> {
        self.cells[self.find(caller)].as_ref().map(|(_, value)| value)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, caller: CallerId) -> Option<&mut T> {
        let cell = self.find(caller);
        self.cells[cell].as_mut().map(|(_, value)| value)
    }

    pub(super) fn insert(&mut self, caller: CallerId, value: T) {
        if 5 * (self.len + 1) > 4 * self.cells.len() {
            let cells = std::iter::repeat_with(|| None).take(2 * self.cells.len()).collect();
            let full = std::mem::replace(self, Self { cells, len: 0, key: self.key });
            full.cells.into_iter().flatten().for_each(|(caller, value)| self.insert(caller, value));
        }
        let cell = self.find(caller);
        self.len += usize::from(self.cells[cell].replace((caller, value)).is_none());
    }

    /// Returns all, in an order that differs from run to run.
    pub(super) fn iter(&self) -> impl Iterator<Item = &(CallerId, T)> {
        self.cells.iter().flatten()
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.cells.iter_mut().flatten().map(|(_, value)| value)
    }

    /// Returns the caller's cell, or the free one that it would get.
    #[inline]
    fn find(&self, caller: CallerId) -> usize {
        let keyed = self.key ^ caller.bits();
        let product = (keyed >> 64) * u128::from(keyed as u64);
        let last = self.cells.len() - 1;
        let mut cell = ((product >> 64) ^ product) as usize & last;
        while self.cells[cell].as_ref().is_some_and(|(other, _)| *other != caller) {
            cell = (cell + 1) & last;
        }
        cell
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_holds_what_a_sorted_map_holds(ids in prop::collection::vec(prop_oneof![0..50_u128, any::<u128>()], 0..300)) {
            let (mut table, mut model) = (ByCaller::default(), BTreeMap::new());
            for (value, caller) in ids.into_iter().map(CallerId::from_bits).enumerate() {
                prop_assert_eq!(table.get(caller), model.get(&caller));
                table.insert(caller, value);
                model.insert(caller, value);
                prop_assert_eq!(table.len(), model.len());
            }
            for (caller, value) in &mut model {
                prop_assert_eq!(table.get_mut(*caller), Some(value));
            }
            prop_assert_eq!(table.iter().copied().collect::<BTreeMap<_, _>>(), model);
        }
    }
}
