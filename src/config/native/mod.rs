//! quotum's own file, which can name the other inputs. `file.rs` has its fields. This file validates the node, gossip
//! and admin sections, and assembles the [`Config`].
//!
//! Invariant: a [`Config`] contains only validated values.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_saphyr::{Location, Spanned};

use self::file::File;
use self::proxy::placeholder_credential;
use super::model::listen::{ADMIN_PORT, Listen, address_of, is_loopback, loopback};
use super::model::pod::{Config, Flags, Gossip};
use super::model::problem::ConfigError;
use super::model::records::RecordsTarget;
use super::model::scalar::address;
use super::yaml::setting::{Check, Setting, Text, name};
use super::{Deployment, Environment, Pods, Reserve, TokenSource, litellm};
use crate::cluster::{ClusterConfig, KeyRing, Seeds};
use crate::ledger::LostPods;
use crate::ledger::MAX_LEAD;
use crate::pod::kubernetes::{self, ApiServerError};
use crate::pod::operator::METRICS_CREDENTIALS_FILE;
use crate::pod::settings::{self, EnvError};
use crate::{Mode, Preset};

mod auth;
mod classes;
pub(in crate::config) mod deployment;
mod dollars;
mod failover;
pub(super) mod file;
pub(super) mod misplaced;
mod network;
mod proxy;
mod slots;
mod state;
mod wildcards;

/// Returns the configuration, or all of its errors.
///
/// `litellm` is the parsed LiteLLM file, if one was given instead of quotum's own file. Without `env`, only the text is
/// checked, and the result must not be served.
pub(in crate::config) fn check(
    mut file: File,
    litellm: Option<litellm::Read>,
    name: &str,
    env: Option<Environment<'_>>,
    flags: &Flags,
) -> Result<Config, ConfigError> {
    let mut check = Check::new(name, env);
    let litellm_at = file.litellm_config.as_ref().map_or(Location::UNKNOWN, |path| path.referenced);
    let names_litellm = file.litellm_config.is_some();
    let prices_file = check.pick(&None, "", "QUOTUM_PRICES_FILE", file.prices_file, "prices_file");
    let mut litellm =
        file.litellm_config.and_then(|path| check.litellm(path, prices_file.as_ref())).or(litellm).unwrap_or_default();
    let named_preset = check.preset(file.preset, litellm.preset.take()).unwrap_or_default();
    let preset = flags.running.map_or(named_preset, |running| running.preset);
    let gossip = check.gossip(file.gossip, preset, flags);
    check.takes_over = flags.running.map_or(gossip.lost_pods, |running| running.lost_pods) != LostPods::Keep;
    let knows_all_models = !names_litellm || !litellm.deployments.is_empty();

    let prices_file = prices_file.or(litellm.money.prices_file.take());
    if prices_file.is_none() {
        litellm.require_prices_file(check.is_offline());
    }

    check.price_fields = litellm.money.price_fields;
    check.slot_fields = litellm.parallel.fields;
    check.problems.extend(litellm.problems);
    check.switch(settings::parallel);
    let is_dry_run = check.switch(settings::dry_run);

    let names = failover::ModelNames::take(&mut check, &mut file.deployments);
    let (mut deployments, mut weights) = deployment::deployments(&mut check, file.deployments);
    let own_ids: BTreeSet<String> = deployments.iter().map(|deployment| deployment.id.clone()).collect();
    for deployment in litellm.deployments {
        if own_ids.contains(&deployment.id) {
            let message = format!(
                "its deployment `{}` is also listed in this file. Give one of them a different id",
                deployment.id
            );
            check.problem(litellm_at, "litellm_config", message);
        }
        deployments.push(deployment);
    }

    for deployment in &mut deployments {
        deployment.reserve = deployment.written_reserve.take().unwrap_or(Reserve::default_for(preset));
        deployment.infer_counting();
    }
    weights.extend(litellm.weights);
    slots::share(&mut check, &mut deployments);
    deployment::fill_weights(&mut deployments, &weights);
    // An alias copies its deployment, so aliases are added after the slots and weights are final.
    names.apply(&mut check, &mut deployments, knows_all_models);
    auth::check_passthrough(&mut check, &deployments);
    deployment::share_paired_buckets(&mut deployments);

    let mut rls = check.envoy(file.rls, flags.is_ratelimit);
    let embedded_stub = deployments.is_empty() && rls.is_none() && !litellm.has_paused;

    let node = check.node(file.node.name, flags);
    let state_dir = check.pick(&None, "", "QUOTUM_STATE_DIR", file.node.state_dir, "node.state_dir");
    let state_dir = state_dir.map(|folder| PathBuf::from(folder.text));
    let clock_ahead = check.pick(&None, "", "QUOTUM_CLOCK_AHEAD", file.node.clock_ahead, "node.clock_ahead");
    let clock_ahead = check.within(clock_ahead, (Duration::ZERO, MAX_LEAD));

    if let Some(env) = env {
        check.warnings.extend(gossip.choices().warnings(preset, env));
    }

    let is_open = file.proxy.open;
    let (network, warnings) = check.network(&mut file.proxy, &litellm.variables, litellm.is_direct);
    let max_callers = check.pick(&None, "", "QUOTUM_MAX_CALLERS", file.node.max_callers, "node.max_callers");
    let max_callers = check.parsed(max_callers, parse_max_callers).unwrap_or(crate::DEFAULT_CALLERS);
    let mut proxy = check.proxy(file.proxy, litellm.credentials, network, max_callers, flags);
    proxy.default_overruns = preset.into();
    check.price(&mut deployments, prices_file.as_ref(), &proxy.callers);

    // Only a pod that serves the built-in stub keeps its admin port on loopback.
    let loopback_by_default = embedded_stub && check.problems.is_empty();
    let admin =
        check.pick(&flags.admin_listen, "--admin-listen", "QUOTUM_ADMIN_LISTEN", file.admin.listen, "admin.listen");
    let admin_default = if loopback_by_default { loopback(ADMIN_PORT) } else { Listen::Everywhere(ADMIN_PORT) };
    let admin = check.listen(admin).unwrap_or(admin_default);
    let operators =
        check.pick(&None, "", "QUOTUM_ADMIN_CREDENTIALS_FILE", file.admin.credentials_file, "admin.credentials_file");
    if let Some(setting) = &operators {
        // Only the path is kept. The file is read here to report its errors.
        check.credentials(setting);
    }
    let admin_credentials_file = operators.map(|setting| setting.text.into());
    // This file is not read here, because its Secret may come later.
    let scrapers = file.admin.metrics_credentials_file;
    let scrapers = check.pick(&None, "", METRICS_CREDENTIALS_FILE, scrapers, "admin.metrics_credentials_file");
    let metrics_credentials_file = scrapers.map(|setting| setting.text.into());

    let mut remarks = litellm.warnings;
    for deployment in &deployments {
        if is_aws_without_fips(deployment) && check.env.is_some_and(super::model::identity::aws::wants_fips) {
            let id = &deployment.id;
            remarks.push(format!(
                "{name}: AWS_USE_FIPS_ENDPOINT does not change the URL of `{id}`. Write its FIPS endpoint."
            ));
        }
    }
    remarks.extend(wildcards::warnings(&deployments).iter().map(|warning| format!("{name}: {warning}")));
    wildcards::check_credentials(&mut check, &deployments);
    if let Some(rls) = &mut rls {
        rls.metrics = check.metrics(admin, &mut remarks);
    }

    if !check.problems.is_empty() {
        return Err(ConfigError { problems: check.problems });
    }

    remarks.extend(litellm.network_warnings);
    remarks.append(&mut check.warnings);
    if !deployments.is_empty() {
        remarks.extend(warnings);
    }
    remarks.extend(proxy.network.blocked(deployments.iter().map(|deployment| &deployment.upstream)));
    if is_open && (proxy.callers_file.is_some() || proxy.credentials_file.is_some()) {
        remarks.push(format!(
            "{name}: proxy.open has no effect, because proxy.callers_file or proxy.credentials_file is set. \
             Callers need a key."
        ));
    }
    if proxy.usage_log.is_some() && rls.is_some() && deployments.is_empty() {
        remarks.push(format!(
            "{name}: proxy.usage_log has no effect, because the rate limit service writes no usage records and this \
             pod has no deployments."
        ));
    }
    if !check.is_offline()
        && let Some(RecordsTarget::File(path)) = &proxy.usage_log
        && let Some(folder) = path.parent()
        && !folder.as_os_str().is_empty()
        && !folder.is_dir()
    {
        let folder = folder.display();
        remarks
            .push(format!("{name}: proxy.usage_log: the directory {folder} does not exist. A pod needs it to start."));
    }
    if !check.is_offline()
        && let Some(path) = &proxy.callers_file
    {
        remarks.extend(proxy.callers.warnings(path));
        remarks.extend(proxy.callers.model_warnings(path, &deployments));
        if rls.is_some() && deployments.is_empty() && !proxy.callers.describe_slots().is_empty() {
            remarks.push(format!(
                "{}: max_parallel_requests has no effect, because the rate limit service does not support it and \
                 this pod has no deployments.",
                path.display()
            ));
        }
    }

    if state_dir.is_none() {
        remarks.extend(state::warning(name, &proxy.callers, rls.as_ref().map(|rls| &rls.rules)));
    }
    check.unchecked.extend(litellm.unchecked);
    if !check.unchecked.is_empty() {
        remarks.push(format!("{name}: not checked offline: {}", check.unchecked.join(", ")));
    }

    // This comes last, so that a dry run finds the same problems as the real one.
    if is_dry_run {
        remarks.push(settings::DRY_RUN_WARNING.to_owned());
        for deployment in &mut deployments {
            deployment.mode = Mode::Observe;
        }
        if let Some(rls) = &mut rls {
            rls.response_options.shadow_mode = true;
        }
    }

    let mut deployments: Vec<_> = deployments.into_iter().map(Arc::new).collect();
    // `collect` reuses the allocation of the much larger `Deployment` values, and this vector is long-lived.
    deployments.shrink_to_fit();
    let files = [litellm.files, check.files].concat();
    Ok(Config {
        preset: named_preset,
        is_dry_run,
        node,
        state_dir,
        unstored: None,
        clock_ahead,
        gossip,
        proxy,
        admin,
        admin_credentials_file,
        metrics_credentials_file,
        rls,
        deployments,
        embedded_stub,
        remarks,
        files,
    })
}

fn is_aws_without_fips(deployment: &Deployment) -> bool {
    let access = &deployment.access;
    let has_aws_credentials = access.aws.is_some() || matches!(access.token, Some(TokenSource::Aws(_)));
    let host = deployment.upstream.host().unwrap_or_default();
    (has_aws_credentials || host.contains("bedrock")) && !host.contains("-fips")
}

impl Check<'_> {
    /// Returns whether a variable that has no field is on. It reports an invalid value.
    fn switch(&mut self, read: fn(Environment<'_>) -> Result<bool, EnvError>) -> bool {
        self.env.map_or(Ok(false), read).unwrap_or_else(|EnvError { variable, problem }| {
            let setting = Setting { text: String::new(), place: "environment".into(), field: variable.into() };
            self.reject(&setting, problem);
            false
        })
    }

    /// Reads LiteLLM's file.
    fn litellm(&mut self, path: Spanned<String>, prices_file: Option<&Setting>) -> Option<litellm::Read> {
        let setting = self.written(path, "litellm_config");
        if self.skip_if_offline(&setting.field, &setting.text) {
            // The file may contain a master key, so assume that the proxy port requires authentication.
            return Some(litellm::Read { credentials: vec![placeholder_credential()], ..litellm::Read::default() });
        }

        let own = (PathBuf::from(&setting.text), super::stamp_of(Path::new(&setting.text)));
        let text = self.read(&setting)?;
        let mut read = litellm::read(&text, &setting.text, self.env, prices_file.map(|file| file.text.as_str()));
        read.files.insert(0, own);
        Some(read)
    }

    /// Returns the preset of the variable, or else of this file, or else of LiteLLM's file.
    fn preset(&mut self, file: Text, litellm: Option<Setting>) -> Option<Preset> {
        let own = self.pick(&None, "", "QUOTUM_PRESET", file, "preset");
        if let (Some(own), Some(Setting { text, place, field })) = (&own, &litellm)
            && own.text != *text
        {
            self.warnings.push(format!(
                "{place}: `{field}: {text}` has no effect, because {} ({}) sets {}. Remove one of the two.",
                own.field, own.place, own.text
            ));
        }
        self.parsed(own.or(litellm), settings::parse_preset)
    }

    fn node(&mut self, file: Text, flags: &Flags) -> String {
        let setting = self.pick(&flags.node, "--node", "QUOTUM_NODE", file, "node.name");
        self.parsed(setting, name).unwrap_or_else(|| ClusterConfig::new(Seeds::Alone).node)
    }

    fn gossip(&mut self, file: self::file::Gossip, preset: Preset, flags: &Flags) -> Gossip {
        let defaults = ClusterConfig::new(Seeds::Alone).preset(preset);

        let cluster = self.pick(&flags.cluster, "--cluster", "QUOTUM_CLUSTER", file.cluster, "gossip.cluster");
        let cluster = self.parsed(cluster, name).unwrap_or(defaults.cluster);
        let listen =
            self.pick(&flags.gossip_listen, "--gossip-listen", "QUOTUM_GOSSIP_LISTEN", file.listen, "gossip.listen");
        let listen = self.listen(listen).unwrap_or(Listen::Everywhere(defaults.listen.port()));
        let advertise = self.pick(
            &flags.gossip_advertise,
            "--gossip-advertise",
            "QUOTUM_GOSSIP_ADVERTISE",
            file.advertise,
            "gossip.advertise",
        );
        let advertise = self.parsed(advertise, |text| match own_address(text, listen)? {
            at if at.ip().is_unspecified() || at.port() == 0 => {
                Err(format!("`{text}` is not an address that peers can send to. Use this pod's own IP and port"))
            }
            at => Ok(at),
        });

        let key_file = self.pick(
            &flags.gossip_key_file,
            "--gossip-key-file",
            "QUOTUM_GOSSIP_KEY_FILE",
            file.key_file,
            "gossip.key_file",
        );
        let path = key_file.as_ref().map(|setting| PathBuf::from(&setting.text));
        let keys = key_file.and_then(|setting| self.keys(&setting)).unwrap_or_else(KeyRing::unkeyed);

        let (seeds, advertise) = self.seeds(file.seeds, flags, listen, advertise);
        let pods = self.pods(file.pods, &seeds);
        let has_peers = seeds != Seeds::Alone || pods.is_some();
        let is_unprotected = !keys.is_keyed() && !file.insecure && !is_loopback(listen);
        // The ring also has no key if the key file was skipped offline, or has an error that is already reported.
        if has_peers && is_unprotected && !self.is_offline() && self.problems.is_empty() {
            self.problem(
                Location::UNKNOWN,
                "gossip.key_file",
                "is required when gossip listens on an address other than loopback. Provide a key file, or set \
                 gossip.insecure: true if only trusted hosts can reach the port",
            );
        }

        let interval = self.pick(&None, "", "QUOTUM_GOSSIP_INTERVAL", file.interval, "gossip.interval");
        let absent_for = self.pick(&None, "", "QUOTUM_ABSENT_FOR", file.absent_for, "gossip.absent_for");
        let lost_pods = self.pick(&None, "", "QUOTUM_LOST_PODS", file.lost_pods, "gossip.lost_pods");
        let on_silence = self.pick(&None, "", "QUOTUM_ON_SILENCE", file.on_silence, "gossip.on_silence");
        let patience = self.pick(&None, "", "QUOTUM_PATIENCE", file.patience, "gossip.patience");
        let first_window = self.pick(&None, "", "QUOTUM_FIRST_WINDOW", file.first_window, "gossip.first_window");
        let first_window = self.parsed(first_window, settings::first_window).unwrap_or(defaults.first_window);
        Gossip {
            cluster,
            listen,
            advertise,
            seeds,
            pods,
            interval: self.parsed(interval, settings::gossip_interval).unwrap_or(defaults.interval),
            keys,
            key_file: path,
            insecure: file.insecure,
            absent_for: self.parsed(absent_for, settings::absent_for).unwrap_or(defaults.absent_for),
            lost_pods: self.parsed(lost_pods, settings::parse_lost_pods).unwrap_or(preset.lost_pods(first_window)),
            on_silence: self.parsed(on_silence, settings::on_silence).unwrap_or(defaults.on_silence),
            patience: self.parsed(patience, settings::patience).unwrap_or(defaults.patience),
            first_window,
        }
    }

    fn seeds(
        &mut self,
        file: Option<Spanned<Vec<Spanned<String>>>>,
        flags: &Flags,
        listen: Listen,
        advertise: Option<SocketAddr>,
    ) -> (Seeds, Option<SocketAddr>) {
        let list = file.as_ref().map(|list| self.place(list.referenced));
        let joined = file.as_ref().map(|list| {
            let entries = Vec::from_iter(list.value.iter().map(|entry| entry.value.as_str()));
            Spanned::new(entries.join(","), list.referenced, list.defined)
        });
        let picked = self.pick(&flags.seeds, "--seeds", "QUOTUM_SEEDS", joined, "gossip.seeds");

        // The file's entries are read one by one, so that an error names its line.
        let entries = match picked.filter(|setting| setting.field != "gossip.seeds") {
            Some(Setting { text, place, field }) => text
                .split(',')
                .map(str::trim)
                .filter(|entry| !entry.is_empty())
                .map(|entry| Setting { text: entry.into(), place: place.clone(), field: field.clone() })
                .collect(),
            None => file
                .map_or_else(Vec::new, |list| list.value)
                .into_iter()
                .enumerate()
                .map(|(i, entry)| self.written(entry, format!("gossip.seeds[{i}]")))
                .collect::<Vec<_>>(),
        };

        let Some(first) = entries.first() else { return (Seeds::Alone, advertise) };
        // Errors of the list as a whole are reported at the list, not at its first entry.
        let is_from_file = first.place != "environment" && first.place != "flag";
        let list_place = if is_from_file { list } else { None };
        let whole = Setting {
            text: String::new(),
            place: list_place.unwrap_or(first.place.clone()),
            field: first.field.split('[').next().unwrap_or_default().to_owned(),
        };

        let before = self.problems.len();
        for entry in &entries {
            if let Err(error) = Seeds::parse(&[&entry.text]) {
                self.reject(entry, error.to_string());
            }
        }
        if self.problems.len() > before {
            return (Seeds::Alone, advertise);
        }

        let texts: Vec<&str> = entries.iter().map(|entry| entry.text.as_str()).collect();
        let seeds = Seeds::parse(&texts).map_err(|error| self.reject(&whole, error.to_string()));
        let seeds = seeds.unwrap_or(Seeds::Alone);

        let Seeds::Static(addresses) = &seeds else { return (seeds, advertise) };
        let advertise = advertise.or_else(|| seeds.own(address_of(listen)));
        match advertise {
            // The pod's environment may set its address at run time.
            None if self.is_offline() => {}
            None => self.reject(
                &whole,
                "cannot identify this pod in the static list: exactly one entry must be an address of this \
                 machine with the port of gossip.listen. Set gossip.advertise (or QUOTUM_GOSSIP_ADVERTISE) to \
                 this pod's entry",
            ),
            Some(own) if !addresses.contains(&own) => {
                self.reject(
                    &whole,
                    format!(
                        "a static list must include every pod, but gossip.advertise ({own}) is not in it. Add \
                         that address"
                    ),
                );
            }
            Some(_) if matches!(listen, Listen::At(at) if at.port() == 0) => {
                self.reject(
                    &whole,
                    "a static list needs a fixed port. Set the port of gossip.listen to the one in the list, not 0",
                );
            }
            Some(_) => {}
        }

        (seeds, advertise)
    }

    /// Returns the settings for discovery through the Kubernetes API server, or `None` if it is not used.
    fn pods(&mut self, file: Text, seeds: &Seeds) -> Option<Pods> {
        let setting = self.pick(&None, "", "QUOTUM_PODS", file, "gossip.pods")?;
        if matches!(seeds, Seeds::Static(_)) {
            self.reject(
                &setting,
                "cannot be combined with a static list of addresses in gossip.seeds. Remove one of the two",
            );
            return None;
        }
        if seeds.has_sites() {
            self.reject(
                &setting,
                "cannot be combined with several DNS names in gossip.seeds, because the Kubernetes API lists only one \
                 cluster's pods. Remove this setting",
            );
            return None;
        }

        if let Err(message) = kubernetes::check_selector(&setting.text, "quotum") {
            self.reject(&setting, message);
            return None;
        }

        match Pods::find(setting.text.clone(), self.env?) {
            Ok(pods) => Some(pods),
            Err(ApiServerError::Namespace(error)) => self.usable(&setting, Err(error)),
            Err(error @ ApiServerError::NotInKubernetes) => {
                self.reject(&setting, error.to_string());
                None
            }
        }
    }
}

fn parse_max_callers(text: &str) -> Result<usize, String> {
    const MAX: usize = 100_000_000;
    let number = crate::pod::quantity::whole_amount(text).and_then(|number| number.try_into().ok());
    let number = number.filter(|number| (1..=MAX).contains(number));
    number.ok_or_else(|| format!("`{text}` is not valid; it must lie between 1 and {MAX}. Write only digits"))
}

/// Parses the advertised address. Kubernetes gives a pod only its IP, so the port defaults to the listening port.
fn own_address(text: &str, listen: Listen) -> Result<SocketAddr, String> {
    text.parse::<IpAddr>().map_or_else(|_| address(text), |ip| Ok((ip, address_of(listen).port()).into()))
}
