//! Reserving, settling and reading an account.

use super::{Figures, LongWindowState, Outcome, Request, Urgency};
use crate::protocols::long_windows::key::{AccountKey, Period};
use crate::protocols::long_windows::open::{Purpose, Rejection, Ticket, Waiter};
use crate::protocols::long_windows::rule::clamp;
use crate::quota::Timestamp;

/// The most that one call charges or refunds. It is above every limit.
const MAX_AMOUNT: u64 = 1 << 42;

/// A change is sent to all peers at once, and not at the next tick, if it is at least this part of a pod's share. So
/// the pods together leave at most 1/32 of what is left unreported.
const RESOLUTION: u64 = 32;

/// A pod without peers checks this many accounts for expiry when it creates one, because it may have no ticks.
const SWEPT_PER_ACCOUNT: usize = 8;

impl LongWindowState {
    /// Sets the maximum number of accounts that this pod opens in each window of a limit.
    pub(crate) fn set_max_callers(&mut self, limit: u64, callers: usize) {
        self.max_callers.insert(limit, callers);
    }

    pub(crate) fn max_callers(&self, limit: u64) -> Option<usize> {
        self.max_callers.get(&limit).copied()
    }

    /// Returns the number of accounts in a window.
    pub(crate) fn callers(&self, period: &Period) -> usize {
        self.table.count(period)
    }

    /// Returns whether a window is unused, while its limit has usage in an overlapping one of about the same length.
    pub(crate) fn has_moved(&self, period: &Period) -> bool {
        let length = |period: &Period| period.end.since(period.start);
        // The tolerance of 12.5% covers months of 28 to 31 days, and days of 23 to 25 hours.
        let is_similar = |other: &Period| {
            (other.limit, other.unit) == (period.limit, period.unit)
                && other.start.max(period.start) < other.end.min(period.end)
                && length(other).abs_diff(length(period)) <= length(period) / 8
        };
        self.callers(period) == 0 && self.table.periods().any(is_similar)
    }

    /// Reserves from this pod's share, or else borrows from peers. A request that may not wait is rejected in that
    /// case, and the loan is kept for its retry.
    pub(crate) fn reserve(&mut self, Request { key, limit, cost, may_wait }: Request, now: Timestamp) -> Outcome {
        self.advance(now);
        if self.is_expired(&key) || self.is_usage_lost(&key.period) {
            return Outcome::Denied(Rejection::Unavailable);
        }
        if !self.has_room(&key) {
            return Outcome::Denied(Rejection::TooMany);
        }

        if self.spend(key, limit, cost) {
            self.service(key);
            return Outcome::Admitted;
        }

        // A shortage in the known rows is not final, because peers may have credit or unreported refunds. It is final
        // if they have all just replied (the survey), or if there are none.
        let fits = i128::from(cost) <= self.left(&key, limit);
        let is_surveyed = self.open.get(&key).is_some_and(|open| open.survey.get(self.now).is_some());
        if !fits && (is_surveyed || self.members.peers.is_empty() || cost > limit) {
            return Outcome::Denied(Rejection::Exhausted);
        }

        let ticket = self.next_id();
        let purpose = if may_wait { Purpose::Reserve(ticket) } else { Purpose::Prefetch };
        let until = self.now.plus(self.max_wait());
        let waiters = &mut self.open.entry(key).or_default().waiters;
        // Keep only the latest prefetch, so that retries of a rejected request do not add up to a larger loan.
        waiters.retain(|waiter| may_wait || waiter.purpose != Purpose::Prefetch);
        waiters.push(Waiter { purpose, limit, cost, until });
        self.service(key);

        // For a request that may not wait, the reason says whether the fleet has enough for a retry.
        if may_wait {
            Outcome::Queued(ticket)
        } else if fits {
            Outcome::Denied(Rejection::Unavailable)
        } else {
            Outcome::Denied(Rejection::Exhausted)
        }
    }

    /// Removes a request that is waiting.
    pub(crate) fn cancel(&mut self, key: AccountKey, ticket: Ticket) {
        if let Some(open) = self.open.get_mut(&key) {
            open.waiters.retain(|waiter| waiter.purpose != Purpose::Reserve(ticket));
            self.service(key);
        }
    }

    /// Replaces a reservation with the actual usage.
    pub(crate) fn settle(&mut self, key: AccountKey, limit: u64, reserved: u64, used: u64, now: Timestamp) {
        self.advance(now);
        if used >= reserved {
            return self.charge(key, limit, used - reserved, now);
        }
        if self.is_expired(&key) {
            return;
        }

        let unused = reserved - used;
        if self.members.is_healthy && i128::from(unused) > self.used(&key) {
            // An operator's reset may have refunded the reservation already, or this pod may lack a peer's latest row.
            let until = self.now.plus(self.max_wait());
            let waiter = Waiter { purpose: Purpose::Settle, limit, cost: unused, until };
            self.open.entry(key).or_default().waiters.push(waiter);
        } else {
            self.refund_unused(key, limit, unused);
        }
        self.service(key);
    }

    /// Refunds the unused part of a reservation. In a partition, some or all of it becomes this pod's credit instead.
    pub(super) fn refund_unused(&mut self, key: AccountKey, limit: u64, unused: u64) {
        // In a partition, a refund that raised everybody's share would be partly lost to the other side.
        let keeps = !self.members.is_healthy && !self.members.view.is_retired;
        // A pod that leaves during a partition keeps everything as credit, which it then lends to a peer.
        let passes_on = self.heir_of_credit().is_some();

        self.write(key, |rows, own, writer| {
            // In a partition, refund only this pod's own pending usage, which frees just its share. Inherited usage is
            // in a predecessor's rows, where a refund here cannot reduce it.
            let refund = if passes_on {
                0
            } else if keeps {
                (own.pending(rows, writer) - own.inherited).min(unused)
            } else {
                unused
            };
            own.refund(rows, writer, refund);
            own.credit = own.credit.saturating_add(unused - refund);
        });
        self.report(&key, limit, unused);
    }

    /// Charges usage that has already happened, whether or not it fits.
    pub(crate) fn charge(&mut self, key: AccountKey, limit: u64, amount: u64, now: Timestamp) {
        self.advance(now);
        if amount > 0 && !self.is_expired(&key) && self.has_room(&key) {
            // Beyond the limit, every charge would be large enough to be sent at once, so those wait for the tick.
            let was_within = self.left(&key, limit) >= 0;
            self.write(key, |rows, own, writer| own.charge(rows, writer, amount.min(MAX_AMOUNT)));
            if was_within {
                self.report(&key, limit, amount);
            }
            self.service(key);
        }
    }

    /// Refunds usage that any pod may have charged. It never refunds more than the account has used.
    pub(crate) fn give_back(&mut self, key: AccountKey, limit: u64, amount: u64, now: Timestamp) {
        self.advance(now);
        let until = self.now.plus(self.max_wait());
        let waiter = Waiter { purpose: Purpose::Refund, limit, cost: amount.min(MAX_AMOUNT), until };
        self.open.entry(key).or_default().waiters.push(waiter);
        self.service(key);
    }

    /// Returns the sum of what [`LongWindowState::give_back`] could not refund.
    pub(crate) const fn unplaced(&self) -> u64 {
        self.unplaced
    }

    /// Records that a request with this reservation has started, or has ended. Peers get the sum with the next update.
    pub(crate) fn track(&mut self, key: AccountKey, reserved: u64, has_started: bool) {
        let in_flight = &mut self.open.entry(key).or_default().in_flight;
        *in_flight = if has_started { in_flight.saturating_add(reserved) } else { in_flight.saturating_sub(reserved) };

        if !self.is_expired(&key) {
            self.changed.insert(key);
        }
        self.service(key);
    }

    /// Returns an account's usage under this limit, as far as this pod knows.
    pub(crate) fn figures(&self, key: &AccountKey, limit: u64, now: Timestamp) -> Figures {
        let place = self.members.spending_place(key);
        let (left, available) = self.read(key, |rows, own| (own.left(rows, limit), own.available(rows, place, limit)));
        // The number of parts into which the account is divided. A pod without a share assumes the current members.
        let members = place.rank.map_or(1 + self.members.others().count() as u64, |(members, _)| members);

        // A silent member's unproposed usage has come out of its own share, so only the rest of that is out of reach.
        let unreachable = self.read(key, |rows, own| {
            let share = own.divided(rows, limit) / members;
            let silent = self.members.others().filter(|peer| !peer.is_reachable);
            let spent = silent.map(|peer| peer.status.map_or(0, |status| rows.get(status.writer).unproposed));
            spent.map(|spent| share.saturating_sub(spent)).fold(0, u64::saturating_add)
        });

        // Prefer the peers' recent replies to a request for loans (the survey) over their last updates. Whatever has
        // been charged or lent since then may still be refunded.
        let used = clamp(i128::from(limit) - left);
        let survey = self.open.get(key).and_then(|open| open.survey.get(self.clock.steady_at(now)));
        let in_flight = match survey {
            Some(survey) => used.saturating_sub(survey.settled),
            None => self.reserved(key).in_flight,
        };

        // What is out of reach and what is available here cannot add up to more than the fleet has left.
        let unreachable = unreachable.min(clamp(left) - available);
        Figures { used, available, unreachable, in_flight }
    }

    /// Returns what the fleet has left, including the credit that peers have recently reported.
    pub(super) fn left(&self, key: &AccountKey, limit: u64) -> i128 {
        let survey = self.open.get(key).and_then(|open| open.survey.get(self.now)).unwrap_or_default();
        self.read(key, |rows, own| own.left(rows, limit)) + i128::from(survey.credit)
    }

    /// Returns the fleet's usage, as far as this pod knows.
    pub(super) fn used(&self, key: &AccountKey) -> i128 {
        self.read(key, |rows, own| -own.left(rows, 0))
    }

    pub(super) fn available(&self, key: &AccountKey, limit: u64) -> u64 {
        self.read(key, |rows, own| own.available(rows, self.members.spending_place(key), limit))
    }

    /// Spends `cost` if this pod has it. Call [`LongWindowState::service`] afterwards.
    pub(super) fn spend(&mut self, key: AccountKey, limit: u64, cost: u64) -> bool {
        let place = self.members.spending_place(&key);
        let (fits, credit) = self.read(&key, |rows, own| {
            // The second test rejects a cost of zero once the limit is exceeded.
            let fits = cost <= own.available(rows, place, limit) && own.left(rows, limit) >= 0;
            (fits, own.credit)
        });

        // Credit is already charged to some row, so spending only credit writes and reports nothing.
        if fits && cost > credit {
            let pending = self.write(key, |rows, own, writer| {
                own.spend(rows, place, limit, cost);
                own.pending(rows, writer)
            });
            // Judge by all pending usage, so that many small requests also add up to an early update.
            self.report(&key, limit, pending);
        } else if fits && let Some(open) = self.open.get_mut(&key) {
            open.own.credit -= cost;
        }
        fits
    }

    /// Refunds as much of a waiting refund as the account has used.
    pub(super) fn refund_unmatched(&mut self, key: AccountKey, Waiter { limit, cost, .. }: Waiter) {
        let refund = cost.min(clamp(self.used(&key)));
        self.unplaced = self.unplaced.saturating_add(cost - refund);
        if refund > 0 {
            self.write(key, |rows, own, writer| own.refund(rows, writer, refund));
            // Remember the refund for a moment, so that `undo_excess_refunds` can take it back if a peer made it too.
            let unmatched = &mut self.open.entry(key).or_default().unmatched;
            unmatched.set(unmatched.get(self.now).unwrap_or(0).saturating_add(refund), self.now);
            self.report(&key, limit, refund);
        }
    }

    /// Takes back this pod's refunds as far as they have made the usage negative. That happens if two pods refund the
    /// same usage at the same time.
    pub(super) fn undo_excess_refunds(&mut self, key: AccountKey) {
        let Some(refunded) = self.open.get(&key).and_then(|open| open.unmatched.get(self.now)) else { return };
        let excess = clamp(self.read(&key, |rows, _| -rows.used())).min(refunded);
        if excess > 0 {
            self.write(key, |rows, own, writer| own.charge(rows, writer, excess));
            self.open.entry(key).or_default().unmatched.set(refunded - excess, self.now);
            self.unplaced = self.unplaced.saturating_add(excess);
            self.hurry(Urgency::Everybody);
        }
    }

    /// Sends this pod's changes to all peers now, if a change of this size matters to them.
    pub(super) fn report(&mut self, key: &AccountKey, limit: u64, change: u64) {
        let pods = 1 + self.members.peers.len() as u64;
        if pods > 1 && change >= clamp(self.left(key, limit)) / pods / RESOLUTION {
            self.hurry(Urgency::Everybody);
        }
    }

    /// Returns whether the account exists or may be created. A pod without peers first deletes some expired accounts.
    fn has_room(&mut self, key: &AccountKey) -> bool {
        if self.table.get(key).is_some() {
            return true;
        }

        if self.members.peers.is_empty() {
            self.sweep(SWEPT_PER_ACCOUNT);
        }
        self.max_callers(key.period.limit).is_none_or(|max| self.table.count(&key.period) < max)
    }
}
