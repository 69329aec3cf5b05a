//! The till: what one caller's kept handles may spend of its limit, and in which window.
//!
//! The invariant it keeps: an operation for another window than the one that it was filled for changes nothing. A caller that
//! stops coming has nobody to close its till, and a wallet's generation repeats after 12 days; so the window's start
//! stands beside it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::word::Wallet;
use crate::quota::{Timestamp, Window};

/// See the [file's docs](self).
#[derive(Debug)]
pub(crate) struct Till {
    start: AtomicU64,
    end: AtomicU64,
    /// Other replicas ask for what is given back here: that is for who holds the account's lock.
    is_asked_for: AtomicBool,
    wallet: Wallet,
}

impl Till {
    /// Returns an empty one.
    pub(crate) fn new() -> Self {
        let start = AtomicU64::new(Timestamp::NEVER.unix_ms());
        Self { start, end: AtomicU64::new(0), is_asked_for: AtomicBool::new(false), wallet: Wallet::open(0, 0) }
    }

    /// Takes an amount of the window that starts then, and says whether it was there.
    #[inline]
    pub(crate) fn take(&self, start: Timestamp, amount: u64) -> bool {
        self.is_for(start) && self.wallet.take(generation(start), amount).is_ok()
    }

    /// Takes an amount of the window that runs now, if the till was filled for that one, and returns its start.
    #[inline]
    pub(crate) fn take_now(&self, now: Timestamp, amount: u64) -> Option<Timestamp> {
        // The end is written last and read first, so that no earlier start is seen with it.
        let end = self.end.load(Ordering::Acquire);
        let start = self.start.load(Ordering::Relaxed);
        let is_running = (start..end).contains(&now.unix_ms());
        let start = Timestamp::from_unix_ms(start);
        (is_running && self.wallet.take(generation(start), amount).is_ok()).then_some(start)
    }

    /// Puts back what was taken in that window and not used. Says `false`, and changes nothing, if the till is closed or
    /// others ask for it.
    #[inline]
    pub(crate) fn put(&self, start: Timestamp, amount: u64) -> bool {
        self.is_for(start)
            && !self.is_asked_for.load(Ordering::Relaxed)
            && self.wallet.put(generation(start), amount).is_some()
    }

    /// Returns what there is of that window.
    pub(crate) fn peek(&self, start: Timestamp) -> u64 {
        let balance = if self.is_for(start) { self.wallet.peek(generation(start)) } else { None };
        balance.map_or(0, i64::unsigned_abs)
    }

    /// Fills it for that window. Only for the holder of the account's lock, as is [`Till::empty`].
    pub(crate) fn fill(&self, window: Window, balance: u64, is_asked_for: bool) {
        let start = window.start();
        self.start.store(start.unix_ms(), Ordering::Relaxed);
        self.end.store(window.end().unix_ms(), Ordering::Release);
        self.is_asked_for.store(is_asked_for, Ordering::Relaxed);
        self.wallet.reopen(generation(start), balance);
    }

    /// Returns what there is of that window, and leaves the till closed.
    pub(crate) fn empty(&self, start: Timestamp) -> u64 {
        let left = if self.is_for(start) { self.wallet.close(generation(start)) } else { None };
        left.map_or(0, i64::unsigned_abs)
    }

    #[inline]
    fn is_for(&self, start: Timestamp) -> bool {
        self.start.load(Ordering::Relaxed) == start.unix_ms()
    }
}

/// Returns what tells two windows apart that follow one another: callers' are at least a second long.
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
    fn a_till_serves_its_own_window_alone() {
        let till = Till::new();
        assert!(!till.take(Timestamp::ZERO, 0) && !till.take(Timestamp::NEVER, 1));
        till.fill(MINUTE, 10, false);
        // After 2^20 s the wallet's generation is the same.
        for other in [61_000, 60_000 + (1_000 << 20)].map(Timestamp::from_unix_ms) {
            assert!(!till.take(other, 1) && !till.put(other, 1));
            assert_eq!((till.peek(other), till.empty(other)), (0, 0));
        }
        assert!(till.take(WINDOW, 4) && !till.take(WINDOW, 7));
        assert!(till.put(WINDOW, 3));
        assert_eq!(till.peek(WINDOW), 9);
    }

    #[test]
    fn a_till_serves_while_its_window_runs() {
        let till = Till::new();
        let at = |ms: u64| till.take_now(Timestamp::from_unix_ms(ms), 1);
        assert_eq!([0, 60_000, u64::MAX].map(at), [None; 3]);
        till.fill(MINUTE, 2, false);
        assert_eq!([59_999, 60_000, 119_999, 120_000, 119_999].map(at), [None, Some(WINDOW), Some(WINDOW), None, None]);
    }

    #[test]
    fn a_till_that_is_empty_or_asked_for_takes_nothing_back() {
        let till = Till::new();
        till.fill(MINUTE, 10, true);
        assert!(till.take(WINDOW, 4) && !till.put(WINDOW, 1));
        assert_eq!(till.empty(WINDOW), 6);
        assert!(!till.put(WINDOW, 1) && !till.take(WINDOW, 0));
        assert_eq!(till.empty(WINDOW), 0);
    }

    #[test]
    fn nothing_is_lost_between_handles_and_who_empties_it() {
        let till = Till::new();
        till.fill(MINUTE, 100_000, false);
        let (mut left, mut taken) = (0, 0);
        std::thread::scope(|scope| {
            let handles: Vec<_> =
                (0..2).map(|_| scope.spawn(|| (0..20_000).filter(|_| till.take(WINDOW, 1)).count() as u64)).collect();
            for _ in 0..1_000 {
                left = till.empty(WINDOW);
                till.fill(MINUTE, left, false);
            }
            taken = handles.into_iter().map(|handle| handle.join().expect("no panic")).sum();
        });
        assert_eq!(till.empty(WINDOW) + taken, 100_000);
    }
}
