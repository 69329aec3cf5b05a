//! One pod's proxy, from its first connection to the end of its leaving.
//!
//! Knows the order in which a pod leaves. Must not know signals, files or which network it is: it is given a listener
//! and a client. The invariant it keeps: a pod that leaves in order has answered every request that it took in, and has
//! handed its rights over before it ends.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};

use super::admin::Admin;
use super::auth::credentials::Credentials;
use super::downstream::connection::{Door, Endpoints};
use super::downstream::listener::{self, Listener};
use super::downstream::tls::Tls;
use super::downstream::workers::Threads;
use super::proxy::Proxy;
use super::start_error::StartError;
use super::upstream::client::Client;
use super::upstream::clients::Clients;
use crate::cluster::Cluster;
use crate::config::{Bounds, Config, Deployment, Timeouts};
use crate::telemetry::Telemetry;
use crate::{Builder, Limiter, Policy};

/// How long leaving may take after the last request has ended. Peers that answer need a few gossip rounds, and others
/// must not hold up a rollout.
pub const LEAVE_WITHIN: Duration = Duration::from_secs(10);

/// The parts of a pod.
pub struct Pod {
    pub(super) limiter: Limiter,
    pub(super) cluster: Option<Arc<Cluster>>,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) credentials: Arc<Credentials>,
    pub(super) proxy: Arc<Proxy>,
    pub(super) admin: Arc<Admin>,
    pub(super) clients: Clients,
    bounds: Bounds,
    linger: Duration,
    drain: Duration,
}

impl fmt::Debug for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pod").field("limiter", &self.limiter).finish_non_exhaustive()
    }
}

impl Pod {
    /// Returns a pod for a configuration. `client` makes the HTTP clients to upstreams, one for each set of timeouts.
    ///
    /// # Errors
    /// If the limiter does not know one of the deployments, or cannot hold the limits of callers.
    pub fn new(
        config: &Config,
        limiter: Limiter,
        cluster: Option<Arc<Cluster>>,
        client: &dyn Fn(Timeouts) -> Client,
    ) -> Result<Self, StartError> {
        Self::with_clients(config, limiter, cluster, &|deployment| client(deployment.timeouts))
    }

    /// As [`Pod::new`], with clients that may depend on a deployment's TLS settings too.
    pub(super) fn with_clients(
        config: &Config,
        limiter: Limiter,
        cluster: Option<Arc<Cluster>>,
        client: &dyn Fn(&Deployment) -> Client,
    ) -> Result<Self, StartError> {
        let telemetry = Arc::new(Telemetry::new());
        let credentials = Arc::new(Credentials::new(&config.proxy.credentials));
        let mut clients = Clients::default();
        let proxy = Proxy::new(
            &config.deployments,
            &limiter,
            credentials.clone(),
            &config.proxy,
            telemetry.clone(),
            |deployment| clients.get(deployment, client),
        )?;
        let admin = Admin::new(limiter.clone(), cluster.clone(), credentials.clone(), telemetry.clone());
        let bounds = config.proxy.bounds;
        let linger = config.proxy.linger;
        let drain = config.proxy.drain.unwrap_or(Duration::MAX);
        Ok(Self { limiter, cluster, telemetry, credentials, proxy, admin, clients, bounds, linger, drain })
    }

    /// Serves the connections to that listener from now on.
    pub fn serve(&self, listener: impl Listener) -> Serving {
        self.serve_with(listener, None, Threads::default())
    }

    /// As [`Pod::serve`], on these threads, and with TLS if there is a certificate.
    pub(super) fn serve_with(&self, listener: impl Listener, tls: Option<Arc<Tls>>, threads: Threads) -> Serving {
        let mut serving = self.begin();
        let door = Door { threads, ..Door::new(tls, self.bounds, self.telemetry.clone()) };
        serving.open(listener, self.proxy.clone().router(), door);
        serving
    }

    /// Returns what serves no port yet.
    pub(super) fn begin(&self) -> Serving {
        Serving {
            admin: self.admin.clone(),
            cluster: self.cluster.clone(),
            stop: watch::Sender::new(false),
            ports: JoinSet::new(),
            linger: self.linger,
            drain: self.drain,
        }
    }
}

/// A pod's ports while it serves.
#[derive(Debug)]
pub struct Serving {
    admin: Arc<Admin>,
    cluster: Option<Arc<Cluster>>,
    stop: watch::Sender<bool>,
    /// They end only when they are told to.
    ports: JoinSet<io::Result<()>>,
    linger: Duration,
    drain: Duration,
}

impl Serving {
    /// Serves the connections to another listener, too.
    pub(super) fn open(&mut self, listener: impl Listener, endpoints: impl Into<Endpoints>, door: Door) {
        self.ports.spawn(listener::serve(listener, endpoints.into(), door, self.stop.subscribe()));
    }

    /// Resolves if a port ends by itself, which is an error.
    pub(super) async fn ended(&mut self) -> Option<Result<io::Result<()>, JoinError>> {
        self.ports.join_next().await
    }

    /// Leaves in order: tells the admin port that no more traffic should be sent here, lets the requests in flight end
    /// within the time limit, and hands the rights over.
    pub async fn leave(mut self) {
        self.admin.drain();
        // A forced deletion kills this process 2 s after SIGTERM, long before it has left.
        if let Some(cluster) = &self.cluster {
            cluster.retire().await;
        }
        // Load balancers learn late that this pod ends, so it goes on serving for a while.
        tokio::time::sleep(self.linger).await;
        self.stop.send_replace(true);
        // Rights are handed over from now on, because the longest stream may take minutes.
        if let Some(cluster) = &self.cluster {
            cluster.hand_over().await;
        }
        let drained = async { while self.ports.join_next().await.is_some() {} };
        if tokio::time::timeout(self.drain, drained).await.is_err() {
            let drain = self.drain;
            tracing::warn!(
                event = "cut_off",
                ?drain,
                "requests in flight are cut off: they took longer than proxy.drain"
            );
            self.ports.shutdown().await;
        }
        if let Some(cluster) = &self.cluster
            && tokio::time::timeout(LEAVE_WITHIN, cluster.leave()).await.is_err()
        {
            tracing::warn!(
                event = "not_handed_over",
                "peers did not take all rights over in time; they are out of reach until their windows end"
            );
        }
    }
}

/// Returns the builder of a limiter with these deployments.
pub fn builder(deployments: &[Arc<Deployment>]) -> Builder {
    deployments.iter().fold(Limiter::builder(), |builder, deployment| {
        let quotas = deployment.quotas.iter().copied();
        let builder = builder.deployment_with(&deployment.id, quotas, policy(deployment));
        let guarantees = deployment.classes.guarantees();
        let builder =
            guarantees.fold(builder, |builder, (class, percent)| builder.guarantee(&deployment.id, class, percent));
        match &deployment.classes.weights[..] {
            [] => builder,
            classes => builder.classes(&deployment.id, classes.iter().map(|(class, weight)| (class, *weight))),
        }
    })
}

pub(super) fn policy(deployment: &Deployment) -> Policy {
    Policy {
        mode: deployment.mode,
        wait: deployment.wait,
        edge: deployment.edge,
        limit_id: deployment.limit_id.clone(),
    }
}
