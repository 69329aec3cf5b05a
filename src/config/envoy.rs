//! The settings of Envoy's rate limit service, as values.
//!
//! Must not know how they are written.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use axum::http::{HeaderMap, Uri};
use rustls::pki_types::{CertificateDer, ServerName};

use super::metrics::Metrics;
use super::rules::Rules;
use super::rules::files::Selection;
use super::secret_files::Pair;
use super::{Listen, Tls};

/// The service: where it listens, and what it answers.
#[derive(Clone, Debug)]
pub struct Service {
    /// Where Envoy asks, by gRPC.
    pub grpc: Listen,
    /// Where probes, and those who speak JSON, ask.
    pub http: Listen,
    /// The folder with the rule files, or the one file.
    pub path: PathBuf,
    /// Whether several files may have rules for one domain.
    pub merges: bool,
    pub(crate) selection: Selection,
    /// The valid rules at the time the configuration was read.
    pub rules: Rules,
    /// The control plane that has the rules, in the place of files.
    pub xds: Option<Xds>,
    /// How Envoy's connections are secured, if they are.
    pub secured: Option<Secured>,
    /// How long a connection to the gRPC port may last, if that is limited.
    pub connection_age: Option<ConnectionAge>,
    pub answers: Answers,
    pub metrics: Metrics,
    pub health: Health,
}

/// What the health check requires of the rules. It always requires that the pod is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// Nothing. Envoy Gateway uses the check as a liveness probe, and sends no rules while there is no policy.
    Always,
    /// The control plane has sent a snapshot, which may be empty.
    AfterFirstSnapshot,
    /// At least one domain has rules.
    WithRules,
}

/// A control plane that tells the rules.
#[derive(Clone, Debug, PartialEq)]
pub struct Xds {
    pub server: Uri,
    /// The name under which it has them.
    pub node: String,
    /// What this side shows of itself there.
    pub pair: Option<Pair>,
    /// The file of who vouches for the server; without it public authorities do.
    pub authority: Option<PathBuf>,
    /// The name in the server's certificate, if it is not that of its address.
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
        let (initial, max) = (Duration::from_millis(500), Duration::from_secs(30));
        let backoff = Backoff { initial, max, factor: 2.0, jitter: false };
        // 64 MiB hold about 100,000 rules.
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
pub struct Secured {
    pub tls: Tls,
    /// Who vouches for callers, if they must show a certificate.
    pub authorities: Vec<CertificateDer<'static>>,
    /// The name that their certificates must be valid for.
    pub client_name: Option<ServerName<'static>>,
}

/// How requests are charged and answered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answers {
    /// The charging mode of each domain that has one of its own.
    pub charges: BTreeMap<String, Charge>,
    /// The charging mode of all other domains.
    pub default_charge: Charge,
    /// The headers that name the limit, what is left of it, and the seconds until it is whole again.
    pub headers: Option<[String; 3]>,
    /// Whether an answer repeats the request, with the metadata of the rules that let it through.
    pub metadata: bool,
    /// Whether no request is refused.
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
