//! The quota configuration that each replica advertises, used to detect mismatches.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::membership::roster::MAX_MEMBERS;
use crate::message::ReplicaId;
use crate::quota::{Key, LimitId, StableHash};

/// Maximum number of quotas that a replica advertises in full. They take 4 kB, which every new replica reads from every
/// peer.
pub const MAX_TOLD: usize = 128;

/// A summary of a replica's configured quotas, as advertised to its peers.
///
/// Limits are partitioned into 256 parts by the highest byte of their ids. A replica advertises a hash of each part,
/// and lists the quotas only for parts in which a peer's hash differs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Configuration {
    /// The limits are split into parts by the highest byte of their ids. Maps that byte to a hash of the part's quotas,
    /// for each non-empty part.
    pub parts: BTreeMap<u8, u32>,
    /// This replica's quotas, but only for the groups of limits (`parts`) whose hash differs from a peer's. Sorted by
    /// key and truncated to [`MAX_TOLD`].
    pub quotas: Vec<Key>,
}

impl Configuration {
    /// Returns whether this advertised configuration shows exactly which quotas the replica has for `limit`, which may
    /// be none. It may not show that, because it lists only some of the replica's quotas.
    fn covers(&self, limit: LimitId) -> bool {
        let part = part_of(limit);
        let is_named = self.quotas.iter().any(|key| part_of(key.limit) == part);
        // A full list may have been truncated, so it is complete only for the limits before its last one.
        let is_whole = self.quotas.len() < MAX_TOLD || self.quotas.last().is_some_and(|last| limit < last.limit);
        !self.parts.contains_key(&part) || is_named && is_whole
    }
}

/// The advertised configurations of this replica and its peers.
#[derive(Debug, Default)]
pub(crate) struct PeerConfigs {
    own: BTreeMap<u8, u32>,
    /// Each distinct configuration, and the peers that advertise it. Usually all peers have the same one.
    configs: Vec<(Configuration, BTreeSet<ReplicaId>)>,
}

impl PeerConfigs {
    /// Sets this replica's quotas. `keys` must be sorted.
    pub(crate) fn set_own(&mut self, keys: impl Iterator<Item = Key>) {
        let mut parts = BTreeMap::<u8, StableHash>::new();
        for key in keys {
            let hash = parts.entry(part_of(key.limit)).or_insert_with(StableHash::new);
            hash.write_u64(key.limit.bits());
            hash.write_u64(key.quota.version());
        }

        self.own = parts.into_iter().map(|(part, hash)| (part, hash.finish() as u32)).collect();
    }

    /// Returns the hashes of this replica's quotas, one for each group (part) of limits whose ids have the same highest
    /// byte.
    pub(crate) const fn own(&self) -> &BTreeMap<u8, u32> {
        &self.own
    }

    /// Returns the groups (parts) of limits in which this replica and a peer both have quotas, but different ones. Only
    /// peers for which `counts` returns true are compared.
    pub(crate) fn differing(&self, counts: impl Fn(&ReplicaId) -> bool) -> BTreeSet<u8> {
        let configs = self.configs.iter().filter(|(_, peers)| peers.iter().any(&counts));
        let parts = configs.flat_map(|(theirs, _)| &theirs.parts);
        let differing = parts.filter(|(part, hash)| self.own.get(*part).is_some_and(|own| own != *hash));
        differing.map(|(part, _)| *part).collect()
    }

    /// Returns the configuration that a peer advertised, if any.
    pub(crate) fn by(&self, peer: ReplicaId) -> Option<&Configuration> {
        self.configs.iter().find(|(_, peers)| peers.contains(&peer)).map(|(theirs, _)| theirs)
    }

    /// Returns whether the configuration summary that a peer advertised tells us all its quotas for `limit`. It does if
    /// its hash for that group of limits matches ours, or if it lists those quotas.
    pub(crate) fn covers(&self, peer: ReplicaId, limit: LimitId) -> bool {
        let part = part_of(limit);
        self.by(peer).is_some_and(|theirs| theirs.parts.get(&part) == self.own.get(&part) || theirs.covers(limit))
    }

    /// Returns each distinct configuration, and the peers that advertise it.
    pub(crate) fn configs(&self) -> impl Iterator<Item = (&Configuration, &BTreeSet<ReplicaId>)> {
        self.configs.iter().map(|(theirs, peers)| (theirs, peers))
    }

    /// Returns whether configurations are stored for the maximum number of peers.
    pub(crate) fn is_full(&self) -> bool {
        self.configs.iter().map(|(_, peers)| peers.len()).sum::<usize>() >= MAX_MEMBERS
    }

    /// Replaces a peer's configuration, and drops those of other peers for which `stays` returns false.
    pub(crate) fn update(&mut self, from: ReplicaId, theirs: Configuration, stays: impl Fn(ReplicaId) -> bool) {
        self.configs.retain_mut(|(_, peers)| {
            peers.retain(|peer| *peer != from && stays(*peer));
            !peers.is_empty()
        });

        if let Some((_, peers)) = self.configs.iter_mut().find(|(known, _)| *known == theirs) {
            peers.insert(from);
        } else if self.configs.len() < MAX_MEMBERS {
            self.configs.push((theirs, [from].into()));
        }
    }
}

/// Returns the highest byte of a limit's id. It assigns the limit to one of 256 groups, in which replicas compare their
/// configurations.
const fn part_of(limit: LimitId) -> u8 {
    limit.bits().to_be_bytes()[0]
}

/// Returns the range of limit ids whose highest byte is `part`. Replicas compare their configurations in these groups.
pub(crate) const fn ids_of(part: u8) -> RangeInclusive<LimitId> {
    let first = (part as u64) << 56;
    LimitId::from_bits(first)..=LimitId::from_bits(first | (u64::MAX >> 8))
}
