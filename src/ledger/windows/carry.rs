//! Carry-over of unspent rights from one slice of a token bucket to the next.
//!
//! A bucket's rights can be spent for a fixed number of slices, and are in one wallet at a time (docs/algorithm.md
//! section 12). The oldest rights are spent first, so it is enough to track sums: the share allocated in each slice,
//! and how much of the total is *gone*, meaning used or expired. From slice to slice,
//! `gone = max(gone, all that has expired by now) + used there`. Allocated rights that are not gone belong to the
//! current slice. A late refund lowers its slice's usage, so the same formula gives how much is returned and how much
//! of it would have expired meanwhile.

use std::collections::BTreeMap;

use super::account::Account;
use crate::ledger::collections::vec_map::VecMap;
use crate::wallet::Wallets;

/// A token bucket's rights on one replica, over all slices.
#[derive(Debug)]
pub(crate) struct Carry {
    lifetime: u64,
    /// The first slice of which this replica has not taken its share yet.
    pub(in crate::ledger) next: u64,
    /// This replica's share of each slice, kept while it still affects the balance.
    shares: BTreeMap<u64, u64>,
    /// How much of `shares` was used or expired when the last closed slice ended.
    gone: i64,
    /// Shares of slices without an account, which are in no wallet yet.
    loose: u64,
}

impl Carry {
    /// Returns an empty bucket whose first share is that of slice `first`.
    pub(in crate::ledger) const fn new(lifetime: u64, first: u64) -> Self {
        Self { lifetime, next: first, shares: BTreeMap::new(), gone: 0, loose: 0 }
    }

    /// Skips expired slices, and returns those before `slice` whose shares were not taken and could still be spent in
    /// it.
    pub(in crate::ledger) fn unallocated(&mut self, slice: u64) -> std::ops::Range<u64> {
        self.next = self.peek_unallocated(slice).start;
        self.next..slice
    }

    /// Returns the unexpired slices before `slice` whose shares were not taken, without changing any state.
    pub(in crate::ledger) fn peek_unallocated(&self, slice: u64) -> std::ops::Range<u64> {
        self.next.max((slice + 1).saturating_sub(self.lifetime))..slice
    }

    /// Returns what [`Carry::advance`] would carry over into a current slice that is still unused. A negative value is
    /// debt. `late` is the sum of the earlier shares that would be taken on its first use.
    pub(in crate::ledger) fn left_for(&self, current: u64, late: u64, open: &VecMap<Account>, ring: &Wallets) -> i64 {
        let first = open.keys().next().unwrap_or(current).min(current);
        let mut gone = self.gone.max(self.expired(first));
        for account in open.values().take_while(|account| account.window.number() < current) {
            gone = gone.max(self.expired(account.window.number())) + account.own_use(ring);
        }
        let allocated: u64 = self.shares.range(..current).map(|(_, share)| share).sum();
        (allocated + late) as i64 - gone.max(self.expired(current))
    }

    /// Returns the sum of the shares of slices in `from..slice` that have not expired by `slice`.
    pub(in crate::ledger) fn shares_alive(&self, from: u64, slice: u64) -> u64 {
        let from = from.max((slice + 1).saturating_sub(self.lifetime)).min(slice);
        self.shares.range(from..slice).map(|(_, share)| share).sum()
    }

    /// Records this replica's share of a slice, or that it has none. Must be called in slice order.
    pub(in crate::ledger) fn allocate(&mut self, slice: u64, share: Option<u64>) {
        self.next = self.next.max(slice + 1);
        if let Some(share) = share {
            self.shares.insert(slice, share);
        }
    }

    /// Records the share of a past slice that never had an account.
    pub(in crate::ledger) fn allocate_late(&mut self, slice: u64, share: Option<u64>) {
        self.allocate(slice, share);
        self.loose += share.unwrap_or(0);
    }

    /// Moves the unspent rights of earlier slices into the current one, or deducts their late overruns from it.
    pub(in crate::ledger) fn advance(&mut self, current: u64, open: &mut VecMap<Account>, ring: &Wallets) {
        let first = open.keys().next().unwrap_or(current).min(current);
        self.drop_before(first);
        let mut gone = self.gone;
        for account in open.range_mut(..current) {
            let slice = account.window.number();
            // Setting the queued bit disables the fast path for this slice, so the usage read below stays valid.
            ring.set_queued(slice, true);
            gone = gone.max(self.expired(slice)) + account.own_use(ring);
        }
        gone = gone.max(self.expired(current));
        let allocated: u64 = self.shares.range(..current).map(|(_, share)| share).sum();
        let Some(carried) = open.get(&current).map(|account| account.carried) else { return };
        let change = allocated as i64 - gone - carried;
        if change > 0 {
            let mut found = self.loose.min(change as u64);
            for account in open.range_mut(..current).iter_mut().rev() {
                found += account.carry_out(change as u64 - found, ring);
            }
            self.account(open, current).carry_in(found, ring);
        } else if change < 0 {
            self.account(open, current).carry_debt(change.unsigned_abs(), ring);
            let mut rest = change.unsigned_abs();
            for account in open.range_mut(..current).iter_mut().rev() {
                let part = rest.min(account.owned(ring).min(0).unsigned_abs());
                account.cover(part, ring);
                rest -= part;
            }
        }
        self.loose = 0;
    }

    /// Accounts for the usage of a slice that is closing. Must be called for the oldest slice first.
    pub(in crate::ledger) fn close(&mut self, slice: u64, account: &Account, ring: &Wallets) {
        self.drop_before(slice);
        self.gone = self.gone.max(self.expired(slice)) + account.own_use(ring);
        self.drop_before(slice + 1);
    }

    /// Empties the bucket, because rights that a replica allocated while running alone are not valid in a fleet.
    pub(in crate::ledger) fn forfeit(&mut self) {
        self.shares.clear();
        self.gone = 0;
        self.loose = 0;
    }

    /// Returns the sum of the shares that have expired by this slice.
    fn expired(&self, slice: u64) -> i64 {
        let Some(last) = slice.checked_sub(self.lifetime) else { return 0 };
        self.shares.range(..=last).map(|(_, share)| *share as i64).sum()
    }

    /// Forgets the shares that had expired before this slice.
    fn drop_before(&mut self, slice: u64) {
        let expired = self.expired(slice);
        if expired > 0 {
            self.gone = self.gone.max(expired) - expired;
            let alive = (slice + 1).saturating_sub(self.lifetime);
            self.shares = self.shares.split_off(&alive);
        }
    }

    fn account<'a>(&self, open: &'a mut VecMap<Account>, slice: u64) -> &'a mut Account {
        open.get_mut(&slice).expect("the caller checked that the slice is open")
    }
}
