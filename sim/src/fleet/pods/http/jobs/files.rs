//! The configuration file and the callers file, with the changes that were made before a time.

use std::path::Path;

use crate::canary::Canary;
use crate::fleet::pods::http::tenants::files::{key, limits, sha256};
use crate::jobs::{Allowance, Bottleneck, Change, Classes, GUARANTEED, Script};
use crate::tenants::{MODEL, SECOND_MODEL};

/// The price of a million tokens in dollars.
const PRICE: u64 = 10_000;

/// Returns a deployment's host and API key.
pub(super) fn settings(script: &Script, deployment: usize, before: u64) -> (String, String) {
    let [host, key] = [Change::Upstream, Change::ApiKey].map(|change| script.count(change(deployment), before));
    (format!("upstream-{host}"), format!("key-{deployment}-{key}"))
}

pub(super) fn config(script: &Script, before: u64, callers_file: &Path, canary: Option<Canary>) -> String {
    let Script { reserve, wait, .. } = script;
    let wait = if canary == Some(Canary::WaitCutShort) { wait / 10 } else { *wait };
    let classes = match script.classes {
        Classes::None => String::new(),
        Classes::Weighted if matches!(script.bottleneck, Bottleneck::Job { .. }) => {
            ", classes: { chat: 9, batch: 1 }".into()
        }
        Classes::Weighted => ", classes: { chat: 7, batch: 3 }".into(),
        Classes::Guaranteed => format!(", classes: {{ chat: {{ weight: 9, guaranteed: {GUARANTEED}% }}, batch: 1 }}"),
    };
    let preset = if script.provider.is_some() { "" } else { "gossip: { lost_pods: keep }\n" };
    let counting = script.provider.map_or(format!("reserve: {reserve}"), |name| format!("provider: {name}"));
    let state_dir = callers_file.with_file_name("state");
    let mut text = format!(
        "{preset}node: {{ state_dir: {state_dir:?} }}\n\
         proxy: {{ callers_file: {callers_file:?}, forward_proxy: none }}\ndeployments:\n"
    );
    for (number, it) in script.deployments.iter().enumerate() {
        let (host, key) = settings(script, number, before);
        let model = if it.is_fallback { SECOND_MODEL } else { MODEL };
        let falls_back = number == 0 && script.deployments.iter().any(|it| it.is_fallback);
        let fallbacks = if falls_back { format!(", fallbacks: [{SECOND_MODEL}]") } else { String::new() };
        let limit = match script.provider {
            Some(_) if canary == Some(Canary::BurstDoubled) => it.bucket().stretched(2),
            Some(_) => it.bucket(),
            None => it.limit,
        };
        let (limits, slots, order, retries) = (limits(&[limit]), slots(it.slots), it.order, it.retries);
        let limits = match script.bottleneck {
            Bottleneck::Job { burst: Some(burst) } => {
                limits.replace(" }", &format!(", kind: bucket, burst: {burst} }}"))
            }
            _ => limits,
        };
        text += &format!(
            "  - {{ id: d{number}, model: {model}, order: {order}, limits: {limits}{slots}{classes}{fallbacks}, \
             wait: {wait}ms, {counting}, retries: {retries}, upstream: 'http://{host}/{number}/v1', \
             api_key: {key}, price: {{ input: {PRICE}, output: {PRICE} }} }}\n"
        );
    }
    text
}

pub(super) fn callers(script: &Script, before: u64) -> String {
    let limit = |(kind, amount): &(Allowance, u64)| match kind {
        Allowance::MonthlyTokens => format!("{{ unit: tokens, amount: {amount}, kind: month }}"),
        Allowance::MonthlyBudget => format!("{{ unit: usd, amount: {}, kind: month }}", *amount as f64 / 100.0),
        Allowance::TokensPerWindow(ms) => format!("{{ unit: tokens, amount: {amount}, window: {ms}ms }}"),
    };
    let teams = script.teams.iter().enumerate().filter(|(_, team)| !team.limits.is_empty());
    let rules = teams.map(|(number, team)| {
        format!("{{ each: team, only: [t{number}], limits: {} }}", list(team.limits.iter().map(limit)))
    });
    let listed = (0..script.callers.len()).filter(|number| script.count(Change::Revoke(*number), before) == 0);
    let keys = listed.map(|number| {
        let (it, hash) = (script.callers[number], sha256(&key(number)));
        format!("{{ sha256: '{hash}', team: t{}, labels: {{ class: {} }}{} }}", it.team, it.class, slots(it.slots))
    });
    let overruns = if script.provider.is_some() { String::new() } else { script.overruns.to_string() };
    format!("{overruns}callers: {}\nkeys: {}\n", list(rules), list(keys))
}

fn slots(slots: Option<u64>) -> String {
    slots.map(|slots| format!(", max_parallel_requests: {slots}")).unwrap_or_default()
}

fn list(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", Vec::from_iter(items).join(", "))
}
