//! The sentences of `check-config` that state which guarantees a configuration has.
//!
//! Invariant: each sentence follows from docs/guarantees.md, and names the setting that decides it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::model::callers::{Observed, name_some};
use super::model::deployment::Deployment;
use super::model::pod::Config;
use crate::cluster::Seeds;
use crate::layer::Reserve;
use crate::layer::parts::Overruns;
use crate::ledger::{FirstWindow, LostPods, OnSilence};
use crate::pod::{alone, preset};
use crate::protocols::deployments::history::is_long_fixed;
use crate::quota::WindowKind;
use crate::{Mode, Quota, Unit};

/// Estimates hold well while each request uses at most this percentage of a limit: docs/internals/scorecard.md.
const SMALL_REQUEST_PERCENT: u64 = 2;

const LONG_LIMITS: &str = "budgets and callers' windows of over a minute";
const SLOTS: &str = "max_parallel_requests holds, except in a partition or a stall of over 4 s.";
const KEEP: &str = "A lost pod's share stays unused until it returns or is confirmed dead (lost_pods: keep).";
const ENVOY: &str = "Envoy's rules hold like callers' limits, but Envoy fails open without failure_mode_deny: true.";

/// Returns the promises, followed by any warning. With `is_complete`, the files that the config names have been read.
pub(super) fn describe(name: &str, config: &Config, is_complete: bool) -> Vec<String> {
    let limits = if config.is_dry_run { Limits::default() } else { Limits::of(config, is_complete) };
    let mut sentences = usage(config);
    sentences.extend(limits.has_callers.then(|| usage_of_callers(config, limits.has_short_tokens)));
    sentences.extend(limits.has_slots.then(|| SLOTS.to_owned()));
    sentences.extend((config.rls.is_some() && !config.is_dry_run).then(|| ENVOY.to_owned()));

    if limits.has_rates || limits.has_slots || limits.may_be_long {
        sentences.extend(longest_wait(config));
        if takes_over(config) {
            sentences.push(takeover(config, limits.may_be_long));
        } else {
            sentences.push(KEEP.to_owned());
            sentences.extend(lost_day(config));
        }
    } else {
        sentences.push("No limit is enforced.".into());
    }

    if limits.has_rates {
        sentences.extend([start_in_partition(config), restart(config)]);
    }
    sentences.extend(limits.may_be_long.then(|| restart_with_long_limits(config)));

    let fleet =
        if config.gossip.seeds == Seeds::Alone { "once gossip.seeds connects the pods" } else { "for its fleet" };
    let preset = preset::describe(config.preset.name(), &config.choices().exceptions(config.preset));
    let mut lines = vec![format!("{name} runs with {preset}")];
    lines.push(format!("What {name} promises {fleet} (environment variables override the file):"));
    lines.extend(sentences.iter().map(|sentence| format!("  - {sentence}")));

    if limits.has_budget && config.gossip.lost_pods == LostPods::Reclaim {
        lines.push(format!(
            "{name}: warning: with lost_pods: reclaim, a budget can be exceeded by the share of a pod that is cut off \
             for {}. To recover only rate limits, set gossip.lost_pods: failover.",
            readable(config.gossip.absent_for)
        ));
    }

    let is_alone = config.gossip.seeds == Seeds::Alone && config.gossip.pods.is_none();
    if limits.has_rates
        && is_alone
        && config.state_dir.is_none()
        && let Some(problem) = alone::ignored_wait(config.preset, config.gossip.first_window)
    {
        lines.push(format!(
            "{name}: warning: {problem}. Unless your manifest sets QUOTUM_SEEDS, set gossip.seeds or node.state_dir."
        ));
    }
    lines
}

/// The kinds of limit that a configuration enforces. Envoy's rules and unread files may have short and long windows.
#[derive(Default)]
struct Limits {
    has_rates: bool,
    has_slots: bool,
    has_budget: bool,
    has_callers: bool,
    /// Whether a caller has a token limit of up to a minute.
    has_short_tokens: bool,
    /// Whether there may be a budget or a caller's long window.
    may_be_long: bool,
}

impl Limits {
    fn of(config: &Config, is_complete: bool) -> Self {
        let is_unknown = !is_complete || config.rls.is_some();
        let enforcing = || config.deployments.iter().filter(|deployment| deployment.mode != Mode::Observe);
        let mut limits = Self {
            has_rates: is_unknown || enforcing().any(|deployment| rate_limits(deployment).next().is_some()),
            has_slots: enforcing().any(|deployment| deployment.max_parallel_requests.is_some()),
            has_budget: enforcing().any(|deployment| !deployment.dollars.budgets.is_empty()),
            has_callers: false,
            has_short_tokens: false,
            may_be_long: is_unknown,
        };

        let callers = &config.proxy.callers;
        let nothing = Observed::default();
        let rules =
            callers.rules.iter().map(|rule| (&rule.quotas, &rule.budgets, rule.max_parallel_requests, &rule.observed));
        let keys =
            callers.keys.values().map(|key| (&key.quotas, &key.budgets, key.max_parallel_requests, &key.observed));
        for (quotas, budgets, slots, observed) in rules.chain(keys) {
            let observed = observed.as_deref().unwrap_or(&nothing);
            limits.has_slots |= slots.is_some() && !observed.slots;
            limits.has_budget |= budgets.len() > observed.budgets.len();
            limits.has_callers |= quotas.len() + budgets.len() > observed.quotas.len() + observed.budgets.len();
            for quota in quotas.iter().filter(|quota| !observed.quotas.contains(quota)) {
                let is_long = quota.window().duration() > Duration::from_secs(60);
                limits.has_rates |= !is_long;
                limits.has_short_tokens |= !is_long && quota.unit() != Unit::Requests;
                limits.may_be_long |= is_long;
            }
        }

        limits.may_be_long |= limits.has_budget;
        limits
    }
}

/// How well a deployment's usage is held to its limits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    Exact,
    Bounded,
    Estimated,
    Overdrawn,
    Observed,
}

impl Usage {
    fn of(deployment: &Deployment) -> Self {
        let has_tokens = token_limits(deployment).next().is_some();
        match deployment.mode {
            Mode::Observe => Self::Observed,
            Mode::Strict if has_tokens && deployment.reserve != Reserve::Bound => Self::Estimated,
            Mode::Strict if has_tokens || !deployment.dollars.budgets.is_empty() => Self::Bounded,
            Mode::Strict => Self::Exact,
            _ => Self::Overdrawn,
        }
    }
}

fn rate_limits(deployment: &Deployment) -> impl Iterator<Item = &Quota> {
    deployment.quotas.iter().filter(|quota| quota.amount() < Quota::MAX_AMOUNT)
}

fn token_limits(deployment: &Deployment) -> impl Iterator<Item = u64> {
    rate_limits(deployment).filter(|quota| quota.unit() != Unit::Requests).map(|quota| quota.amount())
}

/// Returns a sentence for each group of deployments with the same promise.
fn usage(config: &Config) -> Vec<String> {
    let mut groups: BTreeMap<Usage, Vec<&Deployment>> = BTreeMap::new();
    let mut of_model: BTreeMap<&str, BTreeSet<Usage>> = BTreeMap::new();
    let has_limit =
        |deployment: &Deployment| rate_limits(deployment).next().is_some() || !deployment.dollars.budgets.is_empty();
    for deployment in config.deployments.iter().filter(|deployment| has_limit(deployment)) {
        groups.entry(Usage::of(deployment)).or_default().push(deployment);
        of_model.entry(&deployment.model).or_default().insert(Usage::of(deployment));
    }

    let sentences = groups.into_iter().map(|(usage, deployments)| {
        // A model's name stands for its deployments only if they all have the same promise.
        let names = deployments.iter().map(|deployment| {
            if of_model[&*deployment.model].len() == 1 { &deployment.model } else { &deployment.id }
        });
        let names = name_some(BTreeSet::from_iter(names).into_iter(), String::clone).unwrap_or_default();
        let smallest = deployments.iter().flat_map(|deployment| token_limits(deployment)).min().unwrap_or(0);
        let is_litellm = deployments.iter().any(|deployment| deployment.access.provider.is_some());
        let place = if is_litellm { " (in LiteLLM's format, under model_info.quotum)" } else { "" };

        match usage {
            Usage::Exact => format!("Usage of {names} is counted exactly, because only requests are limited."),
            Usage::Bounded => format!(
                "Usage of {names} is bounded. It stays within the limit if requests set max_tokens and use no \
                 server-side history, tools or files."
            ),
            Usage::Estimated => format!(
                "Usage of {names} is estimated, so it can exceed the limit, most of all with requests of over {} tokens \
                 ({SMALL_REQUEST_PERCENT}% of {smallest}). To bound it, set reserve: bound{place}.",
                smallest * SMALL_REQUEST_PERCENT / 100
            ),
            Usage::Overdrawn => format!("Usage of {names} can exceed the limit, because the mode is not strict."),
            Usage::Observed => format!("Usage of {names} is only counted, and not limited (mode: observe)."),
        }
    });
    sentences.collect()
}

fn usage_of_callers(config: &Config, has_short_tokens: bool) -> String {
    let is_bound = config.deployments.iter().all(|deployment| deployment.reserve == Reserve::Bound);
    let excess = if is_bound { "" } else { ", plus one request per pod," };
    let promise = format!("limits{excess} if it sets max_tokens and uses no server-side history, tools or files.");

    let remark = match (config.proxy.overruns(), has_short_tokens && !is_bound) {
        (Overruns::Repay, true) => {
            return format!(
                "A caller can exceed a token limit of up to a minute, and repays that from its next windows (overruns: \
                 repay). It stays within its other enforced {promise}"
            );
        }
        // The value comes from the preset, so there is no written setting to remark on.
        (Overruns::Repay, false) if config.proxy.callers.overruns.is_none() => "",
        (Overruns::Repay, false) if is_bound => {
            " overruns: repay has no effect, because every deployment has reserve: bound."
        }
        (Overruns::Repay, false) => {
            " overruns: repay has no effect on them, because none limits tokens in a window of up to a minute."
        }
        (Overruns::Prevent, true) => " Large requests can wait far below a token limit (overruns: prevent).",
        (Overruns::Prevent, false) => "",
    };

    format!("A caller stays within its enforced {promise}{remark}")
}

fn longest_wait(config: &Config) -> Option<String> {
    let wait = config.deployments.iter().map(|deployment| deployment.wait).max()?;
    let in_burst = config.deployments.iter().map(|deployment| deployment.burst_wait).max()?;

    let usual = readable(wait);
    Some(if in_burst > wait {
        let longest = readable(in_burst);
        format!("A request is queued for up to {usual} (wait), or {longest} in a burst (burst_wait).")
    } else if wait.is_zero() {
        "A request that does not fit is rejected instead of queued (wait: 0s).".into()
    } else {
        format!("A request is queued for up to {usual} (wait).")
    })
}

fn takes_over(config: &Config) -> bool {
    config.gossip.lost_pods != LostPods::Keep
}

fn takeover(config: &Config, has_long_limits: bool) -> String {
    let setting = if config.gossip.lost_pods == LostPods::Reclaim { "reclaim" } else { "failover" };
    let rule = format!(
        "Quota that a restart, an edit or a lost pod leaves without a holder is taken over within \
         seconds. Usage that the pods cannot hear of can be spent again, so two separated pods or sites can each use the \
         whole limit (lost_pods: {setting})."
    );
    if !has_long_limits {
        return rule;
    }

    let fate = match config.gossip.lost_pods {
        LostPods::Reclaim => format!("follows after {}", readable(config.gossip.absent_for)),
        LostPods::Keep | LostPods::Failover => "stays unused until it is confirmed dead".into(),
    };
    format!("{rule} A lost pod's share of {LONG_LIMITS} {fate}.")
}

/// Returns what a lost pod costs the deployments' windows of over a minute, if there are any.
fn lost_day(config: &Config) -> Option<String> {
    let enforcing =
        config.deployments.iter().filter(|deployment| deployment.mode != Mode::Observe && deployment.mode.has_rights());
    let quotas = enforcing.flat_map(|deployment| rate_limits(deployment)).filter(|quota| is_long_fixed(**quota));
    let length = readable(quotas.map(|quota| quota.window().duration()).max()?);
    Some(format!(
        "A lost pod takes its unspent part of a deployment's long window or day with it, for up to {length}: about a third \
         with three pods, and everything at worst. With lost_pods: failover, the other pods take it over, and a changed \
         amount applies at once, but a partition or unreported usage can exceed the limit."
    ))
}

fn start_in_partition(config: &Config) -> String {
    let effect = match config.gossip.on_silence {
        OnSilence::Closed => "waits for its peers, and has no share meanwhile (on_silence: closed)".into(),
        OnSilence::FairShare => format!(
            "takes a share after {}, which can exceed rate limits (on_silence: fair_share)",
            readable(config.gossip.patience)
        ),
    };
    format!("A pod that starts during a partition {effect}.")
}

fn restart(config: &Config) -> String {
    let longest = config
        .deployments
        .iter()
        .flat_map(|deployment| rate_limits(deployment))
        .map(|quota| quota.window().duration())
        .max();
    let length = longest.map(|window| format!(" of up to {}", readable(window))).unwrap_or_default();
    let mut quotas = config.deployments.iter().flat_map(|deployment| rate_limits(deployment));
    let burst = if quotas.any(|quota| matches!(quota.kind(), WindowKind::Bucket { .. })) {
        ", or a bucket's tokens,"
    } else {
        ""
    };
    let window = format!("a rate limit's window{length}{burst}");
    let effect = match (config.gossip.first_window, &config.state_dir) {
        (FirstWindow::Wait, _) => format!("can leave {window} unused, and never spends it twice (first_window: wait)"),
        (FirstWindow::Admit, None) => format!("can spend {window} twice (first_window: admit)"),
        (FirstWindow::Admit, Some(_)) => {
            format!(
                "can spend {window} twice, but only after a reboot or the loss of node.state_dir (first_window: admit)"
            )
        }
    };
    let forgets_callers = takes_over(config) && config.state_dir.is_some();
    let callers = if forgets_callers { " Callers can spend their windows of up to a minute again." } else { "" };
    format!("A restart of all pods {effect}.{callers}")
}

fn restart_with_long_limits(config: &Config) -> String {
    match config.state_dir {
        Some(_) => {
            format!("A restart of all pods keeps the usage of {LONG_LIMITS}, if node.state_dir is a persistent volume.")
        }
        None => format!("A restart of all pods forgets the usage of {LONG_LIMITS}, because node.state_dir is not set."),
    }
}

/// Formats a duration without rounding it: `0.25 s`, `60 s`, `5 min` or `24 h`.
fn readable(duration: Duration) -> String {
    match duration.as_millis() {
        ms if ms > 60_000 && ms % 60_000 == 0 => crate::membership::closed::hours_and_minutes(duration),
        ms => format!("{} s", ms as f64 / 1_000.0),
    }
}
