//! An account's part in a takeover.

use super::{Account, most};
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::quota::Key;
use crate::wallet::Wallets;

impl Account {
    /// Returns the rights that this replica would have without any transfers.
    fn allocated(&self) -> i64 {
        let given = self.transfers.of(ReplicaIndex::ME).iter();
        let with_given = given.fold(self.rights, |sum, transfer| sum.saturating_add_unsigned(transfer.total));
        self.transfers
            .to(ReplicaIndex::ME)
            .fold(with_given, |sum, transfer| sum.saturating_sub_unsigned(transfer.total))
    }

    /// Withholds the shares that peers have reclaimed from transfers. `shares` is their sum under the configured amount.
    pub(crate) fn mark_reclaimed(&mut self, shares: u64) {
        if shares <= self.reclaimed {
            return;
        }
        self.reclaimed = shares;

        // A provider's lower limit has made the shares smaller. Withholding more would hide what a takeover sends here.
        // A lifetime of 1 excludes token buckets.
        if self.allows_takeover && self.key.quota.lifetime() == 1 {
            let allocated = self.allocated().max(0) as u64;
            self.reissued = self.reissued.max(shares.saturating_sub(allocated));
        }
    }

    /// Returns the unspent part of the reclaimed rights, which is what is owned but not lendable.
    pub(crate) fn unspent_reclaimed(&self, ring: &Wallets) -> u64 {
        let owned = self.owned(ring);
        owned.abs_diff(owned.min(self.max_lendable()))
    }

    /// Makes up to `most` of the unspent reclaimed rights lendable again, and returns that amount.
    pub(crate) fn reissue_reclaimed(&mut self, most: u64, ring: &Wallets) -> u64 {
        let lendable = self.owned(ring).min(self.max_lendable());
        let amount = self.unspent_reclaimed(ring).min(most);
        if amount > 0 {
            // Withhold only so much that `lendable + amount` can be lent. That includes the rights already spent.
            let withheld = (self.rights - lendable - amount as i64).max(0);
            self.reissued = self.reclaimed.saturating_sub(withheld as u64);
        }
        amount
    }

    /// Takes back rights that exist twice, even if that leaves a debt. In a bucket they count as used.
    pub(crate) fn take_back(&mut self, amount: u64, ring: &Wallets) {
        self.rights -= amount as i64;
        ring.charge(self.window.number(), amount);
        self.written_off -= amount as i64;
    }

    /// Changes the window's amount, but not the rights. The allowance of `elastic` mode shrinks with it.
    pub(crate) fn set_amount(&mut self, key: Key, ring: &Wallets) {
        let before = self.key.quota.amount();
        let cut = before.saturating_sub(key.quota.amount());
        // The allowance of `elastic` mode shrinks in the same proportion as the amount.
        let lost = (self.unowned.max(0) as u128 * u128::from(cut)).div_ceil(before.into()) as u64;
        self.unowned -= lost as i64;
        ring.charge(self.window.number(), lost);

        // Rights that were allocated under a larger amount can still arrive as transfers, so this bound never falls.
        self.max_rights = self.max_rights.max(most(key.quota));
        self.key = key;
        // Force a new row, which carries the new amount.
        self.given_changed = true;
    }

    /// Returns what the next step releases in the whole fleet. That excludes what was spent under a larger amount.
    /// The caller may know that from `used_early`, which is usage that this account can lack.
    pub(crate) fn next_step_amount(&self, used_early: u64, ring: &Wallets) -> u64 {
        let slices = self.key.quota.slices();
        let step = self.released_steps();

        // A replica in debt still takes its share of the step, which repays the debt.
        if self.owned(ring) < 0 {
            return slices.step_amount(step);
        }

        let unused = slices.released(step + 1).saturating_sub(used_early);
        slices.step_amount(step).min(unused)
    }

    /// Returns the usage to compare with the window's amount. What a larger amount allowed earlier is no excess.
    pub(crate) fn used_against_amount(&self, ring: &Wallets) -> u64 {
        // `max_rights` still has the largest amount that was in force in this window.
        let lowered_by = if self.allows_takeover { self.max_rights - most(self.key.quota) } else { 0 };
        self.used(ring).saturating_sub(lowered_by)
    }

    /// Returns whether this replica or a peer has had a larger amount in this window than is in force here now.
    pub(crate) fn was_lowered(&self) -> bool {
        self.max_rights > most(self.key.quota)
    }
}
