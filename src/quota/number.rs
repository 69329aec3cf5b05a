//! Local indexes for a ledger's limits, quotas and classes.
//!
//! They are only meaningful within one ledger. Messages between replicas use a [`Key`](super::Key) instead.

/// The index of a limit in the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LimitNo(pub(crate) usize);

/// The index of a quota in the ledger, unique across all limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyNo(pub(crate) usize);

impl KeyNo {
    /// The lowest number.
    pub(crate) const FIRST: Self = Self(0);

    /// Returns the next higher number.
    pub(crate) const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// The number of a class within one limit. Classes have even numbers. The following odd number is the subclass for the
/// class's heavy hitters, which are served after its other callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClassNo(pub(crate) u8);

impl ClassNo {
    /// The class for callers that do not specify one.
    pub(crate) const DEFAULT: Self = Self(0);

    /// Returns the number of the class at this index of the limit's class list.
    pub(crate) const fn from_index(index: usize) -> Self {
        Self(index as u8 * 2)
    }

    /// Returns the index of the class in its limit's class list.
    pub(crate) const fn index(self) -> usize {
        self.0 as usize / 2
    }

    /// Returns the number of the subclass for this class's heavy hitters.
    pub(crate) const fn heavy(self) -> Self {
        Self(self.0 | 1)
    }

    pub(crate) const fn is_heavy(self) -> bool {
        self.0 % 2 == 1
    }
}
