//! Planted bugs for complete pods, which test that the simulator's checks can fail. The pods' code is unchanged: a
//! datagram is decrypted, altered and encrypted again in transit.
//!
//! Invariant: without a planted bug, a datagram is changed only to withhold its additions. One that cannot be
//! decrypted, or that would become too large, passes through unchanged.

use quotum::Timestamp;
use quotum::cluster::KeyRing;
use quotum::cluster::fragment::Kind;
use quotum::cluster::frame::{Frames, MAX_PAYLOAD};
use quotum::cluster::wire;

use super::net::Sent;
use crate::canary::Canary;
use crate::fleet::events::corrupt_outgoing;
use crate::fleet::world::World;
use crate::fleet::{CLUSTER, KEY};

impl World {
    /// Returns the datagram that a pod with the planted bug would have sent instead.
    pub(super) fn tampered(&mut self, sent: Sent) -> Sent {
        let Some(bytes) = self.falsified(&sent) else { return sent };
        Sent { bytes, ..sent }
    }

    fn falsified(&mut self, sent: &Sent) -> Option<Vec<u8>> {
        let from = *self.by_addr.get(&sent.from)?;
        let to = *self.by_addr.get(&sent.to)?;
        let canary = self.options.canary;
        if canary.is_none() && !self.withholds_additions(from, to) {
            return None;
        }

        let sender = self.replicas[from].id;
        let receiver = self.replicas[to].id;

        let now = Timestamp::from_unix_ms(self.replicas[to].local_ms(self.at, self.plan.phase));
        let frames = |me| Frames::new(KeyRing::of(KEY), CLUSTER, me);
        let mut bytes = sent.bytes.clone();
        let opened = frames(receiver).open(&mut bytes, now).ok()?;
        let contact = opened.contact;
        let addressee = opened.to;

        let (kind, body) = opened.payload.split_first()?;
        let mut payload = vec![*kind];
        if canary == Some(Canary::PayloadDamaged) {
            payload.extend_from_slice(body);
            *payload.last_mut()? ^= u8::from(self.replicas[from].slot == 0);
        } else {
            if *kind != Kind::Messages as u8 {
                return None;
            }
            let mut messages = wire::decode(sender, body).ok()?;
            if let Some(canary) = canary {
                for message in &mut messages {
                    corrupt_outgoing(canary, sender, message);
                }
            }
            let received = self.incoming(to, contact.from, messages);
            wire::encode(sender, &received, &mut payload);
        }

        let mut nonce = [0; 24];
        for chunk in nonce.chunks_mut(8) {
            chunk.copy_from_slice(&self.network_rng.next().to_le_bytes());
        }
        let fits = payload.len() <= MAX_PAYLOAD;
        fits.then(|| frames(sender).seal(addressee, contact.sent_at, contact.echo, nonce, &payload))
    }
}
