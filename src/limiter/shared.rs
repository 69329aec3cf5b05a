//! What all handles of one limiter share: the clock, the ledger behind its lock, and their deployments.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::Waker;

use super::callers::Registry;
use super::pause::Pause;
use super::policy::Policy;
use crate::ledger::{Admission, Ledger, LimitId, Ticket, Timestamp};
use crate::quota::{ClassNo, LimitNo};
use crate::wallet::{Counter, Crowd, Edge};

/// Tells the time: milliseconds since the Unix epoch.
///
/// Windows are cut by it, so replicas' clocks should agree within two seconds.
pub trait Clock: Send + Sync + 'static {
    /// Returns now.
    fn now(&self) -> Timestamp;
}

/// One limiter for all deployments of a pod. Cheap to clone; all clones are one.
#[derive(Clone)]
pub struct Limiter {
    pub(super) inner: Arc<Inner>,
    pub(super) handles: Arc<Handles>,
}

/// Handles by deployment. Hashed, because a proxy looks one up for every request; with a
/// fixed key, because only the configuration decides what is in it.
pub(super) type Handles = HashMap<Arc<str>, Handle, BuildHasherDefault<DefaultHasher>>;

/// Reserves for one deployment. Cheap to clone; reserving does not clone it.
#[derive(Clone)]
pub struct Handle {
    pub(super) deployment: Arc<Deployment>,
}

/// Every deployment that anybody may still have a handle of, by id and class of callers: the latest one.
pub(super) type Known = BTreeMap<(Arc<str>, ClassNo), Weak<Deployment>>;

/// What the handles of one limiter share.
pub(super) struct Inner {
    pub(super) clock: ClockSource,
    /// By how much it may be ahead of the upstreams'.
    pub(super) clock_ahead_ms: u64,
    pub(super) core: Mutex<Core>,
    pub(super) callers: Registry,
}

pub(super) struct Core {
    pub(super) ledger: Ledger,
    pub(super) waiters: BTreeMap<Ticket, Waiter>,
    pub(super) known: Known,
    /// The pause of each limit, by name, for as long as a deployment shares it.
    pub(super) pauses: BTreeMap<LimitId, Arc<Pause>>,
    /// The cluster loop, to be woken when there is something to send at once or a new
    /// deadline to keep.
    pub(super) driver: Option<Waker>,
    /// Whether a request was parked since the driver last looked.
    pub(super) parked: bool,
}

pub(super) enum Waiter {
    Waiting(Waker),
    Decided(Admission),
}

pub(super) enum ClockSource {
    System,
    Injected(Box<dyn Clock>),
}

impl ClockSource {
    #[inline]
    pub(super) fn now(&self) -> Timestamp {
        match self {
            Self::System => system_now(),
            Self::Injected(clock) => clock.now(),
        }
    }
}

/// The coarse clock: a few nanoseconds to read, and at most 4 ms behind, which is far
/// within the edge.
#[inline]
fn system_now() -> Timestamp {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::RealtimeCoarse);
    Timestamp::from_unix_ms(now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000)
}

/// One deployment, as the hot path sees it.
pub(super) struct Deployment {
    pub(super) inner: Arc<Inner>,
    pub(super) id: Arc<str>,
    pub(super) name: Arc<str>,
    pub(super) limit: LimitNo,
    /// Whose requests it is for.
    pub(super) class: ClassNo,
    pub(super) counters: Arc<[Counter]>,
    pub(super) edge: Edge,
    /// How much of a window must be left, from the earliest arrival on, for a hit: both sides of the edge, until a
    /// successor makes it more than any window has. So a hit sees both in one word.
    pub(super) hot_reach_ms: AtomicU64,
    pub(super) policy: Policy,
    /// Shared by the deployments of one limit: the upstream counts them together.
    pub(super) pause: Arc<Pause>,
    /// The same deployment for each class of callers, by name.
    pub(super) classes: Arc<[(Arc<str>, Handle)]>,
    /// The callers of its class, and the same deployment for those that ask for far more than the others.
    pub(super) crowd: Option<(Arc<Crowd>, Handle)>,
    /// What this deployment has become.
    pub(super) successor: OnceLock<Handle>,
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
        let edge = Edge { early_ms: late_ms.min(inner.clock_ahead_ms), late_ms };
        let hot_reach_ms = AtomicU64::new(edge.early_ms + edge.late_ms);
        let class = ClassNo::DEFAULT;
        let classes = Arc::default();
        let successor = OnceLock::new();
        let crowd = None;
        Self { inner, id, name, limit, class, counters, edge, hot_reach_ms, policy, pause, classes, crowd, successor }
    }
}

impl Inner {
    pub(super) fn lock(&self) -> MutexGuard<'_, Core> {
        // A panic under the lock is a bug that tests must find; to stop serving because
        // of it would turn it into an outage.
        self.core.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Core {
    /// Hands decisions to those who wait for them and returns whom to wake, outside the
    /// lock.
    pub(super) fn take_served(&mut self) -> Vec<Waker> {
        let mut wake = Vec::new();
        while let Some((ticket, admission)) = self.ledger.poll_served() {
            let Some(waiter) = self.waiters.get_mut(&ticket) else { continue };
            if let (Admission::Parked(_), Waiter::Waiting(waker)) = (&admission, &*waiter) {
                wake.push(waker.clone());
            } else if let Waiter::Waiting(waker) = std::mem::replace(waiter, Waiter::Decided(admission)) {
                wake.push(waker);
            }
        }
        if self.ledger.take_switched() {
            self.follow();
        }
        if self.parked || self.ledger.has_transmits() {
            wake.extend(self.driver.take());
        }
        wake
    }
}
