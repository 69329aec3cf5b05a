//! The rule that decides what one pod may spend of one account (docs/internals/algorithm.md section 17).
//!
//! A pod's usage is *pending* until every member has accepted it. Pending usage must fit in the pod's share of what is
//! left, and confirmed usage reduces everybody's share. To get usage confirmed, a pod *proposes* it. A member accepts a
//! proposal only if its own pending usage still fits in its smaller share.
//!
//! Invariant: with G the confirmed usage of all pods, each pod's pending reservations are within its share of
//! `limit - G`. The shares add up to `limit - G`, so all reservations together are within the limit.

use super::key::Writer;
use crate::membership::share::share_by_rank;

/// A row that has been charged this much stops changing and admits nothing, so that its counters cannot overflow.
const MAX_CHARGED: u64 = 1 << 62;

/// One writer's usage of one account: a PN-counter. It is negative if the writer refunded what others had charged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Row {
    pub(super) writer: Writer,
    pub(super) charged: u64,
    pub(super) refunded: u64,
    /// The part of the usage that the writer has not proposed. Only the writer's own share covers it, so it does not
    /// reduce the others' shares. Zero is always a safe value for another pod's row.
    pub(super) unproposed: u64,
}

impl Row {
    fn used(&self) -> i128 {
        i128::from(self.charged) - i128::from(self.refunded)
    }

    const fn counters(&self) -> (u64, u64) {
        (self.charged, self.refunded)
    }
}

/// The rows of one account, sorted by writer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Rows(Box<[Row]>);

impl Rows {
    pub(super) fn iter(&self) -> impl Iterator<Item = &Row> {
        self.0.iter()
    }

    /// Returns a writer's row, which is empty if it has written nothing.
    pub(super) fn get(&self, writer: Writer) -> Row {
        self.find(writer).map_or(Row { writer, ..Row::default() }, |index| self.0[index])
    }

    /// Returns the usage of all writers.
    pub(super) fn used(&self) -> i128 {
        self.iter().map(Row::used).sum()
    }

    /// Returns the usage that is not known to be unproposed.
    fn proposed(&self) -> i128 {
        self.iter().map(|row| row.used() - i128::from(row.unproposed)).sum()
    }

    /// Merges a copy of a row. Counters merge by maximum, and `unproposed` comes from the newer copy.
    pub(super) fn merge(&mut self, copy: Row) {
        let known = self.get(copy.writer);
        let charged = known.charged.max(copy.charged);
        let refunded = known.refunded.max(copy.refunded);

        // Proposing lowers `unproposed` without changing the counters, so of two equal copies the lower is newer.
        // If each copy is ahead in one counter, neither describes the merged row, and zero is the safe value.
        let newest = [known, copy].into_iter().filter(|row| row.counters() == (charged, refunded));
        let unproposed = newest.map(|row| row.unproposed).min().unwrap_or(0);
        self.set(Row { writer: copy.writer, charged, refunded, unproposed });
    }

    /// Counts all of a writer's usage against everybody's share, as is necessary once it has no share itself.
    pub(super) fn count_fully(&mut self, writer: Writer) {
        self.set(Row { unproposed: 0, ..self.get(writer) });
    }

    fn find(&self, writer: Writer) -> Result<usize, usize> {
        self.0.binary_search_by_key(&writer, |row| row.writer)
    }

    fn set(&mut self, row: Row) {
        match self.find(row.writer) {
            Ok(index) => self.0[index] = row,
            Err(_) if row.counters() == (0, 0) => {}
            Err(index) => self.0 = [&self.0[..index], &[row], &self.0[index..]].concat().into(),
        }
    }
}

/// A pod's place among the members that divide an account.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) writer: Writer,
    /// The number of members, and how many of them come before this pod. `None` if the pod has no share.
    pub(super) rank: Option<(u64, u64)>,
    /// How many members' parts this pod has.
    pub(super) parts: u64,
}

impl Place {
    /// Returns this pod's share of `left`. The first members get the remainder of the division.
    fn share_of(&self, left: i128) -> i128 {
        let Some((members, before)) = self.rank else { return 0 };
        // Only one part can get a remainder. Any further parts are rounded down.
        let inherited = clamp(left) / members * (self.parts - 1);
        (share_by_rank(clamp(left), members, before) + inherited).into()
    }
}

/// A pod's state for one account besides its row. It is all zero once the pod's usage is confirmed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Own {
    /// Usage that is proposed and not confirmed yet.
    proposed: u64,
    /// Pending usage in the rows of pods whose shares this one has taken. Peers may lack those rows, so a refund in
    /// this pod's row cannot reduce it.
    pub(super) inherited: u64,
    /// An upper bound on the confirmed usage that holds until the next proposal. Without it, rows that arrive without
    /// their unproposed part would count twice: against their writer's share, and against everybody's.
    pub(super) frozen: Option<i128>,
    /// The most recent part of the pending usage, which was charged without a check: it had already happened.
    unchecked: u64,
    /// The largest limit that pending usage was checked against.
    limit: u64,
    /// Quota that some row has been charged for, but that no request has used. Mostly loans from peers.
    pub(super) credit: u64,
}

impl Own {
    /// Returns this pod's usage that is not confirmed yet.
    pub(super) fn pending(&self, rows: &Rows, writer: Writer) -> u64 {
        self.proposed.saturating_add(self.inherited).saturating_add(rows.get(writer).unproposed)
    }

    pub(super) const fn has_proposed(&self) -> bool {
        self.proposed > 0 || self.inherited > 0
    }

    /// Returns what the fleet has left, as far as this pod knows. It is negative if usage exceeds the limit.
    pub(super) fn left(&self, rows: &Rows, limit: u64) -> i128 {
        i128::from(limit) + i128::from(self.credit) - rows.used()
    }

    /// Returns the amount that the members' shares divide. Pending usage does not reduce it.
    pub(super) fn divided(&self, rows: &Rows, limit: u64) -> u64 {
        clamp(i128::from(limit) - self.counted(rows))
    }

    /// Returns what this pod may spend now.
    pub(super) fn available(&self, rows: &Rows, place: Place, limit: u64) -> u64 {
        let share = place.share_of(i128::from(limit) - self.counted(rows));
        let is_full = rows.get(place.writer).charged >= MAX_CHARGED;
        let spare = if is_full { 0 } else { clamp(share - i128::from(self.pending(rows, place.writer))) };
        // Usage that was charged without a check can leave the fleet with less than this pod's share and credit.
        spare.saturating_add(self.credit).min(clamp(self.left(rows, limit)))
    }

    /// Spends `cost` if it is available: first the credit, then this pod's share.
    pub(super) fn spend(&mut self, rows: &mut Rows, place: Place, limit: u64, cost: u64) -> bool {
        // The second test rejects a cost of zero once the limit is exceeded.
        if cost > self.available(rows, place, limit) || self.left(rows, limit) < 0 {
            return false;
        }

        let from_share = cost.saturating_sub(self.credit);
        self.credit -= cost - from_share;
        if from_share > 0 {
            self.charge(rows, place.writer, from_share);
            // `available` has just checked all pending usage against the share, including the unchecked part.
            self.unchecked = 0;
            self.limit = self.limit.max(limit);
        }
        true
    }

    /// Adds usage that has already happened, whether or not it fits.
    pub(super) fn charge(&mut self, rows: &mut Rows, writer: Writer, amount: u64) {
        let row = rows.get(writer);
        if row.charged < MAX_CHARGED {
            let amount = amount.min(MAX_CHARGED);
            rows.set(Row { charged: row.charged + amount, unproposed: row.unproposed.saturating_add(amount), ..row });
            self.unchecked = self.unchecked.saturating_add(amount);
        }
    }

    /// Refunds usage, pending usage first. A refund of confirmed usage raises everybody's share.
    pub(super) fn refund(&mut self, rows: &mut Rows, writer: Writer, amount: u64) {
        let row = rows.get(writer);
        if row.charged < MAX_CHARGED {
            let unproposed = row.unproposed.saturating_sub(amount);
            rows.set(Row { refunded: row.refunded.saturating_add(amount), unproposed, ..row });
            // What exceeds the unproposed usage comes out of the proposed usage.
            self.proposed = self.proposed.saturating_sub(amount.saturating_sub(row.unproposed));
            self.unchecked = self.unchecked.saturating_sub(amount);
        }
    }

    /// Takes over a predecessor's pending usage, whose rows have been merged, and its bound on the confirmed usage.
    pub(super) fn inherit(&mut self, rows: &mut Rows, writer: Writer, pending: u64, bound: Option<u64>) {
        // Both are upper bounds on the same amount, so the lower one holds.
        self.frozen = self.frozen.into_iter().chain(bound.map(i128::from)).min();

        let row = rows.get(writer);
        let pending = pending.min(MAX_CHARGED);
        if pending > 0 && row.charged < MAX_CHARGED {
            // `counted` subtracts `inherited` from the rows' proposed usage, so that must include the predecessor's.
            for other in rows.0.iter_mut().filter(|other| other.writer != writer) {
                other.unproposed = 0;
            }
            // Pending usage must never grow by more than `charged`: objections and the log rely on that. So the amount
            // is charged and refunded at once, which leaves the usage unchanged.
            rows.set(Row { charged: row.charged + pending, refunded: row.refunded.saturating_add(pending), ..row });
            self.inherited = self.inherited.saturating_add(pending);
        }
    }

    /// Proposes all pending usage. If that changes the row, acceptances of earlier proposals no longer count.
    pub(super) fn propose(&mut self, rows: &mut Rows, writer: Writer) {
        self.proposed = self.proposed.saturating_add(rows.get(writer).unproposed);
        self.frozen = None;
        rows.count_fully(writer);
    }

    /// Records that every member has accepted the latest proposal.
    pub(super) fn confirm(&mut self, row: Row) {
        self.proposed = 0;
        self.inherited = 0;
        // Only the unproposed usage is still pending, and the unchecked usage is a part of that.
        self.unchecked = self.unchecked.min(row.unproposed);
    }

    /// Returns whether this pod can accept a peer's proposal, which has been merged into `rows`.
    ///
    /// Two pods that have spent their shares would object to each other forever. So a proposal can include the row
    /// with which this pod objected. That usage is `included`: it is confirmed whenever the proposal is.
    pub(super) fn accepts(&self, rows: &Rows, place: Place, included: Option<Row>) -> bool {
        let row = rows.get(place.writer);
        let pending = self.pending(rows, place.writer);

        // Refunds since the objection may have been of that usage, so they all count against it.
        let included = included.map_or(0, |old| pending.saturating_sub(row.charged.saturating_sub(old.charged)));
        // Usage that was charged without a check has already happened, so it never causes an objection.
        let exposed = pending.saturating_sub(self.unchecked).saturating_sub(included);
        let left = i128::from(self.limit) - self.counted(rows) - i128::from(included);
        i128::from(exposed) <= place.share_of(left)
    }

    /// Returns an upper bound on the confirmed usage of the other pods, plus this pod's own confirmed usage.
    fn counted(&self, rows: &Rows) -> i128 {
        (rows.proposed() - i128::from(self.proposed) - i128::from(self.inherited)).min(self.max_confirmed(rows))
    }

    /// Returns an upper bound on the confirmed usage that any pod can use. This pod's proposals may be part of that.
    pub(super) fn max_confirmed(&self, rows: &Rows) -> i128 {
        rows.proposed().min(self.frozen.unwrap_or(i128::MAX))
    }
}

/// Converts an amount to the nearest `u64`.
pub(super) fn clamp(amount: i128) -> u64 {
    u64::try_from(amount.max(0)).unwrap_or(u64::MAX)
}
