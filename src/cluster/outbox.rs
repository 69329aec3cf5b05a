//! The send path: packs the ledger's outgoing messages into payloads for each peer.
//!
//! It does no I/O, so the simulator runs the same code as production.
//!
//! Invariants:
//! - Every live peer gets a frame at least every [`HEARTBEAT_TICKS`] ticks, so silence indicates a failure. The frame
//!   echoes the send time of that peer's latest frame, as an acknowledgement.
//! - Every payload fits in a frame.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::fragment::{self, Kind};
use super::frame::{Frames, MAX_PAYLOAD, Nonce};
use super::wire::Writer;
use crate::ledger::{Message, ReplicaId, Target, Timestamp, Transmit};

/// A peer that was sent nothing for this many ticks gets an empty frame as a heartbeat. With 100 ms ticks that costs
/// 1.2 kB/s per idle peer.
pub const HEARTBEAT_TICKS: u32 = 2;

/// Maximum number of replicas for which we remember the send time of their latest frame, to echo it back as an
/// acknowledgement. Beyond it, the stalest entry is dropped.
const MAX_ECHOES: usize = 4_096;

/// An addressed payload, ready to be encrypted and sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parcel {
    /// The destination address.
    pub to: SocketAddr,
    /// The intended receiver, or `None` for any replica at that address.
    pub receiver: Option<ReplicaId>,
    /// The send time of the latest frame received from that replica. Echoing it confirms that its frames arrive.
    pub echo: Option<Timestamp>,
    /// The plaintext payload.
    pub payload: Vec<u8>,
}

impl Parcel {
    /// Encrypts the payload and returns the datagram.
    pub fn seal(&self, frames: &Frames, sent_at: Timestamp, nonce: Nonce) -> Vec<u8> {
        frames.seal(self.receiver, sent_at, self.echo, nonce, &self.payload)
    }
}

/// Packs messages for peers, and tracks each peer's latest send time.
#[derive(Debug)]
pub struct Outbox {
    me: ReplicaId,
    peers: BTreeMap<ReplicaId, Peer>,
    /// Addresses of replicas that are not peers but still get messages, because they are leaving.
    others: BTreeMap<ReplicaId, SocketAddr>,
    /// The send time of each replica's latest frame, which frames to that replica echo.
    heard: BTreeMap<ReplicaId, Timestamp>,
    /// The latest message id. Receivers use the id to group the fragments of a message.
    fragments: u32,
    unsent: u64,
}

impl Outbox {
    /// Creates an outbox without peers for replica `me`.
    pub fn new(me: ReplicaId) -> Self {
        Self { me, peers: BTreeMap::new(), others: BTreeMap::new(), heard: BTreeMap::new(), fragments: 0, unsent: 0 }
    }

    /// Records the arrival of a frame that `from` sent at `sent_at`.
    pub fn heard(&mut self, from: ReplicaId, sent_at: Timestamp) {
        if self.heard.len() >= MAX_ECHOES && !self.heard.contains_key(&from) {
            let stalest = self.heard.iter().min_by_key(|(_, at)| **at).map(|(id, _)| *id);
            if let Some(id) = stalest {
                self.heard.remove(&id);
            }
        }

        let latest = self.heard.entry(from).or_insert(sent_at);
        *latest = sent_at.max(*latest);
    }

    /// Replaces the list of live peers, which are the targets of [`Target::Everyone`]. All other addresses are
    /// forgotten.
    pub fn set_peers(&mut self, peers: &[(ReplicaId, SocketAddr)]) {
        self.others.clear();
        if self.peers.iter().map(|(id, peer)| (*id, peer.addr)).eq(peers.iter().copied()) {
            return; // Unchanged, as usual. Avoid rebuilding a large map for every message.
        }

        let before = std::mem::take(&mut self.peers);
        let peers = peers.iter().map(|(id, addr)| {
            let idle = before.get(id).map_or(0, |peer| peer.idle);
            (*id, Peer { addr: *addr, idle })
        });
        self.peers = peers.collect();
    }

    /// Adds the address of a replica that is not a peer, until the next [`Outbox::set_peers`]. `find` is not called for
    /// peers. This is needed for a replica that has announced its departure and still waits for the acknowledgement.
    pub fn set_address(&mut self, id: ReplicaId, find: impl FnOnce() -> Option<SocketAddr>) {
        if !self.peers.contains_key(&id)
            && let Some(addr) = find()
        {
            self.others.insert(id, addr);
        }
    }

    /// Packs messages, in order, into as few payloads as they fit.
    ///
    /// A message for a replica whose address is not known is dropped and counted.
    pub fn pack(&mut self, transmits: impl IntoIterator<Item = Transmit>) -> Vec<Parcel> {
        let mut packing = Packing::new(self.me);
        for transmit in transmits {
            let destinations = self.destinations(transmit.to);
            if destinations.is_empty() {
                // A broadcast without peers is not a lost message.
                if transmit.to != Target::Everyone {
                    self.unsent += 1;
                }
                continue;
            }

            let mut fragments: Option<Vec<Vec<u8>>> = None;
            for destination in destinations {
                if packing.add(destination, &transmit.message) {
                    continue;
                }
                // The message is too large for one datagram. Fragment it once for all destinations.
                let payloads = fragments.get_or_insert_with(|| {
                    let mut bytes = Vec::new();
                    Writer::new(self.me).write(&transmit.message, &mut bytes);
                    self.fragments = self.fragments.wrapping_add(1);
                    fragment::split(Kind::Messages, self.fragments, &bytes).unwrap_or_default()
                });
                packing.add_all(destination, payloads);
            }
            // A message has no fragments if it is too long to be split.
            if fragments.is_some_and(|payloads| payloads.is_empty()) {
                self.unsent += 1;
            }
        }

        let mut parcels = Vec::new();
        for (destination, payloads) in packing.finish() {
            if let Some(peer) = destination.receiver.and_then(|id| self.peers.get_mut(&id)) {
                peer.idle = 0;
            }
            let echo = destination.receiver.and_then(|id| self.heard.get(&id).copied());
            let Destination { addr: to, receiver } = destination;
            parcels.extend(payloads.into_iter().map(|payload| Parcel { to, receiver, echo, payload }));
        }
        parcels
    }

    /// Packs a message of the chitchat gossip library for whichever replica is at the address.
    ///
    /// The receiver is unknown, so the frame acknowledges none of its frames, and does not replace a heartbeat.
    pub fn pack_chitchat(&mut self, to: SocketAddr, bytes: &[u8]) -> Vec<Parcel> {
        self.fragments = self.fragments.wrapping_add(1);
        let payloads = fragment::split(Kind::Chitchat, self.fragments, bytes);
        let payloads = payloads.unwrap_or_else(|_| {
            self.unsent += 1;
            Vec::new()
        });

        payloads.into_iter().map(|payload| Parcel { to, receiver: None, echo: None, payload }).collect()
    }

    /// Ends a tick. Returns a heartbeat for every peer that has not been sent anything recently.
    pub fn tick(&mut self) -> Vec<Parcel> {
        let mut parcels = Vec::new();
        for (id, peer) in &mut self.peers {
            peer.idle += 1;
            if peer.idle >= HEARTBEAT_TICKS {
                peer.idle = 0;
                let echo = self.heard.get(id).copied();
                let payload = Vec::new();
                parcels.push(Parcel { to: peer.addr, receiver: Some(*id), echo, payload });
            }
        }
        parcels
    }

    /// Returns how many messages were dropped because their address was unknown or they were too large.
    pub fn unsent(&self) -> u64 {
        self.unsent
    }

    fn destinations(&self, target: Target) -> Vec<Destination> {
        match target {
            Target::Everyone => {
                self.peers.iter().map(|(id, peer)| Destination { receiver: Some(*id), addr: peer.addr }).collect()
            }
            Target::Replica(id) => {
                let addr = self.peers.get(&id).map(|peer| peer.addr).or_else(|| self.others.get(&id).copied());
                Vec::from_iter(addr.map(|addr| Destination { receiver: Some(id), addr }))
            }
            Target::Address(addr) => vec![Destination { receiver: None, addr }],
        }
    }
}

#[derive(Debug)]
struct Peer {
    addr: SocketAddr,
    /// Ticks since a frame was last addressed to this peer. At [`HEARTBEAT_TICKS`] it gets a heartbeat.
    idle: u32,
}

/// The destination of a payload. Ordered, so that a simulator seed always gives the same order of datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Destination {
    receiver: Option<ReplicaId>,
    addr: SocketAddr,
}

/// The payloads being built for each destination: the full ones, and one that may have space left.
#[derive(Debug)]
struct Packing {
    me: ReplicaId,
    open: BTreeMap<Destination, Open>,
    full: BTreeMap<Destination, Vec<Vec<u8>>>,
}

impl Packing {
    fn new(me: ReplicaId) -> Self {
        Self { me, open: BTreeMap::new(), full: BTreeMap::new() }
    }

    /// Adds a message. Returns false if it is too large for a single payload.
    fn add(&mut self, destination: Destination, message: &Message) -> bool {
        let open = self.open.entry(destination).or_insert_with(|| Open::new(self.me));
        if open.add(message) {
            return true;
        }

        let mut next = Open::new(self.me);
        if !next.add(message) {
            return false;
        }
        let full = std::mem::replace(open, next);
        self.full.entry(destination).or_default().extend(full.payload());
        true
    }

    fn add_all(&mut self, destination: Destination, payloads: &[Vec<u8>]) {
        // Close the open payload first, to keep the messages in order.
        let full = self.full.entry(destination).or_default();
        full.extend(self.open.remove(&destination).and_then(Open::payload));
        full.extend_from_slice(payloads);
    }

    fn finish(mut self) -> BTreeMap<Destination, Vec<Vec<u8>>> {
        for (destination, open) in self.open {
            self.full.entry(destination).or_default().extend(open.payload());
        }
        self.full.retain(|_, payloads| !payloads.is_empty());
        self.full
    }
}

/// The payload of an outgoing datagram that is still being filled with messages.
#[derive(Debug)]
struct Open {
    writer: Writer,
    payload: Vec<u8>,
}

impl Open {
    fn new(me: ReplicaId) -> Self {
        Self { writer: Writer::new(me), payload: vec![Kind::Messages as u8] }
    }

    /// Adds a message, if it fits.
    fn add(&mut self, message: &Message) -> bool {
        // The writer omits fields that repeat earlier messages, so it must not remember one that is removed again.
        let before = self.writer;
        let length = self.payload.len();
        self.writer.write(message, &mut self.payload);

        let fits = self.payload.len() <= MAX_PAYLOAD;
        if !fits {
            self.writer = before;
            self.payload.truncate(length);
        }
        fits
    }

    /// Returns the payload, or `None` if it has no messages.
    fn payload(self) -> Option<Vec<u8>> {
        // The first byte is the payload's kind.
        (self.payload.len() > 1).then_some(self.payload)
    }
}

#[cfg(test)]
mod tests;
