//! Identifiers for limits, callers and quotas in messages between replicas.

use std::fmt;

use super::amount::Quota;
use super::hash::StableHash;
use super::kind::WindowKind;
use super::time::Timestamp;
use super::unit::Unit;

/// Identifies a limit on the wire. It is a stable hash of the deployment id, or of the `limit_id` if several
/// deployments share one provider quota.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LimitId(u64);

impl LimitId {
    /// Returns the id of the limit with this name.
    pub fn of(name: &str) -> Self {
        let mut hash = StableHash::new();
        hash.write(name.as_bytes());
        Self(hash.finish())
    }

    /// Creates an id from its wire representation.
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the wire representation.
    pub const fn bits(self) -> u64 {
        self.0
    }
}

impl fmt::Debug for LimitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "limit-{:016x}", self.0)
    }
}

/// Identifies a caller. It is a 128-bit hash of the per-caller limit's name and the caller's label values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallerId(u128);

impl CallerId {
    /// Creates an id from its wire representation.
    pub const fn from_bits(bits: u128) -> Self {
        Self(bits)
    }

    /// Returns the wire representation.
    pub const fn bits(self) -> u128 {
        self.0
    }
}

impl fmt::Debug for CallerId {
    /// Omits the hash, because it would let a reader confirm a guess of the caller's values, such as an API key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CallerId")
    }
}

/// A quota key, which identifies one quota of one limit. Rights are tracked per quota key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    /// The limit that the quota belongs to.
    pub limit: LimitId,
    /// The quota. Any change to it, including its amount, gives a different key.
    pub quota: Quota,
}

/// A quota key without its amount. Two versions of a quota have the same shape if they use the same windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Shape(Key);

impl Shape {
    pub(crate) fn of(key: &Key) -> Self {
        // A bucket's slice length depends on its amount, so its shape includes the amount.
        let is_bucket = matches!(key.quota.kind(), WindowKind::Bucket { .. });
        Self(if is_bucket { *key } else { Key { quota: key.quota.with_amount(1), ..*key } })
    }

    pub(crate) const fn limit(&self) -> LimitId {
        self.0.limit
    }

    pub(crate) const fn unit(&self) -> Unit {
        self.0.quota.unit()
    }

    /// Returns when rights expire that were allocated for a period ending at `end`. Only a bucket's rights outlive it.
    pub(crate) fn expires_at(&self, end: Timestamp) -> Timestamp {
        match self.0.quota.kind() {
            WindowKind::Bucket { .. } => {
                let slices = self.0.quota.slices();
                end.plus(slices.length() * slices.lifetime as u32)
            }
            _ => end,
        }
    }
}
