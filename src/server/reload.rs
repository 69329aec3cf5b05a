//! Hot reload of the configuration.
//!
//! Invariant: a file with any error changes nothing, and the error is logged with its file, line and field.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::Limiter;
use crate::ledger::LostPods;
use crate::poison::IgnorePoison;
use crate::protocols::deployments::history::is_long_fixed;
use tokio::signal::unix::Signal;

use super::admin::Admin;
use super::lifecycle::{Pod, builder};
use super::proxy::Proxy;
use super::upstream::client::Client;
use super::upstream::clients::{self, Clients};
use super::watched_files;
use crate::config::model::secret_files::FileError;
use crate::config::model::summary;
use crate::config::{Config, ConfigError, Deployment, Source, Timeouts, stamp_of};
use crate::pod::reread::Files;
use crate::telemetry::{ReloadState, Telemetry};

/// How often the files are polled. Kubernetes itself takes up to a minute to deliver a changed ConfigMap. Contents are
/// compared instead of modification times, because a ConfigMap is updated by swapping a symlink.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

type MakeClient = dyn Fn(&Deployment) -> Client + Send + Sync;

/// The components that a reload updates.
pub(crate) struct Reload {
    pub(super) source: Source,
    pub(super) limiter: Limiter,
    pub(super) proxy: Arc<Proxy>,
    pub(super) admin: Arc<Admin>,
    pub(super) telemetry: Arc<Telemetry>,
    pub(super) result: ReloadState,
    pub(super) client: Box<MakeClient>,
    pub(super) state: Mutex<State>,
}

/// The result of the last reload.
pub(super) struct State {
    /// The active configuration.
    running: Config,
    /// The configuration's files, each with a hash of its contents when it was last read.
    seen: Vec<(PathBuf, Option<u64>)>,
    /// The error, if the last reload was rejected. While it is set, every poll reloads, because the error may be in a
    /// file that is not in `seen`.
    refused: Option<String>,
    clients: Clients,
}

/// The reason why a reload was rejected.
type ReloadError = Box<dyn std::error::Error + Send + Sync>;

impl State {
    pub(super) fn new(running: Config, clients: Clients) -> Mutex<Self> {
        Mutex::new(Self { seen: running.files.clone(), running, refused: None, clients })
    }
}

impl fmt::Debug for Reload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reload").field("source", &self.source).finish_non_exhaustive()
    }
}

impl Pod {
    /// Returns a function that reloads the configuration and the files it refers to on the calling thread, as SIGHUP
    /// does. Used by the simulator. Pass the same arguments that the pod was created with.
    pub fn into_reloader<C>(self, config: Config, source: Source, client: C) -> impl Fn()
    where
        C: Fn(Timeouts) -> Client + Send + Sync + 'static,
    {
        let callers = Some(&self.proxy.callers);
        let files = watched_files::files(&config, self.cluster.as_ref(), &self.credentials, callers, None, None, None);
        let reload = Reload::new(self, config, source, Box::new(move |deployment| client(deployment.timeouts)));
        move || {
            files.reload_blocking();
            reload.check(true);
        }
    }
}

impl Reload {
    pub(super) fn new(pod: Pod, config: Config, mut source: Source, client: Box<MakeClient>) -> Self {
        source.flags.running = Some(crate::config::Running {
            preset: config.preset,
            lost_pods: config.gossip.lost_pods,
            unstored: config.unstored,
        });
        let Pod { limiter, proxy, admin, telemetry, clients, .. } = pod;
        let result = telemetry.reload_states().add();
        Self { state: State::new(config, clients), source, limiter, proxy, admin, result, telemetry, client }
    }

    /// Checks for changes every few seconds, and immediately on SIGHUP. Never returns.
    pub(crate) async fn watch(self, files: Arc<Files>, mut hangup: Signal) {
        let this = Arc::new(self);
        loop {
            let forced = tokio::select! {
                biased;
                signal = hangup.recv() => signal.is_some(),
                () = tokio::time::sleep(POLL_INTERVAL) => false,
            };

            if forced {
                files.reload().await;
            }
            let this = this.clone();
            let _ = tokio::task::spawn_blocking(move || this.check(forced)).await;
            if forced {
                // The callers file may have been waiting for a price.
                files.reload().await;
            }
        }
    }

    /// Reloads the configuration if one of its files has changed, or unconditionally if `forced` (SIGHUP).
    fn check(&self, forced: bool) {
        let mut state = self.state.lock().ignore_poison();
        let Some(file) = self.source.file() else {
            if forced {
                tracing::warn!(
                    event = "config_without_file",
                    "cannot reload: there is no configuration file. Start quotum with --config to enable \
                     reloading"
                );
            }
            return;
        };

        let name = file.display().to_string();
        let stamps: Vec<_> = state.seen.iter().map(|(path, _)| (path.clone(), stamp_of(path))).collect();
        let is_same = stamps == state.seen && state.refused.is_none();
        // A pipe can be read only once.
        let is_pipe = std::fs::metadata(&file).is_ok_and(|about| !about.is_file() && !about.is_dir());
        if !forced && (is_same || is_pipe) {
            return;
        }

        state.seen = stamps;
        let applied = self.apply(&mut state);
        let refused = applied.as_ref().err().map(ToString::to_string);
        let is_known = refused.is_some() && refused == state.refused;
        state.refused = refused;

        // The log line comes last, so that the status and the metrics already agree with it.
        match applied {
            // Every poll retries a rejected configuration, so the same error is reported again only on SIGHUP.
            Err(_) if is_known && !forced => {}
            Ok(changes) => {
                let changes = changes.unwrap_or_else(|| "nothing changed".into());
                self.telemetry.reloaded("changed");
                self.result.accept();
                tracing::info!(event = "config_changed", file = name, "configuration reloaded: {changes}");
            }
            Err(error) => {
                self.telemetry.reloaded("refused");
                let shown = match error.downcast_ref::<ConfigError>() {
                    Some(error) => summary::of(&error.problems),
                    None => format!("{name}: {error}"),
                };
                self.result.reject(&name, shown);
                tracing::error!(
                    event = "config_refused",
                    file = name,
                    "configuration reload rejected; keeping the previous configuration: {error}"
                );
            }
        }
    }

    /// Loads and applies the configuration, and returns a summary of the changes.
    fn apply(&self, state: &mut State) -> Result<Option<String>, ReloadError> {
        let config = self.source.load()?;
        // Reject new certificate errors, so that a half-rotated certificate does not replace a working one.
        let known = tls_errors(&state.running);
        if let Some(error) = tls_errors(&config).into_iter().find(|error| !known.contains(error)) {
            return Err(error.clone().into());
        }

        let limiter = self.limiter.reconfigure(builder(&config.deployments))?;
        let State { running, seen, clients, .. } = state;
        self.proxy
            .set_deployments(&config.deployments, &limiter, |deployment| clients.get(deployment, &self.client))?;
        clients.retain(&config.deployments);

        clients::log_egress(&running.proxy, &running.deployments, &config.deployments);
        for remark in config.remarks.iter().filter(|remark| !running.remarks.contains(remark)) {
            tracing::warn!(event = "config_remark", "{remark}");
        }
        running.remarks.clone_from(&config.remarks);
        let fixed = needs_restart(running, &config);
        if !fixed.is_empty() {
            tracing::warn!(
                event = "restart_needed",
                "these changes take effect only after a restart: {}",
                fixed.join(", ")
            );
        }

        let changes = changes(&running.deployments, &config.deployments, &limiter);
        self.admin.set_limiter(limiter);
        // The settings that need a restart keep their old values, so that later reloads report them again.
        running.deployments = config.deployments;
        *seen = config.files;
        Ok(changes)
    }
}

/// Returns the errors of the certificate files that a LiteLLM configuration names.
fn tls_errors(config: &Config) -> Vec<&FileError> {
    let all = config.deployments.iter().filter_map(|deployment| deployment.tls.as_ref());
    all.flat_map(|tls| &tls.errors).collect()
}

/// Describes which deployments were added, changed or removed, and when changed limits take effect.
fn changes(before: &[Arc<Deployment>], after: &[Arc<Deployment>], limiter: &Limiter) -> Option<String> {
    let mut known: BTreeMap<&str, &Arc<Deployment>> =
        before.iter().map(|deployment| (deployment.id.as_str(), deployment)).collect();
    let mut lines = Vec::new();
    for deployment in after {
        match known.remove(deployment.id.as_str()) {
            None => lines.push(format!("{} added", deployment.id)),
            Some(known) if known != deployment => lines.push(format!("{} changed", deployment.id)),
            Some(_) => {}
        }
    }
    for deployment in before.iter().filter(|deployment| known.contains_key(deployment.id.as_str())) {
        lines.push(format!("{} removed", deployment.id));
    }

    let now = limiter.now();
    for limit in limiter.status().limits {
        for switch in &limit.switches {
            let mut line =
                format!("the limit of {} changes to {} in {:?}", limit.name, switch.to, switch.at.since(now));
            // If only the amount changes, a takeover applies it in the running window (docs/internals/takeover.md).
            let is_amount = switch.from.is_some_and(|from| from.with_amount(switch.to.amount()) == switch.to);
            if is_amount
                && is_long_fixed(switch.to)
                && limiter.with_ledger(|ledger, _| ledger.lost_pods()) != LostPods::Keep
            {
                line += " at the latest, and normally as soon as every pod has that amount";
            }
            if lines.last() != Some(&line) {
                lines.push(line); // Several quotas may switch to the same new one.
            }
        }
    }

    (!lines.is_empty()).then(|| lines.join(", "))
}

/// Returns the fields that have changed and need a restart.
fn needs_restart(running: &Config, read: &Config) -> Vec<&'static str> {
    let old_gossip = &running.gossip;
    let new_gossip = &read.gossip;
    let old_proxy = &running.proxy;
    let new_proxy = &read.proxy;
    let old_rls = running.rls.as_ref();
    let new_rls = read.rls.as_ref();

    let parts = [
        ("preset", running.preset != read.preset),
        ("node.name", running.node != read.node),
        ("node.state_dir", running.state_dir != read.state_dir),
        ("node.clock_ahead", running.clock_ahead != read.clock_ahead),
        ("node.max_callers", old_proxy.max_callers != new_proxy.max_callers),
        ("gossip.cluster", old_gossip.cluster != new_gossip.cluster),
        ("gossip.listen", old_gossip.listen != new_gossip.listen),
        ("gossip.advertise", old_gossip.advertise != new_gossip.advertise),
        ("gossip.seeds", old_gossip.seeds != new_gossip.seeds),
        ("gossip.pods", old_gossip.pods != new_gossip.pods),
        ("gossip.interval", old_gossip.interval != new_gossip.interval),
        ("gossip.key_file", old_gossip.key_file != new_gossip.key_file),
        ("gossip.insecure", old_gossip.insecure != new_gossip.insecure),
        ("gossip.absent_for", old_gossip.absent_for != new_gossip.absent_for),
        ("gossip.lost_pods", old_gossip.lost_pods != new_gossip.lost_pods),
        ("gossip.on_silence", old_gossip.on_silence != new_gossip.on_silence),
        ("gossip.patience", old_gossip.patience != new_gossip.patience),
        ("gossip.first_window", old_gossip.first_window != new_gossip.first_window),
        ("proxy.listen", old_proxy.listen != new_proxy.listen),
        ("proxy.credentials_file", old_proxy.credentials_file != new_proxy.credentials_file),
        ("proxy.callers_file", old_proxy.callers_file != new_proxy.callers_file),
        ("proxy.tls", old_proxy.tls.as_ref().map(|tls| &tls.pair) != new_proxy.tls.as_ref().map(|tls| &tls.pair)),
        ("proxy.upstream_ca", old_proxy.upstream_ca != new_proxy.upstream_ca),
        ("proxy.forward_proxy", old_proxy.network.is_direct != new_proxy.network.is_direct),
        ("proxy.cors_origins", old_proxy.cors_origins != new_proxy.cors_origins),
        ("proxy.uncharged", old_proxy.uncharged != new_proxy.uncharged),
        ("proxy.usage_log", old_proxy.usage_log != new_proxy.usage_log),
        ("proxy.max_body", old_proxy.max_body != new_proxy.max_body),
        ("proxy.max_bodies", old_proxy.max_bodies != new_proxy.max_bodies),
        ("proxy timeouts or size limits", old_proxy.bounds != new_proxy.bounds),
        ("proxy.linger", old_proxy.linger != new_proxy.linger),
        ("proxy.drain", old_proxy.drain != new_proxy.drain),
        ("proxy.upstream_http", running.proxy.network.is_http1 != read.proxy.network.is_http1),
        ("admin.listen", running.admin != read.admin),
        ("admin.credentials_file", running.admin_credentials_file != read.admin_credentials_file),
        ("admin.metrics_credentials_file", running.metrics_credentials_file != read.metrics_credentials_file),
        ("rls.listen", old_rls.map(|rls| rls.grpc) != new_rls.map(|rls| rls.grpc)),
        ("rls.http", old_rls.map(|rls| rls.http) != new_rls.map(|rls| rls.http)),
        ("rls.rules", old_rls.map(|rls| &rls.path) != new_rls.map(|rls| &rls.path)),
        ("rls.domains", old_rls.map(|rls| &rls.response_options) != new_rls.map(|rls| &rls.response_options)),
        ("general_settings.master_key", old_proxy.fixed_credentials != new_proxy.fixed_credentials),
    ];
    let variables = (
        "the proxy variables, SSL_CERT_FILE or SSL_CERT_DIR",
        !old_proxy.network.has_same_variables(&new_proxy.network),
    );
    parts.into_iter().chain([variables]).filter(|(_, differs)| *differs).map(|(name, _)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Flags, parse};

    #[test]
    fn changes_that_need_a_restart_are_listed() {
        let read = |rest: &str| {
            let limits = "limits: [{ unit: tokens, amount: 1, window: 1s }]";
            let text = format!("deployments: [{{ model: m, upstream: 'http://h/v1', {limits} }}]\n{rest}");
            parse(&text, "q.yaml", &|_| None, &Flags::default()).unwrap()
        };
        let usual = read("");
        assert_eq!(needs_restart(&usual, &usual), Vec::<&str>::new());
        let told = |rest: &str| needs_restart(&usual, &read(rest));
        assert_eq!(told("proxy: { max_bodies: 2GiB }"), ["proxy.max_bodies"]);
        assert_eq!(
            told("proxy: { drain: 5s, timeouts: { idle: 5s } }"),
            ["proxy timeouts or size limits", "proxy.drain"]
        );
        assert_eq!(told("gossip: { patience: 5s }\nadmin: { listen: '[::1]:1' }"), ["gossip.patience", "admin.listen"]);
        let litellm = |key: &str| {
            let text = format!(
                "general_settings: {{ master_key: {key} }}\nmodel_list: [{{ model_name: m, litellm_params: {{ model: gpt-4, api_key: k }} }}]"
            );
            parse(&text, "l.yaml", &|_| None, &Flags::default()).unwrap()
        };
        assert_eq!(needs_restart(&litellm("a"), &litellm("b")), ["general_settings.master_key"]);
    }
}
