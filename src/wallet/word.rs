//! The wallet: the quota that a replica can spend in one window, packed into one atomic word.
//!
//! Invariants: [`Wallet::take`] never makes the balance negative, and an operation for a different window than the
//! wallet's changes nothing.
//!
//! # Layout
//!
//! ```text
//! 63                              21  20       19              0
//! [ balance: 43 bits, signed        | queued | generation: 20 bits ]
//! ```
//!
//! The generation is the window's number modulo 2^20, so a permit that outlives its window cannot touch a later one
//! that uses the same word. With one-second windows the generation repeats after 12 days.
//!
//! The queued bit is set while requests wait in the ledger's queue. A new request sees it in the same load that would
//! have admitted it, and a refund sees it in its compare-and-swap. So no new request overtakes queued ones, and no
//! refund fails to wake them (docs/decisions/0002).

use std::sync::atomic::{AtomicU64, Ordering};

/// Balances lie in `[-2^42, 2^42)`.
const BALANCE_MAX: i64 = (1 << 42) - 1;
const BALANCE_MIN: i64 = -(1 << 42);
const BALANCE_SHIFT: u32 = 21;
const QUEUED: u64 = 1 << 20;
const GENERATION: u64 = QUEUED - 1;

/// One atomic word that holds a balance, the window it belongs to, and whether requests are queued.
#[derive(Debug)]
pub(crate) struct Wallet(AtomicU64);

/// The reason why a take failed. The wallet is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TakeError {
    /// The balance is smaller than the amount.
    Short,
    /// Requests are queued, and new ones must wait behind them.
    Queued,
    /// The word belongs to another window.
    Closed,
}

/// A wallet's state immediately after a credit or a charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WalletState {
    /// The balance. A negative value is debt.
    pub(crate) balance: i64,
    /// Whether requests are queued and need to be woken.
    pub(crate) queued: bool,
}

impl Wallet {
    /// Returns a wallet that belongs to the window with this number.
    pub(crate) fn open(window: u64, balance: u64) -> Self {
        Self(AtomicU64::new(pack(bounded(balance), false, window)))
    }

    /// Reassigns the wallet to this window, with this balance and the queued bit cleared. Called under the ledger's
    /// lock, long after the previous window has closed.
    pub(crate) fn reopen(&self, window: u64, balance: u64) {
        self.0.store(pack(bounded(balance), false, window), Ordering::SeqCst);
    }

    /// Closes the wallet and returns its balance, or `None` if it belongs to another window.
    pub(crate) fn close(&self, window: u64) -> Option<i64> {
        // Tag the word with a window number far from that of any nearby window, so that later operations fail to match.
        let closed = pack(0, false, window + GENERATION / 2);
        let before = self.0.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |word| {
            ((word ^ window) & GENERATION == 0).then_some(closed)
        });
        before.ok().map(balance)
    }

    /// Takes `amount` if the balance covers it and no request is queued.
    ///
    /// # Errors
    /// Returns the reason, and takes nothing.
    #[inline]
    pub(crate) fn take(&self, window: u64, amount: u64) -> Result<(), TakeError> {
        let mut word = self.0.load(Ordering::Relaxed);
        loop {
            if (word ^ window) & GENERATION != 0 {
                return Err(TakeError::Closed);
            }
            if word & QUEUED != 0 {
                return Err(TakeError::Queued);
            }

            match self.try_take(word, amount) {
                Ok(()) => return Ok(()),
                Err(Some(seen)) => word = seen,
                Err(None) => return Err(TakeError::Short),
            }
        }
    }

    /// Takes `amount` if the balance covers it, even if requests are queued. The caller must hold the ledger's lock,
    /// and either be serving those requests or have allowed for them before transferring quota to a peer.
    ///
    /// # Errors
    /// Returns the reason, and takes nothing.
    pub(crate) fn take_past_queued(&self, window: u64, amount: u64) -> Result<(), TakeError> {
        self.take_above(window, amount, 0)
    }

    /// Takes `amount` if at least `floor` remains afterwards, even if requests are queued.
    ///
    /// # Errors
    /// Returns the reason, and takes nothing.
    pub(crate) fn take_above(&self, window: u64, amount: u64, floor: u64) -> Result<(), TakeError> {
        let mut word = self.0.load(Ordering::SeqCst);
        loop {
            if (word ^ window) & GENERATION != 0 {
                return Err(TakeError::Closed);
            }
            // The subtraction cannot overflow, because both operands fit in 43 bits.
            if balance(word) - bounded(floor) < bounded(amount) {
                return Err(TakeError::Short);
            }

            match self.try_take(word, amount) {
                Ok(()) => return Ok(()),
                Err(Some(seen)) => word = seen,
                Err(None) => return Err(TakeError::Short),
            }
        }
    }

    /// Takes up to `max`, even if requests are queued, and returns the amount taken. That is 0 if the balance is not
    /// positive or the window has closed. The caller must hold the ledger's lock.
    pub(crate) fn take_up_to(&self, window: u64, max: u64) -> u64 {
        let max = bounded(max);
        let taken = self.0.fetch_update(Ordering::SeqCst, Ordering::Relaxed, |word| {
            let has_some = (word ^ window) & GENERATION == 0 && balance(word) > 0;
            has_some.then(|| pack(balance(word) - max.min(balance(word)), word & QUEUED != 0, word))
        });
        taken.map_or(0, |word| max.min(balance(word)) as u64)
    }

    /// Adds `amount` to the balance. Returns `None`, and changes nothing, if the window has closed.
    #[inline]
    pub(crate) fn put(&self, window: u64, amount: u64) -> Option<WalletState> {
        self.add(window, bounded(amount))
    }

    /// Takes `amount` whether or not the balance covers it; a negative balance is debt.
    /// Returns `None`, and changes nothing, if the window has closed.
    pub(crate) fn charge(&self, window: u64, amount: u64) -> Option<WalletState> {
        self.add(window, -bounded(amount))
    }

    /// Returns the balance, or `None` if the word belongs to another window.
    pub(crate) fn peek(&self, window: u64) -> Option<i64> {
        let word = self.0.load(Ordering::SeqCst);
        ((word ^ window) & GENERATION == 0).then(|| balance(word))
    }

    /// Sets or clears the bit that marks requests as queued. Called under the ledger's lock.
    pub(crate) fn set_queued(&self, window: u64, queued: bool) {
        let _ = self.0.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |word| {
            let belongs = (word ^ window) & GENERATION == 0;
            belongs.then_some(if queued { word | QUEUED } else { word & !QUEUED })
        });
    }

    /// Makes one compare-and-swap attempt to take `amount`. Returns `Err(Some(current word))` if it should be retried,
    /// and `Err(None)` if the balance is too small.
    #[inline]
    fn try_take(&self, word: u64, amount: u64) -> Result<(), Option<u64>> {
        // Reject amounts above the maximum balance, which would wrap in the shift below.
        if amount > BALANCE_MAX as u64 || balance(word) < amount as i64 {
            return Err(None);
        }
        let taken = word - (amount << BALANCE_SHIFT);
        self.0.compare_exchange_weak(word, taken, Ordering::SeqCst, Ordering::Relaxed).map(drop).map_err(Some)
    }

    #[inline]
    fn add(&self, window: u64, amount: i64) -> Option<WalletState> {
        let mut word = self.0.load(Ordering::Relaxed);
        loop {
            if (word ^ window) & GENERATION != 0 {
                return None;
            }

            // The sum cannot overflow, because both operands fit in 43 bits.
            let balance = (balance(word) + amount).clamp(BALANCE_MIN, BALANCE_MAX);
            let queued = word & QUEUED != 0;
            let added = pack(balance, queued, word);

            match self.0.compare_exchange_weak(word, added, Ordering::SeqCst, Ordering::Relaxed) {
                Ok(_) => return Some(WalletState { balance, queued }),
                Err(seen) => word = seen,
            }
        }
    }
}

#[inline]
const fn balance(word: u64) -> i64 {
    (word as i64) >> BALANCE_SHIFT
}

#[inline]
const fn pack(balance: i64, queued: bool, window: u64) -> u64 {
    ((balance << BALANCE_SHIFT) as u64) | if queued { QUEUED } else { 0 } | (window & GENERATION)
}

/// Clamps an amount to the maximum balance. Quotas are at most half of that, so only absurd settlements are affected.
#[inline]
const fn bounded(amount: u64) -> i64 {
    if amount > BALANCE_MAX as u64 { BALANCE_MAX } else { amount as i64 }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn operations_for_another_window_change_nothing() {
        let wallet = Wallet::open(7, 100);
        assert_eq!(wallet.take(8, 1), Err(TakeError::Closed));
        assert_eq!(wallet.put(8, 1), None);
        assert_eq!(wallet.charge(8, 1), None);
        assert_eq!(wallet.peek(7), Some(100));
        assert_eq!(wallet.peek(8), None);
    }

    #[test]
    fn only_charge_can_create_debt() {
        let wallet = Wallet::open(1, 10);
        assert_eq!(wallet.take(1, 11), Err(TakeError::Short));
        assert_eq!(wallet.take(1, u64::MAX), Err(TakeError::Short));
        assert_eq!(wallet.take(1, 10), Ok(()));
        assert_eq!(wallet.charge(1, 5), Some(WalletState { balance: -5, queued: false }));
        assert_eq!(wallet.take(1, 0), Err(TakeError::Short));
        assert_eq!(wallet.put(1, 8), Some(WalletState { balance: 3, queued: false }));
    }

    #[test]
    fn queued_bit_blocks_take_and_is_reported_by_put() {
        let wallet = Wallet::open(3, 10);
        wallet.set_queued(3, true);
        assert_eq!(wallet.take(3, 1), Err(TakeError::Queued));
        assert_eq!(wallet.take_past_queued(3, 4), Ok(()));
        assert_eq!(wallet.put(3, 1), Some(WalletState { balance: 7, queued: true }));
        wallet.set_queued(3, false);
        assert_eq!(wallet.take(3, 7), Ok(()));
    }

    #[test]
    fn take_above_leaves_the_floor() {
        let wallet = Wallet::open(1, 10);
        assert_eq!(wallet.take_above(1, 4, 7), Err(TakeError::Short));
        assert_eq!(wallet.take_above(1, 3, 7), Ok(()));
        assert_eq!(wallet.take_above(2, 0, 0), Err(TakeError::Closed));
        assert_eq!(wallet.peek(1), Some(7));
    }

    #[test]
    fn take_up_to_drains_the_balance_but_leaves_debt() {
        let wallet = Wallet::open(1, 10);
        wallet.set_queued(1, true);
        assert_eq!(wallet.take_up_to(2, u64::MAX), 0);
        let taken = [3, u64::MAX, u64::MAX].map(|max| wallet.take_up_to(1, max));
        assert_eq!(taken, [3, 7, 0]);
        assert_eq!(wallet.charge(1, 5), Some(WalletState { balance: -5, queued: true }));
        assert_eq!((wallet.take_up_to(1, u64::MAX), wallet.peek(1)), (0, Some(-5)));
    }

    #[test]
    fn concurrent_takes_never_exceed_the_balance() {
        let wallet = Wallet::open(1, 10_000);
        let taken: u64 = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..2)
                .map(|_| scope.spawn(|| (0..9_000).filter(|_| wallet.take(1, 1).is_ok()).count() as u64))
                .collect();
            threads.into_iter().map(|thread| thread.join().expect("no panic")).sum()
        });
        assert_eq!(taken, 10_000);
        assert_eq!(wallet.peek(1), Some(0));
    }

    proptest! {
        #[test]
        fn pack_round_trips(balance in BALANCE_MIN..=BALANCE_MAX, queued: bool, window: u64) {
            let word = pack(balance, queued, window);
            prop_assert_eq!(super::balance(word), balance);
            prop_assert_eq!(word & QUEUED != 0, queued);
            prop_assert_eq!(word & GENERATION, window & GENERATION);
        }

        #[test]
        fn wallet_behaves_like_an_integer_counter(start in 0u64..1_000_000, steps in prop::collection::vec((0u8..3, 0u64..100_000), 0..64)) {
            let wallet = Wallet::open(9, start);
            let mut model = start as i64;
            for (kind, amount) in steps {
                match kind {
                    0 => {
                        let fits = model >= amount as i64;
                        prop_assert_eq!(wallet.take(9, amount).is_ok(), fits);
                        if fits { model -= amount as i64; }
                    }
                    1 => { wallet.put(9, amount); model += amount as i64; }
                    _ => { wallet.charge(9, amount); model -= amount as i64; }
                }
                prop_assert_eq!(wallet.peek(9), Some(model));
            }
        }
    }
}
