//! Configuration loading: merges the config file, environment variables and flags into one [`Config`].
//!
//! Flags override variables, and variables override the file.
//!
//! Invariant: every [`Config`] can be served. Each error gives the file, line, field and a suggested fix.

mod access;
pub mod callers;
mod capacity;
mod check;
mod diagnostics;
mod dollars;
pub mod envoy;
mod fallbacks;
mod file;
pub(crate) mod forward;
pub mod identity;
mod inspect;
pub mod issuers;
mod litellm;
mod location;
pub mod metrics;
mod native;
mod network;
mod parameters;
pub mod pattern;
mod profile;
pub mod ratelimit;
mod records;
pub mod rules;
pub mod scalar;
pub(crate) mod secret_files;
mod setting;
pub(crate) mod summary;
#[cfg(test)]
mod tests;
mod tree;
mod yaml;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::cluster::{KeyRing, Seeds};
use crate::layer::parts::{Counting, Profile};
pub use crate::layer::{Reserve, Tokenizer, Unreported};
use crate::ledger::{FirstWindow, OnSilence};
use crate::pod::zone;
use crate::{Mode, Portion, Quota};
use axum::http::{HeaderName, HeaderValue};
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;

pub(crate) use self::secret_files::stamp_of;
pub use crate::pod::kubernetes::Pods;
pub use crate::pod::{Environment, environment};
pub(crate) use access::origin;
pub use access::{Access, CLAUDE_ON_VERTEX, TokenSource};
pub use fallbacks::Fallbacks;
pub use identity::AwsKeys;
pub use inspect::check_path;
pub use network::{Network, UpstreamTls};
pub use records::RecordsTarget;
pub use scalar::Secret;

/// The default port of the proxy.
const PROXY_PORT: u16 = 4000;
/// The default port of the admin endpoints.
const ADMIN_PORT: u16 = 9090;

/// The complete configuration of one pod.
#[derive(Clone, Debug)]
pub struct Config {
    /// This pod's node name.
    pub node: String,
    /// The directory where state is persisted for a restarted process.
    pub state_dir: Option<PathBuf>,
    /// How far this pod's clock may be ahead of the upstreams' clocks.
    pub clock_ahead: Option<Duration>,
    pub gossip: Gossip,
    pub proxy: Proxy,
    /// Where the admin endpoints listen.
    pub admin: Listen,
    /// The file of the only credentials that authorize an operator.
    pub admin_credentials_file: Option<PathBuf>,
    /// Settings of the Envoy rate limit service, if it is enabled.
    pub rls: Option<envoy::Service>,
    /// The deployments; empty only if `embedded_stub` or `rls` is set, or if every LiteLLM entry has a limit of 0.
    pub deployments: Vec<Arc<Deployment>>,
    /// Whether the built-in stub upstream is served, because no deployment was configured.
    pub embedded_stub: bool,
    /// Warnings for the operator. They do not prevent startup.
    pub remarks: Vec<String>,
    /// The files that the configuration was read from, each with a hash of its content ([`stamp_of`]).
    pub(crate) files: Vec<(PathBuf, Option<u64>)>,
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
    pub on_silence: OnSilence,
    pub patience: Duration,
    pub first_window: FirstWindow,
}

/// An address to listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listen {
    /// Every address of the machine: `[::]` dual-stack, `0.0.0.0` where that fails.
    Everywhere(u16),
    /// One specific address.
    At(SocketAddr),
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
    pub callers: callers::Callers,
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

/// TLS on the proxy port.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The certificate and key files, which are reloaded when they change.
    pub pair: secret_files::Pair,
    pub certified: Arc<CertifiedKey>,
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

/// One upstream model endpoint with its own limits.
#[derive(Clone, Debug, PartialEq)]
pub struct Deployment {
    pub id: String,
    /// The name callers use; several deployments may share it.
    pub model: String,
    /// The model name sent to the upstream, if it differs from `model`.
    pub upstream_model: Option<String>,
    /// The base URL of the upstream's API, such as `https://example.invalid/v1`.
    pub upstream: axum::http::Uri,
    pub api_key: Option<Secret>,
    pub access: Arc<Access>,
    /// Its own certificate authorities and client certificate.
    pub tls: Option<Arc<UpstreamTls>>,
    pub timeouts: Timeouts,
    pub quotas: Vec<Quota>,
    /// The maximum number of requests in flight across all pods.
    pub max_parallel_requests: Option<u32>,
    pub limit_id: Option<String>,
    /// The classes of callers that share its limit.
    pub classes: Classes,
    pub mode: Mode,
    pub wait: Duration,
    /// How long a request may wait for quota during a burst.
    pub burst_wait: Duration,
    pub edge: Duration,
    pub reserve: Reserve,
    pub tokenizer: Tokenizer,
    pub default_max_tokens: u64,
    pub unreported: Unreported,
    /// Whether a request that is abandoned before its response starts costs only its prompt (`abandoned: prompt`).
    pub is_cancellable: bool,
    /// The weight of a prompt token read from the provider's cache. `None` means full weight.
    pub cached_input: Option<Portion>,
    /// Which of a request's tokens count against the provider's limit.
    pub counting: Counting,
    /// Whether the weight of output tokens depends on the model, and neither the model nor a weight is known.
    pub is_output_weight_assumed: bool,
    /// The provider profile, which describes how the provider counts tokens.
    pub provider: &'static Profile,
    /// Whether to add `stream_options` to request usage in streams. This stops if the upstream rejects the option.
    pub stream_options: bool,
    /// The routing weight: how often it is tried first among deployments with the same model and order.
    pub weight: u32,
    /// Deployments with a lower order are tried first.
    pub order: i32,
    pub failing: FailoverSettings,
    pub(crate) dollars: dollars::Dollars,
}

impl Deployment {
    /// Returns the model name that per-caller limits are charged under, for a request that named the model `requested`.
    pub(crate) fn charged_model<'a>(&'a self, requested: &'a str) -> Cow<'a, str> {
        let of_pattern = self.access.wildcard.as_ref().and_then(|wildcard| wildcard.canonical(requested));
        of_pattern.map_or_else(|| self.access.alias_of.as_deref().unwrap_or(requested).into(), Cow::from)
    }

    /// Returns the name of its limit, which other deployments may share.
    fn limit_name(&self) -> &str {
        self.limit_id.as_ref().unwrap_or(&self.id)
    }

    /// Returns a copy of this deployment of `model` that is served as `alias`. Both share one limit.
    fn under_alias(&self, alias: &str, model: &str) -> Self {
        let alias_of = Some(self.charged_model(model).into_owned());
        Self {
            access: Access { wildcard: None, alias_of, ..(*self.access).clone() }.into(),
            id: format!("{}/{alias}", self.id),
            model: alias.to_owned(),
            upstream_model: Some(self.upstream_model.as_ref().unwrap_or(&self.model).clone()),
            limit_id: Some(self.limit_name().to_owned()),
            ..self.clone()
        }
    }
}

/// Returns the placeholder quota of an unlimited deployment, which is too large to ever be reached.
fn no_limit() -> Quota {
    Quota::requests(Quota::MAX_AMOUNT).per_minute()
}

/// Classes of callers that share a limit by weight. Without any, all callers are equal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Classes {
    pub weights: Vec<(String, u32)>,
    pub from: ClassFrom,
    /// The classes with a guaranteed share, and that share in millionths.
    guarantees: Vec<(String, u32)>,
}

impl Classes {
    /// Returns the classes with a guaranteed share, and that share in percent.
    pub fn guarantees(&self) -> impl Iterator<Item = (&str, f64)> {
        let percent = |millionths: u32| crate::quota::Guarantee::percent_of(millionths.into());
        self.guarantees.iter().map(move |(class, millionths)| (class.as_str(), percent(*millionths)))
    }
}

/// The source of a request's class.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ClassFrom {
    /// The `class` label of the request's API key in the callers file.
    #[default]
    Key,
    /// This header, for requests that use a gateway's API key.
    Header(HeaderName),
}

/// Retries, cooldown and fallbacks. By default a request that may have been executed is never sent again.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FailoverSettings {
    /// Number of retries for a request that the upstream may already have executed.
    pub retries: u32,
    /// Overrides `retries` for specific response statuses. A timeout counts as 408.
    pub retries_after: BTreeMap<u16, u32>,
    /// Number of failures allowed within `cooldown` before the deployment goes into cooldown.
    pub allowed: Option<u32>,
    /// How long a cooldown lasts.
    pub cooldown: Option<Duration>,
    /// The models to try, in order, if this one fails.
    pub fallbacks: Vec<String>,
    /// Whether the requests of one session prefer the same deployment of the model.
    pub session_affinity: bool,
}

/// How long each phase of an upstream request may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    pub connect: Duration,
    /// From sending the request to receiving the response headers.
    pub first_byte: Duration,
    /// Between two chunks of the response body.
    pub idle: Duration,
    /// How long an idle HTTP/1 connection is reused, unless the upstream announces its own timeout.
    pub keep_alive: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        // Matches the SDKs' timeout. With a shorter one, callers would retry and the upstream would do the work twice.
        let (first_byte, idle) = (seconds(600), seconds(600));
        // uvicorn, and therefore vLLM, closes idle connections after 5 s without announcing that.
        Self { connect: seconds(5), first_byte, idle, keep_alive: seconds(4) }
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
}

/// Where the configuration of `serve` comes from, so that it can be read again.
#[derive(Clone, Debug, Default)]
pub struct Source {
    pub path: Option<PathBuf>,
    pub flags: Flags,
}

impl Source {
    /// Reads the configuration.
    ///
    /// # Errors
    /// As [`load`].
    pub fn load(&self) -> Result<Config, ConfigError> {
        load(self.path.as_deref(), &environment, &self.flags)
    }

    /// Returns the file, if there is one.
    pub fn file(&self) -> Option<PathBuf> {
        self.path.clone().or_else(|| environment("QUOTUM_CONFIG").map(PathBuf::from))
    }
}

/// One configuration error, with a suggested fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Where it is: `quotum.yaml:12:5`, `environment`, or `flag`.
    pub place: String,
    /// The field, as a path: `deployments[0].limits[1].amount`.
    pub field: String,
    pub message: String,
    /// Whether the cause is an unreadable file, which points to the environment rather than the configuration text.
    pub unreadable: bool,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.place, self.field, self.message)
    }
}

/// All errors of an invalid configuration. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ConfigError {
    pub problems: Vec<Problem>,
}

impl ConfigError {
    /// Returns the process exit code: 69 if the only errors are unreadable files, otherwise 64.
    pub fn exit_code(&self) -> u8 {
        if self.problems.iter().all(|problem| problem.unreadable) { 69 } else { 64 }
    }

    /// Returns the location and field of each error. Messages are omitted because they may quote a misplaced secret.
    pub fn places(&self) -> String {
        let places: Vec<String> =
            self.problems.iter().map(|problem| format!("{}: {}", problem.place, problem.field)).collect();
        places.join("\n")
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.problems.iter().enumerate() {
            if i > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}

/// Loads the configuration for `serve` from `path` or `QUOTUM_CONFIG`, then applies variables and flags.
///
/// # Errors
/// Lists every error. Nothing has been started.
pub fn load(path: Option<&Path>, env: Environment<'_>, flags: &Flags) -> Result<Config, ConfigError> {
    let from_env = env("QUOTUM_CONFIG");
    let path = path.or(from_env.as_deref().map(Path::new));
    let Some(path) = path else {
        return check::check(file::File::default(), None, "defaults", Some(env), flags);
    };
    // Hash the file before reading it. A change in between then causes an extra reload instead of being missed.
    let own = (path.to_owned(), stamp_of(path));
    let mut config = parse(&text(path)?, &path.display().to_string(), env, flags)?;
    config.files.insert(0, own);
    Ok(config)
}

/// Parses a configuration from `text`, then applies variables and flags.
///
/// # Errors
/// As [`load`].
pub fn parse(text: &str, name: &str, env: Environment<'_>, flags: &Flags) -> Result<Config, ConfigError> {
    understood(text, name, Some(env), flags)
}

/// The result of checking a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checked {
    /// How many deployments it has.
    pub deployments: usize,
    /// Summary lines: one per deployment (model, URL, provider, limits), then suggested `provider` settings and proxy
    /// use.
    pub understood: Vec<String>,
    /// Warnings, including the settings that could not be checked.
    pub remarks: Vec<String>,
}

/// Checks a file using this machine's environment variables and files.
///
/// # Errors
/// As [`load`].
pub fn check_here(path: &Path) -> Result<Checked, ConfigError> {
    load(Some(path), &environment, &Flags::default()).map(checked)
}

fn checked(config: Config) -> Checked {
    let understood = config.deployments.iter().map(|deployment| diagnostics::describe_deployment(deployment));
    let missing = profile::missing(config.deployments.iter().map(|deployment| &**deployment));
    let understood = understood.chain(missing).collect();
    let egress = config.proxy.network.describe(config.deployments.iter().map(|deployment| &deployment.upstream));
    let records = config.proxy.usage_log.iter().map(|target| format!("  usage records are written to {target}"));
    let understood =
        [understood, native::describe(&config.deployments), Vec::from_iter(egress), records.collect()].concat();
    Checked { deployments: config.deployments.len(), understood, remarks: config.remarks }
}

/// Checks a file without reading environment variables or the files it refers to, so that it works on any machine.
/// Errors that those could still fix are not reported.
///
/// # Errors
/// Lists every error that would occur on any machine.
pub fn check_offline(path: &Path) -> Result<Checked, ConfigError> {
    // This `Config` lacks its real keys and credentials, so it must not leave this function.
    understood(&text(path)?, &path.display().to_string(), None, &Flags::default()).map(checked)
}

fn text(path: &Path) -> Result<String, ConfigError> {
    secret_files::read(path).and_then(|bytes| secret_files::text(path, bytes)).map_err(|error| file_error(path, error))
}

fn file_error(path: &Path, error: secret_files::FileError) -> ConfigError {
    let (secret_files::FileError::Unusable(_, message)
    | secret_files::FileError::Unreadable(_, message)
    | secret_files::FileError::Invalid { details: message, .. }) = error;
    let problem = Problem { place: path.display().to_string(), field: "(the file)".into(), message, unreadable: false };
    ConfigError { problems: vec![problem] }
}

fn understood(text: &str, name: &str, env: Option<Environment<'_>>, flags: &Flags) -> Result<Config, ConfigError> {
    if litellm::is_litellm_file(text) {
        let read = litellm::read(text, name, env);
        return check::check(file::File::default(), Some(read), name, env, flags);
    }
    let file: file::File = diagnostics::parse(text, name).map_err(|problems| ConfigError { problems })?;
    if file.deployments.is_empty() && file.litellm_config.is_none() && file.rls.is_none() {
        // The stub is only for running without a file. If a file has lost its deployments, callers must not get fake
        // responses.
        let message = "no deployment is listed. Add at least one, or omit --config to serve the built-in stub";
        let problem =
            Problem { place: name.to_owned(), field: "deployments".into(), message: message.into(), unreadable: false };
        return Err(ConfigError { problems: vec![problem] });
    }
    check::check(file, None, name, env, flags)
}

pub(crate) use check::rules::parse as parse_rule_file;

/// Returns the rules in these files, or their problems.
#[cfg(test)]
pub(crate) fn read_rules(files: &[(PathBuf, Vec<u8>)], merges: bool) -> Result<rules::Rules, Vec<String>> {
    let file = |(path, bytes)| rules::files::RuleFile { path, is_optional: false, bytes: Ok(bytes) };
    let (rules, reports) = check::rules::read(files.iter().cloned().map(file).collect(), merges);
    if reports.is_empty() { Ok(rules) } else { Err(reports.iter().map(|report| report.details()).collect()) }
}

/// Parses the contents of a callers file.
///
/// # Errors
/// Lists every error with its line.
pub(crate) fn read_callers(path: &Path, bytes: &[u8]) -> Result<callers::Callers, secret_files::FileError> {
    check::callers::read(path, bytes)
}
