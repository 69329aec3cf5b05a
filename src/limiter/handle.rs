//! Reservations for one deployment: the lock-free fast path, and the slow path through the ledger.
//!
//! Invariant: the fast path takes no lock, allocates nothing and changes no shared reference count.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::acquire::{Acquire, Decided, ResumedWait, Waiter};
use super::below_limit::is_below_limit;
use super::permit::{Charge, Permit};
use super::policy::Policy;
use super::preset::Preset;
use super::shared::{Deployment, Handle, unlock_and_wake};
use crate::ledger::{
    Admission, AdmissionRequest, Claim, Denied, ProviderLimit, Quota, Standing, Timestamp, UsageSnapshot, WaitPolicy,
};
use crate::wallet::Counter;

impl Handle {
    /// Reserves `claim` if this replica holds enough quota for it. Never waits.
    ///
    /// If this replica holds too little and its peers have enough, the call fails and requests quota from them. Calls
    /// that come a round trip later can then use it.
    ///
    /// # Errors
    /// Returns the reason for the rejection and when to retry. Nothing is charged.
    #[inline(always)]
    pub fn try_acquire(&self, claim: Claim) -> Result<Permit<'_>, Denied> {
        let now = self.deployment.inner.clock.now();
        if self.take(claim, now) {
            return Ok(self.permit(claim, now));
        }
        self.admit_now(claim, false)
    }

    /// Like [`Handle::try_acquire`], but neither counts a rejection in the metrics nor requests quota from peers. Use
    /// this if you will try another deployment next. If all of them reject the request, pass the rejection that you
    /// return to [`Handle::count_refusal`].
    ///
    /// # Errors
    /// See [`Handle::try_acquire`].
    pub fn probe(&self, claim: Claim) -> Result<Permit<'_>, Denied> {
        let now = self.deployment.inner.clock.now();
        if self.take(claim, now) {
            return Ok(self.permit(claim, now));
        }
        self.admit_now(claim, true)
    }

    /// Counts a rejection from [`Handle::probe`] or a [tentative](Acquire::tentative) wait in the metrics. Call this
    /// once no other deployment has admitted the request either.
    pub fn count_refusal(&self, denied: &Denied) {
        let deployment = &self.current().deployment;
        let core = &mut *deployment.inner.lock();
        core.ledger.count_rejection(deployment.limit, deployment.class, denied);

        let released = core.ledger.released(deployment.limit, denied.standing());
        let has_lost_peer = core.ledger.fleet().has_lost_peer(deployment.inner.clock.now());
        if is_below_limit(denied, released, has_lost_peer) {
            core.below_limit.count(core.ledger.name_of_limit(deployment.limit));
        }
    }

    /// Reserves `claim`, waiting up to [`Policy::wait`] for quota from peers.
    ///
    /// Without a cluster there are no peers, so this behaves like [`Handle::try_acquire`].
    ///
    /// # Errors
    /// Returns the reason for the rejection and when to retry. Nothing is charged.
    ///
    /// # Cancel safety
    /// Dropping the future releases any quota it was granted to the next waiting request.
    pub fn acquire(&self, claim: Claim) -> Acquire<'_> {
        Acquire::new(self, claim)
    }

    /// Records, on this replica and all peers, that the upstream asked for no requests before `until`. The pause is
    /// capped at [`MAX_PAUSE`](super::MAX_PAUSE) and never shortens an existing one.
    ///
    /// A pause does not block reservations. Routing code must check [`Handle::paused_until`].
    pub fn pause(&self, until: Timestamp) {
        let Deployment { inner, pause, .. } = &*self.deployment;
        let Some(until) = pause.apply_local(until, inner.clock.now()) else { return };

        let mut core = inner.lock();
        core.ledger.broadcast_pause(pause.limit(), until);
        let driver = core.driver.take();
        drop(core);

        if let Some(driver) = driver {
            driver.wake();
        }
    }

    /// Returns the end of the pause that the upstream requested from this replica or a peer, or `None` if it is not
    /// paused. This costs one atomic load.
    pub fn paused_until(&self) -> Option<Timestamp> {
        let Deployment { inner, pause, .. } = &*self.deployment;
        // A dry run holds no request back.
        pause.until(inner.clock.now()).filter(|_| inner.dry_run.is_none())
    }

    /// Takes a snapshot of fleet-wide usage for [`Handle::learn`]. Call it before sending a request whose response may
    /// have rate-limit headers. Two snapshots per second are enough, so other calls return `None`.
    #[doc(hidden)]
    pub fn mark(&self) -> Option<UsageSnapshot> {
        let deployment = &self.current().deployment;
        let now = deployment.inner.clock.now();
        deployment.pause.is_snapshot_due(now).then(|| self.mark_now())
    }

    /// Like [`Handle::mark`], but always takes a snapshot. Use it when the upstream rejects a request.
    #[doc(hidden)]
    pub fn mark_now(&self) -> UsageSnapshot {
        let deployment = &self.current().deployment;
        let now = deployment.inner.clock.now();
        deployment.inner.lock().ledger.usage_snapshot(deployment.limit, now)
    }

    /// Adapts to the limits that the upstream reported in its response to the request for which the snapshot was taken.
    /// Pass an empty slice if it rejected the request without reporting its remaining quota.
    ///
    /// The fleet may then use less, starting with the next window or slice. It never uses more than the configured
    /// limit.
    #[doc(hidden)]
    pub fn learn(&self, mark: UsageSnapshot, told: &[ProviderLimit]) {
        let deployment = &self.current().deployment;
        deployment.inner.lock().ledger.learn(deployment.limit, mark, told);
    }

    /// Returns the score of the upstream's recent rejections. Deployments that share a limit share it.
    #[cfg(feature = "tower")]
    pub(crate) fn rejections(&self) -> &super::rejections::Rejections {
        &self.deployment.pause.rejections
    }

    #[cfg(feature = "tower")]
    pub(crate) fn prospects(
        &self,
        quota: Quota,
        response_time: Duration,
    ) -> Option<crate::protocols::deployments::ops::standing::Prospects> {
        let deployment = &self.current().deployment;
        deployment.inner.lock().ledger.prospects(deployment.limit, deployment.class, quota, response_time)
    }

    /// Returns whether requests may wait, which they may not in a pod that is shutting down.
    #[cfg(feature = "tower")]
    pub(crate) fn can_queue(&self) -> bool {
        self.deployment.inner.can_queue()
    }

    /// Returns the number of pods that share the limit.
    #[cfg(feature = "tower")]
    pub(crate) fn pods(&self) -> usize {
        self.deployment.inner.lock().ledger.fleet().roster.sharing_peers().count() + 1
    }

    /// Returns the status of each quota in its current window, in the sort order of [`Quota`].
    pub fn standings(&self) -> Vec<Standing> {
        let deployment = &self.current().deployment;
        let now = deployment.inner.clock.now();
        deployment.inner.lock().ledger.standings(&deployment.name, now)
    }

    /// Like [`Handle::standings`], but with a bucket's recent usage instead of its level. Retry times are based on it.
    #[cfg(feature = "tower")]
    pub(crate) fn recent_usage(&self) -> Vec<Standing> {
        let deployment = &self.current().deployment;
        let now = deployment.inner.clock.now();
        deployment.inner.lock().ledger.recent_usage(deployment.limit, now)
    }

    /// Returns this deployment's handle for a [class](crate::Builder::classes), or `None` if there is no such class.
    /// Look it up once and reuse it.
    pub fn class(&self, name: &str) -> Option<Self> {
        self.get_class(name).cloned()
    }

    #[cfg(feature = "tower")]
    pub(crate) fn class_index(&self) -> usize {
        self.current().deployment.class.index()
    }

    pub(crate) fn get_class(&self, name: &str) -> Option<&Self> {
        let classes = &self.current().deployment.classes;
        classes.iter().find(|(known, _)| **known == *name).map(|(_, handle)| handle.current())
    }

    /// Returns the handle to use for one caller in this class. That is `self`, unless the caller is a heavy hitter: one
    /// that requested far more than the rest of its class in the last window. Heavy hitters get a lower-priority
    /// handle.
    ///
    /// Call this once per request, with the claim you will reserve. Without [classes](crate::Builder::classes), all
    /// callers are treated equally.
    pub fn for_caller(&self, caller: impl AsRef<[u8]>, claim: Claim) -> &Self {
        let deployment = &self.current().deployment;
        let Some((heavy_hitters, heavy)) = &deployment.heavy_hitters else { return self };
        let amount = deployment.counters.first().map_or(1, |counter| claim.amount(counter.unit));
        if heavy_hitters.record(caller.as_ref(), amount, deployment.inner.clock.now()) { heavy } else { self }
    }

    /// Returns the current time on the limiter's clock.
    pub fn now(&self) -> Timestamp {
        self.deployment.inner.clock.now()
    }

    /// Returns the deployment's id.
    pub fn deployment(&self) -> &str {
        &self.deployment.id
    }

    /// Returns the quotas currently in effect, in their sort order.
    pub fn quotas(&self) -> impl Iterator<Item = Quota> + '_ {
        self.standings().into_iter().map(|standing| standing.quota)
    }

    /// Returns the smallest `measure` of the quotas in effect, without the ledger's lock or an allocation.
    #[cfg(feature = "tower")]
    pub(crate) fn min_of_quotas(&self, measure: impl Fn(Quota) -> Option<u64>) -> Option<u64> {
        self.current().deployment.pause.schedule.min_at(self.now(), measure)
    }

    /// Returns the deployment's policy.
    pub fn policy(&self) -> &Policy {
        &self.current().deployment.policy
    }

    #[cfg(feature = "server")]
    pub(crate) fn is_dry_run(&self) -> bool {
        self.deployment.inner.dry_run.is_some()
    }

    /// Returns the limiter's preset.
    #[doc(hidden)]
    pub fn preset(&self) -> Preset {
        self.deployment.inner.preset.unwrap_or_default()
    }

    /// The fast path, which charges either all quotas or none, in key order. Keep it a plain loop with the rare cases
    /// out of line, because anything more would cost more than the compare-and-swap itself.
    #[inline(always)]
    pub(super) fn take(&self, claim: Claim, now: Timestamp) -> bool {
        let deployment = &self.deployment;
        let reach_ms = deployment.fast_path_margin_ms.load(Ordering::Relaxed);

        for counter in deployment.counters.iter() {
            let amount = claim.amount(counter.unit);
            let (number, left_ms) = counter.position_at(now.unix_ms(), deployment.edge.early_ms);
            let is_clear_of_boundary = left_ms > reach_ms;
            if !(is_clear_of_boundary && counter.ring.reserve(number, amount)) {
                return self.take_out_of_line(claim, now, counter);
            }
        }
        true
    }

    /// Continues a reservation from the counter at which the fast path stopped. Near a window boundary it charges both
    /// windows. Earlier charges are kept, because refunding and repeating them would inflate the reserved and refunded
    /// totals.
    #[cold]
    fn take_out_of_line(&self, claim: Claim, now: Timestamp, stuck: &Counter) -> bool {
        let counters = &self.deployment.counters;
        // The fast path has charged each counter before `stuck` in one window. A failure must roll those back too.
        let index = counters.iter().take_while(|counter| !std::ptr::eq(*counter, stuck)).count();
        let taken = counters[..index].iter();
        let taken = taken.map(|counter| (counter, counter.position_at(now.unix_ms(), 0).0, claim.amount(counter.unit)));

        // Fall back to the ledger if the deployment was reconfigured, or if the clock stepped back to before this quota
        // was added. The ledger's time never goes back, so it knows which quotas apply.
        if self.deployment.successor.get().is_some() || now < stuck.listed_at {
            self.roll_back(taken);
            return false;
        }

        let charges = self.charges_from(index, claim, now);
        for (done, (counter, number, amount)) in charges.clone().enumerate() {
            if counter.ring.take(number, amount).is_err() {
                self.roll_back(taken.chain(charges.take(done)));
                return false;
            }
        }
        true
    }

    /// Rolls back the charges of a reservation that only partly succeeded.
    fn roll_back<'a>(&'a self, charges: impl Iterator<Item = (&'a Counter, u64, u64)>) {
        let mut parked = false;
        for (counter, number, amount) in charges {
            parked |= counter.ring.refund(number, amount).is_some_and(|after| after.queued);
        }
        // Requests are queued for a refunded wallet, and may fit now.
        if parked {
            self.recheck();
        }
    }

    /// Returns the counter, window number and amount of each charge for a claim made at `at`.
    pub(super) fn charges<'a>(
        &'a self,
        claim: Claim,
        at: Timestamp,
    ) -> impl Iterator<Item = (&'a Counter, u64, u64)> + Clone + use<'a> {
        self.charges_from(0, claim, at)
    }

    /// Like `charges`, but skips the first `index` counters.
    fn charges_from<'a>(
        &'a self,
        index: usize,
        claim: Claim,
        at: Timestamp,
    ) -> impl Iterator<Item = (&'a Counter, u64, u64)> + Clone + use<'a> {
        let edge = self.deployment.edge;
        self.deployment.counters[index..].iter().flat_map(move |counter| {
            let amount = claim.amount(counter.unit);
            counter.windows(at, edge).map(move |number| (counter, number, amount))
        })
    }

    #[inline(always)]
    pub(super) fn permit(&self, claim: Claim, at: Timestamp) -> Permit<'_> {
        Permit { handle: Cow::Borrowed(self), claim, at, waited_ms: 0, state: Charge::Reserved, is_counted: false }
    }

    #[cold]
    fn admit_now(&self, claim: Claim, tentative: bool) -> Result<Permit<'_>, Denied> {
        if let Some(next) = self.deployment.successor.get() {
            return if tentative { next.probe(claim) } else { next.try_acquire(claim) };
        }

        let policy = if tentative { WaitPolicy::Tentative } else { WaitPolicy::Only { is_counted: true } };
        let Decided { handle, admission, .. } = self.admit(claim, None, policy);
        match admission {
            Admission::Admitted(at, charged) => Ok(handle.permit_charged(claim, at, charged)),
            Admission::Waived(at, quota) => Ok(handle.waived_permit(claim, at, Some(quota))),
            Admission::Denied(denied) => Err(denied),
            Admission::Queued(_) => unreachable!("a request that cannot wait is never queued"),
        }
    }

    /// Returns the latest handle for this deployment, which is `self` unless it was reconfigured.
    pub(super) fn current(&self) -> &Self {
        let mut handle = self;
        while let Some(next) = handle.deployment.successor.get() {
            handle = next;
        }
        handle
    }

    /// Creates the permit for a request that the ledger admitted. The limit's quotas may have changed since the
    /// decision, so the permit is tied to the counters in `charged`.
    pub(super) fn permit_charged(&self, claim: Claim, at: Timestamp, charged: Arc<[Counter]>) -> Permit<'_> {
        let handle = self.with_counters(charged);
        Permit { handle, claim, at, waited_ms: 0, state: Charge::Reserved, is_counted: false }
    }

    /// Returns a handle that charges and settles these counters.
    pub(super) fn with_counters(&self, counters: Arc<[Counter]>) -> Cow<'_, Self> {
        if Arc::ptr_eq(&counters, &self.deployment.counters) {
            return Cow::Borrowed(self);
        }
        Cow::Owned(Self { deployment: Arc::new(self.deployment.charging(counters)) })
    }

    /// The slow path, which decides under the ledger lock. The request may be queued only if `waiter` is given.
    pub(super) fn admit(&self, claim: Claim, waiter: Option<Waiter<'_>>, policy: WaitPolicy) -> Decided<'_> {
        let mut core = self.deployment.inner.lock();
        // Reconfiguration takes the same lock, so this handle stays the latest one.
        let handle = self.current();
        let deployment = &handle.deployment;
        let now = deployment.inner.clock.now();

        let resumed = waiter.and_then(|waiter| waiter.resumed);
        let ResumedWait { waited, wait } = resumed.unwrap_or_else(|| ResumedWait {
            waited: Duration::ZERO,
            wait: if waiter.is_some() { deployment.policy.wait } else { Duration::ZERO },
        });
        // Only the layer states a wait so far. For other callers, `wait_in_burst` keeps the claim outside a burst.
        let is_always_revised = resumed.is_some() && matches!(policy, WaitPolicy::Burst(_));
        let class = deployment.class;
        let edge = deployment.edge;
        let is_transfer_only = waiter.is_some() && wait.is_zero();
        let request =
            AdmissionRequest { claim, class, edge, wait, waited, policy, is_always_revised, is_transfer_only };

        let admission = core.ledger.admit(deployment.limit, request, now);
        if let (Admission::Queued(ticket), Some(Waiter { waker, .. })) = (&admission, waiter) {
            core.waiters.park(*ticket, waker);
            core.parked = true;
        }

        unlock_and_wake(core);

        Decided { handle, at: now, admission }
    }

    /// Replaces the reservation made at `at` with the actual usage.
    ///
    /// It is not inlined and takes its arguments by value, so that the permit's address is never taken and the permit
    /// can stay in registers.
    #[inline(never)]
    pub(super) fn replace(&self, reserved: Claim, at: Timestamp, actual: Claim) {
        let mut needs_recheck = false;
        let mut has_overrun = false;
        for (counter, number, reserved) in self.charges(reserved, at) {
            let used = actual.amount(counter.unit);
            if used < reserved {
                match counter.ring.refund(number, reserved - used) {
                    Some(after) => needs_recheck |= after.queued,
                    None => self.settle_closed(counter, at, number, reserved, used),
                }
            } else if used > reserved {
                has_overrun = true;
                match counter.ring.charge(number, used - reserved) {
                    Some(after) => needs_recheck |= after.balance < 0,
                    None if self.charge_bucket(counter, used - reserved) => needs_recheck = true,
                    None => self.settle_closed(counter, at, number, reserved, used),
                }
            }
        }

        if has_overrun {
            needs_recheck |= self.charge_new_buckets(reserved, at, actual);
        }
        if needs_recheck {
            self.recheck();
        }
    }

    /// Charges an overrun to the token buckets that a reload has started since `at`. Returns whether there are any.
    fn charge_new_buckets(&self, reserved: Claim, at: Timestamp, actual: Claim) -> bool {
        let mut is_charged = false;
        for counter in self.current().deployment.counters.iter() {
            let overrun = actual.amount(counter.unit).saturating_sub(reserved.amount(counter.unit));
            if overrun > 0 && self.charges(reserved, at).all(|(charged, ..)| charged.number != counter.number) {
                is_charged |= self.charge_bucket(counter, overrun);
            }
        }
        is_charged
    }

    /// Charges an overrun to a token bucket as of now, because the provider's bucket still lacks those tokens. Returns
    /// `false` for other kinds of window, and for a bucket that has ended.
    #[cold]
    fn charge_bucket(&self, counter: &Counter, amount: u64) -> bool {
        let inner = &self.deployment.inner;
        inner.lock().ledger.charge_bucket(counter, amount, inner.clock.now())
    }

    /// Records the usage of a request whose window has closed, so that nothing is refunded or covered by a peer.
    #[cold]
    pub(super) fn settle_closed(&self, counter: &Counter, at: Timestamp, number: u64, reserved: u64, used: u64) {
        self.deployment.inner.lock().ledger.settle_closed(counter.number, at, number, reserved, used);
    }

    /// Makes the ledger recheck this limit after a refund or overdraft, and wakes any requests that it decides.
    #[cold]
    pub(super) fn recheck(&self) {
        let now = self.deployment.inner.clock.now();
        let mut core = self.deployment.inner.lock();
        core.ledger.recheck(self.deployment.limit, now);
        unlock_and_wake(core);
    }
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handle").field("deployment", &self.deployment.id).finish_non_exhaustive()
    }
}
