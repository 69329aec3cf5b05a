//! What a caller owes at one replica, or an operator's reset of its debts at all replicas.
//!
//! ```text
//! message = high low unit slice_ms (0 lasting per_window expiring until | 1 at)
//! ```
//!
//! All are LEB128 numbers, and `high` and `low` are the halves of the caller's id. Further bytes are ignored.

use super::leb128::{put_number, take_number};
use crate::quota::{CallerId, Quota, Timestamp};

/// One limit of one caller, whatever its amount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DebtKey {
    pub caller: CallerId,
    unit: u64,
    slice_ms: u64,
}

impl DebtKey {
    pub(crate) fn new(caller: CallerId, quota: Quota) -> Self {
        let slice = quota.for_callers().unwrap_or(quota).window().duration();
        Self { caller, unit: quota.unit() as u64, slice_ms: slice.as_millis() as u64 }
    }

    /// Returns the range that contains all keys of a caller.
    pub(crate) const fn all_of(caller: CallerId) -> std::ops::RangeInclusive<Self> {
        Self { caller, unit: 0, slice_ms: 0 }..=Self { caller, unit: u64::MAX, slice_ms: u64::MAX }
    }
}

/// A sum of debts in one limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Owed {
    /// What every new window repays, until nothing is left.
    pub lasting: u64,
    /// The most of `lasting` that one window repays.
    pub per_window: u64,
    /// The part of the debt that new windows repay before `until`. Any rest is then dropped.
    pub expiring: u64,
    pub until: Timestamp,
}

impl Owed {
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            lasting: self.lasting.saturating_add(other.lasting),
            per_window: self.per_window.saturating_add(other.per_window),
            expiring: self.expiring.saturating_add(other.expiring),
            until: self.until.max(other.until),
        }
    }

    pub(crate) const fn total(self) -> u64 {
        self.lasting.saturating_add(self.expiring)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DebtMessage {
    /// Replaces the sender's previous report.
    Report(DebtKey, Owed),
    /// Forgives the debts that began by this time.
    Reset(DebtKey, Timestamp),
}

impl DebtMessage {
    pub(crate) fn encode(self) -> Vec<u8> {
        let (key, rest) = match self {
            Self::Report(key, owed) => {
                (key, vec![0, owed.lasting, owed.per_window, owed.expiring, owed.until.unix_ms()])
            }
            Self::Reset(key, at) => (key, vec![1, at.unix_ms()]),
        };
        let head = [(key.caller.bits() >> 64) as u64, key.caller.bits() as u64, key.unit, key.slice_ms];

        let mut out = Vec::new();
        for number in head.into_iter().chain(rest) {
            put_number(number, &mut out);
        }
        out
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut next = || take_number(&mut bytes);
        let caller = CallerId::from_bits(u128::from(next()?) << 64 | u128::from(next()?));
        let key = DebtKey { caller, unit: next()?, slice_ms: next()? };

        match next()? {
            0 => {
                let lasting = next()?;
                let per_window = next()?;
                let expiring = next()?;
                let until = Timestamp::from_unix_ms(next()?);
                Some(Self::Report(key, Owed { lasting, per_window, expiring, until }))
            }
            1 => Some(Self::Reset(key, Timestamp::from_unix_ms(next()?))),
            _ => None,
        }
    }
}

/// Fuzz target: decodes a message, and checks that encoding it again changes nothing.
pub fn fuzz(bytes: &[u8]) {
    if let Some(message) = DebtMessage::decode(bytes) {
        assert_eq!(DebtMessage::decode(&message.encode()), Some(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later releases must read these bytes.
    #[test]
    fn encoding_is_stable() {
        let key = DebtKey::new(CallerId::from_bits(1 << 64 | 2), Quota::tokens(9).per_minute());
        let until = Timestamp::from_unix_ms(7);
        let report = DebtMessage::Report(key, Owed { lasting: 5, per_window: 4, expiring: 6, until });
        for (message, rest) in [(report, &[0, 5, 4, 6, 7][..]), (DebtMessage::Reset(key, until), &[1, 7][..])] {
            let bytes = [&[1, 2, 0, 0xe0, 0xd4, 3][..], rest].concat();
            assert_eq!(message.encode(), bytes);
            assert_eq!(DebtMessage::decode(&[&bytes[..], &[9]].concat()), Some(message));
            assert_eq!(DebtMessage::decode(&bytes[..bytes.len() - 1]), None);
        }
    }
}
