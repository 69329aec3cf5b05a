//! Sending, delivery and forgery of datagrams.

use quotum::cluster::wire;
use quotum::ledger::Message;

use super::{Bytes, Datagram};
use crate::Micros;
use crate::fleet::budgets::MAX_DELAY;
use crate::fleet::queue::Event;
use crate::fleet::world::World;

/// The byte offset of the wire version in a gossip datagram's header.
const VERSION: usize = 3;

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
                Bytes::Open { payload, contact, .. } => {
                    let cut = flip as usize % payload.len().max(1);
                    payload.truncate(cut);
                    payload.push(0xee);
                    // A message about slots ends with a fixed-width number, which that byte may have completed.
                    let decoded = wire::decode(contact.from, &payload[1..]);
                    if decoded.is_ok_and(|messages| matches!(messages.last(), Some(Message::Slots(_)))) {
                        payload.push(0xee);
                    }
                }
            }

            let delay = self.delay();
            self.queue.push(self.at + delay, Event::Datagram(Box::new(forged)));
        }

        // Only an encrypted frame has a header, and so a version.
        if self.links.other_versions > 0.0
            && let Bytes::Sealed(frame) = &datagram.bytes
            && self.network_rng.chance(self.links.other_versions)
        {
            let mut frame = frame.clone();
            frame[VERSION] = frame[VERSION].wrapping_add(1);
            let forged = Datagram { bytes: Bytes::Sealed(frame), ..datagram.clone() };

            let delay = self.delay();
            self.queue.push(self.at + delay, Event::Datagram(Box::new(forged)));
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

        if !datagram.repeated {
            self.note_arrival(datagram.from_slot, replica);
        }

        match &mut self.pods {
            Some(pods) => pods.deliver(datagram),
            None => self.receive_datagram(replica, datagram),
        }
    }
}
