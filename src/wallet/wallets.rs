//! All wallets (atomic spendable balances) of one quota, as the ledger sees them: one ring of per-window wallets for
//! each class of callers. Most quotas have a single ring.
//!
//! Callers take only from the wallets of their own class, so classes add no cost to the lock-free fast path. The ledger
//! moves quota between classes under its lock, and otherwise treats all classes as one balance. So only the sum matters
//! for enforcing the limit. Quota in the wrong class's wallet merely sends a request to the slow path, which moves it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use super::ring::{RING, WalletRing};
use super::word::TakeError;
use crate::quota::{ClassNo, Timestamp};

/// The wallets of one quota, for all classes of callers.
#[derive(Debug)]
pub(crate) struct Wallets {
    /// The wallets of the default class. New quota is credited here first.
    common: Arc<WalletRing>,
    /// The wallets of the other classes, starting with class number 1.
    classes: Vec<ClassWallets>,
}

#[derive(Debug)]
struct ClassWallets {
    ring: Arc<WalletRing>,
    /// The net amount moved into each wallet from other classes. This minus the balance is the class's usage.
    moved: [AtomicI64; RING],
}

impl Wallets {
    /// Creates the wallets of a quota that is in force from `from` on, with only the default class.
    pub(crate) fn new(from: Timestamp) -> Self {
        Self { common: Arc::new(WalletRing::new(from)), classes: Vec::new() }
    }

    /// Ensures that there are wallets for this many classes. `open` lists the numbers of the open windows.
    pub(crate) fn make_classes(&mut self, classes: usize, open: &[u64]) {
        while self.classes.len() + 1 < classes {
            let ring = WalletRing::new(self.from());
            ring.end_at(self.until());
            for number in open {
                ring.open(*number);
            }
            self.classes.push(ClassWallets { ring: Arc::new(ring), moved: std::array::from_fn(|_| AtomicI64::new(0)) });
        }
    }

    /// Returns the wallets that callers of a class take from.
    pub(crate) fn of(&self, class: ClassNo) -> &Arc<WalletRing> {
        self.own(class).map_or(&self.common, |own| &own.ring)
    }

    /// Returns whether a handle or a permit still refers to these wallets.
    pub(crate) fn is_shared(&self) -> bool {
        self.rings().any(|ring| Arc::strong_count(ring) > 1)
    }

    pub(crate) fn from(&self) -> Timestamp {
        self.common.from()
    }

    pub(crate) fn until(&self) -> Timestamp {
        self.common.until()
    }

    /// See [`WalletRing::end_at`].
    pub(crate) fn end_at(&self, until: Timestamp) {
        for ring in self.rings() {
            ring.end_at(until);
        }
    }

    pub(crate) fn is_in_force(&self, at: Timestamp) -> bool {
        self.common.is_in_force(at)
    }

    pub(crate) fn open(&self, number: u64) {
        for ring in self.rings() {
            ring.open(number);
        }
        for class in &self.classes {
            class.moved(number).store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn close(&self, number: u64) {
        for ring in self.rings() {
            ring.close(number);
        }
    }

    pub(crate) fn set_queued(&self, number: u64, queued: bool) {
        for ring in self.rings() {
            ring.set_queued(number, queued);
        }
    }

    pub(crate) fn balance(&self, number: u64) -> i64 {
        self.rings().map(|ring| ring.balance(number)).sum()
    }

    pub(crate) fn refunded(&self, number: u64) -> u64 {
        self.rings().map(|ring| ring.refunded(number)).sum()
    }

    /// Returns the total units of the requests rejected since the last call.
    pub(crate) fn take_rejected(&self) -> u64 {
        self.rings().fold(0, |sum, ring| sum.saturating_add(ring.rejected.swap(0, Ordering::Relaxed)))
    }

    pub(crate) fn credit(&self, number: u64, amount: u64) {
        self.common.credit(number, amount);
    }

    /// Deducts an amount, even if that makes the balance negative.
    pub(crate) fn charge(&self, number: u64, amount: u64) {
        self.common.charge(number, amount);
        self.pay_debts(number);
    }

    /// Empties the wallets of all classes for a window, and returns the amount taken.
    pub(crate) fn take_all(&self, number: u64) -> u64 {
        self.pay_debts(number);
        for class in self.classes().skip(1) {
            self.shift(number, class, ClassNo::DEFAULT, u64::MAX);
        }
        self.common.take_up_to(number, u64::MAX)
    }

    /// Takes an amount from a class's wallet if the balance covers it, even if requests are queued. An amount of zero
    /// fails while any class is in debt, because the request may still be charged for this unit later.
    ///
    /// # Errors
    /// Returns the reason, and takes nothing.
    pub(crate) fn take(&self, class: ClassNo, number: u64, amount: u64) -> Result<(), TakeError> {
        if amount == 0 && self.is_in_debt(number) {
            return Err(TakeError::Short);
        }
        self.of(class).take_past_queued(number, amount)
    }

    /// Takes an amount if at least `floor` remains afterwards, over all classes.
    ///
    /// # Errors
    /// Returns the reason. The total balance is unchanged.
    pub(crate) fn take_above(&self, number: u64, amount: u64, floor: u64) -> Result<(), TakeError> {
        if self.classes.is_empty() {
            return self.common.take_above(number, amount, floor);
        }
        if i128::from(self.balance(number)) - i128::from(floor) < i128::from(amount) {
            return Err(TakeError::Short);
        }

        // A lock-free reservation may spend the balance after the check above. That is harmless, because it could
        // equally have run just afterwards.
        self.gather(number, ClassNo::DEFAULT, amount, |_| 0);
        self.common.take_above(number, amount, 0)
    }

    /// Returns a class's net usage of a window. Always 0 for the default class, which is not tracked here.
    pub(crate) fn used_by(&self, class: ClassNo, number: u64) -> i64 {
        self.own(class).map_or(0, |own| own.moved(number).load(Ordering::Relaxed) - own.ring.balance(number))
    }

    /// Tops up a class's wallet to `wanted` from the other classes' wallets, leaving each of them the amount that
    /// `kept` returns.
    pub(crate) fn gather(&self, number: u64, class: ClassNo, wanted: u64, kept: impl Fn(ClassNo) -> u64) {
        let wanted = i64::try_from(wanted).unwrap_or(i64::MAX);
        for from in self.classes().filter(|from| *from != class) {
            let missing = wanted.saturating_sub(self.of(class).balance(number));
            if missing <= 0 {
                return;
            }

            let spare = self.of(from).balance(number).saturating_sub_unsigned(kept(from));
            self.shift(number, from, class, missing.min(spare).max(0) as u64);
        }
    }

    /// Moves up to `max` from one class's wallet to another's.
    fn shift(&self, number: u64, from: ClassNo, to: ClassNo, max: u64) {
        let taken = self.of(from).take_up_to(number, max);
        if taken > 0 {
            self.of(to).credit(number, taken);
            self.record_moved(from, number, -(taken as i64));
            self.record_moved(to, number, taken as i64);
        }
    }

    fn record_moved(&self, class: ClassNo, number: u64, change: i64) {
        if let Some(own) = self.own(class) {
            own.moved(number).fetch_add(change, Ordering::Relaxed);
        }
    }

    /// Covers negative class balances from the wallets of other classes.
    pub(crate) fn pay_debts(&self, number: u64) {
        if self.has_classes() {
            for class in self.classes() {
                // Topping a wallet up to 0 covers exactly its debt.
                self.gather(number, class, 0, |_| 0);
            }
        }
    }

    /// Returns the numbers of all classes that have wallets here.
    pub(crate) fn classes(&self) -> impl Iterator<Item = ClassNo> + use<> {
        (0..=self.classes.len() as u8).map(ClassNo)
    }

    /// Returns whether any class besides `default` has wallets.
    pub(crate) const fn has_classes(&self) -> bool {
        !self.classes.is_empty()
    }

    /// Returns whether there are classes and one has a negative balance. Lock-free reservations by the other classes
    /// could then spend the quota needed to cover it.
    pub(crate) fn is_in_debt(&self, number: u64) -> bool {
        self.has_classes() && self.rings().any(|ring| ring.balance(number) < 0)
    }

    /// Returns the wallets of a class, if it has its own.
    fn own(&self, class: ClassNo) -> Option<&ClassWallets> {
        usize::from(class.0).checked_sub(1).and_then(|index| self.classes.get(index))
    }

    fn rings(&self) -> impl Iterator<Item = &Arc<WalletRing>> {
        std::iter::once(&self.common).chain(self.classes.iter().map(|class| &class.ring))
    }
}

impl ClassWallets {
    fn moved(&self, number: u64) -> &AtomicI64 {
        &self.moved[number as usize % RING]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CLASSES: u8 = 3;

    fn wallets() -> Wallets {
        let mut wallets = Wallets::new(Timestamp::ZERO);
        wallets.make_classes(CLASSES.into(), &[]);
        wallets.open(7);
        wallets
    }

    #[test]
    fn class_added_later_gets_the_open_windows() {
        let mut wallets = Wallets::new(Timestamp::ZERO);
        wallets.open(7);
        wallets.credit(7, 100);
        wallets.make_classes(2, &[7]);
        wallets.gather(7, ClassNo(1), 60, |_| 30);
        assert_eq!((wallets.of(ClassNo(1)).balance(7), wallets.balance(7)), (60, 100));
        wallets.gather(7, ClassNo(1), 80, |_| 30);
        assert_eq!(wallets.of(ClassNo::DEFAULT).balance(7), 30, "the amount reserved for other classes is not moved");
    }

    proptest! {
        /// The ledger sees the same totals however the quota is spread over the classes' wallets.
        #[test]
        fn class_wallets_behave_like_a_single_wallet(
            steps in prop::collection::vec((0u8..7, 0..CLASSES, 0u64..1_000), 0..80),
        ) {
            let (wallets, one) = (wallets(), Wallets::new(Timestamp::ZERO));
            one.open(7);
            let mut used = [0_i64; CLASSES as usize];
            for (step, class, amount) in steps {
                let class = ClassNo(class);
                match step {
                    0 => [&wallets, &one].into_iter().for_each(|all| all.credit(7, amount)),
                    1 => {
                        wallets.pay_debts(7);
                        wallets.gather(7, class, amount, |_| 0);
                        let is_taken = wallets.take(class, 7, amount).is_ok();
                        prop_assert_eq!(is_taken, one.take(class, 7, amount).is_ok());
                        used[usize::from(class.0)] += if is_taken { amount as i64 } else { 0 };
                    }
                    2 => {
                        for all in [&wallets, &one] {
                            all.of(class).refund(7, amount);
                        }
                        used[usize::from(class.0)] -= amount as i64;
                    }
                    3 => {
                        for all in [&wallets, &one] {
                            all.of(class).charge(7, amount);
                        }
                        wallets.pay_debts(7);
                        used[usize::from(class.0)] += amount as i64;
                    }
                    4 => prop_assert_eq!(wallets.take_above(7, amount, 50), one.take_above(7, amount, 50)),
                    5 => [&wallets, &one].into_iter().for_each(|all| all.charge(7, amount)),
                    _ => prop_assert_eq!(wallets.take_all(7), one.take_all(7)),
                }
                prop_assert_eq!((wallets.balance(7), wallets.refunded(7)), (one.balance(7), one.refunded(7)));
                for class in (1..CLASSES).map(ClassNo) {
                    prop_assert_eq!(wallets.used_by(class, 7), used[usize::from(class.0)]);
                }
            }
        }
    }
}
