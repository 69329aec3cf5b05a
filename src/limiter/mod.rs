//! The limiter, through which a pod reserves, waits for, settles and refunds quota for all its deployments.
//!
//! This module does no networking.
//!
//! Invariant: the fast path is one compare-and-swap per quota on a [wallet](crate::wallet), with no lock, allocation or
//! shared reference count. Everything else runs under one mutex around the [`Ledger`].

mod acquire;
mod attribution;
mod below_limit;
mod budgets;
mod builder;
mod callers;
mod clock;
mod dry_run;
mod error;
mod handle;
pub(crate) mod journal;
#[cfg(feature = "tower")]
mod late;
mod overridden;
mod pause;
mod permit;
pub(crate) mod policy;
mod preset;
mod reconfigure;
#[cfg(feature = "tower")]
pub(crate) mod rejections;
#[cfg(feature = "tower")]
mod schedule;
mod shared;
pub(crate) mod silent_peers;
mod slots;
mod state;
mod waiters;
mod wake_batch;

use std::fmt;
use std::task::{Context, Poll};
use std::time::Duration;

pub use self::acquire::Acquire;
pub use self::budgets::{
    Budget, BudgetAccount, BudgetAmount, BudgetDenied, BudgetError, BudgetPermit, BudgetReason, BudgetStanding, Budgets,
};
pub use self::builder::Builder;
#[cfg(feature = "server")]
pub(crate) use self::callers::stored::{StoredAccount, Voucher};
pub use self::callers::{Caller, CallerDenied, CallerPermit, Callers, CallersError, DEFAULT_CALLERS};
#[cfg(feature = "tower")]
pub(crate) use self::callers::{InFlight, OwnDebts};
pub use self::clock::Clock;
pub use self::error::BuildError;
pub use self::journal::UsageLogStatus;
pub use self::pause::MAX_PAUSE;
pub use self::permit::Permit;
pub use self::policy::Policy;
pub use self::preset::Preset;
pub use self::shared::{Handle, Limiter};
pub use self::slots::{
    AcquireSlot, CallerSlots, MAX_PARALLEL_REQUESTS, Slot, SlotDenied, SlotReason, SlotStatus, Slots, SlotsError,
};
#[cfg(feature = "server")]
pub(crate) use self::wake_batch::WakeBatch;
use crate::ledger::{
    ClassStatus, ForgetError, JoinedBefore, Learned, Ledger, LimitId, LongWindows, ReplicaId, RosterSettings, Status,
    Timestamp, Unit,
};

impl Limiter {
    /// Returns a builder for a new limiter.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns the handle of a deployment. Look it up once and reuse it.
    ///
    /// # Errors
    /// Returns an error if no deployment has this id.
    #[inline]
    pub fn handle(&self, deployment: &str) -> Result<Handle, UnknownDeployment> {
        self.get(deployment).cloned()
    }

    /// Borrows the handle of a deployment. Prefer this to [`Limiter::handle`] for a lookup on every request, because it
    /// avoids contention on the reference count.
    ///
    /// # Errors
    /// Returns an error if no deployment has this id.
    #[inline]
    pub fn get(&self, deployment: &str) -> Result<&Handle, UnknownDeployment> {
        self.handles.get(deployment).ok_or_else(|| unknown(deployment))
    }

    /// Returns the ids of all deployments, sorted.
    pub fn deployments(&self) -> impl Iterator<Item = &str> {
        let mut ids: Vec<&str> = self.handles.keys().map(|id| &**id).collect();
        ids.sort_unstable();
        ids.into_iter()
    }

    /// Returns the status of the cluster and of every limit, as seen by this replica.
    pub fn status(&self) -> Status {
        let now = self.now();
        let ledger = &mut self.inner.lock().ledger;
        ledger.clocks_mut().step_ms = self.inner.clock.step_ms();
        ledger.clocks_mut().has_step_lasted = self.inner.clock.has_step_lasted();
        ledger.status(now)
    }

    /// Returns the state of the per-caller windows that are longer than a minute, or `None` if the fleet has none.
    #[doc(hidden)]
    pub fn long_windows(&self) -> Option<LongWindows> {
        let now = self.now();
        self.inner.lock().ledger.long_windows(now)
    }

    /// Returns each class's usage of a deployment's limit, as seen by this replica.
    #[doc(hidden)]
    pub fn classes(&self, deployment: &str) -> Vec<ClassStatus> {
        let Ok(handle) = self.get(deployment) else { return Vec::new() };
        let now = self.now();
        self.inner.lock().ledger.classes(&handle.deployment.name, now)
    }

    /// Returns the amount [guaranteed](Builder::guarantee) to a class for each quota, in the order of
    /// [`Handle::standings`]. The amount is per window, per slice for a sliding window, or part of the capacity for a
    /// bucket. It is 0 without a guarantee.
    pub fn guaranteed(&self, deployment: &str, class: &str) -> Vec<u64> {
        let Ok(handle) = self.get(deployment) else { return Vec::new() };
        let now = self.now();
        self.inner.lock().ledger.guaranteed(&handle.deployment.name, class, now)
    }

    /// Declares a replica dead on an operator's authority. `target` is a replica id, or an address that has never
    /// responded. If the replica is in fact still running, the fleet can exceed the limit by up to its share.
    ///
    /// # Errors
    /// Returns an error if the target cannot be declared dead. Nothing is changed.
    pub fn forget(&self, target: &str) -> Result<String, ForgetError> {
        self.with_ledger(|ledger, now| ledger.forget(target, now))
    }

    /// Returns the preset that was chosen when the limiter was built. Without one, it has [`Preset::WholeLimit`].
    pub fn preset(&self) -> Option<Preset> {
        self.inner.preset
    }

    /// Returns whether `QUOTUM_DRY_RUN` was set when this limiter was built.
    #[doc(hidden)]
    pub fn is_dry_run(&self) -> bool {
        self.inner.dry_run.is_some()
    }

    /// Returns how many rejections by each per-caller quota a dry run has overridden since the last call.
    #[cfg(feature = "pod")]
    pub(crate) fn take_overridden(&self) -> overridden::Counts {
        self.inner.dry_run.as_ref().map(overridden::Overridden::take).unwrap_or_default()
    }

    /// Returns the current time on the limiter's clock.
    pub fn now(&self) -> Timestamp {
        self.inner.clock.now()
    }

    /// Runs `act` on the ledger, then wakes the requests that were decided. The cluster loop and the simulator use this
    /// to drive the limiter.
    ///
    /// `act` runs under the limiter's lock, which is not reentrant. It deadlocks if it uses this limiter or one of its
    /// handles or permits, which includes dropping a permit.
    #[doc(hidden)]
    pub fn with_ledger<R>(&self, act: impl FnOnce(&mut Ledger, Timestamp) -> R) -> R {
        let now = self.now();
        let mut core = self.inner.lock();
        let step_ms = self.inner.clock.step_ms();
        core.ledger.clocks_mut().step_ms = step_ms;
        core.ledger.clocks_mut().has_step_lasted = self.inner.clock.has_step_lasted();

        let result = act(&mut core.ledger, now);

        if let Some(support) = core.ledger.clocks_mut().support.take() {
            self.inner.clock.handle_support(step_ms, support);
        }
        let work = core.ledger.take_work(now);
        let wake = core.take_served();
        let is_state_closed = core.ledger.take_state_closed();
        drop(core);

        for waker in wake {
            waker.wake();
        }
        if is_state_closed && let Some(log) = &self.inner.usage_log {
            log.close();
        }
        self.inner.work_for_callers(work);
        result
    }

    /// Attaches the limiter to a fleet, after which [`Handle::acquire`] can wait for peers. The cluster calls this, and
    /// should do so before the first reservation. Unspent quota from standalone operation is forfeited.
    ///
    /// # Errors
    /// Returns an error, and changes nothing, if the limiter has been attached before.
    #[doc(hidden)]
    pub fn attach(
        &self,
        me: ReplicaId,
        slot: crate::ledger::Endpoint,
        settings: RosterSettings,
        interval: Duration,
    ) -> Result<(), JoinedBefore> {
        self.with_ledger(|ledger, now| ledger.attach(me, slot, settings, interval, now))?;
        self.inner.enable_waiting();
        Ok(())
    }

    /// Sets what happens to the share of a pod that has gone silent. Call it before joining a fleet, with the same value
    /// on every pod. The default is [`LostPods::Failover`](crate::ledger::LostPods::Failover), or `Keep` with
    /// [`Preset::NeverExceed`] or `FirstWindow::Wait`.
    pub fn set_lost_pods(&self, lost_pods: crate::ledger::LostPods) {
        self.with_ledger(|ledger, _| ledger.set_lost_pods(lost_pods));
        if lost_pods != crate::ledger::LostPods::Keep {
            // A caller's primary can take over only if every peer reports its usage.
            self.inner.callers.report_usage();
        }
    }

    /// Stops requests from waiting for peers. Call this when the cluster loop stops driving the ledger. With a state
    /// directory, it blocks for up to 2 s until the usage so far is on disk.
    #[doc(hidden)]
    pub fn detach(&self) {
        self.with_ledger(|ledger, now| ledger.detach(now));
        self.inner.disable_waiting();
        self.flush_usage_log();
    }

    /// Returns the active pauses that upstreams requested from this replica directly, by limit. They are gossiped to
    /// peers.
    #[doc(hidden)]
    pub fn own_pauses(&self) -> Vec<(LimitId, Timestamp)> {
        let now = self.now();
        let core = self.inner.lock();
        let own = core.pauses.values().filter_map(|pause| Some((pause.limit(), pause.local_until(now)?)));
        own.collect()
    }

    /// Applies a pause that a peer reported for a limit's upstream. It is ignored if the limit is not configured here,
    /// or if `until` is further away than a pause can last.
    #[doc(hidden)]
    pub fn receive_pause(&self, limit: LimitId, until: Timestamp) {
        let now = self.now();
        let core = self.inner.lock();
        for pause in core.pauses.values().filter(|pause| pause.limit() == limit) {
            pause.apply_from_peer(until, now);
        }
    }

    /// Returns the upstream limits learned so far, by limit and unit. The flag is true if this replica learned the
    /// value from the upstream itself, in which case it is gossiped to peers.
    #[doc(hidden)]
    pub fn learned(&self) -> Vec<(LimitId, Unit, Learned, bool)> {
        let now = self.now();
        self.inner.lock().ledger.learned(now)
    }

    /// Applies an upstream limit that a peer has learned.
    #[doc(hidden)]
    pub fn receive_learned(&self, limit: LimitId, unit: Unit, learned: Learned) {
        let now = self.now();
        self.inner.lock().ledger.receive_learned(limit, unit, learned, now);
    }

    /// Returns `Ready` when the ledger has a message to send immediately, or a new deadline.
    #[doc(hidden)]
    pub fn poll_work(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut core = self.inner.lock();
        let has_parked = std::mem::take(&mut core.parked);
        if has_parked || core.ledger.has_transmits() {
            return Poll::Ready(());
        }

        match &mut core.driver {
            Some(driver) => driver.clone_from(cx.waker()),
            driver => *driver = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}

impl fmt::Debug for Limiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limiter").field("deployments", &self.deployments().collect::<Vec<_>>()).finish_non_exhaustive()
    }
}

/// The error returned when no deployment has the requested id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no deployment has the id {0:?}")]
pub struct UnknownDeployment(String);

#[cold]
fn unknown(deployment: &str) -> UnknownDeployment {
    UnknownDeployment(deployment.to_owned())
}
