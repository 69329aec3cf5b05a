//! The limiter: one cheap handle on all deployments of a pod.
//!
//! Knows how callers reserve, wait, settle and refund, and who is woken when. Must not
//! know sockets, gossip or HTTP. The invariant it keeps: a hit is one compare-and-swap per
//! claim on a [wallet](crate::wallet), without a lock, an allocation or shared
//! reference counts; everything else happens under one mutex around the [`Ledger`].

mod acquire;
mod builder;
mod callers;
mod error;
mod handle;
mod pause;
mod permit;
mod policy;
mod reconfigure;
#[cfg(feature = "tower")]
pub(crate) mod rejections;
mod shared;
mod state;

use std::fmt;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

pub use self::acquire::Acquire;
pub use self::builder::Builder;
#[cfg(feature = "tower")]
pub(crate) use self::callers::InFlight;
pub use self::callers::{Caller, CallerDenied, CallerPermit, Callers, CallersError, DEFAULT_CALLERS};
pub use self::error::BuildError;
pub use self::pause::MAX_PAUSE;
pub use self::permit::Permit;
pub use self::policy::Policy;
pub use self::shared::{Clock, Handle, Limiter};
use crate::ledger::{
    ClassStatus, ForgetError, JoinedBefore, Learned, Ledger, LimitId, ReplicaId, RosterSettings, Slot, Status,
    Timestamp, Unit,
};

impl Limiter {
    /// Starts a limiter.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns the handle of a deployment: look it up once and keep it.
    ///
    /// # Errors
    /// If no deployment has this id.
    #[inline]
    pub fn handle(&self, deployment: &str) -> Result<Handle, UnknownDeployment> {
        self.get(deployment).cloned()
    }

    /// Returns the deployment's handle without a share in it, for callers that look one up for
    /// every request: threads that do so share no reference count.
    ///
    /// # Errors
    /// If no deployment has this id.
    #[inline]
    pub fn get(&self, deployment: &str) -> Result<&Handle, UnknownDeployment> {
        self.handles.get(deployment).ok_or_else(|| unknown(deployment))
    }

    /// Returns the ids of all deployments, in order.
    pub fn deployments(&self) -> impl Iterator<Item = &str> {
        let mut ids: Vec<&str> = self.handles.keys().map(|id| &**id).collect();
        ids.sort_unstable();
        ids.into_iter()
    }

    /// Returns the cluster and every limit as this replica sees them.
    pub fn status(&self) -> Status {
        let now = self.now();
        self.inner.lock().ledger.status(now)
    }

    /// Returns what each class of callers does with a deployment's limit, as this replica sees it.
    pub fn classes(&self, deployment: &str) -> Vec<ClassStatus> {
        let Ok(handle) = self.get(deployment) else { return Vec::new() };
        let now = self.now();
        self.inner.lock().ledger.classes(&handle.deployment.name, now)
    }

    /// Returns the amount that is [guaranteed](Builder::guarantee) to a class, for each quota in the order of
    /// [`ClassStatus::quotas`]: of a window, of a sliding window's part, or of what a bucket holds. It is 0 without a
    /// guarantee.
    pub fn guaranteed(&self, deployment: &str, class: &str) -> Vec<u64> {
        let Ok(handle) = self.get(deployment) else { return Vec::new() };
        let now = self.now();
        self.inner.lock().ledger.guaranteed(&handle.deployment.name, class, now)
    }

    /// Declares a replica dead, by id, or an address at which nobody ever answered: an
    /// operator's proof of death. Wrongly used it can cost up to that replica's share.
    ///
    /// # Errors
    /// Says why nothing was changed.
    pub fn forget(&self, target: &str) -> Result<String, ForgetError> {
        self.with_ledger(|ledger, now| ledger.forget(target, now))
    }

    /// Returns now, by the limiter's clock.
    pub fn now(&self) -> Timestamp {
        self.inner.clock.now()
    }

    /// Runs `act` on the ledger and wakes the requests that it served: the door for the cluster
    /// loop, and for a simulator in its place.
    ///
    /// `act` runs under the limiter's one lock, which cannot be taken twice: if it calls this
    /// limiter, a handle or a permit of it, or drops a permit, it waits for itself for ever.
    pub fn with_ledger<R>(&self, act: impl FnOnce(&mut Ledger, Timestamp) -> R) -> R {
        let now = self.now();
        let mut core = self.inner.lock();
        let result = act(&mut core.ledger, now);
        let work = core.ledger.take_work(now);
        let wake = core.take_served();
        drop(core);
        wake.into_iter().for_each(Waker::wake);
        self.inner.work_for_callers(work);
        result
    }

    /// Gives the ledger its place in a fleet; from now on [`Handle::acquire`] waits.
    /// Called by the cluster, before the first reservation: what was owned alone and not
    /// spent is forfeited.
    ///
    /// # Errors
    /// If it was done before: a limiter joins once. Nothing changed.
    pub fn attach(
        &self,
        me: ReplicaId,
        slot: Slot,
        settings: RosterSettings,
        interval: Duration,
    ) -> Result<(), JoinedBefore> {
        self.with_ledger(|ledger, now| ledger.attach(me, slot, settings, interval, now))?;
        self.inner.begin_to_ask();
        Ok(())
    }

    /// Ends waiting: nobody drives the ledger any more.
    pub fn detach(&self) {
        self.with_ledger(|ledger, now| ledger.detach(now));
        self.inner.end_asking();
    }

    /// Returns the pauses that upstreams asked of this replica and that are not over, by
    /// limit: what peers are told.
    pub fn own_pauses(&self) -> Vec<(LimitId, Timestamp)> {
        let now = self.now();
        let core = self.inner.lock();
        let own = core.pauses.values().filter_map(|pause| Some((pause.limit(), pause.asked_here(now)?)));
        own.collect()
    }

    /// Takes a peer's word that the upstream of a limit wants no requests until an instant.
    /// A limit that is not configured here, and an instant further away than a pause can be,
    /// are ignored.
    pub fn hear_pause(&self, limit: LimitId, until: Timestamp) {
        let now = self.now();
        let core = self.inner.lock();
        core.pauses.values().filter(|pause| pause.limit() == limit).for_each(|pause| pause.hear(until, now));
    }

    /// Returns what is known of the limits of upstreams, by limit and unit, and whether this replica was told so itself: that is what
    /// peers are told.
    pub fn learned(&self) -> Vec<(LimitId, Unit, Learned, bool)> {
        let now = self.now();
        self.inner.lock().ledger.learned(now)
    }

    /// Takes what a peer has learned of an upstream's limit.
    pub fn hear_learned(&self, limit: LimitId, unit: Unit, learned: Learned) {
        let now = self.now();
        self.inner.lock().ledger.hear_learned(limit, unit, learned, now);
    }

    /// Is ready when the ledger has something to send at once, or a new deadline.
    pub fn poll_work(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut core = self.inner.lock();
        if std::mem::take(&mut core.parked) || core.ledger.has_transmits() {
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

/// No deployment has this id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no deployment has the id {0:?}")]
pub struct UnknownDeployment(String);

#[cold]
fn unknown(deployment: &str) -> UnknownDeployment {
    UnknownDeployment(deployment.to_owned())
}
