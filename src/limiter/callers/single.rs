//! Operations on a single quota of a caller, for usage that is charged after the original reservation.

use std::sync::Arc;

use super::permit::CallerPermit;
use super::template::{Caller, CallerLimit, CallerQuota};
use crate::quota::{CallerId, Claim, Quota, Timestamp};

/// Returns a handle for the caller that has only the quota `limited`.
fn single(id: CallerId, of: &CallerLimit, limited: &CallerQuota) -> Caller {
    let limits = Box::new([CallerQuota { wallet: None, ..limited.clone() }]);
    Caller::new(id, Arc::new(CallerLimit { inner: Arc::clone(&of.inner), name: Arc::clone(&of.name), limits }))
}

impl Caller {
    pub(crate) const fn id(&self) -> CallerId {
        self.id
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.of.inner.now_for_callers()
    }

    /// Returns a handle for the same caller, restricted to these quotas, if it has any of them.
    pub(crate) fn subset(&self, includes: impl Fn(Quota) -> bool) -> Option<Self> {
        let included = self.of.limits.iter().filter(|limited| includes(limited.quota));
        let limits: Box<[_]> = included.map(|limited| CallerQuota { wallet: None, ..limited.clone() }).collect();
        if limits.is_empty() {
            return None;
        }

        let of = CallerLimit { inner: Arc::clone(&self.of.inner), name: Arc::clone(&self.of.name), limits };
        Some(Self::new(self.id, Arc::new(of)))
    }

    /// Charges the current windows as far as this replica's rights cover it, and passes the rest to `owe`.
    pub(crate) fn pay_or_owe(&self, claim: Claim, mut owe: impl FnMut(&Self, Quota, u64)) {
        // Each quota gets its own handle, so that one with too few rights does not keep the others from being charged.
        for limited in self.of.limits.iter().filter(|limited| claim.amount(limited.quota.unit()) > 0) {
            let caller = single(self.id, &self.of, limited);
            let unit = limited.quota.unit();
            let amount = claim.amount(unit);

            // `here` is the part of the amount that this replica can spend without asking a peer.
            let here = caller.standings().iter().fold(amount, |min, standing| min.min(standing.spendable));
            let paid = caller.try_acquire_enforced(Claim::NOTHING.with(unit, here)).map_or(0, |mut permit| {
                // A started permit stays charged when it is dropped.
                permit.start();
                here
            });

            if paid < amount {
                owe(&caller, limited.quota, amount - paid);
            }
        }
    }

    /// Returns a handle for the same caller, restricted to the quota with the same unit and windows as `quota`.
    pub(crate) fn only(&self, quota: Quota) -> Option<Self> {
        let slice = quota.for_callers()?;
        let shape = |slice: Quota| (slice.unit(), slice.grid(), slice.window());
        let is_match = |limited: &&CallerQuota| limited.quota.for_callers().map(shape) == Some(shape(slice));
        self.of.limits.iter().find(is_match).map(|limited| single(self.id, &self.of, limited))
    }

    /// Like [`Self::only`], but a short window gets the amount of `quota`. A long one always has its current amount.
    pub(crate) fn only_with_amount(&self, quota: Quota) -> Option<Self> {
        let only = self.only(quota)?;
        let Some(limited) = only.of.limits.iter().find(|limited| limited.table().is_some()) else { return Some(only) };

        let amount = quota.for_callers()?.amount();
        Some(single(self.id, &self.of, &CallerQuota { quota, amount, ..limited.clone() }))
    }
}

impl CallerPermit {
    pub(crate) fn caller(&self) -> Option<Caller> {
        Some(Caller::new(self.caller, Arc::clone(self.of.as_ref()?)))
    }

    /// Like [`CallerPermit::settle_claim`], but sliding windows and buckets never go into debt. Usage above the
    /// reservation is charged to their current slice, and any amount that this replica's rights do not cover is passed
    /// to `owe`.
    pub(crate) fn settle_or_owe(mut self, actual: Claim, mut owe: impl FnMut(&Caller, Quota, u64)) {
        let Some(of) = self.of.take() else { return };

        for (index, (limited, start)) in of.limits.iter().zip(self.starts).enumerate() {
            let quota = limited.quota;
            let unit = quota.unit();
            let reserved = self.claim().amount(unit);
            let used = actual.amount(unit);

            // Only sliding windows and buckets look back. A fixed window takes an overrun itself.
            if used <= reserved || quota.lookback().is_zero() {
                super::permit::give_back(&of, self.caller, index, start, reserved, used);
                continue;
            }

            // The reservation stays charged as it is, so only the excess remains to be paid.
            single(self.caller, &of, limited).pay_or_owe(Claim::NOTHING.with(unit, used - reserved), &mut owe);
        }
    }
}
