//! Tables: entries by number, where a number keeps its type.
//!
//! A limit's number cannot be used for a quota, because each table takes numbers of its own type only.

use std::marker::PhantomData;
use std::ops::{Index, IndexMut};

use crate::quota::{KeyNo, LimitNo};

/// A number that names an entry of a [`Table`].
pub(crate) trait Number: Copy {
    /// Returns the number of this place.
    fn of(place: usize) -> Self;

    /// Returns the place of this number.
    fn place(self) -> usize;
}

impl Number for LimitNo {
    fn of(place: usize) -> Self {
        Self(place)
    }

    fn place(self) -> usize {
        self.0
    }
}

impl Number for KeyNo {
    fn of(place: usize) -> Self {
        Self(place)
    }

    fn place(self) -> usize {
        self.0
    }
}

/// Entries by number.
#[derive(Debug)]
pub(crate) struct Table<N, T> {
    entries: Vec<T>,
    /// Places whose entry is no longer needed. The one freed last is used first.
    free: Vec<usize>,
    numbers: PhantomData<N>,
}

impl<N: Number, T> Table<N, T> {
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

    /// Lets another entry have this number. Until then the old one stays where it is.
    pub(crate) fn free(&mut self, number: N) {
        self.free.push(number.place());
    }

    /// Returns the entry, or `None` if no entry ever had this number.
    pub(crate) fn get(&self, number: N) -> Option<&T> {
        self.entries.get(number.place())
    }

    /// Returns all entries with their numbers, in order, those of free numbers among them.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (N, &T)> {
        self.entries.iter().enumerate().map(|(place, entry)| (N::of(place), entry))
    }

    /// Returns all numbers in order.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = N> + use<N, T> {
        (0..self.entries.len()).map(N::of)
    }

    /// Gives back memory that is kept for further entries.
    pub(crate) fn shrink_to_fit(&mut self) {
        self.entries.shrink_to_fit();
    }
}

impl<N: Number, T> Index<N> for Table<N, T> {
    type Output = T;

    fn index(&self, number: N) -> &T {
        &self.entries[number.place()]
    }
}

impl<N: Number, T> IndexMut<N> for Table<N, T> {
    fn index_mut(&mut self, number: N) -> &mut T {
        &mut self.entries[number.place()]
    }
}
