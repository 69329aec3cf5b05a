//! Assembly, serving and graceful shutdown of one pod's proxy, independent of signals, files and the real network.
//!
//! Invariant: a pod that shuts down gracefully has responded to every request it accepted, and has transferred its
//! rights to its peers before it exits.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};

use super::admin::Admin;
use super::auth::credentials::Credentials;
use super::background_files;
use super::downstream::connection::{Endpoints, Leaving, ListenerConfig};
use super::downstream::listener::{self, Listener};
use super::downstream::tls::Tls;
use super::downstream::workers::Threads;
use super::proxy::{Proxy, health};
use super::records::layer::with_ids_only;
use super::records::pending::Pending;
use super::start_error::StartError;
use super::upstream::client::Client;
use super::upstream::clients::Clients;
use crate::cluster::Cluster;
use crate::config::{Bounds, Config, Deployment, Timeouts};
use crate::pod::admin::AdminPod as _;
use crate::pod::admin::unready;
use crate::pod::shutdown;
pub use crate::pod::shutdown::LEAVE_WITHIN;
use crate::telemetry::Telemetry;
use crate::{Builder, Limiter, Policy};

/// The components of a pod: limiter, cluster, proxy and admin endpoints.
pub struct Pod {
    pub(super) limiter: Limiter,
    pub(super) cluster: Option<Arc<Cluster>>,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) credentials: Arc<Credentials>,
    pub(super) proxy: Arc<Proxy>,
    pub(super) admin: Arc<Admin>,
    pub(super) clients: Clients,
    state_dir: Option<PathBuf>,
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
    /// Creates a pod from a configuration. `client` builds the upstream HTTP clients, one for each set of timeouts.
    ///
    /// # Errors
    /// If the limiter does not know one of the deployments, or rejects a per-caller limit.
    pub fn new(
        config: &Config,
        limiter: Limiter,
        cluster: Option<Arc<Cluster>>,
        client: &dyn Fn(Timeouts) -> Client,
    ) -> Result<Self, StartError> {
        Self::with_clients(config, limiter, cluster, &|deployment| client(deployment.timeouts), Arc::default())
    }

    /// As [`Pod::new`], with clients that may depend on a deployment's TLS settings too.
    pub(super) fn with_clients(
        config: &Config,
        limiter: Limiter,
        cluster: Option<Arc<Cluster>>,
        client: &dyn Fn(&Deployment) -> Client,
        telemetry: Arc<Telemetry>,
    ) -> Result<Self, StartError> {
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

        let admin = Admin::new(limiter.clone(), cluster.clone(), &config.proxy.fixed_credentials, telemetry.clone());
        if let Some(path) = &config.admin_credentials_file {
            admin.credentials_file.get_or_init(|| path.clone());
        }
        if let Some(path) = &config.metrics_credentials_file {
            admin.metrics_credentials_file.get_or_init(|| path.clone());
        }
        admin.gossip.get_or_init(|| config.gossip.choices());
        admin.sources.proxy.get_or_init(|| proxy.clone());

        let bounds = config.proxy.bounds;
        let linger = config.proxy.linger;
        let drain = config.proxy.drain.unwrap_or(Duration::MAX);
        Ok(Self {
            limiter,
            cluster,
            telemetry,
            credentials,
            proxy,
            admin,
            clients,
            state_dir: config.state_dir.clone(),
            bounds,
            linger,
            drain,
        })
    }

    /// Starts serving proxy requests on `listener`.
    pub fn serve(&self, listener: impl Listener) -> Serving {
        self.serve_with(listener, None, Threads::default())
    }

    /// As [`Pod::serve`], on these threads, and with TLS if there is a certificate.
    pub(super) fn serve_with(&self, listener: impl Listener, tls: Option<Arc<Tls>>, threads: Threads) -> Serving {
        let mut serving = self.begin();
        if let Some(folder) = self.state_dir.clone() {
            serving.resuming.spawn(background_files::resume(folder, self.limiter.clone(), self.proxy.clone()));
        }

        let listener_config =
            ListenerConfig { threads, ..ListenerConfig::new(tls, self.bounds, self.telemetry.clone()) };
        let admin = self.admin.clone();
        let health = with_ids_only(health::router(move || unready(&*admin).is_none()), self.proxy.recorder.clone());
        serving.open(listener, self.proxy.clone().router().merge(health), listener_config);
        serving
    }

    /// Returns a [`Serving`] with no open ports.
    pub(super) fn begin(&self) -> Serving {
        Serving {
            admin: self.admin.clone(),
            cluster: self.cluster.clone(),
            pending: self.proxy.recorder.pending.clone(),
            state_dir: self.state_dir.clone(),
            leaving: Leaving::default(),
            stop: watch::Sender::new(false),
            ports: JoinSet::new(),
            resuming: JoinSet::new(),
            linger: self.linger,
            drain: self.drain,
        }
    }
}

/// Handle to a running pod's listeners, used to shut it down.
#[derive(Debug)]
pub struct Serving {
    admin: Arc<Admin>,
    cluster: Option<Arc<Cluster>>,
    pending: Arc<Pending>,
    state_dir: Option<PathBuf>,
    leaving: Leaving,
    stop: watch::Sender<bool>,
    /// One accept loop per port. They normally run until `stop` is set.
    ports: JoinSet<io::Result<()>>,
    /// The task that continues the background responses of earlier processes.
    resuming: JoinSet<()>,
    linger: Duration,
    drain: Duration,
}

impl Serving {
    /// Starts serving on an additional listener.
    pub(super) fn open(
        &mut self,
        listener: impl Listener,
        endpoints: impl Into<Endpoints>,
        listener_config: ListenerConfig,
    ) {
        let listener_config = ListenerConfig { leaving: self.leaving.clone(), ..listener_config };
        self.ports.spawn(listener::serve(listener, endpoints.into(), listener_config, self.stop.subscribe()));
    }

    /// Resolves if a listener stops unexpectedly.
    pub(super) async fn ended(&mut self) -> Option<Result<io::Result<()>, JoinError>> {
        self.ports.join_next().await
    }

    /// Shuts down gracefully: fails the readiness check, asks clients to reconnect, drains requests in flight within the
    /// time limit, and transfers this pod's rights to its peers.
    pub async fn leave(mut self) {
        self.leaving.begin();
        self.admin.drain();
        shutdown::begin(&self.admin.limiter(), self.cluster.as_deref(), self.linger, || {
            _ = self.stop.send_replace(true)
        })
        .await;

        let drained = async { while self.ports.join_next().await.is_some() {} };
        if tokio::time::timeout(self.drain, drained).await.is_err() {
            let drain = self.drain;
            tracing::warn!(event = "cut_off", ?drain, "aborting requests in flight: they took longer than proxy.drain");
            self.ports.shutdown().await;
        }

        // Once this task has ended, each stored response is either still in its file or among the pending ones.
        self.resuming.shutdown().await;

        // Before leaving, so that peers still get the corrected charges.
        let mut running = self.pending.close().await;
        if let Some(folder) = &self.state_dir {
            background_files::store(folder, &self.admin.limiter(), &mut running);
        }
        // Dropping the entries reports their settlements.
        drop(running);

        if let Some(cluster) = &self.cluster {
            shutdown::leave(cluster).await;
        }
    }
}

/// Returns the builder of a limiter with these deployments.
pub fn builder(deployments: &[Arc<Deployment>]) -> Builder {
    let mut builder = Limiter::builder();
    for deployment in deployments {
        builder = builder.deployment_with(&deployment.id, deployment.quotas.iter().copied(), policy(deployment));
        if let Some(limit) = deployment.max_parallel_requests {
            builder = builder.max_parallel_requests(&deployment.id, limit);
        }
        if let Some(slots) = &deployment.pod_slots {
            builder = builder.max_parallel_requests_on_pod(&deployment.id, &slots.name, slots.limit);
        }

        for (class, percent) in deployment.classes.guarantees() {
            builder = builder.guarantee(&deployment.id, class, percent);
        }
        let weights = &deployment.classes.weights;
        if !weights.is_empty() {
            builder = builder.classes(&deployment.id, weights.iter().map(|(class, weight)| (class, *weight)));
        }
    }
    builder
}

pub(super) fn policy(deployment: &Deployment) -> Policy {
    Policy {
        mode: deployment.mode,
        wait: deployment.wait,
        edge: deployment.edge,
        limit_id: deployment.limit_id.clone(),
    }
}
