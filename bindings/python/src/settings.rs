//! Settings of a pod: the arguments of `join()`, and the environment for those that are not passed.
//!
//! The library parses both. An error names the argument and the variable.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::pod::message::Template;
use quotum::cluster::{ClusterConfig, JoinError, Seeds};
use quotum::layer::parts::Overruns;
use quotum::ledger::LostPods;
use quotum::pod::preset::Choices;
use quotum::pod::storage::Unstored;
use quotum::pod::{environment, settings};
use quotum::{Builder, EnvError, Preset};

/// The arguments of `join()`.
#[derive(Debug, Default)]
pub(crate) struct JoinArguments {
    /// An argument of `Limiter()`, or the value in LiteLLM's config.
    pub(crate) preset: Option<String>,
    pub(crate) seeds: Option<Vec<String>>,
    pub(crate) listen: Option<String>,
    pub(crate) advertise: Option<String>,
    pub(crate) cluster: Option<String>,
    pub(crate) node: Option<String>,
    pub(crate) key_file: Option<String>,
    pub(crate) insecure: bool,
    pub(crate) interval: Option<Duration>,
    pub(crate) patience: Option<Duration>,
    pub(crate) on_silence: Option<String>,
    pub(crate) lost_pods: Option<String>,
    pub(crate) first_window: Option<String>,
    pub(crate) state_dir: Option<PathBuf>,
}

impl JoinArguments {
    /// Returns the name of the `join()` argument that overrides an environment variable, and its value if it was
    /// passed.
    fn argument(&self, variable: &str) -> Option<(&'static str, Option<String>)> {
        Some(match variable {
            "QUOTUM_PRESET" => ("preset", self.preset.clone()),
            "QUOTUM_SEEDS" => ("seeds", self.seeds.as_ref().map(|seeds| seeds.join(","))),
            "QUOTUM_GOSSIP_LISTEN" => ("listen", self.listen.clone()),
            "QUOTUM_GOSSIP_ADVERTISE" => ("advertise", self.advertise.clone()),
            "QUOTUM_CLUSTER" => ("cluster", self.cluster.clone()),
            "QUOTUM_NODE" => ("node", self.node.clone()),
            "QUOTUM_GOSSIP_KEY_FILE" => ("key_file", self.key_file.clone()),
            "QUOTUM_ON_SILENCE" => ("on_silence", self.on_silence.clone()),
            "QUOTUM_LOST_PODS" => ("lost_pods", self.lost_pods.clone()),
            "QUOTUM_FIRST_WINDOW" => ("first_window", self.first_window.clone()),
            _ => return None,
        })
    }

    fn or_environment(&self, variable: &str) -> Option<String> {
        self.argument(variable).and_then(|(_, value)| value).or_else(|| environment(variable))
    }

    /// Returns the preset of the argument, or else of the variable.
    pub(crate) fn read_preset(&self) -> Result<Preset, String> {
        let preset = settings::preset(&|name| self.or_environment(name));
        preset.map(Option::unwrap_or_default).map_err(|error| self.describe(&error))
    }

    fn describe(&self, error: &EnvError) -> String {
        match self.argument(error.variable) {
            Some((name, _)) => format!("{name} (in the environment {}): {}", error.variable, error.problem),
            None => error.to_string(),
        }
    }
}

/// Validated settings.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) config: ClusterConfig,
    pub(crate) preset: Preset,
    pub(crate) is_dry_run: bool,
    /// `None` keeps the limiter's default, which depends on the preset and on `first_window`.
    pub(crate) lost_pods: Option<LostPods>,
    /// The file that the gossip keys were read from.
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) state_dir: Option<PathBuf>,
    pub(crate) admin: Option<SocketAddr>,
    pub(crate) admin_credentials_file: Option<PathBuf>,
    pub(crate) metrics_credentials_file: Option<PathBuf>,
    /// Only the LiteLLM callback has this setting.
    pub(crate) overruns: Option<Overruns>,
}

impl Settings {
    /// Reads the settings from the arguments of `join()`, falling back to the environment.
    ///
    /// # Errors
    /// If a setting is invalid. The message names it.
    pub(crate) fn read(passed: &JoinArguments) -> Result<Self, String> {
        let env = |name: &str| passed.or_environment(name);
        let preset = passed.read_preset()?;
        let (mut config, key_file) = settings::cluster(&env).map_err(|error| passed.describe(&error))?;
        let lost_pods = settings::lost_pods(&env).map_err(|error| passed.describe(&error))?;

        config.insecure = passed.insecure;
        config.interval = passed.interval.unwrap_or(config.interval);
        config.patience = passed.patience.unwrap_or(config.patience);
        if config.seeds != Seeds::Alone {
            config.check().map_err(|error| explain(&error))?;
        }

        let admin = settings::admin(&env).map_err(|error| error.to_string())?;
        // Make the path absolute now, because this worker may first open it after the program has changed its working
        // directory.
        let state_dir = passed.state_dir.clone().or_else(|| settings::state_dir(&env)).map(std::path::absolute);
        let state_dir = state_dir.transpose().map_err(|error| format!("state_dir: {error}"))?;
        let admin_credentials_file = settings::admin_credentials_file(&env).map_err(|error| error.to_string())?;
        let is_dry_run = settings::dry_run(&env).map_err(|error| error.to_string())?;
        Ok(Self {
            config,
            preset,
            is_dry_run,
            lost_pods,
            key_file,
            state_dir,
            admin,
            admin_credentials_file,
            metrics_credentials_file: settings::metrics_credentials_file(&env),
            overruns: None,
        })
    }

    /// Checks that the pod can store the usage of these limits.
    ///
    /// # Errors
    /// If one is a budget, and there is no lasting state directory.
    pub(crate) fn check_storage(&self, templates: &[Template]) -> Result<(), String> {
        let has_budget = templates.iter().flat_map(|template| &template.quotas).any(|quota| quota.budget().is_some());
        match Unstored::of(self.state_dir.as_deref(), &environment) {
            Some(unstored) if has_budget && !self.is_dry_run => Err(unstored.explain("join(state_dir=...)")),
            _ => Ok(()),
        }
    }

    /// Returns whether the pod takes over quota that has no holder (docs/internals/takeover.md).
    pub(crate) fn takes_over(&self) -> bool {
        self.lost_pods.unwrap_or(self.preset.lost_pods(self.config.first_window)) != LostPods::Keep
    }

    /// Returns the pod-wide settings that can differ from the preset.
    pub(crate) fn choices(&self) -> Choices {
        let mut choices = Choices::of_gossip(&self.config, self.lost_pods);
        choices.overruns = self.overruns;
        choices
    }

    /// Returns the pod's identity. A different cluster name, node name or address means a different pod.
    pub(crate) fn fleet_identity(&self) -> String {
        let ClusterConfig { cluster, node, listen, advertise, .. } = &self.config;
        format!("{cluster}\0{node}\0{listen}\0{advertise:?}")
    }

    /// Returns whether there are no other pods.
    pub(crate) fn is_alone(&self) -> bool {
        self.config.seeds == Seeds::Alone
    }

    /// Returns whether remaining quota is passed on at exit, either to other pods or to the restarted process.
    pub(crate) fn has_successor(&self) -> bool {
        !self.is_alone() || self.state_dir.is_some()
    }
}

/// Returns a limiter builder with `QUOTUM_CLOCK_AHEAD` and `QUOTUM_DRY_RUN` applied.
///
/// # Errors
/// If one of them is invalid.
pub(crate) fn builder() -> Result<Builder, String> {
    // A dry run logs its warning as soon as the variable is read.
    if settings::dry_run(&environment) == Ok(true) {
        crate::background::start_log();
    }
    settings::builder(&environment).map_err(|error| error.to_string())
}

/// Formats a join error, replacing the config file's field names with the names of Python's arguments.
pub(crate) fn explain(error: &JoinError) -> String {
    use std::error::Error;
    let cause = error.source().map(|source| format!(": {source}")).unwrap_or_default();
    let names = [
        ("gossip.key_file", "key_file (in the environment QUOTUM_GOSSIP_KEY_FILE)"),
        ("gossip.listen", "listen (QUOTUM_GOSSIP_LISTEN)"),
        ("gossip.advertise", "advertise (QUOTUM_GOSSIP_ADVERTISE)"),
        ("gossip.insecure: true", "insecure=True"),
        ("node.name", "node (QUOTUM_NODE)"),
    ];
    names.iter().fold(format!("{error}{cause}"), |text, (ours, theirs)| text.replace(ours, theirs))
}
