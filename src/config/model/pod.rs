//! The settings of a pod as a whole.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderValue;
use rustls::pki_types::CertificateDer;

use super::deployment::Deployment;
use super::listen::{Listen, Tls};
use super::network::Network;
use super::records::RecordsTarget;
use super::scalar::Secret;
use crate::Preset;
use crate::cluster::{KeyRing, Seeds};
use crate::layer::parts::Overruns;
use crate::ledger::{FirstWindow, LostPods, OnSilence};
use crate::pod::kubernetes::Pods;
use crate::pod::preset::Choices;
use crate::pod::storage::Unstored;

/// The complete configuration of one pod.
#[derive(Clone, Debug)]
pub struct Config {
    /// The other fields already have their final values.
    pub preset: Preset,
    /// Whether `QUOTUM_DRY_RUN` is set. The deployments and Envoy's service then already only observe.
    pub(crate) is_dry_run: bool,
    /// This pod's node name.
    pub node: String,
    /// The directory where state is persisted for a restarted process.
    pub state_dir: Option<PathBuf>,
    /// Why the pod may not enforce a budget, if it may not. Only [`Source::load`](crate::config::Source::load) sets this.
    pub(crate) unstored: Option<Unstored>,
    /// How far this pod's clock may be ahead of the upstreams' clocks.
    pub clock_ahead: Option<Duration>,
    pub gossip: Gossip,
    pub proxy: Proxy,
    /// Where the admin endpoints listen.
    pub admin: Listen,
    /// The file of the only credentials that authorize an operator.
    pub admin_credentials_file: Option<PathBuf>,
    /// The file of the keys that can only read metrics.
    pub metrics_credentials_file: Option<PathBuf>,
    /// Settings of the Envoy rate limit service, if it is enabled.
    pub rls: Option<super::envoy::Service>,
    /// The deployments; empty only if `embedded_stub` or `rls` is set, or if every LiteLLM entry has a limit of 0.
    pub deployments: Vec<Arc<Deployment>>,
    /// Whether the built-in stub upstream is served, because no deployment was configured.
    pub embedded_stub: bool,
    /// Warnings for the operator. They do not prevent startup.
    pub remarks: Vec<String>,
    /// The files that the configuration was read from, each with a hash of its content.
    pub(crate) files: Vec<(PathBuf, Option<u64>)>,
}

impl Config {
    /// Returns whether a deployment or a caller has a dollar limit that rejects requests.
    pub(crate) fn enforces_budgets(&self) -> bool {
        let has_budget = |deployment: &Arc<Deployment>| {
            !deployment.dollars.budgets.is_empty() && deployment.mode != crate::Mode::Observe
        };
        !self.is_dry_run && (self.deployments.iter().any(has_budget) || self.proxy.callers.enforces_budgets())
    }

    /// Returns the values of the settings that a preset covers.
    pub(crate) fn choices(&self) -> Choices {
        let deployments = self.deployments.iter().filter(|deployment| deployment.access.alias_of.is_none());
        Choices {
            overruns: Some(self.proxy.overruns()),
            reserves: deployments.map(|deployment| (deployment.id.clone(), deployment.reserve)).collect(),
            ..self.gossip.choices()
        }
    }
}

/// Settings for peer discovery and gossip authentication.
#[derive(Clone, Debug)]
pub struct Gossip {
    pub cluster: String,
    pub listen: Listen,
    pub advertise: Option<SocketAddr>,
    pub seeds: Seeds,
    /// Settings for additional discovery through the Kubernetes API server.
    pub pods: Option<Pods>,
    pub interval: Duration,
    pub keys: KeyRing,
    /// The gossip key file, which is reloaded when it changes.
    pub key_file: Option<PathBuf>,
    pub insecure: bool,
    pub absent_for: Duration,
    pub lost_pods: LostPods,
    pub on_silence: OnSilence,
    pub patience: Duration,
    pub first_window: FirstWindow,
}

impl Gossip {
    pub(crate) fn choices(&self) -> Choices {
        Choices {
            lost_pods: Some(self.lost_pods),
            first_window: Some(self.first_window),
            on_silence: Some(self.on_silence),
            ..Choices::default()
        }
    }
}

/// Settings of the proxy port.
#[derive(Clone, Debug)]
pub struct Proxy {
    pub listen: Listen,
    /// The API keys that callers may use. If it is empty and there is no `callers_file`, no key is required.
    pub credentials: Vec<Secret>,
    /// The subset of `credentials` that comes from a LiteLLM file. These are not reloaded.
    pub fixed_credentials: Vec<Secret>,
    /// The file with the other credentials, which is reloaded when it changes.
    pub credentials_file: Option<PathBuf>,
    /// API keys with labels, and per-caller limits.
    pub callers: super::callers::Callers,
    /// The value of `overruns` if the callers file has none.
    pub default_overruns: Overruns,
    /// The source of `callers`, which is reloaded when it changes.
    pub callers_file: Option<PathBuf>,
    /// `node.max_callers`: how many callers each limit tracks in a window. Envoy's service uses it too.
    pub max_callers: usize,
    /// `None` for plain HTTP.
    pub tls: Option<Tls>,
    /// Certificate authorities for upstreams, in addition to the public ones.
    pub upstream_ca: Vec<CertificateDer<'static>>,
    /// Forward proxies, and the certificate authorities that the environment names.
    pub network: Network,
    pub max_body: usize,
    /// Maximum total size of the request bodies held in memory, in bytes.
    pub max_bodies: usize,
    /// Whether the file sets `max_bodies`. Otherwise a memory limit may lower it.
    pub(in crate::config) is_max_bodies_set: bool,
    pub bounds: Bounds,
    /// The allowed CORS origins. `*` allows any.
    pub cors_origins: Vec<HeaderValue>,
    /// Whether callers may use endpoints that cannot be metered, such as batches.
    pub uncharged: bool,
    /// The output of usage records, if they are enabled.
    pub usage_log: Option<RecordsTarget>,
    /// How long new requests are still accepted after the shutdown signal.
    pub linger: Duration,
    /// How long requests in flight may take after that; `None` if there is no limit.
    pub drain: Option<Duration>,
}

impl Proxy {
    /// Returns the value of `overruns` at startup.
    pub fn overruns(&self) -> Overruns {
        self.callers.overruns.unwrap_or(self.default_overruns)
    }
}

/// Size limits and timeouts for client connections and requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Maximum number of open connections. Further connections get a 503 and are closed.
    pub connections: usize,
    /// Maximum number of concurrent requests on one HTTP/2 connection.
    pub streams: u32,
    /// Maximum number of headers in a request.
    pub headers: usize,
    /// Maximum total size of a request's header names and values.
    pub header_bytes: usize,
    /// Timeout from accepting a connection to the end of the TLS handshake.
    pub handshake: Duration,
    /// Timeout from accepting a connection, or from a request's first byte, to the end of the request headers.
    pub header: Duration,
    /// Timeout from the end of the request headers to the end of the body.
    pub body: Duration,
    /// Timeout between two chunks of a request body.
    pub body_idle: Duration,
    /// How long a caller may leave a response unread.
    pub unread: Duration,
    /// How long an idle connection is kept open.
    pub idle: Duration,
}

impl Default for Bounds {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self {
            connections: 10_000,
            streams: 250,
            headers: 100,
            header_bytes: 64 << 10,
            handshake: seconds(10),
            header: seconds(10),
            body: seconds(300),
            body_idle: seconds(30),
            unread: seconds(120),
            // Longer than the 60 s idle timeout that is common in load balancers.
            idle: seconds(75),
        }
    }
}

/// The flags of `serve`, which override variables and the file.
#[derive(Clone, Debug, Default)]
pub struct Flags {
    pub node: Option<String>,
    pub cluster: Option<String>,
    pub gossip_listen: Option<String>,
    pub gossip_advertise: Option<String>,
    pub seeds: Option<String>,
    pub gossip_key_file: Option<String>,
    pub admin_listen: Option<String>,
    pub proxy_listen: Option<String>,
    /// Whether the command was started as `ratelimit`, as a drop-in replacement for envoyproxy/ratelimit.
    pub is_ratelimit: bool,
    /// Set in a reload, which takes its defaults from the settings that the pod was started with.
    pub running: Option<Running>,
}

/// The settings of a running pod on which the defaults and the validity of others depend.
#[derive(Clone, Copy, Debug)]
pub struct Running {
    pub preset: Preset,
    pub lost_pods: LostPods,
    pub unstored: Option<Unstored>,
}
