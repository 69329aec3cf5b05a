//! The arithmetic of a takeover.

use crate::quota::Quota;

/// A gap of less than one part in this many of the capacity is not issued.
const RESOLUTION: u64 = 100;

/// The unspent rights of the pods that count.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Holdings {
    /// The sums of the positive and of the negative balances that reachable pods have reported.
    pub(crate) balances: i128,
    pub(crate) debts: i128,
    /// What the other pods may hold.
    pub(crate) assumed: i128,
}

impl Holdings {
    pub(crate) fn add_balance(&mut self, balance: i64) {
        self.balances += i128::from(balance.max(0));
        self.debts -= i128::from(balance.min(0));
    }
}

/// The usage of one window, or of one slice of a bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownUsage {
    pub(crate) used: u64,
    /// Whether there may be more usage, of which no record exists. The whole amount then counts as used.
    pub(crate) is_incomplete: bool,
}

/// What one replica knows about the running window of a quota.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    /// The amount of the window, or the refill of one slice.
    pub(crate) amount: u64,
    /// What has been released of the window, or the capacity of a bucket, within the provider's limit. Like `amount`,
    /// it follows the largest amount that is in force at any pod.
    pub(crate) released: u64,
    /// The same under this replica's amount, or under its configured one if that is lower.
    pub(crate) usable: u64,
    /// The usage of the windows that this one has replaced.
    pub(crate) replaced: u64,
    /// How many of a bucket's newest slices began after the last change, and so have lost nothing.
    pub(crate) unchanged_slices: usize,
    /// The usage of the window, or of each unexpired slice from the newest to the oldest.
    pub(crate) usage: Vec<KnownUsage>,
    pub(crate) holdings: Holdings,
}

impl Window {
    /// Returns the rights that certainly have no holder, or as a negative number those that certainly exist twice.
    pub(crate) fn gap(&self) -> i64 {
        let missing = self.missing();
        let gap = if missing > 0 { missing } else { -self.surplus() };
        // Only a small positive gap is ignored. A surplus counts however small it is.
        if (0..i128::from(self.usable / RESOLUTION)).contains(&gap) {
            return 0;
        }
        // After an amount was lowered, the surplus can be many times the new one.
        gap.clamp(-i128::from(Quota::MAX_AMOUNT), self.released.into()) as i64
    }

    /// Returns whether the known usage exceeds the released amount. It is false for a bucket, which refills.
    pub(crate) fn is_overspent(&self) -> bool {
        matches!(self.usage[..], [usage] if usage.used > self.released)
    }

    /// Returns how far the rights that pods hold or may hold fall short of the least that must be left.
    fn missing(&self) -> i128 {
        // A window's usage includes its debts. A bucket's debts can be older than its slices, and must not be forgiven.
        let Holdings { balances, debts, assumed } = self.holdings;
        let held = if self.usage.len() > 1 { balances + debts } else { balances - debts };
        self.least() - held.max(0) - assumed
    }

    /// A bucket has at least what it would have if it had been empty before any unexpired slice.
    fn least(&self) -> i128 {
        let slices = self.usage.len();
        // Going back from the newest slice, each step gives the refills of `count` slices minus their usage. A plain
        // window is one slice, for which that is the released amount minus its usage.
        let mut used = 0;
        let mut least = 0;
        for (usage, count) in self.usage.iter().zip(1..) {
            used += i128::from(if usage.is_incomplete { usage.used.max(self.amount) } else { usage.used });

            // Refills that have repaid a debt look lost, so only a period with a change counts.
            if count > self.unchanged_slices || count == slices {
                least = least.max(i128::from(self.usable) * count as i128 / slices as i128 - used);
            }
        }
        least - i128::from(self.replaced)
    }

    /// A bucket has at most what it would have if it had been full at the start of any unexpired slice.
    fn surplus(&self) -> i128 {
        // Going back from the newest slice, subtract each one's usage and add the refill that followed the slice
        // before.
        let mut level = i128::from(self.released);
        let mut most = level;
        for usage in &self.usage {
            level -= i128::from(usage.used);
            most = most.min(level);
            level += i128::from(self.amount);
        }

        // After a bucket was lowered, earlier usage can exceed its capacity. What would be issued again must not be taken back.
        let most = most.max(self.least()).max(0);

        let held = self.holdings.balances - self.holdings.debts;
        (held - most).max(0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn window(usage: &[u64], balances: &[i64]) -> Window {
        let released = 100 * usage.len() as u64;
        let usage = usage.iter().map(|used| KnownUsage { used: *used, is_incomplete: false }).collect();
        let mut holdings = Holdings::default();
        balances.iter().for_each(|balance| holdings.add_balance(*balance));
        Window { amount: 100, released, usable: released, replaced: 0, unchanged_slices: 0, usage, holdings }
    }

    #[test]
    fn gap_is_what_is_neither_used_nor_held() {
        assert_eq!(window(&[30], &[20, 10]).gap(), 40);
        assert_eq!(window(&[30], &[80, -10]).gap(), 0, "a debt is part of the usage");
        assert_eq!(window(&[30], &[50, 50]).gap(), -30);
        assert_eq!(window(&[0, 0, 0], &[299]).gap(), 0, "less than 1% is not issued");
        assert_eq!(window(&[0, 0, 0], &[301]).gap(), -1, "any surplus is taken back");
        assert_eq!(window(&[30], &[290, 290, 290]).gap(), -800, "the amount was lowered from 900");
        assert_eq!(window(&[130], &[20]).gap(), -20, "only unspent rights can be taken back");
    }

    #[test]
    fn incomplete_usage_counts_as_the_whole_amount() {
        let mut bucket = window(&[10, 0, 250], &[]);
        bucket.usage[1].is_incomplete = true;
        assert_eq!(bucket.gap(), 90);
        bucket.usage[2].used = 50;
        assert_eq!(bucket.gap(), 140);
    }

    #[test]
    fn buckets_old_debt_is_not_forgiven() {
        assert_eq!(window(&[0, 0, 0], &[-300]).gap(), 0);

        // The last two refills have repaid an overrun of 200.
        let repaid = Window { unchanged_slices: 2, ..window(&[0, 0, 500], &[]) };
        assert_eq!(repaid.gap(), 0);
    }

    #[test]
    fn what_is_issued_after_a_lowered_bucket_is_not_taken_back() {
        let used_under_the_old_amount = 500;
        assert_eq!(window(&[30, used_under_the_old_amount, 0], &[]).gap(), 70);
        assert_eq!(window(&[30, used_under_the_old_amount, 0], &[70]).gap(), 0);
        assert_eq!(window(&[30, used_under_the_old_amount, 0], &[90]).gap(), -20);
    }

    proptest! {
        /// Each step spends a part of an ideal bucket, which then gains one refill.
        #[test]
        fn ideal_bucket_has_no_gap_and_a_lost_one_regains_no_more(percents in prop::collection::vec(0..=100_u64, 7..30)) {
            let mut level = 700;
            let mut usage = Vec::new();
            for percent in percents {
                level = (level + 100).min(700);
                usage.insert(0, level * percent / 100);
                level -= usage[0];
            }

            prop_assert_eq!(window(&usage[..7], &[level as i64]).gap(), 0);
            prop_assert!(window(&usage[..7], &[]).gap() <= level as i64);
        }
    }
}
