//! Permits for per-caller limits.
//!
//! A permit records the window in which each quota was charged.
//!
//! Invariant: each charge is settled exactly once.

use std::fmt;
use std::sync::Arc;

use super::long;
use super::registry::MAX_LIMITS;
use super::template::{Accounts, CallerLimit, CallerQuota};
use crate::protocols::short_windows::Charge;
use crate::quota::{CallerId, Claim, Quota, Timestamp, Unit};

/// For each quota, the start of the window that was charged.
pub(super) type Starts = [Timestamp; MAX_LIMITS];

/// The entry in [`Starts`] for a quota that has not been charged.
pub(super) const UNCHARGED: Timestamp = Timestamp::NEVER;

/// A reservation in all of a caller's quotas.
///
/// Settle or refund it when the request ends. Dropping it refunds the reservation, unless [`start`](Self::start) was
/// called.
#[must_use = "dropping a permit immediately refunds its reservation"]
pub struct CallerPermit {
    /// `None` once it is settled.
    pub(super) of: Option<Arc<CallerLimit>>,
    pub(super) caller: CallerId,
    claim: Claim,
    pub(super) starts: Starts,
    is_started: bool,
}

impl CallerPermit {
    #[inline(always)]
    pub(super) fn new(of: &Arc<CallerLimit>, caller: CallerId, claim: Claim, starts: Starts) -> Self {
        Self { of: Some(Arc::clone(of)), caller, claim, starts, is_started: false }
    }

    pub(super) fn hold(&mut self, index: usize, start: Timestamp) {
        self.starts[index] = start;
    }

    /// Marks the request as sent. Call this before it can reach the upstream. If the permit is dropped afterwards, the
    /// whole reservation stays charged.
    pub fn start(&mut self) {
        self.is_started = true;
    }

    /// Replaces the reserved tokens with the actual usage. See [`Permit::settle`](crate::Permit::settle).
    #[inline(always)]
    pub fn settle(mut self, total_tokens: u64) {
        if let Some(of) = self.of.take()
            && total_tokens != self.claim.amount(Unit::Tokens)
        {
            replace(&of, self.caller, self.starts, self.claim, self.claim.with(Unit::Tokens, total_tokens));
        }
    }

    /// Replaces the reservation with the actual usage in every unit. This has no effect once the window has been over
    /// for two seconds.
    pub fn settle_claim(mut self, actual: Claim) {
        if let Some(of) = self.of.take() {
            replace(&of, self.caller, self.starts, self.claim, actual);
        }
    }

    /// Changes the reservation in the windows that it was charged to.
    #[cfg(feature = "tower")]
    pub(crate) fn resize(&mut self, claim: Claim) {
        if let Some(of) = &self.of {
            let reserved = std::mem::replace(&mut self.claim, claim);
            replace(of, self.caller, self.starts, reserved, claim);
        }
    }

    /// Refunds the whole reservation. Use this if the request never reached the upstream.
    pub fn refund(self) {
        self.settle_claim(Claim::NOTHING);
    }

    /// Returns the reserved amounts.
    pub const fn claim(&self) -> Claim {
        self.claim
    }

    /// Returns whether all windows that the permit was charged to are still current.
    #[cfg(feature = "tower")]
    pub(crate) fn is_current(&self) -> bool {
        let Some(of) = &self.of else { return true };
        let now = of.inner.now_for_callers();
        of.limits.iter().zip(self.starts).all(|(limited, start)| limited.window_at(now).start() <= start)
    }

    /// Moves the charges of windows that have ended to the current ones. What those lack becomes a debt.
    #[cfg(feature = "tower")]
    pub(crate) fn move_to_current_windows(&mut self) {
        let Some(of) = &self.of else { return };
        let now = of.inner.now_for_callers();

        for (index, (limited, start)) in of.limits.iter().zip(&mut self.starts).enumerate() {
            if limited.window_at(now).start() > *start {
                let amount = self.claim.amount(limited.quota.unit());
                let ended = std::mem::replace(start, super::outside::charge_now(of, limited, self.caller, amount));
                give_back(of, self.caller, index, ended, amount, 0);
            }
        }
    }

    /// Returns each quota with the start of the window in which it was charged.
    pub fn charged(&self) -> impl Iterator<Item = (Quota, Timestamp)> + '_ {
        let limits = self.of.iter().flat_map(|of| &of.limits);
        limits.map(|limited| limited.quota).zip(self.starts).filter(|(_, start)| *start != UNCHARGED)
    }
}

impl Drop for CallerPermit {
    #[inline(always)]
    fn drop(&mut self) {
        if let Some(of) = self.of.take()
            && !self.is_started
        {
            replace(&of, self.caller, self.starts, self.claim, Claim::NOTHING);
        }
    }
}

impl fmt::Debug for CallerPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallerPermit").field("claim", &self.claim).finish_non_exhaustive()
    }
}

/// Replaces the reservation with the actual usage. It is not inlined and takes its arguments by value, so that the
/// permit's address is never taken and the permit can stay in registers.
#[inline(never)]
fn replace(of: &CallerLimit, caller: CallerId, starts: Starts, reserved: Claim, actual: Claim) {
    for (index, (limited, start)) in of.limits.iter().zip(&starts).enumerate() {
        let unit = limited.quota.unit();
        if *start != UNCHARGED {
            give_back(of, caller, index, *start, reserved.amount(unit), actual.amount(unit));
        }
    }
}

/// Replaces the reserved amount with the actual usage in one quota, in the window that begins at `start`. Usage above
/// the reservation is charged.
pub(super) fn give_back(of: &CallerLimit, caller: CallerId, index: usize, start: Timestamp, reserved: u64, used: u64) {
    let CallerQuota { accounts, amount, wallet, .. } = &of.limits[index];
    // A refund that the handle's wallet accepts needs no lock.
    let is_done = reserved == used
        || (reserved > used && wallet.as_ref().is_some_and(|wallet| wallet.put(start, reserved - used)));
    if is_done {
        return;
    }

    match accounts {
        Accounts::Short(table) => {
            let charge = Charge { caller, start, reserved, used };
            of.inner.with_shard(table, caller, |part, fleet, now| part.accounts.settle(charge, fleet, now));
        }
        Accounts::Long(quota) => of.inner.with_core(|core, now| {
            core.ledger.usage_mut().settle(long::account(quota, caller, start), *amount, reserved, used, now);
        }),
    }
}
