//! How the messages of [`crate::usage`] travel as a [`Message`].
//!
//! `Message` is public and exhaustive, so it cannot gain a variant, and programs that drive a ledger themselves pass on
//! nothing else. So the encoded message is packed into the list of a [`Message::Heir`], behind a marker that no replica
//! id equals. On the wire it is an addition of its own, which earlier releases skip.

use super::{Message, ReplicaId};

/// The high half of the first id. The low half is the number of bytes.
const MARKER: u128 = u128::MAX << 64;

impl Message {
    /// Wraps an encoded usage message.
    #[doc(hidden)]
    pub fn from_usage(bytes: &[u8]) -> Self {
        let words =
            bytes.chunks(16).map(|chunk| chunk.iter().rev().fold(0, |word, byte| word << 8 | u128::from(*byte)));
        Self::Heir([MARKER | bytes.len() as u128].into_iter().chain(words).map(ReplicaId::from_bits).collect())
    }

    /// Returns the encoded usage message, if this is one.
    #[doc(hidden)]
    pub fn to_usage(&self) -> Option<Vec<u8>> {
        let Self::Heir(ids) = self else { return None };
        let (first, words) = ids.split_first().filter(|(first, _)| first.bits() & MARKER == MARKER)?;
        let mut bytes: Vec<u8> =
            words.iter().map(|word| word.bits().to_le_bytes()).collect::<Vec<_>>().into_flattened();
        bytes.truncate(first.bits() as usize);
        Some(bytes)
    }
}
