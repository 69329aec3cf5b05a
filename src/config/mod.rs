//! The configuration: config file, environment and flags, joined into one [`Config`].
//!
//! Knows every setting, its default, and that a flag wins over a variable, and a variable over the file. Must not know
//! what is done with the settings. The invariant it keeps: every [`Config`] can be served, and for a wrong one the
//! error names file, line, field and what to write.

mod access;
pub mod callers;
mod check;
mod diagnostics;
pub mod envoy;
mod fallbacks;
mod file;
pub(crate) mod forward;
pub mod identity;
mod inspect;
mod litellm;
mod location;
pub mod metrics;
mod network;
pub mod pattern;
mod profile;
pub mod ratelimit;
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
pub use access::{Access, CLAUDE_ON_VERTEX, TokenSource};
pub use fallbacks::Fallbacks;
pub use identity::AwsKeys;
pub use inspect::check_path;
pub use network::{Network, UpstreamTls};
pub use scalar::Secret;

/// The default port of the proxy.
const PROXY_PORT: u16 = 4000;
/// The default port of the admin endpoints.
const ADMIN_PORT: u16 = 9090;

/// Everything one pod needs to know.
#[derive(Clone, Debug)]
pub struct Config {
    /// This pod's node name.
    pub node: String,
    /// The folder for the state that the pod's next process goes on with.
    pub state_dir: Option<PathBuf>,
    /// By how much its clock may be ahead of the upstreams'.
    pub clock_ahead: Option<Duration>,
    pub gossip: Gossip,
    pub proxy: Proxy,
    /// Where the admin endpoints listen.
    pub admin: Listen,
    /// Envoy's rate limit service, if this pod answers as one.
    pub rls: Option<envoy::Service>,
    /// The deployments; empty only if `embedded_stub` or `rls` is set, or if every LiteLLM entry has a limit of 0.
    pub deployments: Vec<Arc<Deployment>>,
    /// Whether the built-in stub upstream is served, because no deployment was configured.
    pub embedded_stub: bool,
    /// What an operator should know although it is no mistake.
    pub remarks: Vec<String>,
    /// The files it was read from, each with a hash of its content ([`stamp_of`]).
    pub(crate) files: Vec<(PathBuf, Option<u64>)>,
}

/// How this pod finds and trusts its peers.
#[derive(Clone, Debug)]
pub struct Gossip {
    pub cluster: String,
    pub listen: Listen,
    pub advertise: Option<SocketAddr>,
    pub seeds: Seeds,
    /// How the API server is asked for the pods, too; only on Kubernetes.
    pub pods: Option<Pods>,
    pub interval: Duration,
    pub keys: KeyRing,
    /// The file with the keys, which is read again when it changes.
    pub key_file: Option<PathBuf>,
    pub insecure: bool,
    pub absent_for: Duration,
    pub on_silence: OnSilence,
    pub patience: Duration,
    pub first_window: FirstWindow,
}

/// An address to listen at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listen {
    /// Every address of the machine: `[::]` dual-stack, `0.0.0.0` where that fails.
    Everywhere(u16),
    /// Exactly this one.
    At(SocketAddr),
}

/// The proxy port, and the limits for its callers.
#[derive(Clone, Debug)]
pub struct Proxy {
    pub listen: Listen,
    /// The credentials that callers may present. If there is none and no `callers_file`, callers need none.
    pub credentials: Vec<Secret>,
    /// Those of them that are in LiteLLM's file. They are not read again.
    pub fixed_credentials: Vec<Secret>,
    /// The file with the others, which is read again when it changes.
    pub credentials_file: Option<PathBuf>,
    /// The callers that have credentials and limits of their own.
    pub callers: callers::Callers,
    /// The file with them, which is read again when it changes.
    pub callers_file: Option<PathBuf>,
    /// `None` if callers speak plain HTTP.
    pub tls: Option<Tls>,
    /// Certificate authorities for upstreams, in addition to the public ones.
    pub upstream_ca: Vec<CertificateDer<'static>>,
    /// Forward proxies, and the certificate authorities that the environment names.
    pub network: Network,
    pub max_body: usize,
    /// The most bytes of all request bodies that are held at a time.
    pub max_bodies: usize,
    pub bounds: Bounds,
    /// The web pages whose scripts may ask, by origin; `*` stands for any.
    pub cors_origins: Vec<HeaderValue>,
    /// Whether callers may use what cannot be charged, such as batches.
    pub uncharged: bool,
    /// How long new requests are still accepted after the signal to end.
    pub linger: Duration,
    /// How long requests in flight may take after that; `None` if there is no limit.
    pub drain: Option<Duration>,
}

/// TLS on the proxy port.
#[derive(Clone, Debug)]
pub struct Tls {
    /// Where it stands; read again on change.
    pub pair: secret_files::Pair,
    pub certified: Arc<CertifiedKey>,
}

/// The limits for callers' connections and requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Connections at a time. One more is answered with 503 and closed.
    pub connections: usize,
    /// Requests at a time on one HTTP/2 connection.
    pub streams: u32,
    /// Headers of a request.
    pub headers: usize,
    /// Bytes of all of a request's headers, names and values.
    pub header_bytes: usize,
    /// From accepting a connection to the end of the TLS handshake.
    pub handshake: Duration,
    /// From accepting a connection, or from a request's first byte, to the end of its
    /// head.
    pub header: Duration,
    /// From a request's head to the end of its body.
    pub body: Duration,
    /// Between two pieces of a request's body.
    pub body_idle: Duration,
    /// How long a caller may leave an answer unread.
    pub unread: Duration,
    /// How long a connection is kept without a request.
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
            // Over the 60 s for which load balancers commonly keep theirs.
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
    /// The name the upstream uses, if that is another.
    pub upstream_model: Option<String>,
    /// The base of the upstream's API, such as `https://example.invalid/v1`.
    pub upstream: axum::http::Uri,
    pub api_key: Option<Secret>,
    pub access: Arc<Access>,
    /// Its own certificate authorities and client certificate.
    pub tls: Option<Arc<UpstreamTls>>,
    pub timeouts: Timeouts,
    pub quotas: Vec<Quota>,
    pub limit_id: Option<String>,
    /// The classes of callers that share its limit.
    pub classes: Classes,
    pub mode: Mode,
    pub wait: Duration,
    /// The longest wait in a burst.
    pub burst_wait: Duration,
    pub edge: Duration,
    pub reserve: Reserve,
    pub tokenizer: Tokenizer,
    pub default_max_tokens: u64,
    pub unreported: Unreported,
    /// How much a prompt token counts that was read from the provider's cache; `None` is as much as any other.
    pub cached_input: Option<Portion>,
    /// What of a request counts against its provider's token limit.
    pub counting: Counting,
    /// Whether the weight of output tokens depends on the model, and neither the model nor a weight is known.
    pub is_output_weight_assumed: bool,
    /// Whose way to count it has.
    pub provider: &'static Profile,
    /// Whether its streams are asked for their usage. That ends when the upstream refuses it.
    pub stream_options: bool,
    /// How often it is asked first among those of its model and order.
    pub weight: u32,
    /// Those of a lower order are asked first.
    pub order: i32,
    pub failing: Failing,
}

impl Deployment {
    /// Returns the model whose per-caller limits a request is charged to, if it reaches this deployment as `asked`.
    pub(crate) fn charged_model<'a>(&'a self, asked: &'a str) -> Cow<'a, str> {
        let of_pattern = self.access.wildcard.as_ref().and_then(|wildcard| wildcard.canonical(asked));
        of_pattern.map_or_else(|| self.access.alias_of.as_deref().unwrap_or(asked).into(), Cow::from)
    }

    /// Returns this deployment, which serves `model`, under another name. Both have one limit.
    fn under_alias(&self, alias: &str, model: &str) -> Self {
        let alias_of = Some(self.charged_model(model).into_owned());
        Self {
            access: Access { wildcard: None, alias_of, ..(*self.access).clone() }.into(),
            id: format!("{}/{alias}", self.id),
            model: alias.to_owned(),
            upstream_model: Some(self.upstream_model.as_ref().unwrap_or(&self.model).clone()),
            limit_id: Some(self.limit_id.as_ref().unwrap_or(&self.id).clone()),
            ..self.clone()
        }
    }
}

/// Returns the limit of a deployment that has none: more requests than anybody can send.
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

/// What tells the class of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ClassFrom {
    /// The label `class` of its credential in the file of callers.
    #[default]
    Key,
    /// This header, in requests with a gateway's credential.
    Header(HeaderName),
}

/// Retries, cooldown and fallbacks. By default a request that may have been executed is never sent again.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Failing {
    /// How often a request is sent again that may have been executed.
    pub retries: u32,
    /// The same after an answer with this status, if that number differs. No answer in time counts as 408.
    pub retries_after: BTreeMap<u16, u32>,
    /// How many failures within `cooldown` a deployment may have before it rests.
    pub allowed: Option<u32>,
    /// How long it rests.
    pub cooldown: Option<Duration>,
    /// The models that are asked if this one fails, in this order.
    pub fallbacks: Vec<String>,
}

/// How long each phase of an upstream request may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    pub connect: Duration,
    /// From sending the request to the response's head.
    pub first_byte: Duration,
    /// Between two pieces of the response's body.
    pub idle: Duration,
    /// How long an idle HTTP/1 connection is reused, unless the upstream announces its own timeout.
    pub keep_alive: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        // As long as SDKs wait: a caller that is cut off asks again, and the upstream works twice.
        let (first_byte, idle) = (seconds(600), seconds(600));
        // uvicorn, and therefore vLLM, closes idle connections after 5 s without announcing that.
        Self { connect: seconds(5), first_byte, idle, keep_alive: seconds(4) }
    }
}

/// The flags of `serve`, which win over everything else.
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
    /// Whether the command stands in the place of the reference's rate limit service, under its name.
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

/// One mistake in the configuration, and what to do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Where it is: `quotum.yaml:12:5`, `environment`, or `flag`.
    pub place: String,
    /// The field, as a path: `deployments[0].limits[1].amount`.
    pub field: String,
    pub message: String,
    /// Whether the cause is a file that cannot be read: then the machine is wrong, and not the text.
    pub unreadable: bool,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.place, self.field, self.message)
    }
}

/// All mistakes of a configuration that cannot be served. There is at least one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ConfigError {
    pub problems: Vec<Problem>,
}

impl ConfigError {
    /// Returns the exit code of the process: 69 if a file it names cannot be read and
    /// nothing else is wrong, else 64.
    pub fn exit_code(&self) -> u8 {
        if self.problems.iter().all(|problem| problem.unreadable) { 69 } else { 64 }
    }

    /// Returns where the mistakes are, without the values there: one may be a credential in the wrong field.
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

/// Returns the configuration of `serve`: the file that a flag or variable names, with variables and flags over it.
///
/// # Errors
/// Names everything that is wrong. Nothing was started.
pub fn load(path: Option<&Path>, env: Environment<'_>, flags: &Flags) -> Result<Config, ConfigError> {
    let from_env = env("QUOTUM_CONFIG");
    let path = path.or(from_env.as_deref().map(Path::new));
    let Some(path) = path else {
        return check::check(file::File::default(), None, "defaults", Some(env), flags);
    };
    // Hashed before the file is read: if it changes in between, it is read once more, and no change is missed.
    let own = (path.to_owned(), stamp_of(path));
    let mut config = parse(&text(path)?, &path.display().to_string(), env, flags)?;
    config.files.insert(0, own);
    Ok(config)
}

/// Returns the configuration that `text` describes, with environment and flags over it.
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
    /// A line for each of them with its model, address, provider and limits; and one for each provider that counts otherwise.
    pub understood: Vec<String>,
    /// What an operator should know, including settings that could not be checked.
    pub remarks: Vec<String>,
}

/// Checks a file on the machine that serves it, with its variables and files.
///
/// # Errors
/// As [`load`].
pub fn check_here(path: &Path) -> Result<Checked, ConfigError> {
    load(Some(path), &environment, &Flags::default()).map(checked)
}

fn checked(config: Config) -> Checked {
    let understood = config.deployments.iter().map(|deployment| diagnostics::understood(deployment));
    let missing = profile::missing(config.deployments.iter().map(|deployment| &**deployment));
    let understood = understood.chain(missing).collect();
    let egress = config.proxy.network.describe(config.deployments.iter().map(|deployment| &deployment.upstream));
    let understood = [understood, Vec::from_iter(egress)].concat();
    Checked { deployments: config.deployments.len(), understood, remarks: config.remarks }
}

/// Checks a file away from the machine that serves it: no variable is looked up, and no file that it names is opened. A
/// mistake that variables or files may still correct is not reported.
///
/// # Errors
/// Names everything that is wrong wherever it is served.
pub fn check_offline(path: &Path) -> Result<Checked, ConfigError> {
    // This configuration has no keys and credentials, so it must not leave this function.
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
    if litellm::is_one(text) {
        let read = litellm::read(text, name, env);
        return check::check(file::File::default(), Some(read), name, env, flags);
    }
    let file: file::File = diagnostics::parse(text, name).map_err(|problems| ConfigError { problems })?;
    if file.deployments.is_empty() && file.litellm_config.is_none() && file.rls.is_none() {
        // The stub is only for starts without a file. If a file has lost its deployments, callers must not get made-up
        // text.
        let message = "no deployment is listed; list at least one, or leave out --config to serve the built-in stub";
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

/// Returns what stands in the file of callers.
///
/// # Errors
/// Names everything that is wrong in it, by line.
pub(crate) fn read_callers(path: &Path, bytes: &[u8]) -> Result<callers::Callers, secret_files::FileError> {
    check::callers::read(path, bytes)
}
