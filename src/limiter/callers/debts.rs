//! Access to callers' debts, and the times at which they end. [`crate::protocols::debts`] keeps and reports them.

#![cfg_attr(not(feature = "server"), allow(dead_code, reason = "only the layer has debts, and the server resets them"))]

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::registry::SharedDebts;
use super::template::{Caller, CallerQuota};
use crate::limiter::shared::Inner;
use crate::message::ReplicaId;
use crate::message::debt::{DebtKey, DebtMessage, Owed};
use crate::poison::IgnorePoison;
use crate::protocols::debts::{Debt, Debts};
use crate::quota::{CallerId, Quota, Standing, Timestamp, Unit};

impl Inner {
    /// Runs `read` on the debts. While there are none, it returns the default value without taking their lock.
    pub(super) fn read_debts<T: Default>(&self, read: impl FnOnce(&Debts) -> T) -> T {
        let SharedDebts { debts, is_in_use } = &self.callers.debts;
        if !is_in_use.load(Ordering::Acquire) {
            return T::default();
        }
        read(&debts.lock().ignore_poison())
    }

    /// Runs `change`, and then sends the messages that are due.
    fn change_debts<T>(&self, change: impl FnOnce(&mut Debts, Timestamp) -> T) -> T {
        let now = self.now_for_callers();
        let mut debts = self.callers.debts.debts.lock().ignore_poison();
        let result = change(&mut debts, now);
        let messages = debts.poll(now);
        // While this flag is clear, readers skip the lock.
        self.callers.debts.is_in_use.store(!debts.is_empty(), Ordering::Release);
        drop(debts);

        if !messages.is_empty() {
            self.with_core(|core, _| {
                for message in messages {
                    core.ledger.send_debt(message);
                }
            });
        }
        result
    }

    /// Merges peers' messages about debts, and sends this replica's own reports that are due.
    pub(super) fn exchange_debts(&self, received: Vec<(ReplicaId, DebtMessage)>) {
        if !received.is_empty() || self.callers.debts.is_in_use.load(Ordering::Acquire) {
            self.change_debts(|debts, now| {
                for (from, message) in received {
                    debts.handle(from, message, now);
                }
            });
        }
    }
}

/// A handle for one caller's debts at this replica.
#[derive(Clone)]
pub(crate) struct OwnDebts {
    inner: Arc<Inner>,
    caller: CallerId,
}

impl OwnDebts {
    pub(crate) fn find(&self, is_match: impl FnMut(&Debt) -> bool) -> Option<Debt> {
        self.inner.read_debts(|debts| debts.own(self.caller).find(is_match))
    }

    /// Returns whether a current window has something left to repay.
    pub(crate) fn is_due(&self) -> bool {
        self.find(|debt| debt.due(self.inner.now_for_callers()) > 0).is_some()
    }

    /// Returns the sum of the debts in one unit that are never forgotten.
    pub(crate) fn lasting(&self, unit: Unit) -> u64 {
        self.inner.read_debts(|debts| {
            let lasting = debts.own(self.caller).filter(|debt| debt.is_lasting() && debt.quota.unit() == unit);
            lasting.map(|debt| debt.amount).fold(0, u64::saturating_add)
        })
    }

    pub(crate) fn suspended_until(&self) -> Timestamp {
        self.inner.read_debts(|debts| debts.suspended_until(self.caller))
    }

    /// Records a debt that is forgotten at `until`. Returns whether it is the first with this quota and end, so that
    /// its repayment has yet to be started.
    pub(crate) fn owe(&self, quota: Quota, amount: u64, until: Timestamp) -> bool {
        amount > 0 && self.inner.change_debts(|debts, now| debts.owe(self.caller, quota, amount, until, now))
    }

    pub(crate) fn repay(&self, quota: Quota, max: u64, at: Timestamp) -> u64 {
        self.inner.change_debts(|debts, _| debts.repay(self.caller, quota, max, at))
    }

    /// Records that a request had this limit, whose amount may have changed since a debt arose.
    pub(crate) fn set_in_force(&self, quota: Quota) {
        let key = |quota| DebtKey::new(self.caller, quota);
        if self.find(|debt| debt.in_force != quota && key(debt.quota) == key(quota)).is_some() {
            self.inner.change_debts(|debts, _| debts.set_in_force(key(quota), quota));
        }
    }

    pub(crate) fn suspend(&self, quota: Quota, until: Timestamp) {
        self.inner.change_debts(|debts, _| debts.suspend(DebtKey::new(self.caller, quota), until));
    }

    pub(crate) fn discard(&self, quota: Quota) {
        self.inner.change_debts(|debts, _| debts.discard(DebtKey::new(self.caller, quota)));
    }
}

impl fmt::Debug for OwnDebts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OwnDebts")
    }
}

/// A caller's debts in one limit, at all replicas.
#[derive(Debug)]
pub(crate) struct FleetDebt {
    pub(crate) standing: Standing,
    parts: Vec<Owed>,
    /// What each window offers to debts and requests together.
    capacity: u64,
    /// What settled usage leaves of the current window.
    unspent: u64,
}

impl FleetDebt {
    fn sum(&self) -> Owed {
        self.parts.iter().copied().fold(Owed::default(), Owed::plus)
    }

    pub(crate) fn amount(&self) -> u64 {
        self.sum().total()
    }

    /// Returns what the debts take from a window even without requests.
    pub(crate) fn taken_per_window(&self) -> u64 {
        self.sum().per_window.min(self.capacity)
    }

    /// Returns the time from which the caller has its whole limit again.
    pub(crate) fn end(&self) -> Timestamp {
        // Under a raised limit, the largest part can take longer than the sum would.
        let slowest = self.parts.iter().map(|part| part.lasting.div_ceil(part.per_window.max(1))).max().unwrap_or(0);
        self.leaves(self.capacity).unwrap_or_default().max(self.after(slowest))
    }

    /// Returns the time from which the debts leave this much for a request, or `None` if they may do so now.
    pub(crate) fn leaves(&self, needed: u64) -> Option<Timestamp> {
        let owed = self.sum();
        // `spare` is what the debts may take from a window, if the request is still to fit.
        let spare = self.capacity.saturating_sub(needed);
        // Lasting debts take a limited amount from each window. Expiring ones take all that they can get.
        let per_window = owed.per_window.saturating_add(owed.expiring);

        // If the debts take too much of each window, the request waits until they have shrunk to `spare`. Otherwise
        // it waits at most for the end of the current window.
        let repaid = if per_window > spare {
            let windows = owed.total().saturating_sub(spare).div_ceil(per_window.min(self.capacity));
            self.after(windows)
        } else if per_window.saturating_add(needed) > self.unspent {
            self.after(0)
        } else {
            return None;
        };

        // A debt can still take the slice in which it expires, and the lasting ones may get nothing until then.
        let slice = self.standing.quota.for_callers().unwrap_or(self.standing.quota);
        let expired = slice.window_at(owed.until.minus(Duration::from_millis(1))).end();
        let lasting = self.after(owed.lasting.div_ceil(self.taken_per_window().max(1)));
        Some(repaid.min(lasting.plus(expired.since(self.standing.window_end))))
    }

    /// Returns the end of this many windows after the current one.
    fn after(&self, windows: u64) -> Timestamp {
        let Standing { window_start, window_end, .. } = self.standing;
        window_end.plus(window_end.since(window_start).saturating_mul(windows.try_into().unwrap_or(u32::MAX)))
    }
}

impl CallerQuota {
    /// Returns whether an overrun can outlast its window. A request always counts as 1, so it has no overrun, and a
    /// long fixed window takes its overruns itself.
    fn can_have_debts(&self) -> bool {
        self.quota.unit() != Unit::Requests && (self.table().is_some() || !self.quota.lookback().is_zero())
    }
}

impl Caller {
    pub(crate) fn own_debts(&self) -> OwnDebts {
        OwnDebts { inner: Arc::clone(&self.of.inner), caller: self.id }
    }

    /// Returns the debt of each quota that has one.
    pub(crate) fn fleet_debts(&self) -> impl Iterator<Item = FleetDebt> {
        self.of.limits.iter().filter(|limited| limited.can_have_debts()).filter_map(|limited| {
            let inner = &self.of.inner;
            let now = inner.now_for_callers();
            let parts = inner.read_debts(|debts| debts.parts(DebtKey::new(self.id, limited.quota), now));
            if parts.is_empty() {
                return None;
            }

            let (standing, usage) = self.standing(limited, false);

            // Two pods hold a caller's limit, and the half of a lost one repays nothing. That half shows as the part of
            // `standing.used` that no replica has reported as used.
            let has_lost_peer = inner.lock().ledger.fleet().has_lost_peer(now);
            let lost = if has_lost_peer { standing.used.saturating_sub(usage.used).min(standing.limit / 2) } else { 0 };

            let unspent = standing.limit.saturating_sub(usage.used.saturating_sub(usage.in_flight));
            // The capacity is at least 1, because `leaves` divides by it.
            Some(FleetDebt { standing, parts, capacity: (standing.limit - lost).max(1), unspent })
        })
    }

    /// Forgives the caller's debts at all replicas, and ends the suspension of its slow start.
    pub(crate) fn reset_debts(&self) {
        for limited in self.of.limits.iter().filter(|limited| limited.can_have_debts()) {
            self.of.inner.change_debts(|debts, now| debts.reset(DebtKey::new(self.id, limited.quota), now));
        }
    }
}
