//! The unspent shares of a token bucket, which a leaving replica passes to one peer, its heir. A peer that has
//! borrowed from it gets a message too, possibly without slices, and then returns what it has not spent.
//!
//! ```text
//! message = high low limit shape (slice total)*      LEB128 numbers; high and low are the halves of the heir's id
//! ```

use std::collections::BTreeMap;

use super::leb128::{put_number, take_number};
use super::replica_id::ReplicaId;
use crate::quota::LimitId;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Savings {
    pub heir: ReplicaId,
    pub limit: LimitId,
    /// The version of the bucket's shape.
    pub shape: u64,
    /// By the number of a slice, all that the sender has passed to this heir of its refill. The totals only grow.
    pub totals: BTreeMap<u64, u64>,
}

impl Savings {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let head = [(self.heir.bits() >> 64) as u64, self.heir.bits() as u64, self.limit.bits(), self.shape];
        let totals = self.totals.iter().flat_map(|(slice, total)| [*slice, *total]);

        let mut out = Vec::new();
        for number in head.into_iter().chain(totals) {
            put_number(number, &mut out);
        }
        out
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let numbers = std::iter::from_fn(|| (!bytes.is_empty()).then(|| take_number(&mut bytes)));
        let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;
        let (&[high, low, limit, shape], rest) = numbers.split_first_chunk()?;
        let (pairs, []) = rest.as_chunks() else { return None };

        let totals = pairs.iter().map(|&[slice, total]| (slice, total)).collect();
        let heir = ReplicaId::from_bits(u128::from(high) << 64 | u128::from(low));
        Some(Self { heir, limit: LimitId::from_bits(limit), shape, totals })
    }
}

/// Fuzz target: decodes a message, and checks that encoding it again changes nothing.
pub fn fuzz(bytes: &[u8]) {
    if let Some(message) = Savings::decode(bytes) {
        assert_eq!(Savings::decode(&message.encode()), Some(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later releases must read these bytes.
    #[test]
    fn encoding_is_stable() {
        let (heir, limit) = (ReplicaId::from_bits(1 << 64 | 2), LimitId::from_bits(3));
        let savings = Savings { heir, limit, shape: 4, totals: [(5, 6), (7, 300)].into() };
        let bytes = [1, 2, 3, 4, 5, 6, 7, 0xac, 2];
        assert_eq!(savings.encode(), bytes);
        assert_eq!(Savings::decode(&bytes), Some(savings));
        assert_eq!(Savings::decode(&bytes[..7]), None);
    }
}
