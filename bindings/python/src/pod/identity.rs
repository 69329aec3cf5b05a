//! The rules for which processes share the limits of a Python `Limiter` (docs/decisions/0050).
//!
//! Invariant: workers with the same settings and parent compute the same identity in every release. Otherwise two
//! versions would not meet, and each would admit the whole limit.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use pyo3::exceptions::PyUserWarning;
use pyo3::prelude::*;
use quotum::ledger::LimitId;

use super::message::Limits;
use super::scratch::{self, Registration, Server, Worker};
use crate::platform::{self, Process};
use crate::process::lock;
use crate::settings::Settings;

/// Bounds the search among a process's ancestors, whose ids can be reused while it runs.
const MAX_ANCESTORS: usize = 64;

const DEFAULT_WAIT_IN_IDENTITY: Duration = Duration::from_millis(20);

const ADVICE: &str = "To share them with other programs, give all the same QUOTUM_STATE_DIR";

/// How many limiters in this process have joined so far, by hash of the pod's identity string.
static JOINED: Mutex<BTreeMap<u64, u64>> = Mutex::new(BTreeMap::new());

/// The pod that a limiter has joined. A forked child uses it to join the same one.
#[derive(Clone, Debug)]
pub(crate) struct Membership {
    pub(crate) settings: Settings,
    pub(super) identity: u64,
    pub(super) worker: Worker,
    /// Completes the sentence "This limiter shares its limits with".
    pub(crate) shared_with: String,
    /// Whether it counts separately from an earlier limiter of this process that has the same limits.
    pub(crate) is_repeated: bool,
}

impl Membership {
    /// Determines the pod that a limiter joins. Limiters with the same `identity` share their limits.
    ///
    /// `starter` is the process that started this one with `multiprocessing`. `has_default_wait` says that the program
    /// has set neither `wait` nor a preset.
    pub(crate) fn new(settings: Settings, limits: &Limits, has_default_wait: bool, starter: Option<u32>) -> Self {
        let fleet = settings.fleet_identity();
        let pid = std::process::id();
        // With `forkserver`, the starter is the parent's parent.
        let parent = starter.unwrap_or_else(std::os::unix::process::parent_id);
        let is_worker = starter.is_some() || platform::process(pid).is_some_and(|own| own.is_fork);
        let mut worker = Worker { server: is_worker.then(|| Server::running(parent)).flatten(), registration: None };

        let with_pods = || format!("the pods of the cluster {:?} that its seeds list", settings.config.cluster);
        let mut is_repeated = false;
        let (identity, shared_with) = match (settings.is_alone(), &settings.state_dir) {
            (false, _) if settings.config.listen.port() != 0 => (hash(&fleet), with_pods()),
            // With port 0 (any free port), each limiter is a separate pod.
            (false, _) => {
                let own = format!("{fleet}\0process {pid}");
                (hash(&format!("{own}\0{}", next_number(&own))), with_pods())
            }
            (true, Some(state_dir)) => (
                hash(&format!("{fleet}\0{state_dir:?}")),
                format!("the processes whose state directory is {state_dir:?}"),
            ),
            // No setting identifies the pod, so group related processes that have the same limits.
            (true, None) => {
                let deployments = describe(limits, has_default_wait);
                let children_of = |parent: u32| format!("{fleet}\0parent {parent}\0{deployments}");
                // This is the process's nth limiter with these limits. Among siblings, it shares only with their nth.
                // The registration lets descendants find its pod.
                let number = next_number(&children_of(parent));
                let registration = Registration { limits: hash(&format!("{fleet}\0{deployments}")), number };
                worker.registration = Some(registration);

                let pod_of_children = |parent| hash(&format!("{}\0{number}", children_of(parent)));
                let siblings = pod_of_children(parent);
                let children = pod_of_children(pid);
                let inherited = inherited(registration);
                is_repeated = number > 1 && inherited.is_none();

                // An ancestor's pod comes first. A main process whose children have already started a pod joins that.
                // Any other process shares with its siblings.
                if let Some((ancestor, identity)) = inherited {
                    worker.server = None;
                    (identity, format!("process {ancestor}, which started it, and that process's descendants"))
                } else if !is_worker && scratch::is_in_use(children) {
                    (children, format!("the processes that it starts. {ADVICE}"))
                } else {
                    let others = format!("the processes that it starts, and the other children of process {parent}");
                    (siblings, format!("{others}, if they have the same limits. {ADVICE}"))
                }
            }
        };

        Self { settings, identity, worker, shared_with, is_repeated }
    }
}

/// Warns if this process has reserved from another limiter with the same deployments, and neither has joined.
pub(crate) fn warn_if_used_again(py: Python<'_>, limits: &Limits) -> PyResult<()> {
    let deployments = serde_json::to_string(&limits.deployments).unwrap_or_default();
    let number = next_number(&format!("unjoined {}\0{deployments}", std::process::id()));
    if number > 1 && !limits.deployments.is_empty() { warn_of_repeat(py) } else { Ok(()) }
}

pub(crate) fn warn_of_repeat(py: Python<'_>) -> PyResult<()> {
    let message =
        c"This process has already used a Limiter with the same limits, and this one counts from zero. Create \
                    the limiter once, or call join(state_dir=...) with the same directory on each. If they are for \
                    separate accounts, ignore this warning.";
    PyErr::warn(py, &py.get_type::<PyUserWarning>(), message, 1)
}

/// Returns the part of a pod's identity that its limits determine.
///
/// Defaults are replaced by constants, so that a program's workers find each other even if their releases have different
/// defaults.
fn describe(limits: &Limits, has_default_wait: bool) -> String {
    let mut deployments = limits.deployments.clone();
    for deployment in deployments.values_mut() {
        deployment.takes_over = false;
        for quota in &mut deployment.quotas {
            *quota = quota.without_default_release();
        }
        if has_default_wait {
            deployment.wait = DEFAULT_WAIT_IN_IDENTITY;
        }
    }

    serde_json::to_string(&deployments).unwrap_or_default()
}

fn hash(identity: &str) -> u64 {
    LimitId::of(&format!("limiter\0{identity}")).bits()
}

/// Returns a per-process sequence number, from 1. If each worker creates several limiters with the same settings, its
/// first then shares quota only with the other workers' first, and so on.
fn next_number(identity: &str) -> u64 {
    let mut joined = lock(&JOINED);
    let count = joined.entry(hash(identity)).or_default();
    *count += 1;
    *count
}

/// Returns the nearest ancestor that has a limiter with the same limits, and that limiter's pod. Limiters are paired in
/// order. Further ones, such as one for each task of a pool, use the ancestor's last.
fn inherited(own: Registration) -> Option<(u32, u64)> {
    let registered = scratch::registered(own.limits);
    let lineage = std::iter::successors(platform::process(std::process::id()), |child| platform::process(child.parent));
    lineage.skip(1).take(MAX_ANCESTORS).find_map(|Process { pid, started, .. }| {
        let pods = registered.get(&(pid, started))?.values();
        Some((pid, *pods.take(own.number as usize).next_back()?))
    })
}
