//! A reservation in a caller's limits.
//!
//! Knows in which window each limit was charged. Must not know how it was decided. The invariant it
//! keeps: what was charged is settled once.

use std::fmt;
use std::sync::Arc;

use super::registry::MAX_LIMITS;
use super::template::{Limited, Template};
use crate::callers::Charge;
use crate::quota::{CallerId, Claim, Quota, Timestamp, Unit};

/// When the window began in which each limit was charged.
pub(super) type Starts = [Timestamp; MAX_LIMITS];

/// Stands among [`Starts`] for a limit that is not charged.
pub(super) const UNCHARGED: Timestamp = Timestamp::NEVER;

/// A reservation in all limits of a caller. Settle or refund it; dropped, it refunds itself if the
/// request was never started, and stays charged if it was.
#[must_use = "a permit that is dropped at once refunds itself"]
pub struct CallerPermit {
    /// `None` once it is settled.
    pub(super) of: Option<Arc<Template>>,
    pub(super) caller: CallerId,
    claim: Claim,
    pub(super) starts: Starts,
    is_started: bool,
}

impl CallerPermit {
    #[inline(always)]
    pub(super) fn new(of: &Arc<Template>, caller: CallerId, claim: Claim, starts: Starts) -> Self {
        Self { of: Some(Arc::clone(of)), caller, claim, starts, is_started: false }
    }

    pub(super) fn hold(&mut self, place: usize, start: Timestamp) {
        self.starts[place] = start;
    }

    /// Says that the request may reach the upstream from now on: dropped after this, the whole
    /// reservation stays charged.
    pub fn start(&mut self) {
        self.is_started = true;
    }

    /// Replaces the estimate by what was used, in tokens; see [`Permit::settle`](crate::Permit::settle).
    #[inline(always)]
    pub fn settle(mut self, total_tokens: u64) {
        if let Some(of) = self.of.take()
            && total_tokens != self.claim.amount(Unit::Tokens)
        {
            replace(&of, self.caller, self.starts, self.claim, self.claim.with(Unit::Tokens, total_tokens));
        }
    }

    /// Replaces the estimate by what was used, in every unit. Two seconds after the end of its window
    /// nothing changes any more.
    pub fn settle_claim(mut self, actual: Claim) {
        if let Some(of) = self.of.take() {
            replace(&of, self.caller, self.starts, self.claim, actual);
        }
    }

    /// Gives everything back: the request never reached the upstream.
    pub fn refund(self) {
        self.settle_claim(Claim::NOTHING);
    }

    /// Returns what was reserved.
    pub const fn claim(&self) -> Claim {
        self.claim
    }

    /// Returns whether none of the windows that it was charged to has ended.
    #[cfg(feature = "server")]
    pub(crate) fn is_current(&self) -> bool {
        let Some(of) = &self.of else { return true };
        let now = of.inner.now_for_callers();
        of.limits.iter().zip(self.starts).all(|(limited, start)| limited.table.grid.window_at(now).start() <= start)
    }

    /// Returns in which window each limit was charged, by its start.
    pub fn charged(&self) -> impl Iterator<Item = (Quota, Timestamp)> + '_ {
        let limits = self.of.iter().flat_map(|of| &of.limits);
        limits.map(|limited| limited.quota).zip(self.starts)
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

/// Replaces what was reserved by what was used. Out of line and by value: a permit whose address nobody takes stays in registers.
#[inline(never)]
fn replace(of: &Template, caller: CallerId, starts: Starts, reserved: Claim, actual: Claim) {
    for (place, (limited, start)) in of.limits.iter().zip(&starts).enumerate() {
        let unit = limited.quota.unit();
        if *start != UNCHARGED {
            give_back(of, caller, place, *start, (reserved.amount(unit), actual.amount(unit)));
        }
    }
}

/// Replaces what was reserved in one limit by what was used.
pub(super) fn give_back(of: &Template, caller: CallerId, place: usize, start: Timestamp, (reserved, used): (u64, u64)) {
    let Limited { table, till, .. } = &of.limits[place];
    let is_done =
        reserved == used || (reserved > used && till.as_ref().is_some_and(|till| till.put(start, reserved - used)));
    if !is_done {
        let charge = Charge { caller, start, reserved, used };
        of.inner.on(table, caller, |part, fleet, now| part.accounts.settle(charge, fleet, now));
    }
}
