//! Identifiers of accounts, rows and pods.

use std::time::Duration;

use crate::quota::{Timestamp, mix};

/// How long rows are kept after their window ends, unless the window itself is shorter.
const RETENTION: Duration = Duration::from_secs(3_600);

/// The id of one run of a process.
pub(crate) type PodId = u128;

/// The owner of a row. One pod at a time has each id, and a new pod reuses the id of one that is gone.
pub(crate) type Writer = u64;

/// One window of one quota. The amount is not part of it, so a changed limit keeps its usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Period {
    pub(crate) limit: u64,
    pub(crate) unit: u8,
    pub(crate) start: Timestamp,
    pub(crate) end: Timestamp,
}

impl Period {
    /// Returns when the window's rows are deleted.
    pub(crate) fn expires(&self) -> Timestamp {
        self.end.plus(self.end.since(self.start).min(RETENTION))
    }
}

/// The name of an account: one caller in one window. Sorted by the caller's hash, so ranges of keys fill evenly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AccountKey {
    pub(crate) caller: [u64; 2],
    pub(crate) period: Period,
}

impl AccountKey {
    /// Returns the lowest key whose caller hash starts with these 64 bits.
    pub(super) const fn first_at(prefix: u64) -> Self {
        let period = Period { limit: 0, unit: 0, start: Timestamp::ZERO, end: Timestamp::ZERO };
        Self { caller: [prefix, 0], period }
    }

    /// Returns a pod's position in this caller's order of pods. Any two pods keep their order when others come and go.
    pub(super) const fn position_of(&self, pod: PodId) -> (u64, PodId) {
        (mix(self.caller[1] ^ fold(pod)), pod)
    }
}

/// One row with the name of its account, as it is stored and copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) key: AccountKey,
    pub(crate) writer: Writer,
    pub(crate) charged: u64,
    pub(crate) refunded: u64,
}

impl Record {
    /// Returns a hash that peers compare, so it must be the same in every release. An empty row hashes to zero.
    pub(super) fn hash(&self) -> u64 {
        let Self { key: AccountKey { caller, period }, writer, charged, refunded } = *self;
        let window = [period.limit, period.unit.into(), period.start.unix_ms(), period.end.unix_ms()];
        let fields = caller.into_iter().chain(window).chain([writer, charged, refunded]);
        if charged == 0 && refunded == 0 { 0 } else { fields.fold(1, |hash, field| mix(hash ^ field)) }
    }
}

/// Hashes a pod's id to 64 bits.
pub(super) const fn fold(pod: PodId) -> u64 {
    mix(mix(pod as u64) ^ (pod >> 64) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pods of all releases must agree on these values. They were computed by an independent implementation.
    #[test]
    fn ranks_are_stable() {
        let key = AccountKey { caller: [3, 4], ..AccountKey::first_at(0) };
        assert_eq!(key.position_of(1 << 64 | 2).0, 0x8861_bdc6_4856_a1d9);
    }
}
