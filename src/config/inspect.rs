//! `quotum check-config`: detection of a file's kind, its validation, and a summary of its contents.

use std::path::Path;

use super::callers;
use super::envoy::rules;
use super::model::callers::Callers;
use super::model::issuers::Issuer;
use super::model::pod::Flags;
use super::model::problem::{ConfigError, Problem};
use super::model::rules::Rules;
use super::model::rules::files::{RuleFile, Selection};
use super::model::rules::merge::{Kind, Report};
use super::model::secret_files::{self, FileError};
use super::yaml::setting::Check;
use super::yaml::tree::Tree;
use super::{Checked, Environment, checked, environment, file_error, understood};
use crate::ledger::FirstWindow;
use crate::membership::closed::{hours_and_minutes, longest_closure};
use crate::pod::storage::Unstored;

/// Top-level fields that only a configuration has.
pub(super) const CONFIG_FIELDS: [&str; 8] =
    ["deployments", "litellm_config", "model_list", "rls", "proxy", "gossip", "admin", "node"];

/// Checks a configuration, a callers file, a rule file or a directory of rule files, and returns the lines to print, with the
/// verdict first. If `offline`, environment variables and files referenced by the configuration are not read.
///
/// # Errors
/// Lists every problem, including invalid rules that a pod would skip.
pub fn check_path(path: &Path, offline: bool) -> Result<Vec<String>, ConfigError> {
    let env: Option<Environment<'_>> = if offline { None } else { Some(&environment) };
    let name = path.display().to_string();

    if path.is_dir() {
        let mut check = Check::new(&name, env);
        let merges = check.is_enabled("MERGE_DOMAIN_CONFIG");
        let selection = check.selection(false);
        if !check.problems.is_empty() {
            return Err(ConfigError { problems: check.problems });
        }
        return Ok([rules_at(path, selection, merges)?, check.warnings].concat());
    }

    // A pipe can be read only once.
    let bytes = secret_files::read(path).map_err(|error| file_error(path, error))?;
    let fields = top_level_fields(&rules::decode(path, bytes.clone()).unwrap_or_default());
    let has = |names: &[&str]| fields.iter().any(|field| names.contains(&field.as_str()));

    if has(&["domain", "descriptors"]) && !has(&CONFIG_FIELDS) {
        let file = RuleFile { path: path.into(), is_optional: false, bytes: Ok(bytes) };
        let (rules, reports) = rules::read(vec![file], false);
        return describe_rules(path, &rules, reports);
    }

    if has(&["keys", "callers", "issuers", "overruns", "missing_label"]) && !has(&CONFIG_FIELDS) {
        let text = secret_files::text(path, bytes).map_err(|error| file_error(path, error))?;
        let callers = callers::parse(&text, &name).map_err(|problems| ConfigError { problems })?.unwrap_or_default();
        let summary = describe_callers(path, &callers);
        let limits = [
            callers.describe_quotas(),
            callers.describe_budgets(),
            callers.describe_slots(),
            callers.describe_access(),
            callers.describe_dry_run(),
        ]
        .concat();
        return Ok([summary, callers.warnings(path), limits, time_zone_note(&callers, &[])].concat());
    }

    let text = secret_files::text(path, bytes).map_err(|error| file_error(path, error))?;
    let read = |env: Option<Environment<'_>>| understood(&text, &name, env, &Flags::default());
    let config = if offline { read(None) } else { super::with_process_environment(|env| read(Some(env))) }?;

    let mut named = super::model::capacity::of_deployments(&config);
    named.extend(first_window_warnings(&name, &config));
    named.extend(storage_warning(&name, &config, env.unwrap_or(&|_| None)));
    if !offline {
        named.extend(config.proxy.callers_file.iter().flat_map(|path| describe_callers(path, &config.proxy.callers)));
        named.extend(config.proxy.callers.describe_quotas());
        named.extend(config.proxy.callers.describe_budgets());
        named.extend(config.proxy.callers.describe_slots());
        named.extend(config.proxy.callers.describe_access());
        named.extend(config.proxy.callers.describe_dry_run());
        named.extend(time_zone_note(&config.proxy.callers, &config.deployments));
        if let Some(rls) = &config.rls
            && rls.xds.is_none()
        {
            named.extend(rules_at(&rls.path, rls.selection, rls.merges)?);
        }
    }

    let has_unread_limits =
        offline && ["callers_file", "litellm_config", "include"].iter().any(|field| text.contains(field));
    named.extend(super::promises::describe(&name, &config, !has_unread_limits));

    let Checked { deployments, understood, remarks } = checked(config);
    let note = if offline { " (checked offline)" } else { "" };
    let verdict = format!("{name}: fine{note}, {}", count(deployments, "deployment"));
    Ok([vec![verdict], remarks, understood, named].concat())
}

/// Returns a warning for each deployment that a new fleet can keep closed for over a minute. It does not depend on the
/// seeds, because manifests set those outside the file. A running pod warns only if a window is in fact closed.
pub(super) fn first_window_warnings(name: &str, config: &super::Config) -> Vec<String> {
    if config.gossip.first_window != FirstWindow::Wait {
        return Vec::new();
    }

    let warnings = config.deployments.iter().filter_map(|deployment| {
        let closures =
            deployment.quotas.iter().filter_map(|quota| Some((longest_closure(*quota, deployment.mode)?, quota)));
        let (longest, quota) = closures.max_by_key(|(longest, _)| *longest)?;
        let later = if quota.slices().release_steps > 1 { ", and then gets only the later releases" } else { "" };
        Some(format!(
            "{name}: with first_window: wait, a new fleet rejects every request to `{}` ({quota}) for up to {}{later}. \
             To serve at once, start it with QUOTUM_FIRST_WINDOW=admit (gossip.first_window), which counts the window \
             from zero. Unless you set lost_pods, add QUOTUM_LOST_PODS=keep.",
            deployment.id,
            hours_and_minutes(longest)
        ))
    });
    warnings.collect()
}

/// Returns a warning if a pod would not start because it could not store its budgets. It is no error here, because the
/// pod's variables and volumes may differ from this machine's.
fn storage_warning(name: &str, config: &super::Config, env: Environment<'_>) -> Option<String> {
    let unstored = Unstored::of(config.state_dir.as_deref(), env).filter(|_| config.enforces_budgets())?;
    Some(format!("{name}: warning: {}. A pod does not start without that.", unstored.explain(super::STATE_DIR)))
}

/// Returns a line if any caller's limit or any budget has a time zone. Only a running pod knows whether it is new.
fn time_zone_note(
    callers: &super::model::callers::Callers,
    deployments: &[std::sync::Arc<super::model::deployment::Deployment>],
) -> Vec<String> {
    let rules = callers.rules.iter().map(|rule| (&rule.quotas, &rule.budgets));
    let own = rules.chain(callers.keys.values().map(|key| (&key.quotas, &key.budgets)));
    let own = own.flat_map(|(quotas, budgets)| {
        quotas.iter().map(|limit| limit.kind()).chain(budgets.iter().map(|limit| limit.kind()))
    });
    let shared = deployments.iter().flat_map(|deployment| &deployment.dollars.budgets);
    let shared = shared.flat_map(|budget| &budget.limits).map(|limit| limit.kind());

    let has_zone = own.chain(shared).any(|kind| kind.zone().is_some_and(|zone| zone != crate::quota::Zone::UTC));
    Vec::from_iter(has_zone.then(|| "  a limit whose time_zone is added or changed counts its usage from zero".into()))
}

/// Returns the top-level field names. For invalid YAML, returns what precedes the colon in each unindented line.
pub(super) fn top_level_fields(text: &str) -> Vec<String> {
    let (text, _) = rules::first_document(text);
    let options = super::yaml::options(&text, serde_saphyr::DuplicateKeyPolicy::PassThrough);
    match serde_saphyr::from_str_with_options(&text, options) {
        Ok(Tree::Map(fields)) => fields.into_iter().map(|(name, _)| name).collect(),
        Ok(_) => Vec::new(),
        Err(_) => {
            let names = text.lines().filter_map(|line| Some(line.split_once(':')?.0));
            names.map(|name| name.trim_start_matches("{ ").trim_matches(['{', '"', '\'']).to_owned()).collect()
        }
    }
}

fn rules_at(path: &Path, selection: Selection, merges: bool) -> Result<Vec<String>, ConfigError> {
    let (rules, reports) = rules::load(path, selection, merges).map_err(|error| {
        let unreadable = matches!(error, FileError::Unreadable(..));
        let message = format!("{error}. A pod has no rules until it can be read");
        let problem = Problem { place: path.display().to_string(), field: "rls.rules".into(), message, unreadable };
        ConfigError { problems: vec![problem] }
    })?;
    describe_rules(path, &rules, reports)
}

fn describe_rules(path: &Path, rules: &Rules, reports: Vec<Report>) -> Result<Vec<String>, ConfigError> {
    let (warnings, errors): (Vec<_>, Vec<_>) = reports.into_iter().partition(|report| report.kind == Kind::Warning);
    if !errors.is_empty() {
        return Err(ConfigError { problems: errors.into_iter().flat_map(|report| report.problems).collect() });
    }

    let kind = if path.is_dir() { "directory of rule files" } else { "rule file" };
    let mut lines = vec![format!("{}: fine, {kind} with {}", path.display(), count(rules.0.len(), "domain"))];
    lines.extend(warnings.iter().map(|warning| format!("warning: {}", warning.details())));
    lines.extend(rules.0.iter().map(|(name, level)| format!("  domain {name}: {}", count(level.limits(), "limit"))));
    Ok(lines)
}

fn describe_callers(path: &Path, callers: &Callers) -> Vec<String> {
    let keys = count(callers.keys.len(), "key");
    let rules = count(callers.rules.len(), "rule");
    let issuers = match callers.issuers.len() {
        0 => String::new(),
        number => format!(", {}", count(number, "issuer")),
    };
    let summary = format!("{}: fine, callers file with {keys}{issuers} and {rules}", path.display());

    let issuers = callers.issuers.iter().map(Issuer::describe).collect();
    [vec![summary], super::model::capacity::of_callers(callers), issuers].concat()
}

fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
