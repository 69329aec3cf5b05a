//! Removal of replicas that ended long ago from the digests that chitchat sends.
//!
//! chitchat learns of replicas from digests, and lists a dead one for five minutes from when it learned of it. So while
//! a pod starts every five minutes, each would pass all dead replicas and their values on to the next, without end.

use std::collections::BTreeSet;

use super::anti_entropy::{DEAD_NODE_GRACE_PERIOD, read_node_id, replica_id};
use crate::ledger::{ReplicaId, Timestamp};
use crate::membership::Fleet;

/// The types of chitchat's messages in which a digest follows the header.
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;

/// The bytes that follow each id in a digest: a heartbeat and two versions.
pub(super) const COUNTERS: usize = 24;

/// The replicas that have been gone for longer than chitchat should remember them.
#[derive(Debug, Default)]
pub(super) struct Expired(pub(super) BTreeSet<ReplicaId>);

impl Expired {
    pub(super) fn of(fleet: &Fleet, now: Timestamp) -> Self {
        let last_seen = |id: ReplicaId| fleet.peers.get(id).map_or(id.started(), |peer| peer.last_seen);
        let expired = fleet.roster.everybody().filter_map(|(id, _, gone)| {
            // `gone` is `None` for a replica that is still a member, and such a replica never expires.
            let ended = gone?.max(last_seen(id));
            (now.since(ended) >= DEAD_NODE_GRACE_PERIOD).then_some(id)
        });
        Self(expired.collect())
    }

    /// Returns one of our own encoded messages without these replicas in its digest, or `None` if it has no digest.
    /// chitchat has no API for that.
    pub(super) fn strip(&self, message: &[u8]) -> Option<Vec<u8>> {
        let (header @ [.., SYN | SYN_ACK], rest) = message.split_first_chunk::<4>()? else { return None };
        let (length, mut rest) = rest.split_first_chunk()?;

        let mut count = 0_u16;
        let mut entries = Vec::new();
        for _ in 0..u16::from_le_bytes(*length) {
            let entry = rest;
            let id = read_node_id(&mut rest)?;
            rest = rest.get(COUNTERS..)?;
            if replica_id(&id).is_none_or(|id| !self.0.contains(&id)) {
                count += 1;
                entries.extend_from_slice(&entry[..entry.len() - rest.len()]);
            }
        }

        Some([&header[..], &count.to_le_bytes(), &entries, rest].concat())
    }
}
