//! The handles through which requests get slots.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::acquire::{AcquireSlot, Slot};
use super::error::{SlotDenied, SlotsError};
use super::registry::Source;
use crate::limiter::callers::caller_id;
use crate::limiter::shared::{CallerSlotLimit, Handle, Limiter};
use crate::protocols::slots::Outcome;

/// The slots of one deployment or one caller. A slot is the right to have one request in flight, anywhere in the fleet.
///
/// It is cheap to clone. The slots of a deployment follow [`Limiter::reconfigure`].
#[derive(Clone)]
pub struct Slots(Source);

/// A limit on the requests in flight of each caller. Create one with [`Limiter::caller_slots`].
#[derive(Clone)]
pub struct CallerSlots {
    definition: Arc<CallerSlotLimit>,
    is_enforced: bool,
}

impl Limiter {
    /// Returns the slots of a deployment that has
    /// [`max_parallel_requests`](crate::Builder::max_parallel_requests).
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let limiter = quotum::Limiter::builder().max_parallel_requests("llama", 1).build()?;
    /// let slots = limiter.slots("llama")?;
    /// let slot = slots.try_acquire()?;
    /// assert!(slots.try_acquire().is_err());
    /// drop(slot); // the response has ended
    /// assert!(slots.try_acquire().is_ok());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns an error if no deployment has this id, or if it has no such limit.
    pub fn slots(&self, deployment: &str) -> Result<Slots, SlotsError> {
        let handle = self.get(deployment).map_err(|_| SlotsError::UnknownDeployment(deployment.to_owned()))?;
        handle.slots().ok_or_else(|| SlotsError::NoLimit(deployment.to_owned()))
    }

    /// Defines a limit on the requests in flight of each caller, enforced across all replicas.
    ///
    /// Replicas identify the limit by `name`. You can call this again with a different `limit`, for example to give one
    /// caller a custom value. Requests that are in flight count against the new value.
    ///
    /// # Errors
    /// Returns an error if `limit` is 0 or above [`MAX_PARALLEL_REQUESTS`](crate::MAX_PARALLEL_REQUESTS).
    pub fn caller_slots(&self, name: &str, limit: u32) -> Result<CallerSlots, SlotsError> {
        SlotsError::check(limit)?;
        let definition = Arc::new(CallerSlotLimit { inner: Arc::clone(&self.inner), name: name.into(), limit });
        self.inner.with_core(|core, now| {
            core.ledger.use_slots(now);
            core.define_caller_slots(&definition);
        });
        Ok(CallerSlots { definition, is_enforced: !self.is_dry_run() })
    }
}

impl Handle {
    /// Returns the deployment's slots, or `None` if it has no limit on requests in flight. Reserving quota does not
    /// take a slot, so acquire the slot first.
    #[inline]
    pub fn slots(&self) -> Option<Slots> {
        let handle = self.current();
        handle.deployment.slots.as_ref().map(|_| Slots(Source::Deployment(handle.clone())))
    }
}

impl CallerSlots {
    #[cfg(feature = "tower")]
    pub(crate) fn name(&self) -> &str {
        &self.definition.name
    }

    /// Returns the slots of the caller that these label values identify. Always pass them in the same order.
    pub fn caller<V: AsRef<[u8]>>(&self, values: impl IntoIterator<Item = V>) -> Slots {
        // The caller 0 is the key of a deployment's slots.
        let caller = (caller_id(&self.definition.name, values).bits() as u64).max(1);
        Slots(Source::Caller { of: Arc::clone(&self.definition), caller, is_enforced: self.is_enforced, wait: None })
    }

    /// Returns a version of this limit that counts requests but never rejects them.
    #[must_use]
    pub fn observe(self) -> Self {
        Self { is_enforced: false, ..self }
    }

    /// Returns the number of slots of each caller.
    pub fn limit(&self) -> u32 {
        self.definition.limit
    }
}

impl Slots {
    /// Sets how long a request queues for one of a caller's slots. With `None`, it waits only for a peer's recovery.
    #[cfg(any(feature = "server", test))]
    pub(crate) fn with_wait(mut self, written: Option<Duration>) -> Self {
        if let Source::Caller { wait, .. } = &mut self.0 {
            *wait = written;
        }
        self
    }

    /// Acquires a slot. Requests get slots in order of arrival, across all replicas.
    ///
    /// A deployment's request queues for up to [`Policy::wait`](crate::Policy::wait), and a caller's does not queue.
    /// [`AcquireSlot::wait`] changes that. In either case it may wait one round trip for the peers. If one of them has
    /// just failed, a deployment's request waits for up to 3 s, and a caller's for up to 7 s.
    ///
    /// Without a cluster nothing runs a timer, so this behaves like [`Slots::try_acquire`].
    ///
    /// # Errors
    /// Returns the reason if the request gets no slot in time.
    ///
    /// # Cancel safety
    /// Dropping the future removes the request from the queue.
    pub fn acquire(&self) -> AcquireSlot {
        let awaits_recovery = matches!(&self.0, Source::Caller { wait, .. } if *wait != Some(Duration::ZERO));
        AcquireSlot::new(self.0.clone(), self.wait(), awaits_recovery)
    }

    pub(crate) fn wait(&self) -> Duration {
        match &self.0 {
            Source::Deployment(handle) => handle.policy().wait,
            Source::Caller { wait, .. } => wait.unwrap_or_default(),
        }
    }

    /// Acquires a slot without waiting.
    ///
    /// In a fleet, this needs a spare slot on this replica. A replica keeps its share of a deployment's slots as spares
    /// while no peer needs them. After a rejection it asks for a spare, so that a retry can succeed.
    ///
    /// # Errors
    /// Returns the reason if no slot is available on this replica.
    pub fn try_acquire(&self) -> Result<Slot, SlotDenied> {
        // Reconfiguration takes the same lock, so the limit cannot change before it is applied.
        let (source, outcome) = self.0.inner().with_core(|core, now| {
            let source = self.0.current();
            let outcome =
                core.ledger.use_slots_of(source.scope(), now).acquire(source.key(), source.limit(), None, now);
            (source, outcome)
        });

        let Outcome::Decided(decision) = outcome else { unreachable!("a request that cannot wait is never queued") };
        Slot::of(&source, decision).inspect_err(|denied| source.count_denied(denied))
    }

    /// Counts the rejection of a [tentative](AcquireSlot::tentative) request in the metrics. Call this once no other
    /// deployment has admitted the request either.
    pub fn count_rejection(&self) {
        self.0.current().count_rejection();
    }

    /// Returns whether the fleet has more requests than slots, as far as this replica knows.
    #[cfg(feature = "tower")]
    pub(crate) fn has_queue(&self) -> bool {
        let key = self.0.key();
        let figures = self.0.inner().lock().ledger.slots(self.0.scope()).figures(key..=key);
        figures.fleet_running + figures.fleet_waiting + figures.unreachable > self.limit().into()
    }

    /// Returns whether a slot is one of these, even if their number has changed since it was acquired.
    #[cfg(feature = "tower")]
    pub(crate) fn includes(&self, slot: &Slot) -> bool {
        self.0.key() == slot.0.key()
    }

    /// Returns whether a request is for these slots, with the same settings.
    #[cfg(feature = "tower")]
    pub(crate) fn is_unchanged_for(&self, request: &AcquireSlot) -> bool {
        let old = Self(request.source.clone());
        (self.0.key(), self.0.limit(), self.wait()) == (old.0.key(), old.0.limit(), old.wait())
    }

    /// Returns the number of slots. It is [`MAX_PARALLEL_REQUESTS`](crate::MAX_PARALLEL_REQUESTS) if the limit has been
    /// removed.
    pub fn limit(&self) -> u32 {
        self.0.current().limit().slots
    }
}

impl fmt::Debug for Slots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Slots").field("of", self.0.name()).field("limit", &self.limit()).finish()
    }
}

impl fmt::Debug for CallerSlots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallerSlots").field("name", &self.definition.name).field("limit", &self.limit()).finish()
    }
}
