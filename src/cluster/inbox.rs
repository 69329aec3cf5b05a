//! The receive path: decrypts, reassembles and decodes datagrams.
//!
//! It does no I/O, so the simulator runs the same code as production.
//!
//! Invariant: every datagram yields either authenticated content or a rejection reason.

use super::fragment::{self, Assembled, Assembler, Kind};
use super::frame::{Frames, KeyRing, Rejected};
use super::wire;
use crate::ledger::{Contact, Message, Timestamp};

/// Decrypts frames, and buffers fragments until their message is complete.
#[derive(Debug)]
pub struct Inbox {
    frames: Frames,
    assembler: Assembler,
}

impl Inbox {
    /// Creates a receiver that decrypts datagrams with `frames` and has no fragments buffered.
    pub fn new(frames: Frames) -> Self {
        Self { frames, assembler: Assembler::default() }
    }

    /// Replaces the key ring.
    pub fn rekey(&mut self, keys: KeyRing) {
        self.frames.rekey(keys);
    }

    /// Processes a datagram, decrypting it in place.
    ///
    /// # Errors
    /// Returns why the datagram was dropped. Count the reason, but never reply.
    pub fn receive(&mut self, datagram: &mut [u8], now: Timestamp) -> Result<Received, Rejected> {
        let opened = self.frames.open(datagram, now)?;
        let contact = opened.contact;
        let kind = fragment::kind(opened.payload);
        let content = match self.assembler.accept(contact.from, opened.payload, now)? {
            Assembled::Empty | Assembled::Partial => Content::Nothing,
            Assembled::Whole(Kind::Chitchat, bytes) => Content::Chitchat(bytes),
            Assembled::Whole(Kind::Messages, bytes) => {
                let messages = wire::decode(contact.from, &bytes);
                Content::Messages(messages.map_err(|_| Rejected::Payload)?)
            }
        };
        Ok(Received { contact, kind, content })
    }
}

/// The result of receiving one frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Received {
    /// The sender, the send time, and the sender's acknowledgement of our latest frame.
    pub contact: Contact,
    /// The content type of the payload or fragment, or `None` for a heartbeat.
    pub kind: Option<Kind>,
    /// The messages that this frame contained or completed.
    pub content: Content,
}

/// The decoded content of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// A heartbeat, or a fragment of a message that is still incomplete.
    Nothing,
    /// quotum's own messages about quota and membership, in the order in which they were sent.
    Messages(Vec<Message>),
    /// A message for the chitchat gossip library, still encoded.
    Chitchat(Vec<u8>),
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;

    use super::super::outbox::Outbox;
    use super::*;
    use crate::ledger::{Member, ReplicaId, RosterMessage, Target, Transmit};
    use crate::message::Endpoint;

    const NOW: Timestamp = Timestamp::from_unix_ms(1_763_856_000_000);
    const US: ReplicaId = ReplicaId::from_bits(1);
    const PEER: ReplicaId = ReplicaId::from_bits(2);

    fn frames(me: ReplicaId) -> Frames {
        Frames::new(KeyRing::of([1; 32]), "test", me)
    }

    fn roster(members: u128) -> Message {
        let addr = ([10, 0, 0, 1], 7946).into();
        let member = |id| Member {
            id: ReplicaId::from_bits(id),
            slot: Endpoint { node: "pod".into(), addr, exclusive: true },
            counts: NOW,
            gone: None,
            seen: 0,
        };
        let members = (0..members).map(member).collect();
        Message::Roster(Arc::new(RosterMessage { from: PEER, revision: 1, floor: NOW, watermark: NOW, members }))
    }

    /// Returns the datagrams in which the peer sends us a roster with this many members.
    fn datagrams(members: u128, sent_at: Timestamp) -> Vec<Vec<u8>> {
        let mut outbox = Outbox::new(PEER);
        outbox.set_peers(&[(US, ([10, 0, 0, 2], 7946).into())]);
        let parcels = outbox.pack([Transmit { to: Target::Replica(US), message: roster(members) }]);
        let nonces = (0u8..).map(|count| [count; 24]);
        parcels.iter().zip(nonces).map(|(parcel, nonce)| parcel.seal(&frames(PEER), sent_at, nonce)).collect()
    }

    #[test]
    fn a_heartbeat_is_a_contact_without_content() {
        let mut inbox = Inbox::new(frames(US));
        let mut beat = frames(PEER).seal(Some(US), NOW, None, [0; 24], &[]);
        let contact = Contact { from: PEER, sent_at: NOW, echo: None };
        assert_eq!(inbox.receive(&mut beat, NOW), Ok(Received { contact, kind: None, content: Content::Nothing }));
    }

    #[test]
    fn authentic_but_malformed_payload_is_rejected() {
        let mut inbox = Inbox::new(frames(US));
        for payload in [&[1, 99][..], &[3], &[1, 1, 2, 3]] {
            let mut frame = frames(PEER).seal(Some(US), NOW, None, [0; 24], payload);
            assert_eq!(inbox.receive(&mut frame, NOW), Err(Rejected::Payload));
        }
    }

    #[test]
    fn replayed_datagrams_are_rejected_as_old() {
        let mut inbox = Inbox::new(frames(US));
        let later = NOW.plus(super::super::frame::MAX_AGE).next();
        for mut datagram in datagrams(100, NOW) {
            assert_eq!(inbox.receive(&mut datagram, later), Err(Rejected::Old));
        }
    }

    proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(crate::test_size(32, 256)))]

        #[test]
        fn lost_repeated_and_reordered_datagrams_give_the_roster_or_nothing(
            members in 50u128..400,
            order in proptest::collection::vec(any::<prop::sample::Index>(), 1..60),
        ) {
            let mut inbox = Inbox::new(frames(US));
            let sent = datagrams(members, NOW);
            prop_assert!(sent.len() > 1);
            let mut missing: std::collections::BTreeSet<_> = (0..sent.len()).collect();
            for index in order {
                let at = index.index(sent.len());
                missing.remove(&at);
                let received = inbox.receive(&mut sent[at].clone(), NOW).unwrap();
                if received.content != Content::Nothing {
                    prop_assert_eq!(received.content, Content::Messages(vec![roster(members)]));
                    prop_assert!(missing.is_empty());
                    missing = (0..sent.len()).collect();
                }
            }
            prop_assert!(!missing.is_empty());
        }
    }
}
