//! A ring buffer of wallets for one quota, with one wallet for each window that can still be charged.
//!
//! Window number n uses cell n modulo [`RING`]. The ledger opens and closes windows under its lock. Handles and permits
//! take, refund and charge without a lock.

use std::sync::atomic::{AtomicU64, Ordering};

use super::word::{TakeError, Wallet, WalletState};
use crate::quota::Timestamp;

/// The number of windows of one quota that can have a wallet at the same time: the current one, the next one, and ended
/// ones in which requests can still settle. That is twelve for a sliding window, which is tracked as a series of short
/// windows, and two for most other kinds.
pub(crate) const RING: usize = 16;

/// The wallets of one quota, shared between the fast path and the ledger.
///
/// Read-only data of the fast path is kept elsewhere to avoid false sharing. Here it would be fetched again after every
/// write by another thread to the same cache line.
#[derive(Debug)]
#[repr(align(64))]
pub(crate) struct WalletRing {
    cells: [WindowCell; RING],
    /// The total units of the requests rejected since the last tick. They count towards demand.
    pub(crate) rejected: AtomicU64,
    /// Requests in `[from, until)`, in unix ms, are checked against this quota. Lock-free admission need not read
    /// these, because it fails outside the range anyway: such a window has no open wallet, and if `until` cuts a window
    /// short, its wallet is marked as having queued requests, which sends new ones through the ledger's lock.
    from: AtomicU64,
    until: AtomicU64,
}

/// The counters of one window.
#[derive(Debug)]
struct WindowCell {
    spendable: Wallet,
    /// The cumulative amount refunded. The cumulative amount reserved is not stored but derived, as quota owned -
    /// spendable + refunded, so that a reservation writes only one word.
    refunded: Wallet,
}

impl WalletRing {
    pub(crate) fn new(from: Timestamp) -> Self {
        // Start each wallet closed, by tagging it with a window number that never maps to its cell.
        Self {
            cells: std::array::from_fn(|index| WindowCell {
                spendable: Wallet::open(index as u64 + 1, 0),
                refunded: Wallet::open(index as u64 + 1, 0),
            }),
            rejected: AtomicU64::new(0),
            from: AtomicU64::new(from.unix_ms()),
            until: AtomicU64::new(Timestamp::NEVER.unix_ms()),
        }
    }

    /// Returns when requests start being checked against this quota.
    pub(crate) fn from(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.from.load(Ordering::Relaxed))
    }

    /// Returns when requests stop being checked against this quota.
    pub(crate) fn until(&self) -> Timestamp {
        Timestamp::from_unix_ms(self.until.load(Ordering::Relaxed))
    }

    /// Sets when requests stop being checked against this quota. Both the old and the new time must be later than any
    /// window that existing reservations were charged to, because a permit uses this time to work out those windows
    /// again when it settles.
    pub(crate) fn end_at(&self, until: Timestamp) {
        self.until.store(until.unix_ms(), Ordering::Relaxed);
    }

    /// Returns whether requests at this instant are checked against this quota.
    #[inline]
    pub(crate) fn is_in_force(&self, at: Timestamp) -> bool {
        self.from() <= at && at < self.until()
    }

    /// Takes an amount, and returns whether the balance covered it. An amount of zero succeeds only without debt,
    /// because the request may still use some of this unit and be charged for it later.
    #[inline(always)]
    pub(crate) fn reserve(&self, number: u64, amount: u64) -> bool {
        match amount {
            0 => self.cell(number).spendable.peek(number).is_some_and(|balance| balance >= 0),
            amount => self.take(number, amount).is_ok(),
        }
    }

    #[inline]
    pub(crate) fn take(&self, number: u64, amount: u64) -> Result<(), TakeError> {
        self.cell(number).spendable.take(number, amount)
    }

    pub(crate) fn take_past_queued(&self, number: u64, amount: u64) -> Result<(), TakeError> {
        self.cell(number).spendable.take_past_queued(number, amount)
    }

    /// Refunds all or part of a reservation. Returns `None` if its window has closed.
    #[inline]
    pub(crate) fn refund(&self, number: u64, amount: u64) -> Option<WalletState> {
        let cell = self.cell(number);
        // Update the balance before the refund total. The amount reserved is derived from both, so a concurrent reader
        // then computes too little, which the next gossip update corrects, and never too much.
        let after = cell.spendable.put(number, amount)?;
        cell.refunded.put(number, amount);
        Some(after)
    }

    /// Charges what a response used beyond its reservation.
    pub(crate) fn charge(&self, number: u64, amount: u64) -> Option<WalletState> {
        self.cell(number).spendable.charge(number, amount)
    }

    pub(crate) fn balance(&self, number: u64) -> i64 {
        self.cell(number).spendable.peek(number).unwrap_or(0)
    }

    pub(crate) fn take_up_to(&self, number: u64, max: u64) -> u64 {
        self.cell(number).spendable.take_up_to(number, max)
    }

    pub(crate) fn take_above(&self, number: u64, amount: u64, floor: u64) -> Result<(), TakeError> {
        self.cell(number).spendable.take_above(number, amount, floor)
    }

    pub(crate) fn set_queued(&self, number: u64, queued: bool) {
        self.cell(number).spendable.set_queued(number, queued);
    }

    pub(crate) fn credit(&self, number: u64, amount: u64) {
        self.cell(number).spendable.put(number, amount);
    }

    pub(crate) fn open(&self, number: u64) {
        let cell = self.cell(number);
        cell.refunded.reopen(number, 0);
        cell.spendable.reopen(number, 0);
    }

    pub(crate) fn close(&self, number: u64) {
        let cell = self.cell(number);
        // The next window's number never maps to this cell, so every later operation on it fails to match.
        cell.spendable.reopen(number + 1, 0);
        cell.refunded.reopen(number + 1, 0);
    }

    pub(crate) fn refunded(&self, number: u64) -> u64 {
        self.cell(number).refunded.peek(number).unwrap_or(0).max(0) as u64
    }

    #[inline]
    fn cell(&self, number: u64) -> &WindowCell {
        &self.cells[number as usize % RING]
    }
}
