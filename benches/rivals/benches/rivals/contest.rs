//! The rate limiters under comparison, behind a common interface for reserving and refunding tokens.
//!
//! Invariant: each is used as its documentation recommends, with the per-pod limit that gives the correct fleet-wide
//! limit where that is possible.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use limitador::limit::{Context, Limit, Namespace};
use limitador::reservation::ReservationId;
use quotum::cluster::discovery::{Answer, Scripted};
use quotum::cluster::{Cluster, ClusterConfig, Seeds, UdpNet};
use quotum::ledger::Directory;
use quotum::{Claim, Handle, Limiter, Permit, Quota};
use quotum_bench::{Failure, Process, Signal, free_addrs};

use super::redis;
use super::trace::{Extent, LIMIT, PODS};

/// The number of pods at the start.
const FIRST: usize = PODS - 1;

/// The reservation of an admitted request.
#[derive(Debug)]
pub(crate) enum Reservation {
    /// Admitted without a reservation, so there is nothing to refund.
    Nothing,
    /// Reserved in the window with this number.
    Of(u64),
    Permit(Permit<'static>),
    /// A limitador reservation id.
    Reserved(Option<ReservationId>),
}

/// A way to enforce a limit across a fleet.
pub(crate) enum Rival {
    /// A counter in each pod, with a fixed part of the limit.
    Split { limit: u64, pods: Vec<Mutex<(u64, u64)>> },
    /// limitador's own counters in each pod, with the whole limit.
    Limitador { namespace: Namespace, pods: Vec<limitador::RateLimiter> },
    /// One shared counter. While Redis is down, all requests are admitted if `open` is set, and rejected otherwise.
    Redis { pods: Vec<redis::Client>, at: SocketAddr, server: Mutex<Option<Process>>, dies: bool, open: bool },
    /// quotum: pods transfer quota to each other over UDP.
    Quotum(Fleet),
}

/// A fleet of quotum pods.
pub(crate) struct Fleet {
    addrs: Vec<SocketAddr>,
    directories: Vec<Arc<Scripted>>,
    pods: Vec<OnceLock<Handle>>,
    clusters: Mutex<Vec<Cluster>>,
    window: Duration,
}

impl Rival {
    pub(crate) fn split(parts: u64) -> Self {
        Self::Split { limit: LIMIT / parts, pods: (0..PODS).map(|_| Mutex::default()).collect() }
    }

    pub(crate) fn limitador(extent: Extent) -> Self {
        let namespace = Namespace::from("m");
        let pod = |_| {
            let pod = limitador::RateLimiter::new(16);
            pod.add_limit(Limit::new(namespace.clone(), LIMIT, extent.window.as_secs(), [], []));
            pod
        };
        Self::Limitador { pods: (0..PODS).map(pod).collect(), namespace }
    }

    /// Returns `None` if `redis-server` is not installed.
    pub(crate) fn redis(dies: bool, open: bool) -> Result<Option<Self>, Failure> {
        let at = free_addrs(1)?[0];
        let Some(server) = redis::server(at)? else { return Ok(None) };
        let pods = (0..PODS).map(|_| redis::Client::new(at)).collect();
        Ok(Some(Self::Redis { pods, at, server: Mutex::new(Some(server)), dies, open }))
    }

    pub(crate) async fn quotum(extent: Extent) -> Result<Self, Failure> {
        let fleet = Fleet {
            addrs: free_addrs(PODS)?,
            directories: (0..PODS).map(|_| Arc::new(Scripted::new(Directory::Name))).collect(),
            pods: (0..PODS).map(|_| OnceLock::new()).collect(),
            clusters: Mutex::default(),
            window: extent.window,
        };
        for pod in 0..FIRST {
            fleet.directories[pod].say(Ok(Answer::listing(fleet.addrs[..FIRST].iter().copied())));
        }
        for pod in 0..FIRST {
            fleet.start(pod).await?;
        }
        // Wait until each pod has a share and can reach the others.
        for pod in &fleet.pods[..FIRST] {
            let spends = || pod.get().is_some_and(|pod| pod.try_acquire(Claim::tokens(LIMIT / 4)).is_ok());
            while !spends() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        Ok(Self::Quotum(fleet))
    }

    /// Admits or rejects a request at a pod. `window` is the number of the current window.
    pub(crate) async fn admit(&self, pod: usize, window: u64, tokens: u64, keep: Duration) -> Option<Reservation> {
        match self {
            Self::Split { limit, pods } => {
                let mut pod = pods[pod].lock().unwrap_or_else(PoisonError::into_inner);
                if pod.0 != window {
                    *pod = (window, 0);
                }
                (pod.1 + tokens <= *limit).then(|| {
                    pod.1 += tokens;
                    Reservation::Of(window)
                })
            }
            Self::Limitador { namespace, pods } => {
                let result = pods[pod].reserve(namespace, &Context::default(), tokens, None).ok()?;
                (!result.limited).then_some(Reservation::Reserved(result.reservation_id))
            }
            Self::Redis { pods, open, .. } => match pods[pod].reserve(window, LIMIT, tokens, keep).await {
                Ok(fits) => fits.then_some(Reservation::Of(window)),
                Err(_) => open.then_some(Reservation::Nothing),
            },
            Self::Quotum(fleet) => {
                let permit = fleet.pods[pod].get()?.acquire(Claim::tokens(tokens)).await.ok()?;
                Some(Reservation::Permit(permit.into_owned()))
            }
        }
    }

    /// Refunds the tokens that a request did not use.
    pub(crate) fn settle(&self, pod: usize, held: Reservation, reserved: u64, used: u64) {
        match (self, held) {
            (Self::Split { pods, .. }, Reservation::Of(window)) => {
                let mut pod = pods[pod].lock().unwrap_or_else(PoisonError::into_inner);
                if pod.0 == window {
                    pod.1 -= reserved - used;
                }
            }
            (Self::Redis { pods, .. }, Reservation::Of(window)) => pods[pod].refund(window, reserved - used),
            (Self::Limitador { namespace, pods }, Reservation::Reserved(id)) => {
                // This can fail only with remote storage.
                let _ = pods[pod].commit_reservation(namespace, &Context::default(), id.as_ref(), used);
            }
            (_, Reservation::Permit(permit)) => permit.settle(used),
            (_, Reservation::Of(_) | Reservation::Nothing | Reservation::Reserved(_)) => {}
        }
    }

    /// Runs the fleet's scheduled events during the load: Redis is killed and restarted, or the last quotum pod joins.
    pub(crate) async fn run_events(&self, extent: Extent) -> Result<(), Failure> {
        match self {
            Self::Redis { at, server, dies: true, .. } => {
                let away = f64::from(extent.windows) / 4.0;
                tokio::time::sleep(extent.at(away + 0.3)).await;
                let killed = server.lock().unwrap_or_else(PoisonError::into_inner).take();
                if let Some(killed) = killed {
                    killed.signal(Signal::KILL)?;
                }
                tokio::time::sleep(extent.at(away)).await;
                let again = redis::server(*at)?;
                *server.lock().unwrap_or_else(PoisonError::into_inner) = again;
                Ok(())
            }
            Self::Quotum(fleet) => {
                tokio::time::sleep(extent.joins().saturating_sub(Duration::from_millis(500))).await;
                // The new pod sees itself in its first lookup. The others see it a second later, as with DNS.
                for directory in &fleet.directories[..FIRST] {
                    directory.then(Duration::from_secs(1), Ok(Answer::listing(fleet.addrs.iter().copied())));
                }
                fleet.directories[FIRST].say(Ok(Answer::listing(fleet.addrs.iter().copied())));
                fleet.start(FIRST).await
            }
            _ => Ok(()),
        }
    }

    /// Makes quotum's pods leave their cluster. Does nothing for the other contenders.
    pub(crate) async fn end(self) {
        if let Self::Quotum(fleet) = self {
            let clusters = std::mem::take(&mut *fleet.clusters.lock().unwrap_or_else(PoisonError::into_inner));
            for cluster in clusters {
                cluster.leave().await;
            }
        }
    }
}

impl Fleet {
    async fn start(&self, pod: usize) -> Result<(), Failure> {
        let limiter = Limiter::builder().deployment("m", [Quota::tokens(LIMIT).per(self.window)]).build()?;
        let config = ClusterConfig {
            node: format!("pod-{pod}"),
            listen: self.addrs[pod],
            ..ClusterConfig::new(Seeds::By(self.directories[pod].clone()))
        };
        let cluster = Cluster::join(&limiter, config, UdpNet).await?;
        self.clusters.lock().unwrap_or_else(PoisonError::into_inner).push(cluster);
        let _ = self.pods[pod].set(limiter.handle("m")?);
        Ok(())
    }
}
