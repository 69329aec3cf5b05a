//! Reservation across all of a caller's quotas, with or without waiting.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use super::figures::InFlight;
use super::long;
use super::outside::charge_now;
use super::permit::{CallerPermit, Starts, UNCHARGED, give_back};
use super::refusal::CallerDenied;
use super::registry::{MAX_LIMITS, Table};
use super::template::{Accounts, Caller, CallerLimit, CallerQuota};
use crate::ledger::LongQuota;
use crate::membership::view::wait_for_peers;
use crate::protocols::long_windows::{self, Rejection};
use crate::protocols::short_windows::{Admission, Figures, RejectReason, Request, Ticket, Usage};
use crate::quota::{Claim, Denied, MAX_OBEYED_DELAY, Obstacle, Quota, Standing, Timestamp, split_name};

/// How long one try waits for the replica that holds its caller's rights. It is long because no other replica can
/// reply instead. With one of 30 replicas paused for 100 ms per second, a wait of 20 ms rejects 0.4% of all requests,
/// and 250 ms rejects 0.01%.
const WAIT: Duration = Duration::from_millis(250);

/// The retry delay when the remaining quota is held by an unresponsive replica, is in transit, or may be refunded.
const RETRY: Duration = Duration::from_secs(1);

/// The part of one of a caller's quotas that is not yet spent for good.
#[cfg(feature = "tower")]
pub(crate) struct Unspent {
    pub(crate) standing: Standing,
    /// What is left of the quota after settled usage.
    pub(crate) amount: u64,
    /// What requests in flight hold.
    pub(crate) in_flight: u64,
}

impl Caller {
    /// Reserves in all of the caller's quotas without waiting. If this replica holds too little, the call fails and
    /// requests more from a peer, so a retry may succeed.
    ///
    /// In a window longer than a minute, the reservation reaches the other replicas within a gossip interval. If this
    /// replica crashes before that, the caller can use the amount again. [`Caller::acquire`] prevents that.
    ///
    /// # Errors
    /// Returns the reason for the rejection and when to retry. Nothing is charged.
    #[inline(always)]
    pub fn try_acquire(&self, claim: Claim) -> Result<CallerPermit, CallerDenied> {
        let now = self.of.inner.now_for_callers();
        let of = self.for_request();
        let starts = match Self::take_fast(of, claim, now) {
            Ok(starts) => starts,
            Err(begun) => match self.reserve_rest(of, claim, begun, now) {
                Ok(starts) => starts,
                Err(denied) => return self.admit_in_dry_run(claim, denied),
            },
        };
        Ok(CallerPermit::new(of, self.id, claim, starts))
    }

    /// Like [`Caller::try_acquire`], but it also rejects in a dry run.
    #[cfg(feature = "tower")]
    pub(super) fn try_acquire_enforced(&self, claim: Claim) -> Result<CallerPermit, CallerDenied> {
        let of = self.for_request();
        let starts = self.reserve_rest(of, claim, [UNCHARGED; MAX_LIMITS], self.of.inner.now_for_callers())?;
        Ok(CallerPermit::new(of, self.id, claim, starts))
    }

    /// The fast path for a reused handle, which takes the claim from each quota's caller wallet. If a wallet has too
    /// little, the error holds the charges made so far.
    #[inline(always)]
    fn take_fast(of: &CallerLimit, claim: Claim, now: Timestamp) -> Result<Starts, Starts> {
        let mut starts = [UNCHARGED; MAX_LIMITS];
        // The compiler unrolls this fixed-length loop, which keeps `starts` in registers.
        for (index, start) in starts.iter_mut().enumerate() {
            let Some(limited) = of.limits.get(index) else { break };
            match limited.take_from_wallet(claim, now) {
                Some(taken) => *start = taken,
                None => return Err(starts),
            }
        }
        Ok(starts)
    }

    /// Reserves in the quotas that the fast path did not charge. On a rejection, refunds all charges.
    #[inline(never)]
    fn reserve_rest(
        &self,
        of: &Arc<CallerLimit>,
        claim: Claim,
        mut starts: Starts,
        now: Timestamp,
    ) -> Result<Starts, CallerDenied> {
        for (index, limited) in of.limits.iter().enumerate() {
            // `starts` has the start of the charged window for each quota that the fast path has taken.
            if starts[index] != UNCHARGED {
                continue;
            }

            let admission = match &limited.accounts {
                Accounts::Short(table) => self.reserve(limited, table, claim, None, now),
                Accounts::Long(quota) => {
                    let request = self.long_request(limited, quota, claim, false);
                    // The request may not wait, so `Ok` is never a pending loan.
                    match self.of.inner.reserve_long(request) {
                        Ok(_) => Admission::Admitted(request.key.period.start),
                        Err(why) => Admission::Denied(reason(why)),
                    }
                }
            };

            match admission {
                Admission::Admitted(start) => starts[index] = start,
                Admission::Denied(reason) => {
                    CallerPermit::new(of, self.id, claim, starts).refund();
                    return Err(self.denied(limited, claim, reason));
                }
                Admission::Queued(_) => unreachable!("a request that cannot wait is never queued"),
            }
        }
        Ok(starts)
    }

    /// Reserves in all of the caller's quotas, waiting for the replica that holds the caller's rights.
    ///
    /// If that replica does not reply within 250 ms, the request keeps asking until another takes its place, which takes
    /// about a second. It does so within the longest [`Policy::wait`](crate::Policy::wait) of the limiter's deployments.
    /// A limiter without deployments uses the default one.
    ///
    /// In a window longer than a minute, it waits up to 1 s for a loan if this replica's share is too small. It then
    /// waits until a second replica has the reservation, which normally takes one round trip.
    ///
    /// # Errors
    /// Returns the reason for the rejection and when to retry. Nothing is charged.
    ///
    /// # Cancel safety
    /// Dropping the future before it completes releases everything it has reserved.
    pub async fn acquire(&self, claim: Claim) -> Result<CallerPermit, CallerDenied> {
        self.acquire_enforced(claim).await.or_else(|denied| self.admit_in_dry_run(claim, denied))
    }

    /// Like [`Caller::acquire`], but it also rejects in a dry run.
    pub(crate) async fn acquire_enforced(&self, claim: Claim) -> Result<CallerPermit, CallerDenied> {
        self.acquire_each(claim, &mut None, true).await
    }

    /// Returns the rejection, except in a dry run. There it is counted, and only a budget is charged, even beyond its
    /// amount.
    #[cold]
    fn admit_in_dry_run(&self, claim: Claim, denied: CallerDenied) -> Result<CallerPermit, CallerDenied> {
        let Some(overridden) = &self.of.inner.dry_run else { return Err(denied) };
        overridden.count(&denied.template, denied.denied.by());

        let mut starts = [UNCHARGED; MAX_LIMITS];
        let (_, is_budget) = split_name(&self.of.name);
        if is_budget {
            for (start, limited) in starts.iter_mut().zip(&self.of.limits) {
                *start = charge_now(&self.of, limited, self.id, claim.amount(limited.quota.unit()));
            }
        }
        Ok(CallerPermit::new(&self.of, self.id, claim, starts))
    }

    #[cfg(feature = "tower")]
    pub(crate) fn is_dry_run(&self) -> bool {
        self.of.inner.dry_run.is_some()
    }

    /// Like [`Caller::acquire`], but does not ask a silent replica again.
    #[cfg(feature = "tower")]
    pub(crate) async fn acquire_once(&self, claim: Claim) -> Result<CallerPermit, CallerDenied> {
        self.acquire_each(claim, &mut None, false).await
    }

    /// Like [`Caller::acquire_once`], and reports the reservation as in flight until the returned guard is dropped.
    #[cfg(feature = "tower")]
    pub(crate) async fn acquire_in_flight(
        &self,
        claim: Claim,
    ) -> Result<(CallerPermit, Option<InFlight>), CallerDenied> {
        let mut in_flight = None;
        let permit = self.acquire_each(claim, &mut in_flight, false).await?;
        permit.mark_in_flight(&mut in_flight);
        Ok((permit, in_flight))
    }

    /// Reserves in one quota after the other. `in_flight` covers those that were held during a wait. With `retries`, a
    /// silent replica is asked again.
    async fn acquire_each(
        &self,
        claim: Claim,
        in_flight: &mut Option<InFlight>,
        retries: bool,
    ) -> Result<CallerPermit, CallerDenied> {
        let of = self.for_request();
        // The permit starts empty. If this future is dropped, the permit refunds the quotas that it holds by then.
        let mut permit = CallerPermit::new(of, self.id, claim, [UNCHARGED; MAX_LIMITS]);

        for (index, limited) in self.of.limits.iter().enumerate() {
            let start = match &limited.accounts {
                Accounts::Short(table) => {
                    permit
                        .hold_during(
                            Reserving { caller: self, of, table, index, claim, parked: None, retries, since: None },
                            in_flight,
                        )
                        .await
                }
                // Boxed, so that it does not enlarge the future of a request that has only short windows.
                Accounts::Long(quota) => {
                    permit.hold_during(Box::pin(self.acquire_long(limited, quota, claim)), in_flight).await
                }
            };

            match start {
                Ok(start) => permit.hold(index, start),
                Err(reason) => {
                    // Refund first, or the rejection would count the request's own reservations as usage.
                    drop((permit, in_flight.take()));
                    return Err(self.denied(limited, claim, reason));
                }
            }
        }

        // Reservations in long windows, which have no table, must survive a crash of this replica.
        if let Some(limited) = self.of.limits.iter().find(|limited| limited.table().is_none())
            && let Err(why) = permit.hold_during(Box::pin(self.back_up()), in_flight).await
        {
            drop((permit, in_flight.take()));
            return Err(self.denied(limited, claim, reason(why)));
        }

        Ok(permit)
    }

    fn long_request(
        &self,
        limited: &CallerQuota,
        quota: &LongQuota,
        claim: Claim,
        may_wait: bool,
    ) -> long_windows::Request {
        let key = long::account(quota, self.id, self.of.inner.now_for_callers());
        long_windows::Request { key, limit: limited.amount, cost: claim.amount(limited.quota.unit()), may_wait }
    }

    /// Reserves in a long window, and returns its start.
    async fn acquire_long(
        &self,
        limited: &CallerQuota,
        quota: &LongQuota,
        claim: Claim,
    ) -> Result<Timestamp, RejectReason> {
        let request = self.long_request(limited, quota, claim, true);
        if let Some(decision) = self.of.inner.reserve_long(request).map_err(reason)? {
            decision.await.map_err(reason)?;
        }
        Ok(request.key.period.start)
    }

    /// Waits until the reservations in long windows would survive a crash of this replica.
    async fn back_up(&self) -> Result<(), Rejection> {
        let Some(decision) = self.of.inner.await_backup() else { return Ok(()) };
        decision.await
    }

    /// Returns the caller's quotas.
    pub fn quotas(&self) -> impl Iterator<Item = Quota> + '_ {
        self.of.limits.iter().map(|limited| limited.quota)
    }

    /// Returns the status of each of the caller's quotas, as seen by this replica. Usage that peers have not reported
    /// yet still appears in `margin_reachable`. In a window of up to a minute, unreachable quota counts as `used`.
    pub fn standings(&self) -> Vec<Standing> {
        self.of.limits.iter().map(|limited| self.standing(limited, false).0).collect()
    }

    /// Returns the status of the first quota, and the part of its `used` that no replica has reported as used.
    #[cfg(feature = "commands")]
    pub(crate) fn standing_with_unreported(&self) -> Option<(Standing, u64)> {
        let (standing, usage) = self.standing(self.of.limits.first()?, false);
        Some((standing, standing.used.saturating_sub(usage.used)))
    }

    /// Returns the part of each quota's usage that is only reserved. It is known only for long windows.
    #[cfg(feature = "tower")]
    pub(crate) fn reserved(&self) -> impl Iterator<Item = crate::protocols::long_windows::Reserved> {
        self.of.limits.iter().map(|limited| {
            let Accounts::Long(quota) = &limited.accounts else { return Default::default() };
            let key = long::account(quota, self.id, self.of.inner.now_for_callers());
            self.of.inner.lock().ledger.usage().reserved(&key)
        })
    }

    /// Returns the status of one quota, and the fleet-wide usage that it is based on. `was_exhausted` means that a
    /// request has just been rejected for lack of rights.
    pub(super) fn standing(&self, limited: &CallerQuota, was_exhausted: bool) -> (Standing, Usage) {
        let now = self.of.inner.now_for_callers();
        let quota = limited.quota;
        let window = limited.window_at(now);
        let limit = limited.amount;

        let (figures, unreachable) = match &limited.accounts {
            Accounts::Short(table) => {
                let fleet = self.of.inner.snapshot(window.start(), now);
                // A caller without an account has used nothing.
                let new = Figures { fleet: Usage { left: limit, ..Usage::default() }, here: limit, owed: 0 };
                let accounts = &table.shard(self.id).accounts;
                // The same holds for an account that only `query_limit` has opened.
                let is_placeholder = limit > 1 && accounts.limit(self.id, now) == Some(1);
                (accounts.figures(self.id, was_exhausted, &fleet, now).filter(|_| !is_placeholder).unwrap_or(new), 0)
            }
            Accounts::Long(quota) => {
                let key = long::account(quota, self.id, now);
                let clock = self.of.inner.clock.now();
                let seen = self.of.inner.lock().ledger.usage().figures(&key, limit, clock);
                let fleet = Usage { used: seen.used, left: limit.saturating_sub(seen.used), in_flight: seen.in_flight };
                (Figures { fleet, here: seen.available, owed: seen.used.saturating_sub(limit) }, seen.unreachable)
            }
        };

        // The account may have been opened with a higher limit than this handle has.
        let spendable = figures.here.min(limit);
        let left = figures.fleet.left.min(limit);
        let standing = Standing {
            quota,
            window_start: window.start(),
            window_end: window.end(),
            limit,
            vested: limit,
            used: limit - left,
            margin_reachable: left.saturating_sub(spendable).saturating_sub(unreachable),
            margin_unreachable: unreachable,
            spendable,
            debt: figures.owed,
            resets_in: window.end().since(now),
        };
        (standing, figures.fleet)
    }

    /// Reserves in one short window. The request may be queued only if `waker` is given.
    #[inline]
    fn reserve(
        &self,
        limited: &CallerQuota,
        table: &Table,
        claim: Claim,
        waker: Option<&Waker>,
        now: Timestamp,
    ) -> Admission {
        let amount = claim.amount(limited.quota.unit());
        if let Some(start) = limited.take_from_wallet(claim, now) {
            return Admission::Admitted(start);
        }

        // Next, try the caller's account under the shard's lock. That needs no view of the fleet.
        let taken = table.shard(self.id).accounts.take(self.id, limited.amount, amount, limited.wallet.as_ref(), now);
        taken.map_or_else(|| self.admit(limited, table, amount, waker), Admission::Admitted)
    }

    /// The slow path, which opens the caller's account or requests the missing rights from a peer.
    #[inline(never)]
    fn admit(&self, limited: &CallerQuota, table: &Table, amount: u64, waker: Option<&Waker>) -> Admission {
        let caller = self.id;
        let limit = limited.amount;
        // No peer can help with this request. `denied_by` reports it as too large.
        if amount > limit {
            return Admission::Denied(RejectReason::Exhausted);
        }

        self.of.inner.with_shard(table, caller, |shard, fleet, now| {
            // Read this under the shard lock. A stopping cluster loop rejects all waiters under that lock, so none is
            // missed.
            let is_driven = self.of.inner.callers.is_driven.load(Ordering::Relaxed);
            // Only the cluster loop delivers replies and timeouts, so without it the request must not be queued.
            let wait =
                if waker.is_some() && is_driven { wait_for_peers(WAIT, fleet.round_trip) } else { Duration::ZERO };

            let admission = shard.accounts.admit(Request { caller, limit, amount, wait }, fleet, now);
            if let (Admission::Queued(ticket), Some(waker)) = (admission, waker) {
                shard.waiters.park(ticket, waker);
            }
            admission
        })
    }

    /// Returns the rejection by the quota that has room last.
    #[cold]
    fn denied(&self, limited: &CallerQuota, claim: Claim, reason: RejectReason) -> CallerDenied {
        self.or_later(self.denied_by(limited, claim, reason), |quota| claim.amount(quota.unit()))
    }

    /// Replaces a rejection if one of this caller's quotas is short of `needed` for longer.
    pub(crate) fn or_later(&self, first: CallerDenied, needed: impl Fn(Quota) -> u64) -> CallerDenied {
        let now = self.of.inner.now_for_callers();
        self.of.limits.iter().fold(first, |denied, limited| {
            let is_named = Arc::ptr_eq(&denied.template, &self.of.name) && denied.denied.by() == limited.quota;
            // Skip the quota that has rejected, and any whose window ends by the retry time. A rejection without a
            // retry time is permanent, so nothing replaces it.
            if is_named
                || denied.denied.retry_after().is_none_or(|after| limited.window_at(now).end() <= now.plus(after))
            {
                return denied;
            }

            let needed = needed(limited.quota);
            if !self.lacks(limited, needed) {
                return denied;
            }
            self.denied_by(limited, Claim::NOTHING.with(limited.quota.unit(), needed), RejectReason::Exhausted)
        })
    }

    /// Returns whether settled usage leaves less than `needed` of a quota that could admit that much.
    fn lacks(&self, limited: &CallerQuota, needed: u64) -> bool {
        let (_, usage) = self.standing(limited, false);
        // Reservations in flight may still be refunded, so they do not count as settled.
        needed <= limited.amount && usage.used.saturating_sub(usage.in_flight) > limited.amount - needed
    }

    /// Returns whether some quota is short of `needed` until its window ends.
    #[cfg(feature = "tower")]
    pub(crate) fn is_short_of(&self, needed: impl Fn(Quota) -> u64) -> bool {
        self.short_quota(needed).is_some()
    }

    /// Returns the first quota that is short of `needed` until its window ends.
    #[cfg(feature = "tower")]
    pub(crate) fn short_quota(&self, needed: impl Fn(Quota) -> u64) -> Option<Quota> {
        self.of.limits.iter().find(|limited| self.lacks(limited, needed(limited.quota))).map(|limited| limited.quota)
    }

    /// Returns the status of each quota, with what is left of it after settled usage, and what requests in flight hold.
    #[cfg(feature = "tower")]
    pub(crate) fn unspent(&self) -> impl Iterator<Item = Unspent> {
        self.of.limits.iter().map(|limited| {
            let (standing, usage) = self.standing(limited, false);
            let settled = usage.used.saturating_sub(usage.in_flight);
            Unspent { standing, amount: limited.amount.saturating_sub(settled), in_flight: usage.in_flight }
        })
    }

    /// Returns the rejection by one of the caller's quotas for a reason that the limiter does not know.
    #[cfg(feature = "tower")]
    pub(crate) fn exhausted(&self, standing: Standing, retry_after: Duration) -> CallerDenied {
        let denied = Denied::Exhausted { standing: Box::new(standing), retry_after };
        CallerDenied { template: Arc::clone(&self.of.name), denied }
    }

    /// Returns whether requests may wait, which they may not in a pod that is shutting down.
    #[cfg(feature = "tower")]
    pub(crate) fn can_queue(&self) -> bool {
        self.of.inner.can_queue()
    }

    /// Returns whether a peer has just become unreachable.
    #[cfg(feature = "tower")]
    pub(crate) fn has_stalled_peer(&self) -> bool {
        let now = self.of.inner.clock.now();
        self.of.inner.lock().ledger.fleet().has_stalled_peer(now)
    }

    /// Returns the number of pods that may serve this caller.
    #[cfg(feature = "tower")]
    pub(crate) fn pods(&self) -> u64 {
        let now = self.of.inner.now_for_callers();
        self.of.limits.first().map_or(1, |first| self.of.inner.snapshot(first.window_at(now).start(), now).size())
    }

    /// Builds the rejection by one quota. Its retry time is the end of the window, unless quota may return sooner.
    fn denied_by(&self, limited: &CallerQuota, claim: Claim, reason: RejectReason) -> CallerDenied {
        let now = self.of.inner.now_for_callers();
        let is_short = limited.table().is_some();
        let requested = claim.amount(limited.quota.unit());
        // A request above the limit is rejected without asking any peer, so it shows nothing about the rights left.
        let was_exhausted = reason == RejectReason::Exhausted && requested <= limited.amount;
        let (standing, usage) = self.standing(limited, was_exhausted);

        // A rejection shows only reported usage as used, and the rest of `standing.used` as unreachable.
        let used = usage.used.min(standing.used);
        let margin_unreachable = standing.margin_unreachable + standing.used - used;
        let standing = Box::new(Standing { used, margin_unreachable, ..standing });
        let retry_after = standing.resets_in;

        let denied = match reason {
            RejectReason::Exhausted if requested > standing.limit => Denied::TooLarge { standing, requested },
            RejectReason::Exhausted => {
                // If the request fits beside the settled usage, refunds or transfers may make room within this window.
                let settled = usage.used.saturating_sub(usage.in_flight).min(used);
                let may_fit_soon = settled.saturating_add(requested.max(1)) <= standing.limit;
                // Quota that no pod reports is in transit, unless a pod took it along. Then only the next window helps.
                let is_lost = || {
                    is_short
                        && margin_unreachable > 0
                        && usage.in_flight == 0
                        && self.of.inner.lock().ledger.fleet().has_changed_in(limited.window_at(now), now)
                };
                let retry_after = if may_fit_soon && !is_lost() { retry_after.min(RETRY) } else { retry_after };
                Denied::Exhausted { standing, retry_after }
            }
            RejectReason::Unanswered => {
                // In a long window, refunds at the reachable pods may make room without the lost one.
                let is_lost = (is_short || standing.spendable.saturating_add(usage.in_flight) < requested)
                    && self.of.inner.lock().ledger.fleet().has_lost_peer(now);
                // A lost pod will not be back in a second, so name the longest delay that clients' SDKs still obey.
                let retry_after = retry_after.min(if is_lost { MAX_OBEYED_DELAY } else { RETRY });
                let why = match &limited.accounts {
                    Accounts::Short(_) => Obstacle::PeersSilent,
                    Accounts::Long(quota) => {
                        let key = long::account(quota, self.id, standing.window_start);
                        self.of.inner.lock().ledger.usage_obstacle(&key)
                    }
                };
                Denied::Unreachable { standing, retry_after, why }
            }
            RejectReason::TooMany => Denied::Unreachable { standing, retry_after, why: Obstacle::TooManyCallers },
        };

        CallerDenied { template: Arc::clone(&self.of.name), denied }
    }
}

const fn reason(why: Rejection) -> RejectReason {
    match why {
        Rejection::Exhausted => RejectReason::Exhausted,
        Rejection::Unavailable => RejectReason::Unanswered,
        Rejection::TooMany => RejectReason::TooMany,
    }
}

impl CallerQuota {
    /// Takes the claim from the caller wallet, if there is one with enough balance. Returns the start of the charged
    /// window.
    #[inline(always)]
    fn take_from_wallet(&self, claim: Claim, now: Timestamp) -> Option<Timestamp> {
        self.wallet.as_ref()?.take_now(now, claim.amount(self.quota.unit()))
    }
}

/// A future that reserves in one of a caller's short windows. It resolves to the start of the charged window.
struct Reserving<'a> {
    caller: &'a Caller,
    of: &'a CallerLimit,
    table: &'a Table,
    index: usize,
    claim: Claim,
    parked: Option<Ticket>,
    /// Whether it asks again after a try without a reply.
    retries: bool,
    /// The start of its first wait.
    since: Option<Timestamp>,
}

impl<'a> Reserving<'a> {
    fn limited(&self) -> &'a CallerQuota {
        &self.of.limits[self.index]
    }

    /// Returns whether another whole try fits in the limiter's longest wait.
    fn has_time_for_retry(&self) -> bool {
        let inner = &self.of.inner;
        let waited = self.since.map_or(Duration::ZERO, |since| inner.now_for_callers().since(since));
        waited + WAIT <= inner.lock().longest_wait
    }
}

impl Future for Reserving<'_> {
    type Output = Result<Timestamp, RejectReason>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // `parked` is the request's ticket while it is queued. Without one, this poll starts a try.
        let Some(ticket) = self.parked else {
            let now = self.caller.of.inner.now_for_callers();
            return match self.caller.reserve(self.limited(), self.table, self.claim, Some(cx.waker()), now) {
                Admission::Admitted(start) => Poll::Ready(Ok(start)),
                Admission::Denied(reason) => Poll::Ready(Err(reason)),
                Admission::Queued(ticket) => {
                    self.parked = Some(ticket);
                    self.since.get_or_insert(now);
                    Poll::Pending
                }
            };
        };

        let decision = ready!(self.table.shard(self.caller.id).waiters.poll(ticket, cx.waker()));
        self.parked = None;

        // `parked` is clear again, so polling starts a new try. Another replica may have become the primary by now.
        if decision == Err(RejectReason::Unanswered) && self.retries && self.has_time_for_retry() {
            return self.poll(cx);
        }
        Poll::Ready(decision.map(|()| ticket.start))
    }
}

impl Drop for Reserving<'_> {
    fn drop(&mut self) {
        // Only a request that was dropped while it was queued has anything to undo.
        let Some(ticket) = self.parked else { return };

        let mut shard = self.table.shard(self.caller.id);
        shard.accounts.cancel(self.caller.id, ticket);
        let decided = shard.waiters.remove(&ticket);
        // The refund below locks this shard again.
        drop(shard);

        if let Some(Ok(())) = decided {
            // The request was admitted, but the result was never returned. Refund it.
            let reserved = self.claim.amount(self.limited().quota.unit());
            give_back(self.of, self.caller.id, self.index, ticket.start, reserved, 0);
        }
    }
}
