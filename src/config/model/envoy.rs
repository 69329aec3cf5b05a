//! Validated settings of the Envoy rate limit service.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use axum::http::{HeaderMap, Uri};
use rustls::pki_types::{CertificateDer, ServerName};

use super::listen::{Listen, Tls};
use super::metrics::Metrics;
use super::rules::Rules;
use super::rules::files::Selection;
use super::secret_files::Pair;

/// The service's listen addresses, rule sources and response options.
#[derive(Clone, Debug)]
pub struct Service {
    /// The gRPC address that Envoy calls.
    pub grpc: Listen,
    /// The HTTP address for health checks and JSON requests.
    pub http: Listen,
    /// The directory of rule files, or a single rule file.
    pub path: PathBuf,
    /// Whether several files may have rules for one domain.
    pub merges: bool,
    pub(crate) selection: Selection,
    /// The valid rules at the time the configuration was read.
    pub rules: Rules,
    /// The xDS control plane that supplies the rules instead of files.
    pub xds: Option<Xds>,
    /// TLS settings of the gRPC port, if TLS is enabled.
    pub grpc_tls: Option<GrpcTls>,
    /// How long a connection to the gRPC port may last, if that is limited.
    pub connection_age: Option<ConnectionAge>,
    pub response_options: ResponseOptions,
    pub metrics: Metrics,
    pub health: Health,
}

/// The condition on the rules that the health check requires, in addition to the pod being ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// No condition. Envoy Gateway uses the check as a liveness probe, and sends no rules while there is no policy.
    Always,
    /// The control plane has sent a snapshot, which may be empty.
    AfterFirstSnapshot,
    /// At least one domain has rules.
    WithRules,
}

/// An xDS control plane that supplies the rules.
#[derive(Clone, Debug, PartialEq)]
pub struct Xds {
    pub server: Uri,
    /// The node id that identifies this service to the control plane.
    pub node: String,
    /// The client certificate and key for mutual TLS.
    pub pair: Option<Pair>,
    /// The CA file used to verify the server. Without it, the public root CAs are used.
    pub authority: Option<PathBuf>,
    /// The name expected in the server's certificate, if it differs from the host in `server`.
    pub name: Option<String>,
    pub client: XdsClient,
}

/// Options of the connection to a control plane.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct XdsClient {
    /// The metadata of this node.
    pub metadata: Vec<(String, String)>,
    /// Additional request headers. Their values are marked as sensitive.
    pub headers: HeaderMap,
    /// The largest response that is read, in bytes.
    pub max_message: usize,
    pub backoff: Backoff,
}

impl Default for XdsClient {
    fn default() -> Self {
        let backoff =
            Backoff { initial: Duration::from_millis(500), max: Duration::from_secs(30), factor: 2.0, jitter: false };
        // 64 MiB is enough for about 100,000 rules.
        Self { metadata: Vec::new(), headers: HeaderMap::new(), max_message: 64 << 20, backoff }
    }
}

/// Exponential backoff between connection attempts.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Backoff {
    pub initial: Duration,
    /// At least `initial`.
    pub max: Duration,
    /// At least 1.
    pub factor: f64,
    /// Whether each delay is random, between `initial` and its full length.
    pub jitter: bool,
}

/// The maximum age of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectionAge {
    /// The age at which the client is sent GOAWAY.
    pub max: Duration,
    /// How long calls in flight may take after that, if that is limited.
    pub grace: Option<Duration>,
}

/// TLS on the service's own port.
#[derive(Clone, Debug)]
pub struct GrpcTls {
    pub tls: Tls,
    /// The CAs used to verify client certificates. Empty if clients need no certificate.
    pub authorities: Vec<CertificateDer<'static>>,
    /// The name that client certificates must be valid for.
    pub client_name: Option<ServerName<'static>>,
}

/// Options for charging requests and building responses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResponseOptions {
    /// The charging mode of each domain that has one of its own.
    pub charges: BTreeMap<String, Charge>,
    /// The charging mode of all other domains.
    pub default_charge: Charge,
    /// The names of the response headers for the limit, the remaining quota and the seconds until it resets.
    pub headers: Option<[String; 3]>,
    /// Whether the response's dynamic metadata echoes the request, with the metadata of the rules that admitted it.
    pub metadata: bool,
    /// Whether all requests are admitted, even those over a limit.
    pub shadow_mode: bool,
    /// Whether every rule is in quota mode.
    pub quota_mode: bool,
}

/// Which descriptors of a rejected request are charged. An admitted request is charged to all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Charge {
    /// All, because the call may report usage that has already happened.
    #[default]
    Always,
    /// Those that are over their limit. A usage report that exceeds a limit must still block the next request.
    Exceeded,
    /// None, because the hits are an estimate that is never used.
    Reserve,
}
