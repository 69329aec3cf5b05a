//! An account's part in a takeover.

use super::{Account, most};
use crate::quota::Key;
use crate::wallet::Wallets;

impl Account {
    /// Returns this replica's part of the gap.
    pub(crate) fn part(&self) -> i64 {
        self.takeover.as_ref().map_or(0, |takeover| takeover.part)
    }

    /// Returns how much this replica keeps out of its wallet for its peers' debts.
    pub(crate) fn withheld(&self) -> u64 {
        self.takeover.as_ref().map_or(0, |takeover| takeover.withheld)
    }

    /// Changes this replica's part of the gap, even if that leaves a debt.
    pub(crate) fn change_part(&mut self, change: i64, ring: &Wallets) {
        self.takeover.get_or_insert_default().part += change;
        self.rights += change;
        self.change_balance(change, ring);
    }

    /// Sets how much this replica keeps out of its wallet, which may be more than it owns.
    pub(crate) fn withhold(&mut self, amount: u64, ring: &Wallets) {
        let Some(takeover) = &mut self.takeover else { return };
        let before = std::mem::replace(&mut takeover.withheld, amount);
        self.change_balance(before as i64 - amount as i64, ring);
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

    /// Returns the usage to compare with the window's amount. What a larger amount allowed earlier is no excess.
    pub(crate) fn used_against_amount(&self, ring: &Wallets) -> u64 {
        // `max_rights` still has the largest amount that was in force in this window.
        let lowered_by = if self.takeover.is_some() { self.max_rights - most(self.key.quota) } else { 0 };
        self.used(ring).saturating_sub(lowered_by)
    }
}
