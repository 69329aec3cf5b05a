//! State behind the admin endpoints of `quotum serve`. The endpoints themselves are in `pod::admin`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::http::HeaderMap;

use super::accounts::Sources;
use super::auth::credentials::Credentials;
use crate::Limiter;
use crate::cluster::Cluster;
use crate::config::Secret;
use crate::pod::admin::{self, AdminPod};
use crate::pod::budgets::endpoint::{self, AccountSource};
use crate::pod::preset::Choices;
use crate::poison::IgnorePoison;
use crate::telemetry::{AccountUsage, PodStatus, Telemetry};

/// How often to poll whether the pod has become ready.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The admin endpoints of one pod.
#[derive(Debug)]
pub(crate) struct Admin {
    /// The limiter for the current configuration.
    limiter: Mutex<Limiter>,
    cluster: Option<Arc<Cluster>>,
    /// LiteLLM's master key, which is an operator's there too.
    master_key: Credentials,
    telemetry: Arc<Telemetry>,
    draining: AtomicBool,
    pub(super) credentials_file: OnceLock<PathBuf>,
    pub(super) metrics_credentials_file: OnceLock<PathBuf>,
    pub(super) gossip: OnceLock<Choices>,
    pub(super) sources: Arc<Sources>,
}

impl Admin {
    pub(crate) fn new(
        limiter: Limiter,
        cluster: Option<Arc<Cluster>>,
        master_key: &[Secret],
        telemetry: Arc<Telemetry>,
    ) -> Arc<Self> {
        Arc::new(Self {
            limiter: Mutex::new(limiter),
            cluster,
            master_key: Credentials::new(master_key),
            telemetry,
            draining: AtomicBool::new(false),
            credentials_file: OnceLock::new(),
            metrics_credentials_file: OnceLock::new(),
            gossip: OnceLock::new(),
            sources: Arc::default(),
        })
    }

    /// Replaces the limiter after a configuration reload.
    pub(crate) fn set_limiter(&self, limiter: Limiter) {
        *self.limiter.lock().ignore_poison() = limiter;
    }

    /// Marks the pod as draining, which makes its readiness check fail.
    pub(crate) fn drain(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    /// Waits until the pod is ready, then logs that once.
    pub(crate) async fn log_when_ready(self: Arc<Self>) {
        while admin::unready(&*self).is_some() {
            tokio::time::sleep(READINESS_POLL_INTERVAL).await;
        }
        tracing::info!(event = "ready", "ready to serve traffic");
    }

    /// Returns the router for the admin port.
    pub(crate) fn router(self: Arc<Self>) -> Router {
        endpoint::router(self.clone(), self.sources.clone()).merge(admin::router(self))
    }
}

impl AdminPod for Admin {
    fn limiter(&self) -> Limiter {
        self.limiter.lock().ignore_poison().clone()
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.clone()
    }

    fn telemetry(&self) -> &Telemetry {
        &self.telemetry
    }

    fn credentials_file(&self) -> Option<&Path> {
        self.credentials_file.get().map(PathBuf::as_path)
    }

    fn metrics_credentials_file(&self) -> Option<&Path> {
        self.metrics_credentials_file.get().map(PathBuf::as_path)
    }

    fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    fn budgets(&self) -> Vec<AccountUsage> {
        self.sources.deployment_usage()
    }

    fn reserves_bound(&self, deployment: &str) -> bool {
        let Some(proxy) = self.sources.proxy.get() else { return false };
        let models = proxy.models();
        let mut deployments = models.all().map(|backend| &backend.configured);
        deployments.any(|configured| configured.id == deployment && configured.reserve == crate::layer::Reserve::Bound)
    }

    fn choices(&self) -> Choices {
        let gossip = self.gossip.get().cloned().unwrap_or_default();
        let Some(proxy) = self.sources.proxy.get() else { return gossip };

        let models = proxy.models();
        let deployments =
            models.all().map(|backend| &backend.configured).filter(|deployment| deployment.access.alias_of.is_none());
        let reserves = deployments.map(|deployment| (deployment.id.clone(), deployment.reserve)).collect();
        Choices { overruns: Some(proxy.callers.overruns()), reserves, ..gossip }
    }

    fn complete(&self, status: &mut PodStatus) {
        let Some(proxy) = self.sources.proxy.get() else { return };
        status.caller_kinds = proxy.callers.kinds();
        for kind in &mut status.caller_slots {
            kind.observed = !proxy.callers.enforces_slots(&kind.each);
        }

        let models = proxy.models();
        let deployments =
            models.all().map(|backend| &backend.configured).filter(|deployment| deployment.access.alias_of.is_none());
        let model_of: BTreeMap<&String, &String> =
            deployments.map(|deployment| (&deployment.id, &deployment.model)).collect();
        for limit in &mut status.limits {
            let models: BTreeSet<_> = limit.deployments.iter().flatten().filter_map(|id| model_of.get(id)).collect();
            limit.models = models.into_iter().map(|model| (*model).clone()).collect();
        }
    }

    fn trusts(&self, headers: &HeaderMap) -> bool {
        self.master_key.accept(headers)
    }
}
