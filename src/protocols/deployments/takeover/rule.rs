//! The arithmetic of a takeover, which is a pure function of what the pods have published.
//!
//! The *gap* is what the known usage leaves of a window, less what the pods that count would hold without their parts of
//! it. It is negative if rights exist twice. Spending, lending and taking a part do not change it.

use crate::quota::Quota;

/// A gap of less than one part in this many of the capacity is not taken over.
const RESOLUTION: u64 = 100;

/// What one pod has published about its unspent rights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Holding {
    /// It includes the part, and is negative for a debt.
    pub(crate) balance: i64,
    /// The pod's part of the gap, if it follows the gap.
    pub(crate) part: Option<i64>,
}

/// The unspent rights of the pods that count.
#[derive(Clone, Debug)]
pub(crate) struct Holdings {
    /// The sum of the published balances.
    balances: i128,
    own_debt: i128,
    peers_debts: i128,
    /// The parts of the pods that follow the gap, from the oldest pod.
    parts: Vec<i64>,
    /// The position of this replica in `parts`.
    own: usize,
    /// What the pods may hold beyond what they have published.
    pub(crate) assumed: i128,
}

impl Holdings {
    pub(crate) fn of_own(balance: i64, part: i64) -> Self {
        let own_debt = -i128::from(balance.min(0));
        Self { balances: balance.into(), own_debt, peers_debts: 0, parts: vec![part], own: 0, assumed: 0 }
    }

    /// Adds a peer. Call it for each, from the oldest.
    pub(crate) fn add_peer(&mut self, peer: Holding, is_older: bool) {
        self.balances += i128::from(peer.balance);
        self.peers_debts -= i128::from(peer.balance.min(0));

        let Some(part) = peer.part else { return };
        if is_older {
            self.parts.insert(self.own, part);
            self.own += 1;
        } else {
            self.parts.push(part);
        }
    }

    /// Returns what this replica must not spend, because its peers have spent it already.
    pub(crate) fn peers_debts(&self) -> u64 {
        self.peers_debts.min(Quota::MAX_AMOUNT.into()) as u64
    }

    fn taken(&self) -> i64 {
        self.parts.iter().sum()
    }

    /// Returns this replica's part once the parts add up to `gap`. Either the smallest parts rise to one level, or the
    /// largest fall to one. So no pod takes what another has yet to give up, and they can act in any order.
    fn own_part(&self, gap: i64) -> i64 {
        // A fall is a rise of the negated parts.
        let sign = if gap < self.taken() { -1 } else { 1 };
        let mut ascending = Vec::from_iter(self.parts.iter().map(|part| sign * part));
        ascending.sort_unstable();

        // Leave out the largest part for as long as it is above the level that the rest would give.
        let mut rest = sign * gap;
        while let Some(largest) = ascending.last().filter(|largest| **largest > rest.div_euclid(ascending.len() as i64))
        {
            rest -= largest;
            ascending.pop();
        }
        let level = rest.div_euclid(ascending.len() as i64);
        let remainder = rest.rem_euclid(ascending.len() as i64);

        let own = sign * self.parts[self.own];
        if own > level {
            return sign * own;
        }

        // The oldest of the pods that move get the remainder.
        let rank = self.parts[..self.own].iter().filter(|part| sign * **part <= level).count() as i64;
        let part = sign * (level + i64::from(rank < remainder));

        // Only a faulty peer's part can call for more.
        part.clamp(-(Quota::MAX_AMOUNT as i64), Quota::MAX_AMOUNT as i64)
    }
}

/// The bounds of this replica's part. They differ while some pod may hold more than it has published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PartBounds {
    pub(crate) least: i64,
    pub(crate) most: i64,
}

/// The usage of one window, or of one slice of a bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownUsage {
    pub(crate) used: u64,
    /// Whether there may be more usage, of which no record exists. The whole amount then counts as used.
    pub(crate) is_incomplete: bool,
    /// The part of `used` that may have been refunded since it was stored in a state file.
    pub(crate) maybe_refunded: u64,
}

impl KnownUsage {
    /// Returns the usage that has certainly not been refunded.
    pub(crate) fn least(self) -> u64 {
        self.used - self.maybe_refunded
    }
}

/// What one replica knows about the running window of a quota.
#[derive(Clone, Debug)]
pub(crate) struct Window {
    /// The amount of the window, or the refill of one slice.
    pub(crate) amount: u64,
    /// What has been released of the window, or the capacity of a bucket, within the provider's limit.
    pub(crate) released: u64,
    /// The same under the configured amount, if that is lower and not in force yet.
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
    /// Returns the part of the gap that this replica may take, and the part that it may keep.
    pub(crate) fn part_bounds(&self) -> PartBounds {
        PartBounds { least: self.holdings.own_part(self.certain_gap()), most: self.holdings.own_part(self.gap(0)) }
    }

    /// Returns how much of the gap the pods have yet to take.
    pub(crate) fn untaken(&self) -> u64 {
        (self.certain_gap() - self.holdings.taken()).clamp(0, self.released as i64) as u64
    }

    /// Returns how much of what the peers have taken they have yet to give up.
    pub(crate) fn peers_surplus(&self) -> u64 {
        let taken = self.holdings.taken();
        let taken_by_peers = taken - self.holdings.parts[self.holdings.own];
        (taken - self.gap(0)).min(taken_by_peers).clamp(0, Quota::MAX_AMOUNT as i64) as u64
    }

    /// Returns the gap if the pods hold all that they may, and have refunded none of the stored usage.
    fn certain_gap(&self) -> i64 {
        let Holdings { own_debt, peers_debts, assumed, .. } = self.holdings;
        let assumed = assumed + self.usage.iter().map(|usage| i128::from(usage.maybe_refunded)).sum::<i128>();

        // A window's usage includes its debts. A bucket's debts can be older than its slices and must not be forgiven,
        // so they count as held instead of owed.
        self.gap(if self.is_bucket() { assumed + 2 * (own_debt + peers_debts) } else { assumed })
    }

    /// Returns the gap if the pods hold `unpublished` beyond their balances. If what is left is only known within
    /// bounds, it is the value nearest to zero.
    fn gap(&self, unpublished: i128) -> i64 {
        let held = self.holdings.balances - i128::from(self.holdings.taken()) + unpublished;
        let gap = held.max(self.least_left(self.unchanged_slices)).min(self.most_left()) - held;

        // Only a small positive gap is ignored. Rights that exist twice count however few they are.
        if (0..i128::from(self.usable / RESOLUTION)).contains(&gap) {
            return 0;
        }
        // A gap can exceed the amount, because parts that were lent can be lost again. Only a faulty peer reaches this bound.
        let most = i128::from(Quota::MAX_AMOUNT);
        gap.clamp(-most, most) as i64
    }

    fn is_bucket(&self) -> bool {
        self.usage.len() > 1
    }

    /// A bucket has at least what it would have if it had been empty before any unexpired slice, other than the
    /// `skipped` newest ones. Refills that have repaid a debt look lost, so a takeover skips the slices without a change.
    fn least_left(&self, skipped: usize) -> i128 {
        let slices = self.usage.len();
        // Going back from the newest slice, each step gives the refills of `count` slices minus their usage. A plain
        // window is one slice, for which that is the released amount minus its usage.
        let mut used = 0;
        let mut least = i128::MIN;
        for (usage, count) in self.usage.iter().zip(1..) {
            used += i128::from(if usage.is_incomplete { usage.least().max(self.amount) } else { usage.least() });

            if count > skipped || count == slices {
                least = least.max(i128::from(self.usable) * count as i128 / slices as i128 - used);
            }
        }
        least - i128::from(self.replaced)
    }

    /// A bucket has at most what it would have if it had been full at the start of any unexpired slice.
    fn most_left(&self) -> i128 {
        // Going back from the newest slice, subtract each one's usage and add the refill that followed the slice
        // before.
        let mut level = i128::from(self.released);
        let mut most = level;
        for usage in &self.usage {
            level -= i128::from(usage.least());
            most = most.min(level);
            level += i128::from(self.amount);
        }

        // After a bucket was lowered, its earlier usage can exceed its capacity. That is no debt, so it keeps
        // every later refill.
        if self.is_bucket() { most.max(self.least_left(0)).max(0) } else { most }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a window with a refill of 100 for each slice, as the pod at position `me` sees it.
    fn view(usage: &[u64], pods: &[Holding], me: usize) -> Window {
        let mut holdings = Holdings::of_own(pods[me].balance, pods[me].part.unwrap_or(0));
        for (position, peer) in pods.iter().enumerate().filter(|(position, _)| *position != me) {
            holdings.add_peer(*peer, position < me);
        }

        let released = 100 * usage.len() as u64;
        let usage = usage.iter().map(|used| KnownUsage { used: *used, ..KnownUsage::default() }).collect();
        Window { amount: 100, released, usable: released, replaced: 0, unchanged_slices: 0, usage, holdings }
    }

    fn window(usage: &[u64], balances: &[i64]) -> Window {
        let pods = Vec::from_iter(balances.iter().map(|&balance| Holding { balance, part: Some(0) }));
        view(usage, &pods, 0)
    }

    #[test]
    fn gap_is_what_is_neither_used_nor_held() {
        assert_eq!(window(&[30], &[20, 10]).certain_gap(), 40);
        assert_eq!(window(&[30], &[80, -10]).certain_gap(), 0, "a debt is part of the usage");
        assert_eq!(window(&[30], &[50, 50]).certain_gap(), -30);
        assert_eq!(window(&[0, 0, 0], &[299]).certain_gap(), 0, "less than 1% is not taken over");
        assert_eq!(window(&[0, 0, 0], &[301]).certain_gap(), -1, "any surplus counts");
        assert_eq!(window(&[30], &[290, 290, 290]).certain_gap(), -800, "the amount was lowered from 900");
        assert_eq!(window(&[130], &[20]).certain_gap(), -50, "refunds must first make up for the excess");
    }

    #[test]
    fn unpublished_rights_stop_a_part_from_growing_but_do_not_shrink_it() {
        let mut window = window(&[30], &[20, 10]);
        window.holdings.assumed = 30;
        assert_eq!(window.part_bounds(), PartBounds { least: 5, most: 20 });
    }

    #[test]
    fn stored_usage_that_may_be_refunded_neither_raises_nor_lowers_a_part() {
        // The whole window was reserved when the total was stored, and the pods have since refunded 20 of at most 30.
        let mut window = window(&[100], &[10, 10]);
        window.usage[0].maybe_refunded = 30;
        let PartBounds { least, most } = window.part_bounds();
        assert!((least..=most).contains(&0), "the part must stay at 0, but is moved into {least}..={most}");
    }

    #[test]
    fn new_pod_leaves_a_gap_that_is_taken_as_it_is() {
        let pods = [(35, 20), (35, 20), (0, 0)].map(|(balance, part)| Holding { balance, part: Some(part) });
        assert_eq!([0, 1, 2].map(|me| view(&[30], &pods, me).part_bounds().most), [20, 20, 0]);
        assert_eq!([0, 1, 2].map(|me| view(&[5], &pods, me).part_bounds().most), [22, 22, 21]);
        assert_eq!([0, 1, 2].map(|me| view(&[45], &pods, me).part_bounds().most), [12, 13, 0]);
    }

    #[test]
    fn incomplete_usage_counts_as_the_whole_amount() {
        let mut bucket = window(&[10, 0, 250], &[0]);
        bucket.usage[1].is_incomplete = true;
        assert_eq!(bucket.certain_gap(), 90);
        bucket.usage[2].used = 50;
        assert_eq!(bucket.certain_gap(), 140);
    }

    #[test]
    fn buckets_old_debt_is_not_forgiven() {
        assert_eq!(window(&[0, 0, 0], &[-300]).part_bounds().least, 0);

        // The last two refills have repaid an overrun of 200.
        let repaid = Window { unchanged_slices: 2, ..window(&[0, 0, 500], &[0]) };
        assert_eq!(repaid.part_bounds().least, 0);
    }

    #[test]
    fn lowered_bucket_has_its_latest_refill() {
        let used_under_the_old_amount = 500;
        assert_eq!(window(&[30, used_under_the_old_amount, 0], &[0]).certain_gap(), 70);
        assert_eq!(window(&[30, used_under_the_old_amount, 0], &[90]).certain_gap(), -20);
    }

    #[test]
    fn lowered_bucket_keeps_a_refill_that_follows_the_last_change() {
        let refilled = Window { unchanged_slices: 1, ..window(&[0, 500, 0], &[100]) };
        assert_eq!(refilled.part_bounds(), PartBounds { least: 0, most: 0 });
    }

    fn holding() -> impl Strategy<Value = Holding> {
        (-100..200_i64, prop::option::weighted(0.8, -100..100_i64))
            .prop_map(|(balance, part)| Holding { balance, part })
    }

    proptest! {
        /// Whatever the pods have done before, one round leaves them what is left and no more, in whichever order they act.
        #[test]
        fn pods_with_the_same_rows_can_spend_at_most_what_is_left(
            used in 0..200_u64,
            mut pods in prop::collection::vec(holding(), 1..7),
        ) {
            pods[0].part.get_or_insert(0);
            let follow = |pods: &[Holding], me: usize| {
                let Some(before) = pods[me].part else { return pods[me] };
                let part = view(&[used], pods, me).part_bounds().most;
                Holding { balance: pods[me].balance - before + part, part: Some(part) }
            };
            let after = Vec::from_iter((0..pods.len()).map(|me| follow(&pods, me)));

            let mut in_turn = pods.clone();
            for me in (0..pods.len()).rev() {
                in_turn[me] = follow(&in_turn, me);
            }
            prop_assert_eq!(&in_turn, &after);

            let spendable = |me: usize| after[me].balance - view(&[used], &after, me).holdings.peers_debts() as i64;
            let left = 100 - used as i64;
            prop_assert!((0..after.len()).map(|me| spendable(me).max(0)).sum::<i64>() <= left.max(0));

            prop_assert_eq!(after.iter().map(|pod| pod.balance).sum::<i64>(), left);
            prop_assert!((0..after.len()).all(|me| follow(&after, me).part == after[me].part), "a second round changed a part");
        }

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

            prop_assert_eq!(window(&usage[..7], &[level as i64]).certain_gap(), 0);
            prop_assert!(window(&usage[..7], &[0]).certain_gap() <= level as i64);
        }
    }
}
