//! The part of every account that a pod may spend.
//!
//! Invariant: the shares of all pods add up to at most the whole. Only [`Share::equal`] makes one from nothing.

use std::collections::BTreeSet;

use super::key::{AccountKey, PodId, Writer};
use super::rule::Place;

/// Some of the equal parts into which a set of pods divided the accounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Share {
    /// The pods of that division. Some may be gone.
    pub(super) among: BTreeSet<PodId>,
    /// The number of parts: at least one, and more after inheriting.
    pub(super) parts: u64,
    /// The pods that first had these parts. Their rank decides who gets a remainder. A part may have none.
    pub(super) owners: BTreeSet<PodId>,
    /// The digest of the members that last agreed. It is zero if the share cannot be passed on, because one of them
    /// ran a release that takes over a departed pod's share without asking.
    pub(super) epoch: u64,
}

/// A share as the state directory records it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredShare {
    pub(super) holder: PodId,
    /// A hash of the holder's node name. A process with another name has only a copy of the directory.
    pub(super) node: u64,
    pub(super) writer: Writer,
    pub(super) share: Share,
}

impl Share {
    /// Returns the share of `me` when `among` divide the accounts equally.
    pub(super) fn equal(me: PodId, among: BTreeSet<PodId>, epoch: u64) -> Self {
        Self { among, parts: 1, owners: [me].into(), epoch }
    }

    /// Returns this share's place in an account. Without an owner it ranks last, and so never gets a remainder.
    pub(super) fn place(&self, key: &AccountKey, writer: Writer) -> Place {
        let members = self.among.len() as u64;
        // A share with several owners takes the rank of the first.
        let first = self.owners.iter().map(|id| key.position_of(*id)).min();
        let rank = |first| self.among.iter().filter(|id| key.position_of(**id) < first).count() as u64;
        Place { writer, rank: Some((members, first.map_or(members - 1, rank))), parts: self.parts }
    }

    /// Reduces this share so that it is within `equal` in every account, and adopts its epoch. Returns whether that
    /// took anything away.
    pub(super) fn restrict(&mut self, equal: &Self) -> bool {
        self.epoch = equal.epoch;
        // Whether this share includes the part that this pod itself got, and not only inherited ones.
        let is_own = equal.owners.is_subset(&self.owners);
        // One part of a division among these pods, or among more, is already small enough.
        if is_own && self.parts == 1 && equal.among.is_subset(&self.among) {
            return false;
        }

        // The result must also be within the old share. Counting more pods never raises a share, but a rank among
        // other pods could bring a remainder that the old share did not have.
        let keeps_rank = is_own && self.among.is_subset(&equal.among);
        self.parts = 1;
        self.owners = if keeps_rank { equal.owners.clone() } else { BTreeSet::new() };
        if equal.among.len() > self.among.len() {
            self.among.clone_from(&equal.among);
        }
        true
    }

    /// Returns a share that is at most the sum of both.
    pub(super) fn plus(self, other: Self) -> Self {
        // Use the division among more pods, because its parts are the smaller ones.
        let (mut sum, other) = if self.among.len() >= other.among.len() { (self, other) } else { (other, self) };
        // An owner's rank holds only in the division that it came from.
        if sum.among == other.among {
            sum.owners.extend(other.owners);
        }
        // No share can be more than all the parts of its division.
        sum.parts = (sum.parts + other.parts).min(sum.among.len() as u64);
        // An epoch of 0 marks a share that cannot be passed on.
        sum.epoch = if sum.epoch == other.epoch { sum.epoch } else { 0 };
        sum
    }
}
