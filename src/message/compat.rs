//! How the messages of [`crate::protocols::long_windows`] and [`crate::protocols::slots`] travel as a [`Message`].
//!
//! `Message` is public and exhaustive, so it cannot gain a variant, and programs that drive a ledger themselves pass on
//! nothing else. So the encoded message is packed into the list of a [`Message::Heir`], behind a marker that no replica
//! id equals. On the wire each is an addition of its own, which earlier releases skip.

use super::{Message, ReplicaId};

// The markers. Each is the high half of the first id, whose low half is the number of bytes.
const USAGE: u64 = u64::MAX;
const SLOTS: u64 = u64::MAX - 1;

impl Message {
    /// Wraps an encoded usage message.
    #[doc(hidden)]
    pub fn from_usage(bytes: &[u8]) -> Self {
        Self::wrap(USAGE, bytes)
    }

    /// Returns the encoded usage message, if this is one.
    #[doc(hidden)]
    pub fn to_usage(&self) -> Option<Vec<u8>> {
        self.contents(USAGE)
    }

    /// Wraps an encoded message about slots.
    #[doc(hidden)]
    pub fn from_slots(bytes: &[u8]) -> Self {
        Self::wrap(SLOTS, bytes)
    }

    /// Returns the encoded message about slots, if this is one.
    #[doc(hidden)]
    pub fn to_slots(&self) -> Option<Vec<u8>> {
        self.contents(SLOTS)
    }

    fn wrap(marker: u64, bytes: &[u8]) -> Self {
        let first = u128::from(marker) << 64 | bytes.len() as u128;
        let words =
            bytes.chunks(16).map(|chunk| chunk.iter().rev().fold(0, |word, byte| word << 8 | u128::from(*byte)));
        Self::Heir([first].into_iter().chain(words).map(ReplicaId::from_bits).collect())
    }

    fn contents(&self, marker: u64) -> Option<Vec<u8>> {
        let Self::Heir(ids) = self else { return None };
        let (first, words) = ids.split_first().filter(|(first, _)| first.bits() >> 64 == marker.into())?;
        let mut bytes: Vec<u8> =
            words.iter().map(|word| word.bits().to_le_bytes()).collect::<Vec<_>>().into_flattened();
        bytes.truncate(first.bits() as usize);
        Some(bytes)
    }
}
