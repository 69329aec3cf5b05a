//! Classes: groups of callers that share one limit by weight.

use std::fmt;
use std::sync::Arc;

use super::hash::StableHash;

/// The most classes that one limit can have, besides `default`.
pub const MAX_CLASSES: usize = 8;

/// The name of the class of callers that name none.
pub const DEFAULT_CLASS: &str = "default";

/// A class of callers, and its part of what all classes of a limit share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Class {
    /// Its name.
    pub name: Arc<str>,
    /// Its part of the limit is its weight by those of all classes in use. A class of weight 0 has what the others leave.
    pub weight: u32,
}

/// A fixed share of a limit that only one class may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Guarantee {
    pub(crate) class: Arc<str>,
    pub(crate) millionths: u32,
}

impl Guarantee {
    /// A whole limit, in millionths.
    pub(crate) const WHOLE: u32 = 1_000_000;

    /// Converts a percentage. Returns `None` unless it is 0, or from one millionth to 100%.
    pub(crate) fn millionths_of(percent: f64) -> Option<u32> {
        (percent == 0.0 || (0.000_1..=100.0).contains(&percent)).then(|| (percent * 10_000.0).round() as u32)
    }

    /// Returns millionths as a percentage.
    pub(crate) fn percent_of(millionths: u64) -> f64 {
        millionths as f64 / 10_000.0
    }

    /// Checks that shares in millionths fit into one limit.
    pub(crate) fn check_sum(shares: impl Iterator<Item = u32>) -> Result<(), String> {
        let sum: u64 = shares.map(u64::from).sum();
        if sum > u64::from(Self::WHOLE) {
            let sum = Self::percent_of(sum);
            return Err(format!("the guaranteed shares add up to {sum}%. Lower them to at most 100% in total"));
        }
        Ok(())
    }
}

/// The name of a class, as replicas tell it to one another: a stable hash of its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClassId(u32);

impl ClassId {
    /// Returns the id of the class with this name.
    pub fn of(name: &str) -> Self {
        let mut hash = StableHash::new();
        hash.write(name.as_bytes());
        Self(hash.finish() as u32)
    }

    /// Returns the id of the class' heavy callers.
    pub(crate) const fn heavy(self) -> Self {
        Self(!self.0)
    }

    /// Returns the id with this hash, as the wire carries it.
    pub const fn from_bits(bits: u32) -> Self {
        Self(bits)
    }

    /// Returns the hash.
    pub const fn bits(self) -> u32 {
        self.0
    }
}

impl fmt::Debug for ClassId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "class-{:08x}", self.0)
    }
}
