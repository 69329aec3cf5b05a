//! Classes: groups of callers that share one limit by weight.

use std::fmt;
use std::sync::Arc;

use super::hash::StableHash;

/// The maximum number of classes per limit, not counting `default`.
pub const MAX_CLASSES: usize = 8;

/// The name of the class for callers that do not specify one.
pub const DEFAULT_CLASS: &str = "default";

/// A priority class: a group of callers that shares a limit with other classes by weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Class {
    /// The name of the class.
    pub name: Arc<str>,
    /// The class's share of the limit is its weight divided by the total weight of the active classes. A class with
    /// weight 0 only gets what the others leave unused.
    pub weight: u32,
}

/// A fixed share of a limit that only one class may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Guarantee {
    pub(crate) class: Arc<str>,
    pub(crate) millionths: u32,
}

impl Guarantee {
    /// 100% of a limit, in millionths.
    pub(crate) const WHOLE: u32 = 1_000_000;

    /// Converts a percentage to millionths. Returns `None` unless it is 0 or between 0.0001% and 100%.
    pub(crate) fn millionths_of(percent: f64) -> Option<u32> {
        (percent == 0.0 || (0.000_1..=100.0).contains(&percent)).then(|| (percent * 10_000.0).round() as u32)
    }

    /// Returns millionths as a percentage.
    pub(crate) fn percent_of(millionths: u64) -> f64 {
        millionths as f64 / 10_000.0
    }

    /// Checks that the shares, in millionths, add up to at most 100%.
    pub(crate) fn check_sum(shares: impl Iterator<Item = u32>) -> Result<(), String> {
        let sum: u64 = shares.map(u64::from).sum();
        if sum > u64::from(Self::WHOLE) {
            let sum = Self::percent_of(sum);
            return Err(format!("the guaranteed shares add up to {sum}%. Lower them to at most 100% in total"));
        }
        Ok(())
    }
}

/// Identifies a class in messages between replicas. It is a stable hash of the class name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClassId(u32);

impl ClassId {
    /// Returns the id of the class with this name.
    pub fn of(name: &str) -> Self {
        let mut hash = StableHash::new();
        hash.write(name.as_bytes());
        Self(hash.finish() as u32)
    }

    /// Returns the id of the subclass that holds this class's heavy hitters.
    pub(crate) const fn heavy(self) -> Self {
        Self(!self.0)
    }

    /// Creates an id from its wire representation.
    pub const fn from_bits(bits: u32) -> Self {
        Self(bits)
    }

    /// Returns the wire representation.
    pub const fn bits(self) -> u32 {
        self.0
    }
}

impl fmt::Debug for ClassId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "class-{:08x}", self.0)
    }
}
