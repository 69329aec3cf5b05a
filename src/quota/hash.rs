//! Stable hash function for ids and orderings that replicas must agree on.
//!
//! Invariant: the output is the same on every machine, in every release and with every toolchain.

/// FNV-1a with the finalizer of SplitMix64 (Steele, Lea, Flood 2014), which spreads FNV's weak
/// high bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct StableHash(u64);

const PRIME: u64 = 0x0000_0100_0000_01b3;

/// `ZEROS[n]` is `PRIME` to the power `n`, so one multiplication hashes `n` zero bytes. This is worthwhile because most
/// numbers have leading zero bytes, and the whole roster is hashed for every window.
const ZEROS: [u64; 9] = {
    let mut powers = [1; 9];
    let mut zeros = 1;
    while zeros < powers.len() {
        powers[zeros] = PRIME.wrapping_mul(powers[zeros - 1]);
        zeros += 1;
    }
    powers
};

impl StableHash {
    pub(crate) const fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(PRIME);
        }
    }

    /// Hashes the eight bytes of `value` in little-endian order.
    #[inline]
    pub(crate) fn write_u64(&mut self, mut value: u64) {
        let mut left = 8;
        while value != 0 {
            self.0 = (self.0 ^ (value & 0xff)).wrapping_mul(PRIME);
            value >>= 8;
            left -= 1;
        }
        self.0 = self.0.wrapping_mul(ZEROS[left]);
    }

    pub(crate) const fn finish(self) -> u64 {
        mix(self.0)
    }
}

/// The SplitMix64 finalizer: a bijection that maps similar inputs to unrelated outputs.
pub(crate) const fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quota::LimitId;

    /// These values are part of the wire format, so they must be the same in every release. They were computed by an
    /// independent implementation.
    #[test]
    fn hash_values_are_stable() {
        assert_eq!(StableHash::new().finish(), 0xf52a_15e9_a9b5_e89b);
        assert_eq!(LimitId::of("gpt-4o-eastus").bits(), 0x197d_2470_dea5_d132);
    }

    #[test]
    fn write_u64_matches_little_endian_bytes() {
        for value in [0, 1, 0xff, 0x100, 0x0100_00ff_0000, 1 << 63, u64::MAX] {
            let (mut number, mut bytes) = (StableHash::new(), StableHash::new());
            number.write_u64(value);
            bytes.write(&value.to_le_bytes());
            assert_eq!(number, bytes, "{value:#x}");
        }
    }
}
