//! Slots (`max_parallel_requests`) that the owner, the worker that runs the pod's limiter, holds for all workers.
//!
//! Invariant: a slot is held until its worker drops the [`Lease`] or disconnects. There is no timeout, because a
//! request may run for any length of time. If the owner changes, workers reclaim the slots of their running requests.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use quotum::{CallerSlots, Limiter, Slot, Slots};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::message::{OWNER_WORKER, RETRY_DELAY, Refusal, Reply, SlotTarget};
use crate::process::lock;

/// The longest time that the limiter waits for its peers before it grants or denies a slot.
pub(super) const ROUND_TRIP: Duration = Duration::from_secs(7);

/// How long an owner that leaves a fleet waits for other workers to release their slots.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a new owner admits no requests, so that the other workers can reconnect and reclaim their slots first.
const RECLAIM_TIME: Duration = Duration::from_millis(250);

/// The per-caller limits in use, by name and number of slots. The limiter reports a limit only while it is kept.
pub(crate) type CallerLimits = Mutex<BTreeMap<(String, u32), CallerSlots>>;

impl SlotTarget {
    fn find(&self, limiter: &Limiter, callers: &CallerLimits) -> Result<Slots, String> {
        let slots = match self {
            Self::Deployment(id) => limiter.slots(id),
            Self::Caller { each, limit, values } => match lock(callers).entry((each.clone(), *limit)) {
                Entry::Occupied(known) => Ok(known.get().caller(values)),
                Entry::Vacant(new) => limiter.caller_slots(each, *limit).map(|all| new.insert(all).caller(values)),
            },
        };
        slots.map_err(|error| error.to_string())
    }

    /// Acquires a slot. `wait` overrides how long the request may queue.
    ///
    /// # Errors
    /// The reply to a request that gets no slot.
    pub(crate) async fn acquire(
        &self,
        limiter: &Limiter,
        callers: &CallerLimits,
        wait: Option<Duration>,
    ) -> Result<Slot, Box<Reply>> {
        let mut acquire = self.find(limiter, callers).map_err(Reply::Wrong)?.acquire();
        if let Some(wait) = wait {
            acquire = acquire.wait(wait);
        }
        acquire.await.map_err(|denied| Reply::Refused(Refusal::of_slot(self, &denied)).into())
    }
}

/// The owner's table of held slots.
#[derive(Debug)]
pub(super) struct SlotTable {
    /// The slots by id, each with the number of its worker.
    held: watch::Sender<BTreeMap<u64, (Held, u64)>>,
    next: AtomicU64,
    pub(super) callers: CallerLimits,
    /// The end of [`RECLAIM_TIME`], if this owner took over from another one.
    opens_at: OnceLock<Instant>,
}

#[derive(Debug)]
#[expect(dead_code, reason = "dropping the values releases the slots")]
enum Held {
    Granted(Slot),
    /// A task that acquires a slot for a request that is already running, and holds it until it is aborted.
    Reclaimed(JoinSet<()>),
}

impl SlotTable {
    /// `first` is the first id. It is random, so that ids issued by an earlier owner can be kept.
    pub(super) fn new(first: u64) -> Self {
        Self {
            held: watch::Sender::default(),
            next: AtomicU64::new(first),
            callers: Mutex::default(),
            opens_at: OnceLock::new(),
        }
    }

    /// Stores a slot until its worker releases it, and returns its id.
    pub(super) fn hold(&self, slot: Slot, worker: u64) -> u64 {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        self.insert(id, Held::Granted(slot), worker);
        id
    }

    fn insert(&self, id: u64, held: Held, worker: u64) {
        self.held.send_modify(|all| drop(all.insert(id, (held, worker))));
    }

    /// Counts a running request whose slot was granted by an earlier owner.
    pub(super) fn reclaim(&self, limiter: &Limiter, id: u64, target: &SlotTarget, worker: u64) {
        // The limit may have been removed since.
        let Ok(slots) = target.find(limiter, &self.callers) else { return };

        // The request is already running and cannot be rejected, so try until a slot is free. Dropping the `JoinSet`
        // aborts the task, which releases the slot.
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                match slots.acquire().wait(DRAIN_TIMEOUT).tentative().await {
                    Ok(_slot) => std::future::pending().await,
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            }
        });

        self.insert(id, Held::Reclaimed(task), worker);
    }

    pub(super) fn release(&self, id: u64) {
        self.held.send_modify(|all| drop(all.remove(&id)));
    }

    /// Releases the slots of a worker that has disconnected.
    pub(super) fn abandon(&self, worker: u64) {
        self.held.send_modify(|all| all.retain(|_, (_, of)| *of != worker));
    }

    /// Starts the time in which workers reclaim their slots.
    pub(super) fn expect_reclaims(&self) {
        self.opens_at.get_or_init(|| Instant::now() + RECLAIM_TIME);
    }

    /// Waits until the workers have had time to reclaim their slots, if the request may need one.
    pub(super) async fn opened(&self, needs_slot: impl FnOnce() -> bool) {
        if let Some(&at) = self.opens_at.get()
            && at > Instant::now()
            && needs_slot()
        {
            sleep_until(at).await;
        }
    }

    /// Returns the ids of the slots that other workers hold.
    pub(super) fn of_guests(&self) -> Vec<u64> {
        self.held.borrow().iter().filter(|(_, (_, worker))| *worker != OWNER_WORKER).map(|(id, _)| *id).collect()
    }

    /// Waits for the release of the slots that other workers hold now. Once the owner has left, other pods would use
    /// them although their requests are still running.
    pub(super) async fn drain(&self) {
        let ids = self.of_guests();
        let mut held = self.held.subscribe();
        let _ = timeout(DRAIN_TIMEOUT, held.wait_for(|all| !ids.iter().any(|id| all.contains_key(id)))).await;
    }
}
