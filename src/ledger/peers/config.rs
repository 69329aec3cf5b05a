//! What replicas say that they are configured with.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::ledger::message::ReplicaId;
use crate::ledger::roster::MAX_MEMBERS;
use crate::quota::{Key, LimitId, StableHash};

/// The most quotas that a replica names. They are 4 kB, which every newcomer reads of everybody.
pub const MAX_TOLD: usize = 128;

/// What a replica says that it is configured with.
///
/// Its limits fall into 256 parts by the highest byte of their ids. It tells a hash of each part, and names
/// the quotas only of those parts in which a peer has others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// The hash of each part that has any quotas.
    pub parts: BTreeMap<u8, u32>,
    /// The quotas of the parts in which a peer has others, in the order of their keys: the first [`MAX_TOLD`].
    pub quotas: Vec<Key>,
}

impl Configuration {
    /// Says whether this tells all about a limit's quotas, even if it is that there are none.
    fn covers(&self, limit: LimitId) -> bool {
        let part = part_of(limit);
        let is_named = self.quotas.iter().any(|key| part_of(key.limit) == part);
        let is_whole = self.quotas.len() < MAX_TOLD || self.quotas.last().is_some_and(|last| limit < last.limit);
        !self.parts.contains_key(&part) || is_named && is_whole
    }
}

/// What this replica and each of its peers are configured with, as far as they told.
#[derive(Debug, Default)]
pub(in crate::ledger) struct Configured {
    own: BTreeMap<u8, u32>,
    /// Each distinct answer, and the peers that gave it. Mostly there is one, which all gave.
    answers: Vec<(Configuration, BTreeSet<ReplicaId>)>,
}

impl Configured {
    /// Notes the quotas of this replica, in the order of their keys.
    pub(in crate::ledger) fn set_own(&mut self, keys: impl Iterator<Item = Key>) {
        let mut parts = BTreeMap::<u8, StableHash>::new();
        for key in keys {
            let hash = parts.entry(part_of(key.limit)).or_insert_with(StableHash::new);
            hash.write_u64(key.limit.bits());
            hash.write_u64(key.quota.version());
        }
        self.own = parts.into_iter().map(|(part, hash)| (part, hash.finish() as u32)).collect();
    }

    /// Returns the hash of each part of this replica's quotas.
    pub(in crate::ledger) const fn own(&self) -> &BTreeMap<u8, u32> {
        &self.own
    }

    /// Returns the parts in which this replica and one of these peers both have quotas, and not the same.
    pub(in crate::ledger) fn differing(&self, counts: impl Fn(&ReplicaId) -> bool) -> BTreeSet<u8> {
        let answers = self.answers.iter().filter(|(_, peers)| peers.iter().any(&counts));
        answers
            .flat_map(|(theirs, _)| &theirs.parts)
            .filter(|(part, hash)| self.own.get(*part).is_some_and(|own| own != *hash))
            .map(|(part, _)| *part)
            .collect()
    }

    /// Returns what a peer told, if it did.
    pub(in crate::ledger) fn by(&self, peer: ReplicaId) -> Option<&Configuration> {
        self.answers.iter().find(|(_, peers)| peers.contains(&peer)).map(|(theirs, _)| theirs)
    }

    /// Says whether a peer told all about its quotas of this limit.
    pub(in crate::ledger) fn covers(&self, peer: ReplicaId, limit: LimitId) -> bool {
        let part = part_of(limit);
        self.by(peer).is_some_and(|theirs| theirs.parts.get(&part) == self.own.get(&part) || theirs.covers(limit))
    }

    /// Returns each distinct answer, and the peers that gave it.
    pub(in crate::ledger) fn answers(&self) -> impl Iterator<Item = (&Configuration, &BTreeSet<ReplicaId>)> {
        self.answers.iter().map(|(theirs, peers)| (theirs, peers))
    }

    /// Says whether as many peers have told as there may be in a fleet.
    pub(in crate::ledger) fn is_crowded(&self) -> bool {
        self.answers.iter().map(|(_, peers)| peers.len()).sum::<usize>() >= MAX_MEMBERS
    }

    /// Replaces what a peer told before. Of the others only those stay that `stays` says.
    pub(in crate::ledger) fn note(
        &mut self,
        from: ReplicaId,
        theirs: Configuration,
        stays: impl Fn(ReplicaId) -> bool,
    ) {
        self.answers.retain_mut(|(_, peers)| {
            peers.retain(|peer| *peer != from && stays(*peer));
            !peers.is_empty()
        });
        match self.answers.iter().position(|(known, _)| *known == theirs) {
            Some(place) => drop(self.answers[place].1.insert(from)),
            None if self.answers.len() < MAX_MEMBERS => self.answers.push((theirs, [from].into())),
            None => {}
        }
    }
}

/// Returns the part that a limit falls into.
const fn part_of(limit: LimitId) -> u8 {
    limit.bits().to_be_bytes()[0]
}

/// Returns the ids of all limits that fall into a part.
pub(in crate::ledger) const fn ids_of(part: u8) -> RangeInclusive<LimitId> {
    let first = (part as u64) << 56;
    LimitId::from_bits(first)..=LimitId::from_bits(first | (u64::MAX >> 8))
}
