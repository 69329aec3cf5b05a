//! Compact 16-bit indices for replica ids.
//!
//! Each stored usage report refers to several replicas, and their 16-byte ids would take up most of a window's memory.

use std::collections::BTreeMap;

use crate::message::ReplicaId;

/// Maximum number of distinct replicas over a ledger's lifetime. Replacing 65,535 pods takes years. Usage reports from
/// further replicas are ignored.
const MAX_REPLICAS: usize = u16::MAX as usize;

/// A replica's index within one ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ReplicaIndex(pub(crate) u16);

impl ReplicaIndex {
    /// This replica.
    pub(crate) const ME: Self = Self(0);
}

/// Two-way mapping between replica ids and indices, for every replica seen so far.
#[derive(Debug)]
pub(crate) struct ReplicaIndices {
    ids: Vec<ReplicaId>,
    numbers: BTreeMap<ReplicaId, ReplicaIndex>,
}

impl ReplicaIndices {
    /// Creates a mapping that contains only this replica.
    pub(crate) fn alone(me: ReplicaId) -> Self {
        Self { ids: vec![me], numbers: BTreeMap::from([(me, ReplicaIndex::ME)]) }
    }

    /// Changes this replica's id.
    pub(crate) fn rename_me(&mut self, me: ReplicaId) {
        self.ids[0] = me;
        self.numbers.retain(|_, actor| *actor != ReplicaIndex::ME);
        self.numbers.insert(me, ReplicaIndex::ME);
    }

    /// Returns a replica's index, assigning one if needed. `None` if the indices are exhausted.
    pub(crate) fn number(&mut self, id: ReplicaId) -> Option<ReplicaIndex> {
        if let Some(actor) = self.numbers.get(&id) {
            return Some(*actor);
        }
        if self.ids.len() >= MAX_REPLICAS {
            return None;
        }

        let actor = ReplicaIndex(self.ids.len() as u16);
        self.ids.push(id);
        self.numbers.insert(id, actor);
        Some(actor)
    }

    /// Returns a replica's index, if it has one.
    pub(crate) fn known(&self, id: ReplicaId) -> Option<ReplicaIndex> {
        self.numbers.get(&id).copied()
    }

    /// Returns the id of the replica with this index.
    pub(crate) fn id_of(&self, actor: ReplicaIndex) -> ReplicaId {
        self.ids[usize::from(actor.0)]
    }
}
