//! A pod inside a Rust program: its membership, its admin endpoints and its shutdown.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use axum::Router;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use super::admin::{self, AdminPod};
use super::preset::Choices;
use super::reread::{self, Files, Reread};
use super::settings::{self, EnvError, PRESET_VARIABLE};
use super::storage::Unstored;
use super::{alone, environment, shutdown, startup};
use crate::cluster::{Cluster, ClusterConfig, JoinError, Seeds};
use crate::layer::parts::CallerEstimates;
use crate::layer::{Deployment, Dialect, LimitLayer};
use crate::poison::IgnorePoison;
use crate::telemetry::Telemetry;
use crate::{BuildError, Builder, Limiter, Preset};

/// How often [`Pod::ready`] checks.
const READY_POLL: Duration = Duration::from_millis(20);

/// Runs a [`Limiter`] as one pod of a fleet, or alone. Needs the feature `pod` and a tokio runtime.
///
/// Define per-caller limits before you start it, and end it with [`Pod::leave`]. `examples/axum_proxy.rs` is a complete
/// program.
#[must_use = "dropping a pod stops its limiter; keep it until `leave`"]
pub struct Pod {
    state: Arc<State>,
    /// The only lasting reference, so that dropping the pod ends its gossip.
    cluster: Option<Arc<Cluster>>,
    estimates: Arc<CallerEstimates>,
    linger: Duration,
    tasks: JoinSet<()>,
}

/// What the admin endpoints show.
struct State {
    limiter: Mutex<Limiter>,
    cluster: std::sync::Weak<Cluster>,
    telemetry: Arc<Telemetry>,
    is_draining: Arc<AtomicBool>,
    credentials_file: OnceLock<PathBuf>,
    metrics_credentials_file: OnceLock<PathBuf>,
    choices: Choices,
}

/// Why a pod could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PodError {
    /// An environment variable cannot be used.
    #[error(transparent)]
    Env(#[from] EnvError),
    /// The pod could not join its fleet.
    #[error(transparent)]
    Join(#[from] JoinError),
}

impl Pod {
    /// Joins the fleet that [`ClusterConfig::from_env`] describes, or runs alone without `QUOTUM_SEEDS`.
    ///
    /// It also reloads `QUOTUM_GOSSIP_KEY_FILE` when that changes, serves [`Pod::router`] at `QUOTUM_ADMIN_LISTEN`, and
    /// reads [`Pod::linger`] from `QUOTUM_LINGER`, [`Pod::admin_credentials_file`] from `QUOTUM_ADMIN_CREDENTIALS_FILE`
    /// and [`Pod::metrics_credentials_file`] from `QUOTUM_METRICS_CREDENTIALS_FILE`.
    /// If `QUOTUM_LOST_PODS` is set, it overrides [`Limiter::set_lost_pods`].
    /// The limiter's [preset](Builder::preset) selects the defaults, so `QUOTUM_PRESET` needs [`Builder::from_env`].
    /// So does `QUOTUM_DRY_RUN`.
    ///
    /// # Errors
    /// If a variable cannot be used, or the pod cannot join.
    pub async fn from_env(limiter: &Limiter) -> Result<Self, PodError> {
        super::variables::log_unknown();
        let of_variable = settings::preset(&environment)?.unwrap_or_default();
        if limiter.preset().is_none() && of_variable != Preset::default() {
            let problem = "the limiter has the default preset. Build it with Builder::from_env, or unset this variable";
            return Err(invalid(PRESET_VARIABLE, problem.to_owned()));
        }

        if !limiter.is_dry_run() && settings::dry_run(&environment)? {
            let problem =
                "the limiter would enforce its limits. Build it with Builder::from_env, or unset this variable";
            return Err(invalid(settings::DRY_RUN, problem.to_owned()));
        }

        // The cluster's defaults follow the limiter's preset, which the program may have set without the variable.
        let with_preset = |name: &str| match name {
            PRESET_VARIABLE => limiter.preset().map(|preset| preset.name().to_owned()),
            _ => environment(name),
        };
        let (config, key_file) = settings::cluster(&with_preset)?;
        let linger = settings::linger(&environment)?;
        let credentials_file = settings::admin_credentials_file(&environment)?;

        let mut listener = None;
        if let Some(address) = settings::admin(&environment)? {
            let failed = |error| invalid("QUOTUM_ADMIN_LISTEN", format!("cannot listen at {address}: {error}"));
            listener = Some(TcpListener::bind(address).await.map_err(failed)?);
        }

        // A limiter has a usage log only if it has a state directory.
        if settings::state_dir(&environment).is_some() && limiter.usage_log().is_none() {
            let problem = "the limiter has no state directory. Build it with Builder::from_env, or unset this variable";
            return Err(invalid("QUOTUM_STATE_DIR", problem.to_owned()));
        }

        let lost_pods = settings::lost_pods(&environment)?;
        Choices::of_gossip(&config, lost_pods).log_warnings(limiter.preset().unwrap_or_default());
        if let Some(lost_pods) = lost_pods {
            limiter.set_lost_pods(lost_pods);
        }

        let mut pod = Self::start_with(limiter, config, listener.as_ref()).await.map_err(name_variable)?.linger(linger);
        if let Some(path) = credentials_file {
            pod = pod.admin_credentials_file(path);
        }
        if let Some(path) = settings::metrics_credentials_file(&environment) {
            pod = pod.metrics_credentials_file(path);
        }

        if let Some(path) = key_file
            && let Some(cluster) = &pod.cluster
        {
            let files = Files::new(vec![Reread::key_file(path, cluster)], reread::log);
            files.report_to(&pod.state.telemetry);
            pod.tasks.spawn(files.watch(|| true));
        }

        if let Some(listener) = listener {
            let endpoints = admin::router(pod.state.clone()).into_make_service_with_connect_info::<SocketAddr>();
            pod.tasks.spawn(async move { _ = axum::serve(listener, endpoints).await });
        }
        Ok(pod)
    }

    /// Joins a fleet, or runs alone and without a gossip port if the seeds are [`Seeds::Alone`].
    ///
    /// `config` applies as it is. If the limiter has [`Preset::NeverExceed`], pass that to [`ClusterConfig::preset`] too.
    ///
    /// # Errors
    /// As [`Cluster::start`], or if the limiter has a budget but no lasting [state directory](Builder::state_dir).
    pub async fn start(limiter: &Limiter, config: ClusterConfig) -> Result<Self, JoinError> {
        let preset = limiter.preset().unwrap_or_default();
        if preset != Preset::default() && config.seeds != Seeds::Alone {
            for exception in Choices::of_gossip(&config, None).exceptions(preset) {
                tracing::warn!(
                    event = "config_remark",
                    "The ClusterConfig's `{exception}` overrides the preset {}. Call ClusterConfig::preset, unless you \
                     want this exception.",
                    preset.name()
                );
            }
        }
        Self::start_with(limiter, config, None).await
    }

    async fn start_with(
        limiter: &Limiter,
        config: ClusterConfig,
        admin: Option<&TcpListener>,
    ) -> Result<Self, JoinError> {
        if let Some(unstored) = Unstored::of(limiter.state_dir(), &environment)
            && !limiter.is_dry_run()
        {
            limiter.refuse_budgets(unstored.explain("Builder::state_dir"))?;
        }

        let choices = Choices::of_gossip(&config, None);
        let mut tasks = JoinSet::new();
        let mut cluster = None;
        if config.seeds == Seeds::Alone {
            alone::apply_first_window(limiter, config.first_window);
            alone::log_unshared();
            alone::log_ignored_wait(limiter, config.first_window, limiter.usage_log().is_some());
            tasks.spawn(alone::drive(limiter.clone()));
        } else {
            cluster = Some(Arc::new(startup::join(limiter, config, admin).await?));
        }

        let state = Arc::new(State {
            limiter: Mutex::new(limiter.clone()),
            cluster: cluster.as_ref().map(Arc::downgrade).unwrap_or_default(),
            telemetry: Arc::default(),
            is_draining: Arc::default(),
            credentials_file: OnceLock::new(),
            metrics_credentials_file: OnceLock::new(),
            choices,
        });

        tasks.spawn(admin::keep_history(state.clone()));
        let estimates = Arc::new(CallerEstimates::for_preset(limiter.preset().unwrap_or_default()));
        Ok(Self { state, cluster, estimates, linger: Duration::ZERO, tasks })
    }

    /// Sets how long the pod keeps admitting requests after [`Pod::drain`] begins, so that load balancers can notice.
    /// The default is zero.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.linger = linger;
        self
    }

    /// Makes admin actions and callers' names need a credential from this file, even on loopback. It has one per line,
    /// and is read for each request. Only the first file that is set applies.
    pub fn admin_credentials_file(self, path: impl Into<PathBuf>) -> Self {
        self.state.credentials_file.get_or_init(|| path.into());
        self
    }

    /// Shows the metrics of teams to scrapers that send a key from this file, which allows nothing else. It has one per
    /// line, and is read for each request. Only the first file that is set applies.
    pub fn metrics_credentials_file(self, path: impl Into<PathBuf>) -> Self {
        self.state.metrics_credentials_file.get_or_init(|| path.into());
        self
    }

    /// Returns a layer whose requests appear in this pod's metrics and status. Once the pod [drains](Pod::drain), the
    /// layer's HTTP/1 responses ask their clients to reconnect.
    pub fn layer(&self, dialect: impl Dialect, deployment: impl Into<Deployment>) -> LimitLayer {
        LimitLayer::for_deployment(dialect, deployment.into()).in_pod(
            self.state.telemetry.clone(),
            self.estimates.clone(),
            self.state.is_draining.clone(),
        )
    }

    /// Returns the admin endpoints of `quotum serve`: `/livez`, `/readyz`, `/metrics`, `/status` and the page at `/`.
    /// Serve them on a port that clients cannot reach.
    ///
    /// `POST /forget`, callers' names and teams' metrics are only for requests from loopback, which the router
    /// recognises if it is served with `into_make_service_with_connect_info::<SocketAddr>`.
    pub fn router(&self) -> Router {
        admin::routes(self.state.clone())
    }

    /// Returns whether the pod should get traffic: it has heard from its peers, and is not shutting down.
    pub fn is_ready(&self) -> bool {
        admin::unready(&*self.state).is_none()
    }

    /// Waits until [`Pod::is_ready`]. Unreachable peers can delay that for minutes.
    pub async fn ready(&self) {
        while !self.is_ready() {
            tokio::time::sleep(READY_POLL).await;
        }
    }

    /// Like [`Limiter::reconfigure`], and also shows added deployments on the status page.
    ///
    /// # Errors
    /// If the configuration is invalid. Nothing is changed.
    pub fn reconfigure(&self, builder: Builder) -> Result<Limiter, BuildError> {
        let mut limiter = self.state.limiter.lock().ignore_poison();
        if builder.preset.is_some_and(|preset| preset != limiter.preset().unwrap_or_default()) {
            tracing::warn!(event = "restart_needed", "these changes take effect only after a restart: preset");
        }
        *limiter = limiter.reconfigure(builder)?;
        Ok(limiter.clone())
    }

    /// Returns a future that begins the shutdown: it fails `/readyz`, tells the peers, lingers, and starts to hand this
    /// pod's quota over. When it completes, stop accepting requests, finish those in flight, and call [`Pod::leave`].
    pub fn drain(&self) -> impl Future<Output = ()> + Send + use<> {
        let state = Arc::clone(&self.state);
        let linger = self.linger;
        async move {
            state.is_draining.store(true, Ordering::Relaxed);
            shutdown::begin(&state.limiter(), state.cluster().as_deref(), linger, || ()).await;
        }
    }

    /// Returns a future for axum's `with_graceful_shutdown`, which runs [`Pod::drain`] at SIGTERM or SIGINT.
    ///
    /// # Errors
    /// If the signal handlers cannot be installed.
    pub fn drain_on_signal(&self) -> io::Result<impl Future<Output = ()> + Send + use<>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let drain = self.drain();
        Ok(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            drain.await;
        })
    }

    /// Leaves the fleet, and saves the state directory. Waits for peers for at most 10 s.
    pub async fn leave(self) {
        self.state.is_draining.store(true, Ordering::Relaxed);
        let limiter = self.state.limiter();
        match &self.cluster {
            Some(cluster) => shutdown::leave(cluster).await,
            None => limiter.with_ledger(|ledger, _| ledger.close_state()),
        }
        limiter.flush_usage_log();
    }
}

impl Drop for Pod {
    fn drop(&mut self) {
        self.state.is_draining.store(true, Ordering::Relaxed);
        if self.cluster.is_none() {
            // Nothing times out queued requests any more. In a fleet, the end of the gossip task does this.
            self.state.limiter().detach();
        }
    }
}

impl fmt::Debug for Pod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pod").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl AdminPod for State {
    fn limiter(&self) -> Limiter {
        self.limiter.lock().ignore_poison().clone()
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        self.cluster.upgrade()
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

    fn choices(&self) -> Choices {
        self.choices.clone()
    }

    fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }
}

fn invalid(variable: &'static str, problem: String) -> PodError {
    EnvError { variable, problem }.into()
}

/// Names the variable to correct, where a [`JoinError`] names a field of the proxy's file.
fn name_variable(error: JoinError) -> PodError {
    match error {
        JoinError::Unkeyed { addr } => invalid(
            "QUOTUM_GOSSIP_KEY_FILE",
            format!("gossip on {addr} needs a key. Create one with `openssl rand -hex 32`, the same for all pods"),
        ),
        JoinError::Bind { addr, source } => {
            invalid("QUOTUM_GOSSIP_LISTEN", format!("cannot bind UDP {addr}: {source}"))
        }
        JoinError::Advertise { seeds, source } => {
            invalid("QUOTUM_GOSSIP_ADVERTISE", format!("cannot determine this pod's address from {seeds}: {source}"))
        }
        other => other.into(),
    }
}
