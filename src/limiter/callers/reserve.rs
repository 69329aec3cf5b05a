//! How a caller reserves in all of its limits, and waits for them.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use super::permit::{CallerPermit, Starts, UNCHARGED, give_back};
use super::refusal::CallerDenied;
use super::registry::{MAX_LIMITS, Waiter};
use super::template::{Caller, Limited, Template};
use crate::callers::{Admission, Figures, No, Request, Ticket, Usage};
use crate::quota::{Claim, Denied, Obstacle, Quota, Standing, Timestamp};

/// How long a request waits for the replica that holds its caller's rights. That is one replica and not any
/// of many: with one of 30 standing still for 100 ms of each second, 20 ms refuse 0.4 % of all requests and these 0.01 %.
const WAIT: Duration = Duration::from_millis(250);

/// When to come back if the rest is held by a replica that did not answer, is on its way, or may be refunded.
const RETRY: Duration = Duration::from_secs(1);

impl Caller {
    /// Reserves in all the caller's limits, if this replica has the rights. Never waits: what is missing is asked for,
    /// and may be there for the next try.
    ///
    /// # Errors
    /// Why not, and when to try again; nothing is charged.
    #[inline(always)]
    pub fn try_acquire(&self, claim: Claim) -> Result<CallerPermit, CallerDenied> {
        let now = self.of.inner.now_for_callers();
        let of = self.for_request();
        let starts = match Self::hit(of, claim, now) {
            Ok(starts) => starts,
            Err(begun) => self.reserve_rest(of, claim, begun, now)?,
        };
        Ok(CallerPermit::new(of, self.id, claim, starts))
    }

    /// The hot path: takes from each till of a kept handle. The error is what was taken before one was short.
    #[inline(always)]
    fn hit(of: &Template, claim: Claim, now: Timestamp) -> Result<Starts, Starts> {
        let mut starts = [UNCHARGED; MAX_LIMITS];
        // A loop of a fixed length is unrolled, so that the starts stay in registers.
        for (place, start) in starts.iter_mut().enumerate() {
            let Some(limited) = of.limits.get(place) else { break };
            match limited.take_from_till(claim, now) {
                Some(taken) => *start = taken,
                None => return Err(starts),
            }
        }
        Ok(starts)
    }

    /// Reserves in the limits that are not charged yet, or gives back what is.
    #[inline(never)]
    fn reserve_rest(
        &self,
        of: &Arc<Template>,
        claim: Claim,
        mut starts: Starts,
        now: Timestamp,
    ) -> Result<Starts, CallerDenied> {
        for (place, limited) in of.limits.iter().enumerate() {
            if starts[place] != UNCHARGED {
                continue;
            }
            match self.reserve(limited, claim, None, now) {
                Admission::Admitted(start) => starts[place] = start,
                Admission::Denied(no) => {
                    CallerPermit::new(of, self.id, claim, starts).refund();
                    return Err(self.denied(limited, claim, no));
                }
                Admission::Parked(_) => unreachable!("a request that must not wait is never parked"),
            }
        }
        Ok(starts)
    }

    /// Reserves in all the caller's limits, and waits up to 250 ms for the replica that holds its rights.
    ///
    /// # Errors
    /// Why not, and when to try again; nothing is charged.
    ///
    /// # Cancel safety
    /// Dropped before it is ready, it holds nothing.
    pub async fn acquire(&self, claim: Claim) -> Result<CallerPermit, CallerDenied> {
        let of = self.for_request();
        let mut permit = CallerPermit::new(of, self.id, claim, [UNCHARGED; MAX_LIMITS]);
        for (place, limited) in self.of.limits.iter().enumerate() {
            let start = Reserving { caller: self, of, place, claim, parked: None }.await;
            permit.hold(place, start.map_err(|no| self.denied(limited, claim, no))?);
        }
        Ok(permit)
    }

    /// Returns the caller's limits.
    pub fn quotas(&self) -> impl Iterator<Item = Quota> + '_ {
        self.of.limits.iter().map(|limited| limited.quota)
    }

    /// Returns where the caller's limits stand, as far as this replica knows. What others have reserved since they
    /// last reported is still in `margin_reachable`, and what is out of reach counts as `used`.
    pub fn standings(&self) -> Vec<Standing> {
        self.of.limits.iter().map(|limited| self.standing(limited, false).0).collect()
    }

    /// Returns a limit's standing, and the fleet's figures behind it.
    fn standing(&self, limited: &Limited, was_exhausted: bool) -> (Standing, Usage) {
        let now = self.of.inner.now_for_callers();
        let quota = limited.quota;
        let window = limited.table.grid.window_at(now);
        let limit = limited.amount;
        let fleet = self.of.inner.fleet(window.start(), now);
        // Nobody has asked for a caller that is new.
        let new = Figures { fleet: Usage { left: limit, ..Usage::default() }, here: limit, owed: 0 };
        let figures = limited.table.part(self.id).accounts.figures(self.id, was_exhausted, &fleet, now).unwrap_or(new);
        let spendable = figures.here.min(limit);
        let left = figures.fleet.left.min(limit);
        let standing = Standing {
            quota,
            window_start: window.start(),
            window_end: window.end(),
            limit,
            vested: limit,
            used: limit - left,
            margin_reachable: left.saturating_sub(spendable),
            margin_unreachable: 0,
            spendable,
            debt: figures.owed,
            resets_in: window.end().since(now),
        };
        (standing, figures.fleet)
    }

    /// Reserves in one of the limits; with a waker the request may wait.
    #[inline]
    fn reserve(&self, limited: &Limited, claim: Claim, waker: Option<&Waker>, now: Timestamp) -> Admission {
        let amount = claim.amount(limited.quota.unit());
        if let Some(start) = limited.take_from_till(claim, now) {
            return Admission::Admitted(start);
        }
        let taken =
            limited.table.part(self.id).accounts.take((self.id, limited.amount), amount, limited.till.as_ref(), now);
        taken.map_or_else(|| self.admit(limited, amount, waker), Admission::Admitted)
    }

    /// Opens the account, or asks for what it lacks.
    #[inline(never)]
    fn admit(&self, limited: &Limited, amount: u64, waker: Option<&Waker>) -> Admission {
        let caller = self.id;
        let limit = limited.amount;
        if amount > limit {
            return Admission::Denied(No::Exhausted);
        }
        self.of.inner.on(&limited.table, caller, |part, fleet, now| {
            // Under this lock, as the last one to drive it refuses everybody under it.
            let is_driven = self.of.inner.callers.is_driven.load(Ordering::Relaxed);
            let wait = if waker.is_some() && is_driven { WAIT } else { Duration::ZERO };
            let admission = part.accounts.admit(Request { caller, limit, amount, wait }, fleet, now);
            if let (Admission::Parked(ticket), Some(waker)) = (admission, waker) {
                part.waiters.insert(ticket, Waiter::Waiting(waker.clone()));
            }
            admission
        })
    }

    #[cold]
    fn denied(&self, limited: &Limited, claim: Claim, no: No) -> CallerDenied {
        let requested = claim.amount(limited.quota.unit());
        let (standing, usage) = self.standing(limited, no == No::Exhausted && requested <= limited.amount);
        let used = usage.used.min(standing.used);
        let standing = Box::new(Standing { used, margin_unreachable: standing.used - used, ..standing });
        let retry_after = standing.resets_in;
        let (inner, start) = (&self.of.inner, standing.window_start);
        // While it is open which replicas hold a long window, the limit is not known to be used up.
        let is_pending = || {
            limited.table.is_long() && inner.fleet(start, inner.now_for_callers()).is_pending(&limited.table.key, start)
        };
        let denied = match no {
            No::Exhausted if requested > standing.limit => Denied::TooLarge { standing, requested },
            No::Exhausted if !is_pending() => {
                let settled = usage.used.saturating_sub(usage.in_flight).min(used);
                let may_fit_soon = settled.saturating_add(requested.max(1)) <= standing.limit;
                let retry_after = if may_fit_soon { retry_after.min(RETRY) } else { retry_after };
                Denied::Exhausted { standing, retry_after }
            }
            No::Exhausted | No::Unanswered => {
                let retry_after = retry_after.min(RETRY);
                Denied::Unreachable { standing, retry_after, why: Obstacle::PeersSilent }
            }
            No::TooMany => Denied::Unreachable { standing, retry_after, why: Obstacle::TooManyCallers },
        };
        CallerDenied { template: Arc::clone(&self.of.name), denied }
    }
}

impl Limited {
    /// Takes a claim from the till, if there is one that has enough, and returns the start of its window.
    #[inline(always)]
    fn take_from_till(&self, claim: Claim, now: Timestamp) -> Option<Timestamp> {
        self.till.as_ref()?.take_now(now, claim.amount(self.quota.unit()))
    }
}

/// One of a caller's limits, being waited for. Ready with the start of the window that was charged.
struct Reserving<'a> {
    caller: &'a Caller,
    of: &'a Template,
    place: usize,
    claim: Claim,
    parked: Option<Ticket>,
}

impl<'a> Reserving<'a> {
    fn limited(&self) -> &'a Limited {
        &self.of.limits[self.place]
    }
}

impl Future for Reserving<'_> {
    type Output = Result<Timestamp, No>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(ticket) = self.parked else {
            let now = self.caller.of.inner.now_for_callers();
            return match self.caller.reserve(self.limited(), self.claim, Some(cx.waker()), now) {
                Admission::Admitted(start) => Poll::Ready(Ok(start)),
                Admission::Denied(no) => Poll::Ready(Err(no)),
                Admission::Parked(ticket) => {
                    self.parked = Some(ticket);
                    Poll::Pending
                }
            };
        };
        let mut part = self.limited().table.part(self.caller.id);
        match part.waiters.remove(&ticket) {
            Some(Waiter::Decided(decision)) => {
                drop(part);
                self.parked = None;
                Poll::Ready(decision.map(|()| ticket.start))
            }
            _ => {
                part.waiters.insert(ticket, Waiter::Waiting(cx.waker().clone()));
                Poll::Pending
            }
        }
    }
}

impl Drop for Reserving<'_> {
    fn drop(&mut self) {
        let Some(ticket) = self.parked else { return };
        let mut part = self.limited().table.part(self.caller.id);
        part.accounts.cancel(self.caller.id, ticket);
        let decided = part.waiters.remove(&ticket);
        drop(part);
        if let Some(Waiter::Decided(Ok(()))) = decided {
            // It was given something and never took it.
            let reserved = self.claim.amount(self.limited().quota.unit());
            give_back(self.of, self.caller.id, self.place, ticket.start, (reserved, 0));
        }
    }
}
