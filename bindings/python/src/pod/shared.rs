//! A worker's state and its role in its pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quotum::cluster::Cluster;
use quotum::layer::Tokenizer;
use quotum::telemetry::{Telemetry, Trouble};
use tokio::sync::watch;
use tokio::time::timeout;

use super::book::Book;
use super::link::Link;
use super::message::{Declared, Limits, SlotTarget};
use super::slots::DRAIN_TIMEOUT;
use crate::poison::IgnorePoison;
use crate::settings::Settings;

/// How long a request waits while no worker runs the pod's limiter. If that worker dies, another takes over within this
/// time.
pub(super) const OWNER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Retry delay after an error that may need an operator.
pub(super) const ERROR_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The reason for rejections after `leave()`.
pub(super) const LEFT: &str = "this worker no longer uses the pod's limiter, because leave() was called";

/// This worker's role in its pod.
#[derive(Clone, Debug)]
pub(super) enum Role {
    /// This worker neither runs the pod's limiter nor is connected to the worker that does. The string says why.
    Disconnected(Arc<str>),
    Owner(Arc<Book>),
    Guest(Link),
}

/// A worker's state, shared between its background task and the Python threads that call into it.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) role: watch::Sender<Role>,
    pub(super) declared: Mutex<Vec<Declared>>,
    /// Advice about LiteLLM's models. All workers have the same models, so the status shows the owner's.
    pub(super) hints: Mutex<Vec<Trouble>>,
    /// The limits of a Python `Limiter`. If set, `declared` (LiteLLM's deployments) stays empty.
    pub(super) direct: Option<Mutex<Limits>>,
    /// The slots that this worker holds, by id.
    pub(super) leases: Mutex<BTreeMap<u64, SlotTarget>>,
    pub(super) settings: Settings,
    /// A hash of the settings that identify the pod on this machine. Workers with the same value share one limiter.
    pub(super) identity: u64,
    pub(super) cluster: Mutex<Option<Arc<Cluster>>>,
    pub(super) telemetry: Arc<Telemetry>,
    /// The number of other workers connected to this one, if this one runs the limiter.
    pub(super) workers: AtomicUsize,
    /// The versions of the workers that this one has rejected and logged as the owner.
    pub(super) rejected_versions: Mutex<BTreeSet<String>>,
    /// The result of this worker's first attempt to run the pod's limiter or connect to it. `join()` waits for it.
    pub(super) first: watch::Sender<Option<Result<(), Failure>>>,
    /// Set to make this worker leave its pod. The value is how long leaving may take.
    pub(super) stop: watch::Sender<Option<Duration>>,
    /// Set once this worker has left its pod. The value is whether the other pods acknowledged that in time.
    pub(super) left: watch::Sender<Option<bool>>,
}

impl Shared {
    pub(super) fn new(settings: Settings, identity: u64, direct: Option<Limits>) -> Arc<Self> {
        Arc::new(Self {
            role: watch::Sender::new(Role::Disconnected("the worker is still starting".into())),
            declared: Mutex::default(),
            hints: Mutex::default(),
            direct: direct.map(Mutex::new),
            leases: Mutex::default(),
            settings,
            identity,
            cluster: Mutex::default(),
            telemetry: Arc::default(),
            workers: AtomicUsize::new(0),
            rejected_versions: Mutex::default(),
            first: watch::Sender::new(None),
            stop: watch::Sender::new(None),
            left: watch::Sender::new(None),
        })
    }

    /// Makes the background task leave the pod. If it is called again, the first time limit stays.
    pub(super) fn request_stop(&self, within: Duration) {
        self.stop.send_modify(|stop| *stop = stop.or(Some(within)));
    }

    /// Starts to leave the pod. The future returns whether the other pods acknowledged that in time.
    pub(super) fn leave(&self, within: Duration) -> impl Future<Output = bool> + use<> {
        self.request_stop(within);

        // Before it leaves a fleet, an owner waits for the other workers to release their slots.
        let drains = matches!(self.role(), Role::Owner(book) if !book.slot_table().of_guests().is_empty());
        let within = within.saturating_add(if drains { DRAIN_TIMEOUT } else { Duration::ZERO });
        let mut left = self.left.subscribe();
        async move {
            let left = timeout(within.saturating_add(OWNER_TIMEOUT), left.wait_for(Option::is_some)).await;
            matches!(left, Ok(Ok(left)) if *left == Some(true))
        }
    }

    pub(super) fn role(&self) -> Role {
        self.role.borrow().clone()
    }

    pub(super) fn declared(&self) -> Vec<Declared> {
        self.declared.lock().ignore_poison().clone()
    }

    pub(super) fn hints(&self) -> Vec<Trouble> {
        self.hints.lock().ignore_poison().clone()
    }

    /// Returns the tokenizers of these deployments, without repetitions.
    pub(super) fn tokenizers(&self, levels: &[Vec<String>]) -> Vec<Tokenizer> {
        let wanted = BTreeSet::from_iter(levels.iter().flatten());
        let mut tokenizers = Vec::new();
        for one in self.declared.lock().ignore_poison().iter() {
            if !tokenizers.contains(&one.tokenizer) && wanted.contains(&one.id) {
                tokenizers.push(one.tokenizer);
            }
        }
        tokenizers
    }

    pub(super) fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.lock().ignore_poison().clone()
    }
}

#[derive(Clone, Debug)]
pub(super) enum Failure {
    Setting(String),
    System(String),
}

impl Failure {
    pub(super) fn message(&self) -> &str {
        let (Self::Setting(why) | Self::System(why)) = self;
        why
    }
}
