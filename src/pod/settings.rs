//! Settings of an embedded pod, read from the environment variables that `quotum serve` also reads.
//!
//! An empty variable counts as unset. A value that cannot be used is an error that names the variable.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Once;
use std::time::Duration;

use super::kubernetes::{Pods, check_selector};
use super::{Environment, duration, environment, file};
use crate::cluster::{ClusterConfig, SeedError, Seeds};
use crate::layer::parts::Overruns;
use crate::layer::{Reserve, Tokenizer, Unreported};
use crate::ledger::{FirstWindow, LostPods, OnSilence};
use crate::{Builder, Limiter, Preset};

const DAY: Duration = Duration::from_secs(86_400);

pub(super) const LOST_PODS: [(&str, LostPods); 3] =
    [("keep", LostPods::Keep), ("reclaim", LostPods::Reclaim), ("failover", LostPods::Failover)];
pub(super) const ON_SILENCE: [(&str, OnSilence); 2] =
    [("fair_share", OnSilence::FairShare), ("closed", OnSilence::Closed)];
pub(super) const FIRST_WINDOW: [(&str, FirstWindow); 2] = [("admit", FirstWindow::Admit), ("wait", FirstWindow::Wait)];
pub(crate) const OVERRUNS: [(&str, Overruns); 2] = [("prevent", Overruns::Prevent), ("repay", Overruns::Repay)];
pub(crate) const RESERVE: [(&str, Reserve); 3] =
    [("auto", Reserve::Auto), ("bound", Reserve::Bound), ("learned", Reserve::Learned)];
pub(crate) const UNREPORTED: [(&str, Unreported); 2] =
    [("reserved", Unreported::Reserved), ("counted", Unreported::Counted)];
/// `None` means the model's own tokenizer.
pub(crate) const TOKENIZER: [(&str, Option<Tokenizer>); 4] = [
    ("auto", None),
    ("o200k", Some(Tokenizer::O200k)),
    ("cl100k", Some(Tokenizer::Cl100k)),
    ("bytes", Some(Tokenizer::Bytes)),
];

pub(crate) const PRESET_VARIABLE: &str = "QUOTUM_PRESET";

/// The variable that makes every limit only observe.
pub(crate) const DRY_RUN: &str = "QUOTUM_DRY_RUN";

/// The warning at the start of a dry run.
pub(crate) const DRY_RUN_WARNING: &str = "This is a dry run, because QUOTUM_DRY_RUN is set. Limits count requests, but \
    reject none. `quotum status` shows what they would have rejected.";

/// The variable that makes LiteLLM's own `max_parallel_requests` fleet-wide.
pub const PARALLEL: &str = "QUOTUM_PARALLEL";

/// An environment variable whose value cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{variable}: {problem}")]
#[non_exhaustive]
pub struct EnvError {
    /// The name of the variable.
    pub variable: &'static str,
    /// What is wrong with its value.
    pub problem: String,
}

impl ClusterConfig {
    /// Reads the configuration from the environment variables that `quotum serve` reads: `QUOTUM_SEEDS`,
    /// `QUOTUM_PODS`, `QUOTUM_CLUSTER`, `QUOTUM_NODE`, `QUOTUM_GOSSIP_LISTEN`, `QUOTUM_GOSSIP_ADVERTISE`,
    /// `QUOTUM_GOSSIP_KEY_FILE`, `QUOTUM_GOSSIP_INTERVAL`, `QUOTUM_FIRST_WINDOW`, `QUOTUM_ABSENT_FOR`, `QUOTUM_ON_SILENCE`
    /// and `QUOTUM_PATIENCE`. `QUOTUM_PRESET` selects their defaults. Needs the feature `pod`.
    ///
    /// Without `QUOTUM_SEEDS` the seeds are [`Seeds::Alone`], and there is no fleet to join. The key file is read
    /// once; [`Cluster::rekey`](crate::cluster::Cluster::rekey) applies later changes.
    ///
    /// `QUOTUM_LOST_PODS` is a setting of the limiter, which [`Pod::from_env`](crate::Pod::from_env) applies. A program
    /// that joins in another way calls [`Limiter::set_lost_pods`].
    ///
    /// # Errors
    /// Names the first variable whose value cannot be used.
    pub fn from_env() -> Result<Self, EnvError> {
        cluster(&environment).map(|(config, _)| config)
    }
}

impl Builder {
    /// Returns a builder with [`Builder::preset`] from `QUOTUM_PRESET`, [`Builder::state_dir`] from `QUOTUM_STATE_DIR`
    /// and [`Builder::clock_ahead`] from `QUOTUM_CLOCK_AHEAD`, where they are set. Needs the feature `pod`.
    ///
    /// With `QUOTUM_DRY_RUN=true`, all limits of the limiter count requests, but reject none.
    ///
    /// # Errors
    /// Names the variable whose value cannot be used.
    pub fn from_env() -> Result<Self, EnvError> {
        let preset = preset(&environment)?;
        let mut builder = builder(&environment)?;
        if let Some(preset) = preset {
            builder = builder.preset(preset);
        }
        if let Some(state_dir) = state_dir(&environment) {
            builder = builder.state_dir(state_dir);
        }
        Ok(builder)
    }
}

/// Returns a builder from the environment, but without the state directory, because only one limiter can open it,
/// and without the preset, which an argument can override.
///
/// # Errors
/// If `QUOTUM_CLOCK_AHEAD` or `QUOTUM_DRY_RUN` is invalid.
pub fn builder(env: Environment<'_>) -> Result<Builder, EnvError> {
    static WARNED: Once = Once::new();

    let mut builder = Limiter::builder();
    if let Some(ahead) = read(env, "QUOTUM_CLOCK_AHEAD", duration)? {
        builder = builder.clock_ahead(ahead);
    }

    builder.is_dry_run = dry_run(env)?;
    if builder.is_dry_run {
        WARNED.call_once(|| tracing::warn!(event = "config_remark", "{DRY_RUN_WARNING}"));
    }
    Ok(builder)
}

/// Returns whether every limit only observes.
///
/// # Errors
/// If `QUOTUM_DRY_RUN` is not a boolean.
pub fn dry_run(env: Environment<'_>) -> Result<bool, EnvError> {
    let parse = |text: &str| match text.trim().to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" | "on" => Ok(true),
        "false" | "0" | "no" | "off" => Ok(false),
        _ => Err(format!("`{text}` is not a boolean. Write true or false")),
    };
    read(env, DRY_RUN, parse).map(Option::unwrap_or_default)
}

/// Returns the preset, if one is set.
///
/// # Errors
/// If `QUOTUM_PRESET` names no preset.
pub fn preset(env: Environment<'_>) -> Result<Option<Preset>, EnvError> {
    read(env, PRESET_VARIABLE, parse_preset)
}

/// Returns the state directory, if one is set.
pub fn state_dir(env: Environment<'_>) -> Option<PathBuf> {
    env("QUOTUM_STATE_DIR").map(PathBuf::from)
}

/// Returns the cluster configuration, and the path of its key file.
///
/// # Errors
/// Names the first variable whose value cannot be used.
pub fn cluster(env: Environment<'_>) -> Result<(ClusterConfig, Option<PathBuf>), EnvError> {
    let mut config = ClusterConfig::new(read(env, "QUOTUM_SEEDS", seeds)?.unwrap_or(Seeds::Alone));
    if let Some(preset) = preset(env)? {
        config = config.preset(preset);
    }

    config.cluster = env("QUOTUM_CLUSTER").unwrap_or(config.cluster);
    config.node = env("QUOTUM_NODE").unwrap_or(config.node);
    config.listen = read(env, "QUOTUM_GOSSIP_LISTEN", address)?.unwrap_or(config.listen);
    let own = |text: &str| match text.parse::<IpAddr>() {
        // Kubernetes gives a pod its IP address without a port.
        Ok(ip) => Ok(SocketAddr::new(ip, config.listen.port())),
        Err(_) => address(text),
    };
    config.advertise = read(env, "QUOTUM_GOSSIP_ADVERTISE", own)?.or_else(|| config.seeds.own(config.listen));

    let keys = |path: &str| file::read(path.as_ref()).and_then(|bytes| file::keys(path.as_ref(), bytes));
    config.keys = read(env, "QUOTUM_GOSSIP_KEY_FILE", keys)?.unwrap_or(config.keys);
    config.interval = read(env, "QUOTUM_GOSSIP_INTERVAL", gossip_interval)?.unwrap_or(config.interval);
    config.absent_for = read(env, "QUOTUM_ABSENT_FOR", absent_for)?.unwrap_or(config.absent_for);
    config.on_silence = read(env, "QUOTUM_ON_SILENCE", on_silence)?.unwrap_or(config.on_silence);
    config.patience = read(env, "QUOTUM_PATIENCE", patience)?.unwrap_or(config.patience);
    config.first_window = read(env, "QUOTUM_FIRST_WINDOW", first_window)?.unwrap_or(config.first_window);

    check_listed(&config).map_err(|problem| EnvError { variable: "QUOTUM_GOSSIP_ADVERTISE", problem })?;
    config.seeds = read(env, "QUOTUM_PODS", |selector| pods(&config.seeds, selector, env))?.unwrap_or(config.seeds);
    Ok((config, env("QUOTUM_GOSSIP_KEY_FILE").map(PathBuf::from)))
}

/// Returns the argument for [`Limiter::set_lost_pods`], if one is set. A limiter starts with its preset's value.
///
/// # Errors
/// If `QUOTUM_LOST_PODS` is not `keep`, `reclaim` or `failover`.
pub fn lost_pods(env: Environment<'_>) -> Result<Option<LostPods>, EnvError> {
    read(env, "QUOTUM_LOST_PODS", parse_lost_pods)
}

/// Returns the address of the admin endpoints, if one is set.
///
/// # Errors
/// If `QUOTUM_ADMIN_LISTEN` is not an address.
pub fn admin(env: Environment<'_>) -> Result<Option<SocketAddr>, EnvError> {
    read(env, "QUOTUM_ADMIN_LISTEN", address)
}

/// Returns the file of operators' credentials, if one is set.
///
/// # Errors
/// If it cannot be read, or is empty.
pub fn admin_credentials_file(env: Environment<'_>) -> Result<Option<PathBuf>, EnvError> {
    read(env, super::operator::CREDENTIALS_FILE, |text| {
        let path = std::path::absolute(text).unwrap_or_else(|_| text.into());
        super::operator::credentials(&path).map(|_| path)
    })
}

/// Returns the file of keys that can only read metrics, if one is set.
pub fn metrics_credentials_file(env: Environment<'_>) -> Option<PathBuf> {
    std::path::absolute(env(super::operator::METRICS_CREDENTIALS_FILE)?).ok()
}

/// Returns how long a pod keeps serving after its shutdown has begun.
pub(super) fn linger(env: Environment<'_>) -> Result<Duration, EnvError> {
    read(env, "QUOTUM_LINGER", |text| duration_within(text, Duration::ZERO, DAY / 24)).map(Option::unwrap_or_default)
}

/// Returns whether LiteLLM's own `max_parallel_requests` applies to the whole fleet.
///
/// # Errors
/// If `QUOTUM_PARALLEL` is set to anything but `fleet`.
pub fn parallel(env: Environment<'_>) -> Result<bool, EnvError> {
    let advice = "Set it to fleet to apply LiteLLM's max_parallel_requests across all pods, or unset it";
    let parse = |text: &str| choice(text, &[("fleet", true)]).map_err(|problem| format!("{problem}. {advice}"));
    read(env, PARALLEL, parse).map(Option::unwrap_or_default)
}

fn read<T, E: fmt::Display>(
    env: Environment<'_>,
    variable: &'static str,
    parse: impl FnOnce(&str) -> Result<T, E>,
) -> Result<Option<T>, EnvError> {
    let parsed = env(variable).map(|text| parse(&text)).transpose();
    parsed.map_err(|problem| EnvError { variable, problem: problem.to_string() })
}

pub(crate) fn gossip_interval(text: &str) -> Result<Duration, String> {
    duration_within(text, Duration::from_millis(10), Duration::from_secs(10))
}

pub(crate) fn absent_for(text: &str) -> Result<Duration, String> {
    duration_within(text, Duration::from_secs(60), DAY)
}

pub(crate) fn patience(text: &str) -> Result<Duration, String> {
    duration_within(text, Duration::ZERO, DAY)
}

pub(crate) fn parse_preset(text: &str) -> Result<Preset, String> {
    choice(text, &[Preset::WholeLimit, Preset::NeverExceed].map(|preset| (preset.name(), preset)))
}

pub(crate) fn parse_lost_pods(text: &str) -> Result<LostPods, String> {
    choice(text, &LOST_PODS)
}

pub(crate) fn on_silence(text: &str) -> Result<OnSilence, String> {
    choice(text, &ON_SILENCE)
}

pub(crate) fn first_window(text: &str) -> Result<FirstWindow, String> {
    choice(text, &FIRST_WINDOW)
}

pub(crate) fn duration_within(text: &str, least: Duration, most: Duration) -> Result<Duration, String> {
    let value = duration(text)?;
    if value < least || value > most {
        return Err(format!("`{text}` is out of range. It must lie between {least:?} and {most:?}"));
    }
    Ok(value)
}

pub(crate) fn choice<T: Copy>(text: &str, choices: &[(&str, T)]) -> Result<T, String> {
    let found = choices.iter().find(|(name, _)| *name == text).map(|(_, value)| *value);
    found.ok_or_else(|| {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        format!("`{text}` is not one of: {}", names.join(", "))
    })
}

/// Returns the text that [`choice`] reads as this value.
pub(super) fn name_of<T: PartialEq>(value: &T, choices: &[(&str, T)]) -> String {
    choices.iter().find(|(_, choice)| choice == value).map_or("", |(name, _)| name).to_owned()
}

fn seeds(text: &str) -> Result<Seeds, SeedError> {
    let entries: Vec<&str> = text.split(',').map(str::trim).filter(|entry| !entry.is_empty()).collect();
    Seeds::parse(&entries)
}

/// Parses `host:port`, where the host may be empty or `localhost`.
fn address(text: &str) -> Result<SocketAddr, String> {
    let with_host = match text.split_once(':') {
        Some(("", port)) => format!("[::]:{port}"),
        Some(("localhost", port)) => format!("127.0.0.1:{port}"),
        _ => text.to_owned(),
    };
    with_host.parse().map_err(|_| format!("{text:?} is not an address and port such as 10.0.0.7:7946"))
}

/// Checks that a static list of seeds contains this pod.
fn check_listed(config: &ClusterConfig) -> Result<(), String> {
    let Seeds::Static(listed) = &config.seeds else { return Ok(()) };
    match config.advertise {
        None => {
            Err("cannot identify this pod in QUOTUM_SEEDS. Exactly one entry must be an address of this machine with \
             the port of QUOTUM_GOSSIP_LISTEN. Set this variable to this pod's address"
                .to_owned())
        }
        Some(own) if !listed.contains(&own) => Err(format!("{own} is not listed in QUOTUM_SEEDS. Add it there")),
        Some(_) => Ok(()),
    }
}

/// Returns discovery through the Kubernetes API, in addition to the headless Service.
fn pods(seeds: &Seeds, selector: &str, env: Environment<'_>) -> Result<Seeds, String> {
    if seeds.has_sites() {
        return Err(
            "cannot be combined with several DNS names in QUOTUM_SEEDS, because the Kubernetes API lists only \
                    one cluster's pods. Remove this variable"
                .to_owned(),
        );
    }
    let Seeds::Name { host, port } = seeds else {
        return Err(
            "discovery through the Kubernetes API also needs a headless name. Set QUOTUM_SEEDS to the headless \
             Service"
                .to_owned(),
        );
    };

    check_selector(selector, "my-app")?;
    Pods::find(selector.to_owned(), env).map_err(|error| error.to_string())?.seeds(Some(host), *port)
}
