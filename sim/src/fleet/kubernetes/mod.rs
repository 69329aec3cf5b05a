//! A simulated Kubernetes Deployment that starts and stops the replicas. Only plans with `Layer::Events` support it.
//!
//! The controller keeps the plan's number of pods, replaces them in a rollout and sends traffic to the ready ones. A
//! pod has a name of its own and occupies one slot, which is a numbered address. All random choices come from a
//! separate stream, so plans without Kubernetes are not affected.

mod discovery;
mod steps;

use std::collections::{BTreeMap, BTreeSet};

use self::discovery::Endpoints;
use crate::Micros;
use crate::rng::Rng;
use crate::scenario::Kubernetes;

/// The state of the simulated Kubernetes cluster.
#[derive(Debug)]
pub(super) struct Cluster {
    spec: Kubernetes,
    rng: Rng,
    /// The pods that have not been deleted, by address number (slot).
    pods: BTreeMap<usize, Pod>,
    /// The number of pods created so far. It makes their names unique.
    created: usize,
    /// The revision of the pod template. A rollout raises it.
    revision: u32,
    /// The address number of a force-deleted pod, if the next pod is to reuse that address.
    reused_slot: Option<usize>,
    /// The time at which each replica passed its readiness probe.
    ready_since: BTreeMap<usize, Micros>,
    /// The address numbers of pods whose node has lost its network or power.
    lost: BTreeSet<usize>,
    /// Replicas whose end the API server does not report: their pod object or their node is gone.
    unreported: BTreeSet<usize>,
    endpoints: Endpoints,
}

#[derive(Clone, Copy, Debug)]
struct Pod {
    name: usize,
    revision: u32,
    /// The time from the start of the pod's process until it opens its port and passes a TCP readiness probe.
    startup: Micros,
}

/// A scheduled action of the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// The controller and the readiness probes run.
    Reconcile,
    /// Adds address number `slot` to the Service's endpoints or removes it, unless its pod has been deleted or created
    /// in the meantime.
    Publish { slot: usize, is_listed: bool },
    /// A replica stops serving and starts to leave the fleet, once it has served for `linger` after SIGTERM.
    Leave { replica: usize },
    /// A replica is killed with SIGKILL.
    Kill { replica: usize },
    /// The pod of a lost node reaches its `deletionTimestamp`.
    Evict { slot: usize },
}

impl Cluster {
    pub(super) fn new(spec: Kubernetes, replicas: usize, seed: u64) -> Self {
        let mut rng = Rng::stream(seed, "kubernetes");
        let mut cluster = Self {
            spec,
            endpoints: Endpoints::new(spec.discovery, &mut rng),
            rng,
            pods: BTreeMap::new(),
            created: 0,
            revision: 0,
            reused_slot: None,
            ready_since: BTreeMap::new(),
            lost: BTreeSet::new(),
            unreported: BTreeSet::new(),
        };
        (0..replicas).for_each(|slot| cluster.create_pod(slot));
        cluster
    }

    /// Returns the name of the pod at address number `slot`.
    pub(super) fn pod_name(&self, slot: usize) -> Option<String> {
        self.pods.get(&slot).map(|pod| format!("pod-{}", pod.name))
    }

    /// Returns whether a process can start at address number `slot`: a pod exists there, and its node is healthy.
    pub(super) fn can_start(&self, slot: usize) -> bool {
        self.pods.contains_key(&slot) && !self.lost.contains(&slot)
    }

    /// Returns whether the Service sends requests to a replica.
    pub(super) fn is_ready(&self, replica: usize) -> bool {
        self.ready_since.contains_key(&replica)
    }

    /// Returns whether a pod of an earlier revision remains.
    pub(super) fn is_rolling_out(&self) -> bool {
        self.pods.values().any(|pod| pod.revision < self.revision)
    }

    fn create_pod(&mut self, slot: usize) {
        let startup = self.rng.between(STARTUP.0, STARTUP.1);
        self.pods.insert(slot, Pod { name: self.created, revision: self.revision, startup });
        self.created += 1;
    }
}

/// The minimum and maximum time from the start of a process until its TCP probe succeeds.
const STARTUP: (Micros, Micros) = (2_000_000, 5_000_000);
