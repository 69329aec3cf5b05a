//! Which peers run a release that has the protocols for long windows ([`crate::protocols::long_windows`]) and slots ([`crate::protocols::slots`]).

use std::collections::{BTreeMap, BTreeSet};

use crate::message::ReplicaId;

/// What is known about each peer's support.
#[derive(Debug, Default)]
pub(crate) struct PeerSupport {
    known: BTreeMap<ReplicaId, bool>,
}

impl PeerSupport {
    /// Returns `None` until the peer's gossip metadata or one of its messages of these protocols has arrived.
    pub(crate) fn of(&self, id: ReplicaId) -> Option<bool> {
        self.known.get(&id).copied()
    }

    pub(crate) fn set_supported(&mut self, id: ReplicaId) {
        self.known.insert(id, true);
    }

    /// Records peers whose metadata lacks the announcement, unless they have sent such a message.
    pub(crate) fn set_unsupported(&mut self, ids: &BTreeSet<ReplicaId>) {
        for id in ids {
            self.known.entry(*id).or_insert(false);
        }
    }

    /// Records, for the peers about which nothing else is known, whether their wire version allows it.
    pub(crate) fn assume(&mut self, peers: impl Iterator<Item = (ReplicaId, bool)>) {
        for (id, is_supported) in peers {
            self.known.entry(id).or_insert(is_supported);
        }
    }

    pub(crate) fn retain(&mut self, is_known: impl Fn(ReplicaId) -> bool) {
        self.known.retain(|id, _| is_known(*id));
    }
}
