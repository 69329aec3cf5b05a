//! Sending, delivery and forgery of datagrams.

use quotum::cluster::wire::{self, OLDEST_WIRE_VERSION, WIRE_VERSION};
use quotum::ledger::ReplicaId;

use super::{Bytes, Datagram};
use crate::Micros;
use crate::fleet::budgets::MAX_DELAY;
use crate::fleet::queue::Event;
use crate::fleet::world::World;

/// Byte offsets of the protocol version and the receiver's id in a gossip datagram's header.
const VERSION: usize = 3;
const RECEIVER: std::ops::Range<usize> = 32..48;

/// The deadline for learning peers' protocol versions in gossip intervals, for large fleets that gossip less often. It
/// equals `ANNOUNCED` at 100 pods, where the interval is 250 ms.
const ROUNDS: Micros = 40;

/// The time after the last membership change by which all pods must know each other's protocol versions, even on lossy
/// links.
const ANNOUNCED: Micros = 10_000_000;

impl World {
    pub(in crate::fleet) fn send_datagram(&mut self, datagram: Datagram) {
        let Some(to_slot) = crate::fleet::directory::slot_of(datagram.to) else { return };
        let loss = self.plan.network.loss.max(self.links.loss);
        if self.links.is_cut(datagram.from_slot, to_slot, self.at) || (loss > 0.0 && self.network_rng.chance(loss)) {
            return self.disturb_link(datagram.from_slot, to_slot, self.at);
        }

        self.forge(&datagram);
        if self.links.duplicate > 0.0 && self.network_rng.chance(self.links.duplicate) {
            let delay = self.delay() + self.network_rng.below(50_000);
            let twin = Datagram { repeated: true, ..datagram.clone() };
            self.queue.push(self.at + delay, Event::Datagram(Box::new(twin)));
        }
        if self.links.replay > 0.0 {
            self.remember(&datagram);
        }

        let sites = self.plan.losses.sites.as_ref();
        let crossed = sites.filter(|sites| sites.of_slot[datagram.from_slot] != sites.of_slot[to_slot]);
        let delay = crossed.map_or(0, |sites| sites.delay) + self.delay();
        if delay > MAX_DELAY {
            self.disturb_link(datagram.from_slot, to_slot, self.at + delay);
        }
        self.queue.push(self.at + delay, Event::Datagram(Box::new(datagram)));
    }

    fn delay(&mut self) -> Micros {
        let (min, max) = self.plan.network.delay;
        let mut delay = self.network_rng.between(min, max);
        if self.network_rng.chance(self.plan.network.tail) {
            delay *= 10;
        }
        if self.links.reorder > 0 {
            delay += self.network_rng.below(self.links.reorder);
        }
        delay + self.links.delay
    }

    /// Saves a sample of datagrams, and sometimes replays a saved one.
    fn remember(&mut self, datagram: &Datagram) {
        if self.links.past.len() < 256 {
            self.links.past.push(datagram.clone());
        } else if self.network_rng.chance(0.1) {
            self.links.past_cursor = (self.links.past_cursor + 1) % 256;
            let cursor = self.links.past_cursor;
            self.links.past[cursor] = datagram.clone();
        }

        if self.network_rng.chance(self.links.replay) {
            let old = self.links.past[self.network_rng.index(self.links.past.len())].clone();
            let delay = self.delay() + 100_000;
            self.queue.push(self.at + delay, Event::Datagram(Box::new(Datagram { repeated: true, ..old })));
        }
    }

    /// Injects a corrupted copy of a datagram, or a copy with another protocol version, while those faults are active.
    fn forge(&mut self, datagram: &Datagram) {
        if self.links.garbage > 0.0 && self.network_rng.chance(self.links.garbage) {
            let mut forged = datagram.clone();
            let flip = self.network_rng.next();
            match &mut forged.bytes {
                // An attacker without the key could send this, so authentication must reject it.
                Bytes::Sealed(bytes) => {
                    let index = flip as usize % bytes.len();
                    bytes[index] ^= (flip >> 32) as u8 | 1;
                }
                // Without encryption, a corrupted payload that still decodes would act like a message from a key
                // holder. Truncate the payload instead, so that the decoder must reject it.
                Bytes::Open { payload, version, contact, .. } => {
                    let cut = flip as usize % payload.len().max(1);
                    payload.truncate(cut);
                    payload.push(0xee);
                    // A message about slots ends with a fixed-width number, which that byte may have completed.
                    let decoded = wire::decode(*version, contact.from, &payload[1..]);
                    if decoded.is_ok_and(|messages| messages.last().is_some_and(|last| last.to_slots().is_some())) {
                        payload.push(0xee);
                    }
                }
            }

            let delay = self.delay();
            self.queue.push(self.at + delay, Event::Datagram(Box::new(forged)));
        }

        if self.links.other_versions > 0.0 && self.network_rng.chance(self.links.other_versions) {
            let mut forged = datagram.clone();
            match &mut forged.bytes {
                // Raise the protocol version in the header. Even a receiver that supports that version rejects the
                // datagram, because the version byte is authenticated.
                Bytes::Sealed(bytes) => bytes[VERSION] = bytes[VERSION].wrapping_add(1),
                Bytes::Open { version, .. } => *version = WIRE_VERSION + 1,
            }

            let delay = self.delay();
            self.queue.push(self.at + delay, Event::Datagram(Box::new(forged)));
        }
    }

    /// Records and checks the protocol version of an arriving datagram. One meant for an earlier process at this
    /// address is not checked. If its version is too new for this process, it is counted, so that dropping it is not
    /// reported as a bug.
    fn note_version(&mut self, replica: usize, datagram: &Datagram) {
        let (version, receiver) = match &datagram.bytes {
            Bytes::Open { version, receiver, .. } => (*version, *receiver),
            Bytes::Sealed(bytes) => {
                let receiver = bytes.get(RECEIVER).and_then(|bytes| bytes.try_into().ok()).map(u128::from_be_bytes);
                let receiver = receiver.filter(|bits| *bits != 0).map(ReplicaId::from_bits);
                (bytes.get(VERSION).copied().unwrap_or(0), receiver)
            }
        };

        let Some(receiver) = receiver else { return };
        if receiver != self.replicas[replica].id {
            let newer = version > self.replicas[replica].wire;
            self.replicas[replica].misdirected += u64::from(newer);
        } else {
            self.reach(match version {
                OLDEST_WIRE_VERSION => "a frame of the oldest version",
                WIRE_VERSION => "a frame of the newest version",
                _ => "a frame of a version in between",
            });
            self.check_announced(replica, datagram.from_slot, version);
        }
    }

    /// Checks that a pod sends the newest protocol version that both sides support, once they have had time to
    /// negotiate it. Applies only to runs with complete pods, because the simulator otherwise sets the versions itself.
    fn check_announced(&mut self, replica: usize, from_slot: usize, version: u8) {
        if self.pods.is_none() {
            return;
        }
        let Some(sender) = self.at_slot(from_slot) else { return };

        let newest = self.replicas[replica].wire.min(self.replicas[sender].wire);
        let announced = ANNOUNCED.max(ROUNDS * self.plan.interval.as_micros() as Micros);
        if version < newest && self.at > self.plan.storm.max(self.last_change) + announced {
            self.oracle.violated(self.at, "peers use their newest common wire version", || {
                format!(
                    "replica {sender} sends version {version} to replica {replica}, but both support version {newest}"
                )
            });
        }
    }

    /// Delivers a datagram to the process at its destination address.
    pub(in crate::fleet) fn deliver(&mut self, mut datagram: Datagram) {
        let Some(&replica) = self.by_addr.get(&datagram.to) else { return };
        let slot = self.replicas[replica].slot;

        if !datagram.delayed
            && let Some((_, by)) = self.links.slow.iter().find(|(slow, _)| *slow == slot)
        {
            datagram.delayed = true;
            let at = self.at + by;
            self.disturb_link(datagram.from_slot, slot, at);
            self.queue.push(at, Event::Datagram(Box::new(datagram)));
            return;
        }

        self.note_version(replica, &datagram);
        if !datagram.repeated {
            self.note_arrival(datagram.from_slot, replica);
        }

        match &mut self.pods {
            Some(pods) => pods.deliver(datagram),
            None => self.receive_datagram(replica, datagram),
        }
    }
}
