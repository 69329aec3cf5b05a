//! The order in which one caller's requests get the refunds of a limit or a budget (docs/decisions/0094).
//!
//! Invariant: a request may overtake an older one only with quota that the older one could not use, even if all requests
//! that have overtaken it were refunded. So the oldest request never yields, and none starves.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::{Caller, CallerDenied, Claim, Quota, Unit};

/// Retry delay when a request is blocked by the same caller's other requests.
pub(super) const RETRY_BEHIND_OWN: Duration = Duration::from_secs(1);

/// What a rejected request needs of one quota.
#[derive(Clone, Copy, Debug)]
pub struct Need {
    pub(super) quota: Quota,
    /// Its reservation without the caller's turn.
    pub(super) amount: u64,
    /// The least that it reserves with the turn, if it may take that.
    pub(super) with_turn: Option<u64>,
}

/// The oldest of a caller's queued requests that have a similar size.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) need: Need,
    /// The number of requests behind it.
    pub(super) followers: u64,
    /// What the requests that have overtaken it still hold.
    pub(super) overtaken: Arc<AtomicU64>,
}

/// The queued requests that are older than a request, oldest first.
#[derive(Debug, Default)]
pub(super) struct Precedence(pub(super) Vec<Waiter>);

/// A reservation's part of [`Waiter::overtaken`]. Dropping it subtracts that part.
#[derive(Debug, Default)]
pub(super) struct Overtaking(Vec<OvertakenPart>);

#[derive(Debug)]
struct OvertakenPart {
    /// The [`Waiter::overtaken`] that includes `amount`.
    sum: Arc<AtomicU64>,
    unit: Unit,
    amount: u64,
}

impl Precedence {
    /// Returns whether an older request waits for the caller's turn.
    pub(super) fn wants_turn(&self) -> bool {
        self.0.iter().any(|waiter| waiter.need.with_turn.is_some())
    }

    /// Lets a request reserve this claim ahead of the older ones.
    ///
    /// # Errors
    /// If they could use the quota.
    pub(super) fn overtake(
        &self,
        caller: &Caller,
        claim: Claim,
        is_turn_free: impl Fn() -> bool,
    ) -> Result<Overtaking, CallerDenied> {
        let mut overtaking = Overtaking::default();
        if self.0.is_empty() {
            return Ok(overtaking);
        }

        for unspent in caller.unspent() {
            let standing = unspent.standing;
            let unit = standing.quota.unit();
            let mut left = standing.remaining().saturating_sub(standing.margin_unreachable);
            for Waiter { need, followers, overtaken } in
                self.0.iter().filter(|waiter| waiter.need.quota == standing.quota)
            {
                let needed = match need.with_turn {
                    Some(with_turn) if is_turn_free() => with_turn,
                    _ => need.amount,
                };

                // `left` can be stale, so a request of a similar size could get what seems too little for the older one.
                let is_similar = needed / 2 <= claim.amount(unit);
                if is_similar || needed <= left.saturating_add(overtaken.load(Relaxed).min(unspent.in_flight)) {
                    left = left.saturating_sub(needed);
                    // The requests behind it come first too, as far as they fit.
                    left -= (left / need.amount.max(1)).min(*followers) * need.amount;
                    if claim.amount(unit) > left {
                        return Err(caller.exhausted(standing, RETRY_BEHIND_OWN.min(standing.resets_in)));
                    }
                }

                overtaking.0.push(OvertakenPart { sum: Arc::clone(overtaken), unit, amount: 0 });
            }
        }
        Ok(overtaking)
    }
}

impl Overtaking {
    /// Sets what the request has reserved.
    pub(super) fn hold(&mut self, claim: Claim) {
        for OvertakenPart { sum, unit, amount } in &mut self.0 {
            // The difference wraps around, so this subtracts if the reservation has shrunk.
            sum.fetch_add(claim.amount(*unit).wrapping_sub(*amount), Relaxed);
            *amount = claim.amount(*unit);
        }
    }
}

impl Drop for Overtaking {
    fn drop(&mut self) {
        self.hold(Claim::NOTHING);
    }
}
