//! Payload types, and fragmentation and reassembly of messages that do not fit in one frame.
//!
//! Invariants: the reassembly buffer holds at most [`MAX_PARTIALS`] incomplete messages, and at most
//! [`MAX_PARTIALS_PER_SENDER`] per sender. Those older than [`MAX_PARTIAL_AGE`] are dropped when a new one arrives. A
//! message is delivered at most once per complete set of fragments received.
//!
//! # Layout
//!
//! ```text
//! payload  = (empty: a heartbeat) | kind:1 bytes | 0 kind:1 id:4 index:1 count:1 bytes
//! kind     = 1 messages | 2 chitchat
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use super::frame::{MAX_PAYLOAD, Rejected};
use crate::ledger::{ReplicaId, Timestamp};

/// Maximum number of fragments per message.
pub const MAX_FRAGMENTS: usize = 64;

/// Maximum message size: 69,632 bytes with 1,200-byte datagrams, which exceeds chitchat's own maximum of 65,507.
pub const MAX_SPLIT: usize = MAX_FRAGMENTS * FRAGMENT;

/// Maximum number of incomplete messages in the reassembly buffer. The worst case is 8.9 MB, with every message of
/// maximum size and missing one fragment, which takes at least 16 senders that have the gossip key.
pub const MAX_PARTIALS: usize = 128;

/// Maximum number of incomplete messages per sender. A sender needs one for its member list and three for the chitchat
/// library's handshake. That is doubled, to allow for newer messages overtaking older ones.
pub const MAX_PARTIALS_PER_SENDER: usize = 8;

/// How long an incomplete message is kept. Fragments are sent back to back, and no network delays one by 5 s.
pub const MAX_PARTIAL_AGE: Duration = Duration::from_secs(5);

/// The type of a payload's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// A sequence of quotum messages ([`wire`](super::wire)).
    Messages = 1,
    /// One message of the chitchat gossip library, in its own encoding.
    Chitchat = 2,
}

impl Kind {
    const fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Messages),
            2 => Some(Self::Chitchat),
            _ => None,
        }
    }
}

/// Error for a message longer than [`MAX_SPLIT`], which cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a message of {0} bytes exceeds the maximum of {MAX_SPLIT} bytes (64 fragments)")]
pub struct TooLong(pub usize);

/// Returns a single payload if the bytes fit in one, or else fragments with the message id `id`.
///
/// # Errors
/// If more than [`MAX_FRAGMENTS`] would be needed.
pub fn split(kind: Kind, id: u32, bytes: &[u8]) -> Result<Vec<Vec<u8>>, TooLong> {
    // The kind takes one byte of the payload.
    if bytes.len() < MAX_PAYLOAD {
        let mut payload = Vec::with_capacity(1 + bytes.len());
        payload.push(kind as u8);
        payload.extend_from_slice(bytes);
        return Ok(vec![payload]);
    }
    if bytes.len() > MAX_SPLIT {
        return Err(TooLong(bytes.len()));
    }

    let count = bytes.len().div_ceil(FRAGMENT) as u8;
    let payloads = bytes.chunks(FRAGMENT).zip(0u8..).map(|(part, index)| {
        let mut payload = Vec::with_capacity(FRAGMENT_HEADER + part.len());
        payload.extend_from_slice(&[FRAGMENT_KIND, kind as u8]);
        payload.extend_from_slice(&id.to_be_bytes());
        payload.extend_from_slice(&[index, count]);
        payload.extend_from_slice(part);
        payload
    });
    Ok(payloads.collect())
}

/// Returns the content type of a payload or fragment, or `None` if it is empty or its type is unknown.
pub fn kind(payload: &[u8]) -> Option<Kind> {
    match payload {
        [FRAGMENT_KIND, kind, ..] | [kind, ..] => Kind::from_byte(*kind),
        [] => None,
    }
}

/// Reassembles fragmented messages.
#[derive(Debug, Default)]
pub struct Assembler {
    partials: BTreeMap<(ReplicaId, u32), Partial>,
    /// Sequence number for incomplete messages, which identifies the oldest one even if the clock steps.
    arrivals: u64,
}

/// The result of passing a payload to the [`Assembler`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Assembled {
    /// A heartbeat, which has no content.
    Empty,
    /// A fragment of a message that is still incomplete.
    Partial,
    /// A complete message.
    Whole(Kind, Vec<u8>),
}

impl Assembler {
    /// Processes one payload.
    ///
    /// # Errors
    /// If its type is unknown, or it is a fragment that is malformed or inconsistent with earlier fragments of the
    /// message.
    pub fn accept(&mut self, from: ReplicaId, payload: &[u8], now: Timestamp) -> Result<Assembled, Rejected> {
        match payload {
            [] => Ok(Assembled::Empty),
            [FRAGMENT_KIND, fragment @ ..] => self.accept_fragment(from, fragment, now),
            [kind, bytes @ ..] => {
                let kind = Kind::from_byte(*kind).ok_or(Rejected::Payload)?;
                Ok(Assembled::Whole(kind, bytes.to_vec()))
            }
        }
    }

    fn accept_fragment(&mut self, from: ReplicaId, fragment: &[u8], now: Timestamp) -> Result<Assembled, Rejected> {
        let Some(([kind, id @ .., index, count], part)) = fragment.split_first_chunk::<7>() else {
            return Err(Rejected::Fragment);
        };
        let kind = Kind::from_byte(*kind).ok_or(Rejected::Fragment)?;
        let id = u32::from_be_bytes(*id);
        let index = usize::from(*index);
        let count = usize::from(*count);

        // A message that fits in one payload is never sent as a fragment.
        if !(2..=MAX_FRAGMENTS).contains(&count) || index >= count {
            return Err(Rejected::Fragment);
        }
        // Every fragment but the last must be full, so that a message can be split in only one way.
        if part.is_empty() || part.len() > FRAGMENT || (index + 1 < count && part.len() < FRAGMENT) {
            return Err(Rejected::Fragment);
        }

        if !self.partials.contains_key(&(from, id)) {
            self.evict(from, now);
            self.arrivals += 1;
            let arrival = self.arrivals;
            let parts = vec![None; count];
            let partial = Partial { kind, arrival, since: now, missing: count, parts };
            self.partials.insert((from, id), partial);
        }
        let Some(partial) = self.partials.get_mut(&(from, id)) else {
            return Err(Rejected::Fragment);
        };
        if partial.kind != kind || partial.parts.len() != count {
            return Err(Rejected::Fragment);
        }

        if partial.parts[index].is_none() {
            partial.parts[index] = Some(part.into());
            partial.missing -= 1;
        }
        if partial.missing > 0 {
            return Ok(Assembled::Partial);
        }

        let parts = self.partials.remove(&(from, id)).map_or_else(Vec::new, |partial| partial.parts);
        Ok(Assembled::Whole(kind, parts.into_iter().flatten().flatten().collect()))
    }

    /// Evicts expired messages, then the oldest ones, until one more fits both the per-sender and the total limit.
    fn evict(&mut self, from: ReplicaId, now: Timestamp) {
        self.partials.retain(|_, partial| now.since(partial.since) <= MAX_PARTIAL_AGE);

        let of_sender = self.partials.range((from, 0)..=(from, u32::MAX));
        if of_sender.clone().count() >= MAX_PARTIALS_PER_SENDER {
            let oldest = of_sender.min_by_key(|(_, partial)| partial.arrival).map(|(key, _)| *key);
            if let Some(key) = oldest {
                self.partials.remove(&key);
            }
        }

        if self.partials.len() >= MAX_PARTIALS {
            let oldest = self.partials.iter().min_by_key(|(_, partial)| partial.arrival).map(|(key, _)| *key);
            if let Some(key) = oldest {
                self.partials.remove(&key);
            }
        }
    }
}

/// The fragments received so far of a message that is still incomplete.
#[derive(Debug)]
struct Partial {
    kind: Kind,
    arrival: u64,
    since: Timestamp,
    missing: usize,
    parts: Vec<Option<Box<[u8]>>>,
}

const FRAGMENT_KIND: u8 = 0;
const FRAGMENT_HEADER: usize = 1 + 1 + 4 + 1 + 1;

/// Number of message bytes in a full fragment.
const FRAGMENT: usize = MAX_PAYLOAD - FRAGMENT_HEADER;

#[cfg(test)]
mod tests;
