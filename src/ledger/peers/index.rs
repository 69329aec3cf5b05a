//! Short numbers for replicas.
//!
//! A row names several replicas, and with an id of 16 bytes in each cell these would be most of an
//! account's memory.

use std::collections::BTreeMap;

use crate::ledger::message::ReplicaId;

/// The most distinct replicas in one ledger's life: 65,535 replaced pods take years. Rows of later ones
/// are ignored.
const MAX_ACTORS: usize = u16::MAX as usize;

/// A replica's number within one ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Actor(pub(crate) u16);

impl Actor {
    /// This replica.
    pub(crate) const ME: Self = Self(0);
}

/// Every replica that was ever spoken of, with its number.
#[derive(Debug)]
pub(in crate::ledger) struct Actors {
    ids: Vec<ReplicaId>,
    numbers: BTreeMap<ReplicaId, Actor>,
}

impl Actors {
    /// Returns the numbers of a replica that knows no other yet.
    pub(in crate::ledger) fn alone(me: ReplicaId) -> Self {
        Self { ids: vec![me], numbers: BTreeMap::from([(me, Actor::ME)]) }
    }

    /// Gives this replica another id.
    pub(in crate::ledger) fn rename_me(&mut self, me: ReplicaId) {
        self.ids[0] = me;
        self.numbers.retain(|_, actor| *actor != Actor::ME);
        self.numbers.insert(me, Actor::ME);
    }

    /// Returns a replica's number, a new one if it has none yet. `None` if there are none left.
    pub(in crate::ledger) fn number(&mut self, id: ReplicaId) -> Option<Actor> {
        if let Some(actor) = self.numbers.get(&id) {
            return Some(*actor);
        }
        if self.ids.len() >= MAX_ACTORS {
            return None;
        }
        let actor = Actor(self.ids.len() as u16);
        self.ids.push(id);
        self.numbers.insert(id, actor);
        Some(actor)
    }

    /// Returns a replica's number, if it has one.
    pub(in crate::ledger) fn known(&self, id: ReplicaId) -> Option<Actor> {
        self.numbers.get(&id).copied()
    }

    /// Returns the replica with this number.
    pub(in crate::ledger) fn id_of(&self, actor: Actor) -> ReplicaId {
        self.ids[usize::from(actor.0)]
    }
}
