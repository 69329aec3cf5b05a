//! State shared by all handles of a limiter: the clock, the ledger and its lock, and the deployments.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};
use std::task::Waker;

use super::below_limit::BelowLimit;
use super::callers::Registry;
use super::clock::GuardedClock;
use super::journal::{Journal, Writer};
use super::overridden::Overridden;
use super::pause::Pause;
use super::policy::Policy;
use super::preset::Preset;
use super::silent_peers::SilentPeers;
use super::waiters::Waiters;
use crate::ledger::{Admission, Ledger, LimitId, SlotScope, Ticket, Timestamp};
use crate::poison::IgnorePoison;
use crate::protocols::{long_windows, slots};
use crate::quota::{ClassNo, LimitNo};
use crate::wallet::{BoundaryGuard, Counter, HeavyHitters};

/// The rate limiter for all deployments of a pod. It is cheap to clone, and clones share their state.
#[derive(Clone)]
pub struct Limiter {
    pub(super) inner: Arc<Inner>,
    pub(super) handles: Arc<Handles>,
}

/// Handles by deployment id. It is a hash map because a proxy does a lookup for every request. A fixed hash key is
/// safe, because only the configuration can add entries.
pub(super) type Handles = HashMap<Arc<str>, Handle, BuildHasherDefault<DefaultHasher>>;

/// A handle for reserving quota from one deployment. It is cheap to clone, and permits borrow it without cloning.
#[derive(Clone)]
pub struct Handle {
    pub(super) deployment: Arc<Deployment>,
}

/// The latest version of each deployment that may still have a handle, by id and class.
pub(super) type Known = BTreeMap<(Arc<str>, ClassNo), Weak<Deployment>>;

/// State shared by all handles of one limiter.
pub(super) struct Inner {
    pub(super) clock: GuardedClock,
    /// How far `clock` may be ahead of the upstreams' clocks.
    pub(super) clock_ahead_ms: u64,
    pub(super) preset: Option<Preset>,
    /// Set if no limit rejects anything.
    pub(super) dry_run: Option<Overridden>,
    /// Declared before `core`, because dropping it writes the rows that are left there.
    pub(super) usage_log: Option<Journal>,
    /// The log's writer has a weak reference to it.
    pub(super) core: Arc<Mutex<Core>>,
    pub(super) callers: Registry,
    #[cfg(feature = "pod")]
    pub(super) state_dir: Option<std::path::PathBuf>,
    /// Why no budget may be defined. A pod that could not store its usage sets this.
    pub(super) budgets_refused: std::sync::OnceLock<String>,
}

pub(super) struct Core {
    pub(super) ledger: Ledger,
    pub(super) waiters: Waiters<Ticket, Admission>,
    /// The requests that wait for a long per-caller window.
    pub(super) usage_waiters: Waiters<long_windows::Ticket, Result<(), long_windows::Rejection>>,
    /// The requests that wait for a slot.
    pub(super) slot_waiters: Waiters<slots::RequestId, Result<(), slots::Rejection>>,
    /// The limits on requests in flight, by whether they are per caller, and by name.
    pub(super) slot_limits: BTreeMap<(bool, Arc<str>), SlotRecord>,
    /// Set if changed usage is written to the state directory.
    pub(super) usage_log: Option<Arc<Writer>>,
    pub(super) known: Known,
    /// The longest `wait` of any deployment, or without deployments the default.
    pub(super) longest_wait: std::time::Duration,
    pub(super) silent_peers: SilentPeers,
    pub(super) below_limit: BelowLimit,
    /// The pause state of each limit. An entry is kept while any deployment uses it.
    pub(super) pauses: BTreeMap<LimitId, Arc<Pause>>,
    /// Wakes the cluster loop when there is an urgent message to send or a new deadline.
    pub(super) driver: Option<Waker>,
    /// Whether a request was queued, or other work became due sooner, since the cluster loop last polled.
    pub(super) parked: bool,
}

/// One definition of a per-caller limit on requests in flight.
pub(super) struct CallerSlotLimit {
    pub(super) inner: Arc<Inner>,
    pub(super) name: Arc<str>,
    pub(super) limit: u32,
}

/// The configured size and rejection count of a limit on requests in flight, for the status.
#[derive(Default)]
pub(super) struct SlotRecord {
    pub(super) scope: SlotScope,
    /// The number of slots of a deployment.
    pub(super) configured: Option<u32>,
    /// The number of slots in each definition of a per-caller limit. A definition counts while it has handles.
    pub(super) limits: Vec<(u32, Weak<CallerSlotLimit>)>,
    pub(super) rejected: u64,
}

/// A deployment's limit on requests in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SlotLimit {
    /// Deployments with the same name share the slots.
    pub(super) name: Arc<str>,
    pub(super) slots: u32,
    pub(super) scope: SlotScope,
}

/// The state of one deployment that the fast path needs.
pub(super) struct Deployment {
    pub(super) inner: Arc<Inner>,
    pub(super) id: Arc<str>,
    pub(super) name: Arc<str>,
    pub(super) limit: LimitNo,
    /// The class whose requests this instance serves.
    pub(super) class: ClassNo,
    pub(super) counters: Arc<[Counter]>,
    pub(super) edge: BoundaryGuard,
    /// The fast path applies only if more than this much of the window remains after the request's earliest possible
    /// arrival. It is the sum of both sides of the boundary guard, or `u64::MAX` once there is a successor, so that one
    /// load checks both.
    pub(super) fast_path_margin_ms: AtomicU64,
    pub(super) policy: Policy,
    pub(super) slots: Option<Arc<SlotLimit>>,
    /// Shared by all deployments of a limit, because the upstream counts them together.
    pub(super) pause: Arc<Pause>,
    /// This deployment's handle for each class, by class name.
    pub(super) classes: Arc<[(Arc<str>, Handle)]>,
    /// The heavy-hitter detector for this class, and the lower-priority handle that heavy hitters use.
    pub(super) heavy_hitters: Option<(Arc<HeavyHitters>, Handle)>,
    /// The deployment that replaced this one in a reconfiguration.
    pub(super) successor: OnceLock<Handle>,
    /// Set only in the copy that a permit owns, if this observed quota would have rejected its request.
    pub(super) exceeded: Option<crate::Quota>,
}

impl Deployment {
    pub(super) fn new(
        inner: Arc<Inner>,
        id: Arc<str>,
        name: Arc<str>,
        limit: LimitNo,
        counters: Arc<[Counter]>,
        policy: Policy,
        pause: Arc<Pause>,
    ) -> Self {
        let late_ms = policy.edge.as_millis() as u64;
        let edge = BoundaryGuard { early_ms: late_ms.min(inner.clock_ahead_ms), late_ms };
        let fast_path_margin_ms = AtomicU64::new(edge.early_ms + edge.late_ms);
        let class = ClassNo::DEFAULT;
        let classes = Arc::default();
        let successor = OnceLock::new();
        let heavy_hitters = None;

        Self {
            inner,
            id,
            name,
            limit,
            class,
            counters,
            edge,
            fast_path_margin_ms,
            policy,
            slots: None,
            pause,
            classes,
            heavy_hitters,
            successor,
            exceeded: None,
        }
    }
}

impl Drop for Inner {
    /// Stores the buckets' tokens, which unlike a window's quota are not in the state directory yet.
    fn drop(&mut self) {
        let has_state_dir = self.usage_log.is_some();
        if has_state_dir && let Ok(mut core) = self.core.lock() {
            core.ledger.store_savings();
        }
    }
}

impl Inner {
    /// Returns whether requests may wait: a driver runs the timers, and the pod is not shutting down.
    #[cfg(feature = "tower")]
    pub(super) fn can_queue(&self) -> bool {
        let ledger = &self.lock().ledger;
        ledger.is_driven() && !ledger.fleet().roster.is_leaving()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Core> {
        // Ignore poisoning. A panic under the lock is a bug for tests to find, and should not cause an outage.
        self.core.lock().ignore_poison()
    }

    /// Runs `act` on long windows or slots, with the clock's reading under the lock. Then wakes the cluster loop and
    /// the requests that were decided.
    pub(super) fn with_core<R>(&self, act: impl FnOnce(&mut Core, Timestamp) -> R) -> R {
        let mut core = self.lock();
        let now = self.clock.now();
        let due = |Core { ledger, .. }: &Core| {
            [ledger.usage().poll_timeout(), ledger.slots_timeout()].map(|at| at.unwrap_or(Timestamp::NEVER))
        };

        let before = due(&core);
        let result = act(&mut core, now);
        // The cluster loop must learn of a timeout that is now due sooner.
        core.parked |= due(&core).into_iter().zip(before).any(|(due, before)| due < before);

        let wake = core.take_served();
        drop(core);
        super::wake_batch::wake_all(wake);
        result
    }
}

/// Releases the limiter's lock, and then wakes the requests that were decided. Unlike [`Inner::with_core`], it never
/// postpones the wake-ups to a batch.
pub(super) fn unlock_and_wake(mut core: MutexGuard<'_, Core>) {
    let wakers = core.take_served();
    drop(core);

    for waker in wakers {
        waker.wake();
    }
}

impl Core {
    /// Delivers the ledger's decisions to queued requests. Returns the wakers to call after releasing the lock.
    pub(super) fn take_served(&mut self) -> Vec<Waker> {
        let mut wake = Vec::new();
        while let Some((ticket, admission)) = self.ledger.poll_served() {
            // A request that is still queued is woken without a decision, so that it can revise its estimate.
            wake.extend(match admission {
                Admission::Queued(_) => self.waiters.waker(&ticket),
                decided => self.waiters.decide(&ticket, decided),
            });
        }
        while let Some((ticket, decision)) = self.ledger.usage_mut().poll_decision() {
            wake.extend(self.usage_waiters.decide(&ticket, decision));
        }
        while let Some((id, decision)) = self.ledger.poll_slot() {
            wake.extend(self.slot_waiters.decide(&id, decision));
        }

        wake.extend(self.journal_waker());
        if self.ledger.take_switched() {
            self.follow_switches();
        }
        if self.parked || self.ledger.has_transmits() {
            wake.extend(self.driver.take());
        }
        wake
    }
}
