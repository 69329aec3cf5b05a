//! The identity of a replica.

use std::fmt;

use crate::quota::Timestamp;

/// The id of one run of a process: 48 bits of start time (ms) and 80 random bits.
///
/// Ids are never reused, so a dead replica can be declared gone permanently. The node name and address (`Endpoint`) are
/// not part of the identity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(u128);

impl ReplicaId {
    /// Returns the id of a process that started at `started`; the low 80 bits of
    /// `random` are used.
    pub const fn new(started: Timestamp, random: u128) -> Self {
        let time = (started.unix_ms() as u128) & ((1 << 48) - 1);
        Self((time << 80) | (random & ((1 << 80) - 1)))
    }

    /// Creates an id from its wire representation.
    pub const fn from_bits(bits: u128) -> Self {
        Self(bits)
    }

    /// Returns the id as a 128-bit integer, which is its wire representation.
    pub const fn bits(self) -> u128 {
        self.0
    }

    /// Returns when the process started, by its own clock.
    pub const fn started(self) -> Timestamp {
        Timestamp::from_unix_ms((self.0 >> 80) as u64)
    }

    /// Parses the 32 hex digits that [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        u128::from_str_radix(text, 16).ok().map(Self)
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}
