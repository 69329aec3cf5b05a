//! The `quotum serve` process: the proxy, its admin endpoints, and the limiter and cluster behind them.
//!
//! Invariants: the addresses on standard output are already bound when they are printed, and a pod that shuts down
//! gracefully transfers its rights to its peers before it exits.

mod accounts;
mod admin;
mod announce;
mod auth;
mod background_files;
mod callers_file;
mod downstream;
mod fd_limit;
pub mod lifecycle;
mod proxy;
mod records;
mod reload;
mod routing;
mod scrape;
mod settings_version;
mod start_error;
#[cfg(test)]
mod tests;
mod upstream;
mod watched_files;

pub use self::downstream::listener;
pub use self::fd_limit::raise_open_files;
pub use self::lifecycle::{LEAVE_WITHIN, Pod, builder};
pub use self::start_error::StartError;
pub use self::upstream::client::Client;
pub use self::upstream::tls::client_tls;
// For the target in fuzz/.
pub use self::auth::jwt::fuzz::jwt as fuzz_jwt;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::sync::Arc;

use self::downstream::connection;
use self::downstream::tls;
use self::downstream::workers;
use self::records::writer::Writer;
use self::upstream::clients;
use crate::cluster::{Cluster, ClusterConfig, Seeds};
use crate::{Builder, Limiter, Quota};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::config::model::envoy::Xds;
use crate::config::model::secret_files;
use crate::config::{Bounds, Config, Deployment, Gossip, Listen, Source};
use crate::envoy;
use crate::pod::startup;
use crate::stub::{self, Behaviour, Stub};
use crate::telemetry::{ReloadState, Telemetry};

/// The version. Optimised builds from a git checkout include the commit.
pub const VERSION: &str = crate::telemetry::VERSION;

/// Returns the builder of the limiter that a configuration describes.
fn limits(config: &Config) -> Builder {
    let mut limits = builder(&config.deployments).node(&config.node).preset(config.preset);
    limits.is_dry_run = config.is_dry_run;
    if let Some(clock_ahead) = config.clock_ahead {
        limits = limits.clock_ahead(clock_ahead);
    }
    if let Some(folder) = &config.state_dir {
        limits = limits.state_dir(folder);
    }
    limits
}

/// Runs a pod until it receives SIGINT or SIGTERM.
///
/// # Errors
/// If the pod cannot start. Nothing is left running.
pub async fn serve(mut config: Config, source: Source) -> Result<(), StartError> {
    // Install the handlers first, so that a signal during startup still causes a graceful shutdown.
    let mut signals = Signals::new()?;
    let hangup = signal(SignalKind::hangup())?;

    let hints = crate::config::model::profile::missing(config.deployments.iter().map(|deployment| &**deployment));
    for remark in config.remarks.iter().chain(&hints) {
        tracing::warn!(event = "config_remark", "{}", remark.trim_start());
    }
    for line in crate::config::model::profile::inferred(config.deployments.iter().map(|deployment| &**deployment)) {
        tracing::info!(event = "counting_inferred", "{}", line.trim_start());
    }
    fd_limit::raise(config.proxy.bounds.connections);

    // A pod that only runs Envoy's rate limit service has no proxy port.
    let has_proxy = config.rls.is_none() || !config.deployments.is_empty();
    let proxy_port = if has_proxy { Some(bind(config.proxy.listen, "proxy").await?) } else { None };
    let threads = if has_proxy { workers::Threads::start()? } else { workers::Threads::default() };
    let rls_ports = match &config.rls {
        Some(rls) => {
            Some([bind(rls.grpc, "rate limit service").await?, bind(rls.http, "rate limit service's JSON API").await?])
        }
        None => None,
    };
    let admin_port = bind(config.admin, "admin endpoints").await?;
    let export = config.rls.as_ref().and_then(|rls| rls.metrics.export.clone());
    let metrics_port = match export.as_ref().and_then(|export| export.listen) {
        Some(at) => Some(bind(at, "metrics (PROMETHEUS_ADDR)").await?),
        None => None,
    };

    if config.embedded_stub {
        let listener = listener::bind_at((Ipv4Addr::LOCALHOST, 0).into()).await?;
        let reserve = crate::layer::Reserve::default_for(config.preset);
        config.deployments.push(Arc::new(Deployment { reserve, ..stub_deployment(listener.local_addr()?) }));
        let stub = Stub::new(Behaviour::default());
        // The stub runs until the process exits, because draining requests still need their upstream.
        tokio::spawn(stub::serve(stub, listener, std::future::pending()));
    }

    // Before joining, so that a pod with an unwritable file leaves no trace in the fleet.
    let telemetry = Arc::new(Telemetry::new());
    let records = start_records(&config, &telemetry)?;
    let limiter = limits(&config).build()?;
    let cluster = tokio::select! {
        biased;
        cluster = join(&config, &limiter, &admin_port) => cluster?,
        // A pod that still waits for DNS has nothing to transfer.
        _ = async { tokio::time::sleep(startup::USUAL_JOIN).await; signals.next().await } => return Ok(()),
    };

    let certified = config.proxy.tls.as_ref().map(|tls| tls.certified.clone());
    let tls = certified.map(tls::Tls::new).transpose()?.map(Arc::new);
    let client = clients::factory(&config.proxy, &telemetry)?;
    clients::log_egress(&config.proxy, &[], &config.deployments);
    let pod = Pod::with_clients(&config, limiter, cluster, &client, telemetry.clone())?;
    if let Some(writer) = &records {
        pod.proxy.recorder.writer.get_or_init(|| writer.clone());
    }

    let cluster = pod.cluster.clone();
    let admin = pod.admin.clone();
    let rls = match &config.rls {
        Some(rls) => {
            let service =
                envoy::Service::new(pod.limiter.clone(), pod.telemetry.clone(), rls.response_options.clone())?;
            let service = service.with_max_callers(config.proxy.max_callers);
            if rls.xds.is_none() {
                // A rules directory that does not exist yet counts as an empty rule set.
                service.replace(rls.rules.clone())?;
            }
            Some(admin.sources.envoy.get_or_init(|| Arc::new(service.with_metrics(rls.metrics.clone()))).clone())
        }
        None => None,
    };

    let rls_tls = config.rls.as_ref().and_then(|rls| rls.grpc_tls.clone());
    let rls_tls = rls_tls.map(|secured| {
        tls::Tls::with_client_auth(secured.tls.certified, secured.authorities)
            .map(|tls| tls.with_client_name(secured.client_name))
    });
    let rls_tls = rls_tls.transpose()?.map(Arc::new);

    let files = watched_files::files(
        &config,
        cluster.as_ref(),
        &pod.credentials,
        Some(&pod.proxy.callers),
        tls.as_ref(),
        rls_tls.as_ref(),
        rls.as_ref(),
    );
    files.report_to(&pod.telemetry);

    let ports = announce::Ports {
        proxy: proxy_port.as_ref(),
        has_tls: tls.is_some(),
        admin: &admin_port,
        rls: rls_ports.as_ref(),
        metrics: metrics_port.as_ref(),
    };
    announce::announce(&ports, &config.deployments, cluster.as_deref(), &pod.limiter)?;
    if config.embedded_stub {
        log_fake_provider();
    }
    tokio::spawn(admin.clone().log_when_ready());
    tokio::spawn(crate::pod::admin::keep_history(admin.clone()));

    let (stop_admin, admin_stopped) = watch::channel(false);
    let admin_listener = connection::ListenerConfig::new(None, Bounds::default(), pod.telemetry.clone());
    let scrape = rls.clone().map(|service| scrape::Scrape { admin: admin.clone(), service, export });
    let admin_router = scrape.clone().map_or_else(|| admin.clone().router(), scrape::Scrape::admin_router);
    if let Some((port, scrape)) = metrics_port.zip(scrape) {
        tokio::spawn(listener::serve(port, scrape.router(), admin_listener.clone(), admin_stopped.clone()));
    }
    let admin_task = tokio::spawn(listener::serve(admin_port, admin_router, admin_listener, admin_stopped));

    let mut serving = match proxy_port {
        Some(port) => pod.serve_with(port, tls, threads),
        None => pod.begin(),
    };

    if let (Some([grpc, http]), Some(rls), Some(settings)) = (rls_ports, rls, &config.rls) {
        let shown = admin.clone();
        let service = rls.clone();
        let health = settings.health;
        let is_healthy = Arc::new(move || crate::pod::admin::unready(&*shown).is_none() && service.is_healthy(health));

        let plain = connection::ListenerConfig::new(None, Bounds::default(), pod.telemetry.clone());
        let max_age = config.rls.as_ref().and_then(|rls| rls.connection_age);
        let secured = connection::ListenerConfig { tls: rls_tls, max_age, ..plain.clone() };
        serving.open(grpc, envoy::grpc(rls.clone(), is_healthy.clone()), secured);
        serving.open(http, envoy::http(rls.clone(), is_healthy), plain);

        if let Some((from, merges)) = config.rls.as_ref().and_then(|rls| Some((rls.xds.clone()?, rls.merges))) {
            let secured = from.clone();
            let state = pod.telemetry.reload_states().add();
            tokio::spawn(envoy::follow(rls, from, merges, move || xds_tls_config(&secured, &state)));
        }
    }

    let limiter = pod.limiter.clone();
    let is_alone = cluster.is_none();
    let reload = reload::Reload::new(pod, config, source, Box::new(client));
    tokio::spawn(files.clone().watch(|| true));
    tokio::spawn(reload.watch(files, hangup));

    tokio::select! {
        biased;
        number = signals.next() => tracing::info!(event = "draining", signal = number, "shutdown requested; draining"),
        ended = serving.ended() => {
            tracing::error!(event = "proxy_ended", ?ended, "a listener stopped unexpectedly; shutting down");
        }
    }

    signals.exit_during(serving.leave()).await;
    if is_alone {
        // Persist the unused rights, or the restarted process would lose them. In a cluster, leaving does this.
        limiter.with_ledger(|ledger, _| ledger.close_state());
    }
    limiter.flush_usage_log();
    if let Some(writer) = records {
        signals.exit_during(writer.flush(|| telemetry.requests().in_flight.get())).await;
    }

    stop_admin.send_replace(true);
    admin_task.abort();
    tracing::info!(event = "left", "shutdown complete");
    Ok(())
}

/// Starts the writer of usage records, if they are enabled, and makes SIGHUP reopen its file.
fn start_records(config: &Config, telemetry: &Telemetry) -> Result<Option<Arc<Writer>>, StartError> {
    let Some(target) = &config.proxy.usage_log else { return Ok(None) };
    let writer = Writer::start(target.clone(), config.node.clone(), telemetry.requests().records.clone());
    let writer = Arc::new(writer.map_err(|source| StartError::Records { target: target.to_string(), source })?);

    let rotated = writer.clone();
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            rotated.reopen();
        }
    });
    Ok(Some(writer))
}

/// The shutdown signals, SIGINT and SIGTERM.
struct Signals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self { interrupt: signal(SignalKind::interrupt())?, terminate: signal(SignalKind::terminate())? })
    }

    /// Runs a step of the shutdown. A further signal exits the process at once.
    async fn exit_during(&mut self, step: impl Future<Output = ()>) {
        tokio::select! {
            biased;
            number = self.next() => {
                tracing::warn!(event = "ended_at_once", signal = number, "signal received while draining; exiting now");
                std::process::exit(128 + number);
            }
            () = step => {}
        }
    }

    /// Waits for the next signal and returns its number.
    async fn next(&mut self) -> i32 {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => SignalKind::interrupt().as_raw_value(),
            _ = self.terminate.recv() => SignalKind::terminate().as_raw_value(),
        }
    }
}

/// Builds the TLS client settings for an xDS control plane from the current certificate files.
fn xds_tls_config(control_plane: &Xds, state: &ReloadState) -> Result<rustls::ClientConfig, String> {
    let read = || {
        let authorities =
            control_plane.authority.as_ref().map(|path| secret_files::authorities(path, &secret_files::read(path)?));
        let own = control_plane.pair.as_ref().map(|pair| pair.parse(&pair.read()?));
        Ok((authorities.transpose()?, own.transpose()?))
    };
    let (authorities, own) = read().map_err(|error: secret_files::FileError| {
        error.report_to(state);
        error.to_string()
    })?;

    state.accept();
    tls::client_config(&authorities.unwrap_or_default(), own).map_err(|error| error.to_string())
}

async fn bind(at: Listen, what: &'static str) -> Result<TcpListener, StartError> {
    listener::bind(at).await.map_err(|source| StartError::Listen { what, at: listener::name(at), source })
}

/// Logs that the pod has no real provider. It is a warning beside a config file that was probably meant to be used.
fn log_fake_provider() {
    let problem = "no config file was given, so this pod serves only the model `stub`, from a built-in fake provider";
    match ["quotum.yaml", "quotum.yml"].into_iter().find(|name| std::path::Path::new(name).is_file()) {
        Some(name) => {
            tracing::warn!(event = "no_config", "{problem}. To use the file in this folder, add --config {name}")
        }
        None => tracing::info!(event = "no_config", "{problem}. To limit a real provider, add --config FILE"),
    }
}

/// Returns the default deployment, backed by the embedded stub, for a pod with none configured.
fn stub_deployment(stub: SocketAddr) -> Deployment {
    let upstream = axum::http::Uri::builder().scheme("http").authority(stub.to_string()).path_and_query("/v1");
    Deployment {
        quotas: vec![Quota::tokens(60_000).per_minute(), Quota::requests(600).per_minute()],
        ..Deployment::new("stub".into(), "stub".into(), upstream.build().unwrap_or_default())
    }
}

/// Joins the cluster. A pod without any source of peers starts to drive its limiter alone, and gets `None`.
async fn join(config: &Config, limiter: &Limiter, admin: &TcpListener) -> Result<Option<Arc<Cluster>>, StartError> {
    let gossip = &config.gossip;
    limiter.set_lost_pods(gossip.lost_pods);
    if gossip.seeds == Seeds::Alone && gossip.pods.is_none() {
        crate::pod::alone::apply_first_window(limiter, gossip.first_window);
        crate::pod::alone::log_unshared();
        crate::pod::alone::log_ignored_wait(limiter, gossip.first_window, limiter.usage_log().is_some());
        tokio::spawn(crate::pod::alone::drive(limiter.clone()));
        return Ok(None);
    }

    let listen = address_of(gossip.listen);
    let cluster = ClusterConfig {
        cluster: gossip.cluster.clone(),
        node: config.node.clone(),
        listen,
        advertise: gossip.advertise,
        interval: gossip.interval,
        keys: gossip.keys.clone(),
        insecure: gossip.insecure,
        absent_for: gossip.absent_for,
        on_silence: gossip.on_silence,
        patience: gossip.patience,
        first_window: gossip.first_window,
        ..ClusterConfig::new(seeds(gossip)?)
    };

    let joined = startup::join(limiter, cluster, Some(admin)).await;
    Ok(Some(Arc::new(joined.map_err(StartError::Join)?)))
}

const fn address_of(listen: Listen) -> SocketAddr {
    match listen {
        Listen::At(at) => at,
        Listen::Everywhere(port) => SocketAddr::V6(SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, port, 0, 0)),
    }
}

/// Returns the source of peer addresses. On Kubernetes this includes the API server, if the pod has access to it.
fn seeds(gossip: &Gossip) -> Result<Seeds, StartError> {
    match (&gossip.pods, &gossip.seeds) {
        (Some(pods), Seeds::Name { host, port }) => pods.seeds(Some(host), *port).map_err(StartError::Platform),
        (Some(pods), Seeds::Alone) => pods.seeds(None, address_of(gossip.listen).port()).map_err(StartError::Platform),
        _ => Ok(gossip.seeds.clone()),
    }
}

/// Returns the admin router for a standalone limiter, without a cluster or a proxy.
pub fn admin_alone(limiter: Limiter) -> axum::Router {
    admin::Admin::new(limiter, None, &[], Arc::new(Telemetry::new())).router()
}
