//! Guaranteed minimum shares for classes of callers, on one replica (docs/internals/algorithm.md section 15).
//!
//! A class's *floor* is its unused guarantee: its guaranteed fraction of this replica's share, minus what it has taken.
//! It does not depend on demand, and it is never lent to other classes.
//!
//! Each class has two entries, one for its heaviest callers (heavy hitters) and one for the rest. The heavy hitters'
//! entry is sized for the whole class, so the floor is stored there.

use super::{ClassShares, ClassState, ONE_MILLION, WeightedSplit, number};
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::quota::ClassNo;

/// After a quota transfer, the receiving peer is told again on this many ticks which class of callers it was for. The
/// transfer itself is resent fewer times.
const REPEATS: u8 = 5;

impl ClassShares {
    /// Sets the fraction of the limit that is guaranteed to each class of callers. `guarantees` is in millionths,
    /// indexed by class number.
    pub(crate) fn set_guarantees(&mut self, guarantees: &[u64]) {
        // Guarantees apply to the running window, so a class that was added after it began needs entries too.
        if guarantees.iter().any(|guaranteed| *guaranteed > 0) && self.classes.len() < guarantees.len() {
            self.classes.resize(guarantees.len(), ClassState::default());
        }

        for (stake, guaranteed) in self.classes.iter_mut().zip(guarantees) {
            // A lowered guarantee shrinks what was carried over in proportion. A raised one does not increase it.
            let carried = i128::from(stake.carried) * i128::from(*guaranteed.min(&stake.guaranteed));
            stake.carried = carried.checked_div(stake.guaranteed.into()).unwrap_or(0) as i64;
            stake.guaranteed = *guaranteed;
        }
    }

    /// Returns whether any class has a guaranteed share.
    pub(crate) fn has_guarantees(&self) -> bool {
        self.classes.iter().any(|stake| stake.guaranteed > 0)
    }

    /// Returns, by class index, how much of each class's guaranteed part of this replica's share is left. Quota
    /// transferred to peers for a class counts as used.
    pub(crate) fn floors(&self, used: &[i64]) -> Vec<u64> {
        (0..self.classes.len() / 2).map(|index| self.floor(ClassNo::from_index(index), used)).collect()
    }

    /// Carries each class's unused guaranteed minimum into the next step of a window whose quota is released in steps.
    /// A class starts this step with what it had left in the `previous` one, plus its guaranteed fraction of
    /// `allocated`, the quota that this replica has been allocated since.
    pub(crate) fn continue_floors(&mut self, previous: Option<&Self>, allocated: Option<u64>, used: &[i64]) {
        // In `sum` mode all replicas spend from one balance, and class shares cover the whole window from its start, so
        // there is no new share to add.
        let allocated = if self.is_common { None } else { allocated };
        if !self.has_guarantees() || previous.is_none() && allocated.is_none() {
            return;
        }

        let floors = previous.map_or_else(Vec::new, |previous| previous.floors(used));
        let share = self.share;
        // `floor` adds the guaranteed fraction of `share` itself, so it is subtracted here.
        self.carry(&floors, |stake, floor| {
            floor as i64 + stake.guaranteed_of(allocated.unwrap_or(0) as i64) - stake.guaranteed_of(share)
        });
    }

    /// Tops up each class's unused guaranteed quota (its floor) for a new refill interval of a token bucket.
    ///
    /// `earlier` has each class's floor in an earlier interval, `between` is the quota allocated since then, and
    /// `alive` is all allocated quota that has not expired. Each floor grows by the class's guaranteed fraction of
    /// `between`, and is capped at that fraction of `alive`.
    pub(crate) fn refill_floors(&mut self, earlier: &[u64], between: u64, alive: u64) {
        self.carry(earlier, |stake, floor| {
            (floor as i64 + stake.guaranteed_of(between as i64)).min(stake.guaranteed_of(alive as i64))
        });
        self.is_refilled = true;
    }

    pub(crate) const fn is_refilled(&self) -> bool {
        self.is_refilled
    }

    /// Returns how much a class may spend once the guaranteed minimums are taken into account. Starting from `open`,
    /// the amount that its weight allows, the class leaves the other classes' unused guarantees untouched, but can
    /// always spend its own.
    ///
    /// `left` is the spendable balance, and may include the excess that `elastic` mode allows. `rights` is the part of
    /// `left` that this replica owns. Other classes' guarantees must be covered by `rights`, because only owned quota
    /// can be transferred to peers.
    pub(crate) fn within_floors(&self, class: ClassNo, open: u64, left: u64, rights: u64, used: &[i64]) -> u64 {
        let light = ClassNo::from_index(class.index());
        let own = self.floor(light, used);
        let others = self.floors(used).into_iter().fold(0, u64::saturating_add).saturating_sub(own);
        // Heavy hitters get only the part of the floor that is not set aside for their class's other callers.
        let own = if class.is_heavy() { own.saturating_sub(self.reserved(light, used)) } else { own };

        let beside_others = if others > 0 { rights.saturating_sub(others) } else { left };
        open.min(beside_others).max(own.min(left))
    }

    /// Records a transfer to a peer, so that the peer is told several times which class it is for. If that message were
    /// lost, the peer would let any class spend it.
    pub(super) fn record_transfer(&mut self, peer: ReplicaIndex) {
        if self.has_guarantees() {
            self.unconfirmed.insert(peer, REPEATS);
        }
    }

    /// Returns the peers that must be told again in this tick which class of callers a recent quota transfer was for.
    /// Lowers each one's number of remaining resends by one.
    pub(crate) fn take_repeats(&mut self) -> Vec<ReplicaIndex> {
        let peers = self.unconfirmed.keys().copied().collect();
        self.unconfirmed.retain(|_, left| {
            *left -= 1;
            *left > 0
        });
        peers
    }

    /// Returns the fraction of the limit that classes split by weight, in millionths, and the total weight of those
    /// classes. A class whose guaranteed minimum exceeds what its weight would give it gets that minimum instead, and
    /// is left out of both results (water-filling).
    pub(super) fn split_by_weight(&self, mut weights: u64) -> WeightedSplit {
        let weight = |stake: &ClassState| if stake.is_active { u64::from(stake.term.weight) } else { 0 };
        let mut guaranteed: Vec<&ClassState> =
            self.classes.iter().step_by(2).filter(|stake| stake.guaranteed > 0).collect();

        let mut rest = ONE_MILLION;
        // Taking out one class leaves less for the others, which can push another below its guarantee. So repeat.
        while let Some(index) = guaranteed
            .iter()
            .position(|stake| (weight(stake) * rest).checked_div(weights).unwrap_or(0) < stake.guaranteed)
        {
            let stake = guaranteed.swap_remove(index);
            rest = rest.saturating_sub(stake.guaranteed);
            weights -= weight(stake);
        }
        WeightedSplit { rest, weights }
    }

    /// Returns the unused guarantee of a whole class. `light` is the number of its entry for ordinary callers.
    fn floor(&self, light: ClassNo, used: &[i64]) -> u64 {
        let stake = self.classes.get(usize::from(light.0)).filter(|stake| stake.guaranteed > 0);
        stake.map_or(0, |stake| {
            let taken = self.taken(light, used).saturating_add(self.taken(light.heavy(), used));
            stake.guaranteed_of(self.share).saturating_sub(taken).max(0) as u64
        })
    }

    /// Sets what each class with a guarantee carries over, as computed by `carried` from its earlier floor.
    fn carry(&mut self, floors: &[u64], carried: impl Fn(&ClassState, u64) -> i64) {
        for (index, stake) in self.classes.iter_mut().enumerate() {
            if number(index).is_heavy() && stake.guaranteed > 0 {
                stake.carried = carried(stake, floors.get(number(index).index()).copied().unwrap_or(0));
            }
        }
    }
}

impl ClassState {
    /// Returns the class's guaranteed fraction of an amount. It is rounded up, so that the parts on all replicas add up
    /// to at least the fleet-wide guarantee.
    pub(super) fn guaranteed_of(&self, amount: i64) -> i64 {
        (amount.max(0) as u128 * u128::from(self.guaranteed)).div_ceil(ONE_MILLION.into()) as i64
    }
}
