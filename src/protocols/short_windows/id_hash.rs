//! The hash function of the table of accounts, for callers' ids (docs/decisions/0113).
//!
//! An id is already a BLAKE3 hash, but a user can try names until many ids agree in a few bits. Multiplying by a secret
//! random number spreads those too. Only ids that agree in their low 64 bits collide under every secret.

use std::hash::{BuildHasher, Hasher, RandomState};

pub(super) struct IdHash {
    /// An odd number.
    secret: u128,
}

impl Default for IdHash {
    fn default() -> Self {
        let random = RandomState::new();
        let high = u128::from(random.hash_one(0_u8));
        let low = u128::from(random.hash_one(1_u8));
        Self { secret: high << 64 | low | 1 }
    }
}

impl BuildHasher for IdHash {
    type Hasher = Product;

    #[inline]
    fn build_hasher(&self) -> Product {
        Product(self.secret)
    }
}

/// The secret, multiplied by the id once that is written.
pub(super) struct Product(u128);

impl Hasher for Product {
    #[inline]
    fn write_u128(&mut self, id: u128) {
        self.0 = self.0.wrapping_mul(id);
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("a caller's id is hashed as one u128");
    }

    #[inline]
    fn finish(&self) -> u64 {
        // Only the high half of the product depends on the high bits of the id.
        (self.0 >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::quota::CallerId;

    #[test]
    fn ids_that_collide_in_one_table_are_spread_in_another() {
        let bucket = |table: &IdHash, id: &CallerId| table.hash_one(id) % 256;
        let id = |name: u32| CallerId::from_bits(first_bits(blake3::hash(&name.to_le_bytes())));
        let known = IdHash::default();
        let chosen = Vec::from_iter((0..).map(id).filter(|id| bucket(&known, id) == 0).take(64));

        let other = IdHash::default();
        let buckets = BTreeSet::from_iter(chosen.iter().map(|id| bucket(&other, id)));

        assert!(buckets.len() > 32, "{} buckets", buckets.len());
    }

    fn first_bits(hash: blake3::Hash) -> u128 {
        u128::from_be_bytes(*hash.as_bytes().first_chunk().unwrap())
    }
}
