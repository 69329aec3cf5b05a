//! Configuration loading: merges the config file, environment variables and flags into one [`Config`].
//!
//! Flags override variables, and variables override the file.
//!
//! Invariant: every [`Config`] can be served. Each error gives the file, line, field and a suggested fix.

pub mod callers;
mod cgroup;
pub mod envoy;
mod inspect;
mod litellm;
mod literal_keys;
mod memory;
pub(crate) mod model;
mod native;
mod new_key;
mod promises;
#[cfg(test)]
mod tests;
mod yaml;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use self::model::{describe, native_api, profile, secret_files};
use self::native::file::File;
use self::yaml::diagnostics;
pub use crate::layer::{Reserve, Tokenizer, Unreported};

// For the target in fuzz/.
pub use self::cgroup::fuzz as fuzz_cgroup;
pub use self::inspect::check_path;
pub(crate) use self::model::access::origin;
pub use self::model::access::{Access, CLAUDE_ON_VERTEX, TokenSource};
pub(crate) use self::model::api_family::ApiFamily;
pub use self::model::deployment::{ClassFrom, Classes, Deployment, FailoverSettings, Timeouts};
pub use self::model::fallbacks::Fallbacks;
pub use self::model::identity::AwsKeys;
pub(crate) use self::model::key_issuers::{OriginProviders, key_issuer};
pub use self::model::listen::{Listen, Tls};
pub(crate) use self::model::native_api::GEMINI_ON_VERTEX;
pub use self::model::network::{Network, UpstreamTls};
pub use self::model::pod::{Bounds, Config, Flags, Gossip, Proxy, Running};
pub use self::model::problem::{ConfigError, Problem};
pub use self::model::records::RecordsTarget;
pub use self::model::scalar::Secret;
pub(crate) use self::model::secret_files::stamp_of;
pub use self::model::{identity, issuers, metrics, pattern, ratelimit, rules, scalar};
pub use self::new_key::add_key;
pub use crate::pod::kubernetes::Pods;
use crate::pod::storage::Unstored;
pub use crate::pod::{Environment, environment};

/// The field that sets the state directory.
pub(crate) const STATE_DIR: &str = "node.state_dir";

/// Where the configuration of `serve` comes from, so that it can be read again.
#[derive(Clone, Debug, Default)]
pub struct Source {
    pub path: Option<PathBuf>,
    pub flags: Flags,
}

impl Source {
    /// Reads the configuration, and fits it to this process's memory limit.
    ///
    /// # Errors
    /// As [`load`], or if the pod could not store the usage of a budget.
    pub fn load(&self) -> Result<Config, ConfigError> {
        let mut config = with_process_environment(|env| load(self.path.as_deref(), env, &self.flags))?;

        // A reload cannot change the state directory.
        let unstored = || Unstored::of(config.state_dir.as_deref(), &environment).filter(|_| !config.is_dry_run);
        config.unstored = self.flags.running.map_or_else(unstored, |running| running.unstored);
        if let Some(unstored) = config.unstored
            && config.enforces_budgets()
        {
            let place = self.file().map_or_else(|| "defaults".into(), |file| file.display().to_string());
            let restart = if self.flags.running.is_some() { ". That takes a restart" } else { "" };
            let message = unstored.explain(STATE_DIR) + restart;
            let problem = Problem { place, field: STATE_DIR.into(), message, unreadable: false };
            return Err(ConfigError { problems: vec![problem] });
        }

        if let Some(limit) = cgroup::memory_limit() {
            memory::fit(&mut config, limit);
        }

        Ok(config)
    }

    /// Returns the file, if there is one.
    pub fn file(&self) -> Option<PathBuf> {
        self.path.clone().or_else(|| environment("QUOTUM_CONFIG").map(PathBuf::from))
    }
}

/// Reads a configuration with this process's variables, and warns about the unknown ones.
fn with_process_environment(
    read: impl FnOnce(Environment<'_>) -> Result<Config, ConfigError>,
) -> Result<Config, ConfigError> {
    let used = RefCell::new(BTreeSet::new());
    let mut config = read(&|name| {
        used.borrow_mut().insert(name.to_owned());
        environment(name)
    })?;

    config.remarks.extend(crate::pod::variables::unknown(|name| used.borrow().contains(name)));
    Ok(config)
}

/// Loads the configuration for `serve` from `path` or `QUOTUM_CONFIG`, then applies variables and flags.
///
/// # Errors
/// Lists every error. Nothing has been started.
pub fn load(path: Option<&Path>, env: Environment<'_>, flags: &Flags) -> Result<Config, ConfigError> {
    let from_env = env("QUOTUM_CONFIG");
    let path = path.or(from_env.as_deref().map(Path::new));
    let Some(path) = path else {
        return native::check(File::default(), None, "defaults", Some(env), flags);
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
    /// Summary lines: one per deployment (model, URL, provider, limits), then inferred and suggested `provider` settings,
    /// and proxy use.
    pub understood: Vec<String>,
    /// Warnings, including the settings that could not be checked.
    pub remarks: Vec<String>,
}

fn checked(config: Config) -> Checked {
    let understood = config.deployments.iter().map(|deployment| describe::describe_deployment(deployment));
    let missing = profile::missing(config.deployments.iter().map(|deployment| &**deployment));
    let inferred = profile::inferred(config.deployments.iter().map(|deployment| &**deployment));
    let understood = understood.chain(inferred).chain(missing).collect();

    let egress = config.proxy.network.describe(config.deployments.iter().map(|deployment| &deployment.upstream));
    let records = config.proxy.usage_log.iter().map(|target| format!("  usage records are written to {target}"));
    let understood =
        [understood, native_api::describe(&config.deployments), Vec::from_iter(egress), records.collect()].concat();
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

/// Parses and validates a file in quotum's or LiteLLM's format. Without `env`, the check is offline.
fn understood(text: &str, name: &str, env: Option<Environment<'_>>, flags: &Flags) -> Result<Config, ConfigError> {
    let mut config = parse_either_format(text, name, env, flags)?;
    config.remarks.extend(literal_keys::warnings(name, &config));
    Ok(config)
}

fn parse_either_format(
    text: &str,
    name: &str,
    env: Option<Environment<'_>>,
    flags: &Flags,
) -> Result<Config, ConfigError> {
    if litellm::is_litellm_file(text) {
        let read = litellm::read(text, name, env, None);
        return native::check(File::default(), Some(read), name, env, flags);
    }

    let file: File = diagnostics::parse(text, name)
        .map_err(|all| ConfigError { problems: all.into_iter().map(native::misplaced::with_section).collect() })?;
    if file.deployments.is_empty() && file.litellm_config.is_none() && file.rls.is_none() {
        // The stub is only for running without a file. If a file has lost its deployments, callers must not get fake
        // responses.
        let message = "no deployment is listed. Add at least one, or omit --config to serve the built-in stub";
        let problem =
            Problem { place: name.to_owned(), field: "deployments".into(), message: message.into(), unreadable: false };
        return Err(ConfigError { problems: vec![problem] });
    }

    native::check(file, None, name, env, flags)
}

pub(crate) use self::envoy::rules::parse as parse_rule_file;

/// Returns the rules in these files, or their problems.
#[cfg(test)]
pub(crate) fn read_rules(files: &[(PathBuf, Vec<u8>)], merges: bool) -> Result<rules::Rules, Vec<String>> {
    let file = |(path, bytes)| rules::files::RuleFile { path, is_optional: false, bytes: Ok(bytes) };
    let (rules, reports) = envoy::rules::read(files.iter().cloned().map(file).collect(), merges);
    if reports.is_empty() { Ok(rules) } else { Err(reports.iter().map(|report| report.details()).collect()) }
}

/// Parses the contents of a callers file.
///
/// # Errors
/// Lists every error with its line.
pub(crate) fn read_callers(path: &Path, bytes: &[u8]) -> Result<model::callers::Callers, secret_files::FileError> {
    callers::read(path, bytes)
}
