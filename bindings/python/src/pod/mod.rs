//! Coordination of a pod's worker processes, which together act as one member of the fleet.
//!
//! One worker, the owner, runs the limiter and holds the pod's quota. The others, its guests, reserve through a Unix
//! socket.
//!
//! Invariant: the owner is the process that has claimed the name of the pod's socket. The kernel grants the name to one
//! process at a time and releases it however that process exits. The next owner therefore knows that the previous one
//! is dead, and can replace it in the fleet under the same node name and address.

pub(crate) mod account;
mod admin;
mod body;
mod book;
mod context;
mod declared;
pub(crate) mod direct;
mod dispatch;
mod election;
pub(crate) mod feedback;
mod identity;
mod json;
pub(crate) mod lease;
mod link;
mod listener;
mod member;
pub(crate) mod message;
pub(crate) mod metered;
mod paid;
mod python;
mod scratch;
pub(crate) mod slots;
mod stream;
mod unreserved;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pyo3::prelude::*;
use quotum::cluster::Cluster;
use quotum::layer::Tokenizer;
use quotum::telemetry::Telemetry;
use tokio::sync::watch;
use tokio::time::timeout;

use self::book::Book;
use self::link::Link;
use self::message::{Declared, Limits, SlotTarget};
use self::scratch::Worker;
use self::slots::DRAIN_TIMEOUT;
use crate::background;
use crate::poison::IgnorePoison;
use crate::process::lock;
use crate::settings::Settings;

pub(crate) use self::body::Body;
pub(crate) use self::identity::{Membership, warn_if_used_again, warn_of_repeat};
pub(crate) use self::member::{LEAVE_TIMEOUT, Member, Remote, not_reserved};
pub(crate) use self::message::{Mode, Refusal, Request};
pub(crate) use self::python::Pod;
pub(crate) use self::stream::StreamTally;

/// How long a request waits while no worker runs the pod's limiter. If that worker dies, another takes over within this
/// time.
const OWNER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Retry delay after an error that may need an operator.
const ERROR_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long leaving the fleet may delay process exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason for rejections after `leave()`.
const LEFT: &str = "this worker no longer uses the pod's limiter, because leave() was called";

/// This worker's role in its pod.
#[derive(Clone, Debug)]
enum Role {
    /// This worker neither runs the pod's limiter nor is connected to the worker that does. The string says why.
    Disconnected(Arc<str>),
    Owner(Arc<Book>),
    Guest(Link),
}

/// A worker's state, shared between its background task and the Python threads that call into it.
#[derive(Debug)]
struct Shared {
    role: watch::Sender<Role>,
    declared: Mutex<Vec<Declared>>,
    /// The limits of a Python `Limiter`. If set, `declared` (LiteLLM's deployments) stays empty.
    direct: Option<Mutex<Limits>>,
    /// The slots that this worker holds, by id.
    leases: Mutex<BTreeMap<u64, SlotTarget>>,
    settings: Settings,
    /// A hash of the settings that identify the pod on this machine. Workers with the same value share one limiter.
    identity: u64,
    cluster: Mutex<Option<Arc<Cluster>>>,
    telemetry: Arc<Telemetry>,
    /// The number of other workers connected to this one, if this one runs the limiter.
    workers: AtomicUsize,
    /// The result of this worker's first attempt to run the pod's limiter or connect to it. `join()` waits for it.
    first: watch::Sender<Option<Result<(), Failure>>>,
    /// Set to make this worker leave its pod. The value is how long leaving may take.
    stop: watch::Sender<Option<Duration>>,
    /// Set once this worker has left its pod. The value is whether the other pods acknowledged that in time.
    left: watch::Sender<Option<bool>>,
}

/// Every started limiter, with the id of the process that started it, so that `leave_all` can stop them. Locked only
/// with the GIL held.
static STARTED: Mutex<Vec<(u32, Weak<Shared>)>> = Mutex::new(Vec::new());

/// Makes every limiter of this process leave its pod, and waits for that.
#[pyfunction]
pub(crate) fn leave_all(py: Python<'_>) -> PyResult<()> {
    let started = std::mem::take(&mut *lock(&STARTED));
    let ours = started.iter().filter(|(pid, _)| *pid == std::process::id());
    let leaving: Vec<_> = ours.filter_map(|(_, shared)| Some(shared.upgrade()?.leave(EXIT_TIMEOUT))).collect();
    leaving.into_iter().try_for_each(|left| background::wait(py, left).map(drop))
}

impl Shared {
    fn new(settings: Settings, identity: u64, direct: Option<Limits>) -> Arc<Self> {
        Arc::new(Self {
            role: watch::Sender::new(Role::Disconnected("the worker is still starting".into())),
            declared: Mutex::default(),
            direct: direct.map(Mutex::new),
            leases: Mutex::default(),
            settings,
            identity,
            cluster: Mutex::default(),
            telemetry: Arc::default(),
            workers: AtomicUsize::new(0),
            first: watch::Sender::new(None),
            stop: watch::Sender::new(None),
            left: watch::Sender::new(None),
        })
    }

    /// Starts the background task that runs the pod's limiter, or connects to the worker that already does.
    fn start(self: &Arc<Self>, worker: Worker) -> PyResult<()> {
        background::start_log();
        background::runtime()?.spawn(self.clone().run(worker));
        let mut started = lock(&STARTED);
        started.retain(|(_, shared)| shared.strong_count() > 0);
        started.push((std::process::id(), Arc::downgrade(self)));
        Ok(())
    }

    fn request_stop(&self, within: Duration) {
        self.stop.send_modify(|stop| *stop = stop.or(Some(within)));
    }

    /// Starts to leave the pod. The future returns whether the other pods acknowledged that in time.
    fn leave(&self, within: Duration) -> impl Future<Output = bool> + use<> {
        self.request_stop(within);
        let drains = matches!(self.role(), Role::Owner(book) if !book.slot_table().of_guests().is_empty());
        let within = within.saturating_add(if drains { DRAIN_TIMEOUT } else { Duration::ZERO });
        let mut left = self.left.subscribe();
        async move {
            let left = timeout(within.saturating_add(OWNER_TIMEOUT), left.wait_for(Option::is_some)).await;
            matches!(left, Ok(Ok(left)) if *left == Some(true))
        }
    }

    fn role(&self) -> Role {
        self.role.borrow().clone()
    }

    fn declared(&self) -> Vec<Declared> {
        self.declared.lock().ignore_poison().clone()
    }

    /// Returns the tokenizer of each declared deployment whose id is wanted.
    fn tokenizers(&self, is_wanted: impl Fn(&String) -> bool) -> Vec<Tokenizer> {
        let declared = self.declared.lock().ignore_poison();
        declared.iter().filter(|one| is_wanted(&one.id)).map(|one| one.tokenizer).collect()
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.lock().ignore_poison().clone()
    }
}

#[derive(Clone, Debug)]
enum Failure {
    Setting(String),
    System(String),
}

impl Failure {
    fn message(&self) -> &str {
        let (Self::Setting(why) | Self::System(why)) = self;
        why
    }
}
