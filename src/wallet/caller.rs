//! The caller wallet: the balance that one caller's requests can spend without a lock, and the window it belongs to.
//!
//! Invariant: an operation for a different window than the one it was filled for changes nothing. The balance is tagged
//! with a 20-bit window number (its generation), which repeats after 12 days. Nothing closes the wallet of a caller
//! that goes idle, so the window's full start time is stored as well.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::word::Wallet;
use crate::quota::{Timestamp, Window};

/// The lock-free balance of one caller in one window.
#[derive(Debug)]
pub(crate) struct CallerWallet {
    start: AtomicU64,
    end: AtomicU64,
    /// Set when other replicas need this caller's quota. Refunds then bypass this wallet and go through the lock on the
    /// caller's account, so that they can be passed on.
    wanted_by_peers: AtomicBool,
    wallet: Wallet,
}

impl CallerWallet {
    /// Creates an empty wallet that belongs to no window.
    pub(crate) fn new() -> Self {
        let start = AtomicU64::new(Timestamp::NEVER.unix_ms());
        Self { start, end: AtomicU64::new(0), wanted_by_peers: AtomicBool::new(false), wallet: Wallet::open(0, 0) }
    }

    /// Takes an amount from the window that begins at `start`. Returns whether the balance covered it.
    #[inline]
    pub(crate) fn take(&self, start: Timestamp, amount: u64) -> bool {
        self.is_for(start) && self.wallet.take(generation(start), amount).is_ok()
    }

    /// Takes an amount if the wallet belongs to the current window and covers it. Returns the window's start on
    /// success.
    #[inline]
    pub(crate) fn take_now(&self, now: Timestamp, amount: u64) -> Option<Timestamp> {
        // `end` is written last and read first, so a new `end` is never paired with an old `start`.
        let end = self.end.load(Ordering::Acquire);
        let start = self.start.load(Ordering::Relaxed);
        let is_running = (start..end).contains(&now.unix_ms());
        let start = Timestamp::from_unix_ms(start);
        (is_running && self.wallet.take(generation(start), amount).is_ok()).then_some(start)
    }

    /// Refunds an amount that was taken in the window that begins at `start`. Returns `false`, and changes nothing, if
    /// the wallet is closed or other replicas need the refunds.
    #[inline]
    pub(crate) fn put(&self, start: Timestamp, amount: u64) -> bool {
        self.is_for(start)
            && !self.wanted_by_peers.load(Ordering::Relaxed)
            && self.wallet.put(generation(start), amount).is_some()
    }

    /// Returns the balance for the window that begins at `start`, or 0 if the wallet belongs to another.
    pub(crate) fn peek(&self, start: Timestamp) -> u64 {
        let balance = if self.is_for(start) { self.wallet.peek(generation(start)) } else { None };
        balance.map_or(0, i64::unsigned_abs)
    }

    /// Opens the wallet for a window with this balance. The lock on the caller's account must be held, as for
    /// [`CallerWallet::empty`].
    pub(crate) fn fill(&self, window: Window, balance: u64, wanted_by_peers: bool) {
        let start = window.start();
        self.start.store(start.unix_ms(), Ordering::Relaxed);
        self.end.store(window.end().unix_ms(), Ordering::Release);
        self.wanted_by_peers.store(wanted_by_peers, Ordering::Relaxed);
        self.wallet.reopen(generation(start), balance);
    }

    /// Closes the wallet and returns its balance, if it belongs to the window that begins at `start`. Otherwise returns
    /// 0.
    pub(crate) fn empty(&self, start: Timestamp) -> u64 {
        let left = if self.is_for(start) { self.wallet.close(generation(start)) } else { None };
        left.map_or(0, i64::unsigned_abs)
    }

    #[inline]
    fn is_for(&self, start: Timestamp) -> bool {
        self.start.load(Ordering::Relaxed) == start.unix_ms()
    }
}

/// Returns the number that tags a wallet's balance as belonging to this window. Per-caller windows last at least a
/// second, so consecutive windows get different values.
#[inline]
const fn generation(start: Timestamp) -> u64 {
    start.unix_ms() / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quota::WindowLength;

    const WINDOW: Timestamp = Timestamp::from_unix_ms(60_000);
    const MINUTE: Window = WindowLength::MINUTE.window_at(WINDOW);

    #[test]
    fn operations_for_another_window_change_nothing() {
        let wallet = CallerWallet::new();
        assert!(!wallet.take(Timestamp::ZERO, 0) && !wallet.take(Timestamp::NEVER, 1));
        wallet.fill(MINUTE, 10, false);
        // The second time is 2^20 s later, when the wallet's 20-bit window tag has wrapped around to the same value.
        for other in [61_000, 60_000 + (1_000 << 20)].map(Timestamp::from_unix_ms) {
            assert!(!wallet.take(other, 1) && !wallet.put(other, 1));
            assert_eq!((wallet.peek(other), wallet.empty(other)), (0, 0));
        }
        assert!(wallet.take(WINDOW, 4) && !wallet.take(WINDOW, 7));
        assert!(wallet.put(WINDOW, 3));
        assert_eq!(wallet.peek(WINDOW), 9);
    }

    #[test]
    fn take_now_succeeds_only_during_the_window() {
        let wallet = CallerWallet::new();
        let at = |ms: u64| wallet.take_now(Timestamp::from_unix_ms(ms), 1);
        assert_eq!([0, 60_000, u64::MAX].map(at), [None; 3]);
        wallet.fill(MINUTE, 2, false);
        assert_eq!([59_999, 60_000, 119_999, 120_000, 119_999].map(at), [None, Some(WINDOW), Some(WINDOW), None, None]);
    }

    #[test]
    fn refund_is_rejected_when_closed_or_wanted_by_peers() {
        let wallet = CallerWallet::new();
        wallet.fill(MINUTE, 10, true);
        assert!(wallet.take(WINDOW, 4) && !wallet.put(WINDOW, 1));
        assert_eq!(wallet.empty(WINDOW), 6);
        assert!(!wallet.put(WINDOW, 1) && !wallet.take(WINDOW, 0));
        assert_eq!(wallet.empty(WINDOW), 0);
    }

    #[test]
    fn concurrent_take_and_empty_lose_nothing() {
        let wallet = CallerWallet::new();
        wallet.fill(MINUTE, 100_000, false);
        let (mut left, mut taken) = (0, 0);
        std::thread::scope(|scope| {
            let handles: Vec<_> =
                (0..2).map(|_| scope.spawn(|| (0..20_000).filter(|_| wallet.take(WINDOW, 1)).count() as u64)).collect();
            for _ in 0..1_000 {
                left = wallet.empty(WINDOW);
                wallet.fill(MINUTE, left, false);
            }
            taken = handles.into_iter().map(|handle| handle.join().expect("no panic")).sum();
        });
        assert_eq!(wallet.empty(WINDOW) + taken, 100_000);
    }
}
