//! The simulated UDP network, which delays, drops, duplicates and replays datagrams.
//!
//! Invariant: only datagrams that were sent arrive, apart from those that a fault forges. No datagram exceeds the
//! maximum frame size.

mod steps;

use std::net::SocketAddr;

use quotum::ledger::{Contact, ReplicaId};

use crate::Micros;
use crate::rng::mix;

/// A datagram in flight.
#[derive(Clone, Debug)]
pub(super) struct Datagram {
    pub(super) to: SocketAddr,
    pub(super) from_slot: usize,
    pub(super) bytes: Bytes,
    /// Whether this is a duplicate or a replay, which may have been delivered before.
    pub(super) repeated: bool,
    pub(super) delayed: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Bytes {
    /// An encrypted frame, as sent on the wire.
    Sealed(Vec<u8>),
    /// An unencrypted frame. Skipping encryption cuts the run time by 80%.
    Open { contact: Contact, receiver: Option<ReplicaId>, payload: Vec<u8> },
}

/// The network faults that are currently active.
#[derive(Debug, Default)]
pub(super) struct Links {
    pub(super) loss: f64,
    pub(super) delay: Micros,
    pub(super) reorder: Micros,
    pub(super) duplicate: f64,
    pub(super) replay: f64,
    pub(super) garbage: f64,
    pub(super) other_versions: f64,
    pub(super) one_way: Vec<(usize, usize)>,
    pub(super) splits: Vec<(usize, u64)>,
    pub(super) flaps: Vec<(usize, Micros)>,
    /// The address numbers that can reach only each other.
    pub(super) cut_off: Vec<usize>,
    pub(super) slow: Vec<(usize, Micros)>,
    /// Earlier datagrams, saved for replay.
    past: Vec<Datagram>,
    past_cursor: usize,
}

impl Links {
    /// Returns which side of the oldest active partition the pod at address number `slot` is on.
    pub(super) fn component(&self, slot: usize) -> usize {
        self.splits.first().map_or(0, |(ways, salt)| component(slot, *ways, *salt))
    }

    pub(super) fn is_cut(&self, from: usize, to: usize, at: Micros) -> bool {
        self.one_way.contains(&(from, to))
            || self.cut_off.contains(&from) != self.cut_off.contains(&to)
            || self.splits.iter().any(|(ways, salt)| component(from, *ways, *salt) != component(to, *ways, *salt))
            || self.flaps.iter().any(|(slot, period)| {
                (*slot == from || *slot == to) && (*period == 0 || (at / period).is_multiple_of(2))
            })
    }
}

fn component(slot: usize, ways: usize, salt: u64) -> usize {
    (mix(salt ^ slot as u64) % ways as u64) as usize
}
