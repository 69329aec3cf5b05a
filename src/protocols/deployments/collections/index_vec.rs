//! A vector with typed indices and slot reuse.
//!
//! Each vector accepts only its own index type, so a limit's number cannot be used to look up a quota.

use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

use crate::quota::{KeyNo, LimitNo};

/// A typed index into an [`IndexVec`].
pub(crate) trait TypedIndex: Copy {
    /// Wraps a raw index.
    fn of(place: usize) -> Self;

    /// Returns the raw index.
    fn place(self) -> usize;
}

impl TypedIndex for LimitNo {
    fn of(place: usize) -> Self {
        Self(place)
    }

    fn place(self) -> usize {
        self.0
    }
}

impl TypedIndex for KeyNo {
    fn of(place: usize) -> Self {
        Self(place)
    }

    fn place(self) -> usize {
        self.0
    }
}

/// A vector of `T`, indexed by `N`. Freed entries are reused.
#[derive(Debug)]
pub(crate) struct IndexVec<N, T> {
    entries: Vec<T>,
    /// Indices of freed entries. The most recently freed one is reused first.
    free: Vec<usize>,
    numbers: PhantomData<N>,
}

impl<N: TypedIndex, T> IndexVec<N, T> {
    pub(crate) const fn new() -> Self {
        Self { entries: Vec::new(), free: Vec::new(), numbers: PhantomData }
    }

    /// Adds an entry and returns its number.
    pub(crate) fn insert(&mut self, entry: T) -> N {
        if let Some(place) = self.free.pop() {
            self.entries[place] = entry;
            return N::of(place);
        }
        self.entries.push(entry);
        N::of(self.entries.len() - 1)
    }

    /// Marks a slot as reusable. The old entry stays in it until it is overwritten.
    pub(crate) fn free(&mut self, number: N) {
        self.free.push(number.place());
    }

    /// Returns the entry, or `None` if no entry ever had this number.
    pub(crate) fn get(&self, number: N) -> Option<&T> {
        self.entries.get(number.place())
    }

    /// Returns all entries with their numbers, in order, including freed ones.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (N, &T)> {
        self.entries.iter().enumerate().map(|(place, entry)| (N::of(place), entry))
    }

    /// Returns every index in order, including those of freed entries.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = N> + use<N, T> {
        (0..self.entries.len()).map(N::of)
    }

    /// Releases spare capacity.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.entries.shrink_to_fit();
    }
}

impl<N: TypedIndex, T> Index<N> for IndexVec<N, T> {
    type Output = T;

    fn index(&self, number: N) -> &T {
        &self.entries[number.place()]
    }
}

impl<N: TypedIndex, T> IndexMut<N> for IndexVec<N, T> {
    fn index_mut(&mut self, number: N) -> &mut T {
        &mut self.entries[number.place()]
    }
}
