//! What `check-config` and the startup log say about the provider at a deployment's upstream host.
//!
//! Invariant: nothing is suggested for a deployment whose counting is written or inferred.

use std::collections::BTreeMap;

use super::deployment::Deployment;
use crate::Quota;
use crate::layer::parts::{Counting, Profile, WrittenCounting};

/// Maximum number of deployments listed in one line.
const MAX_LISTED: usize = 3;

/// Returns the profile that matches the upstream's host, if the deployment has limits and leaves its counting unset.
fn matching_profile(deployment: &Deployment) -> Option<&'static Profile> {
    let is_counted = deployment.written_counting != WrittenCounting::default() || deployment.inferred.is_some();
    let is_limited = deployment.quotas.iter().any(|quota| quota.amount() < Quota::MAX_AMOUNT);
    if !is_limited || is_counted {
        return None;
    }

    Profile::at_host(deployment.upstream.host()?)
}

/// Describes the effects of a profile.
fn describe_effects(profile: &Profile, output: u64) -> String {
    let refills = profile.refills.then_some("limits without a `kind` refill continuously");
    let cached = profile.cached_input.map(|_| "tokens read from the cache are free");
    let paired =
        profile.pairs_buckets().then_some("per-minute limits without a `kind` are also enforced as token buckets");

    let effects = [refills, paired, cached].into_iter().flatten().map(str::to_owned);
    effects.chain(Counting { output, ..profile.counting }.describe()).collect::<Vec<_>>().join("; ")
}

/// Lists the first few ids.
fn list(ids: &[&str]) -> String {
    let more = ids.len().saturating_sub(MAX_LISTED);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("{}{more}", ids[..ids.len().min(MAX_LISTED)].join(", "))
}

/// Returns one line for each way of counting that has been inferred.
pub(crate) fn inferred<'a>(deployments: impl Iterator<Item = &'a Deployment>) -> Vec<String> {
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for deployment in deployments {
        if let Some(inferred) = deployment.inferred {
            groups.entry(inferred.to_string()).or_default().push(&deployment.id);
        }
    }

    let line = |(counting, ids): (String, Vec<&str>)| {
        format!("  at {}, {counting}. If the limit is your own cap, set `provider: none`", list(&ids))
    };
    groups.into_iter().map(line).collect()
}

/// Returns one suggestion for each profile that matches deployments without a `provider`.
pub(crate) fn missing<'a>(deployments: impl Iterator<Item = &'a Deployment>) -> Vec<String> {
    let mut missing: BTreeMap<_, (&Profile, Vec<&str>)> = BTreeMap::new();
    for deployment in deployments {
        if let Some(profile) = matching_profile(deployment) {
            // Only deployments from a LiteLLM file have `access.provider`.
            let is_litellms = deployment.access.provider.is_some();
            let model = deployment.upstream_model.as_deref().unwrap_or(&deployment.model);
            let output = profile.output_weight([model]).unwrap_or(profile.counting.output);
            let (_, ids) = missing.entry((is_litellms, profile.name, output)).or_insert((profile, Vec::new()));
            ids.push(&deployment.id);
        }
    }

    let lines = missing.into_iter().map(|((is_litellms, name, output), (profile, ids))| {
        let ids = list(&ids);
        let field = if is_litellms {
            format!("model_info: {{ quotum: {{ provider: {name} }} }}")
        } else {
            format!("provider: {name}")
        };
        format!(
            "  hint: set `{field}` on {ids} to count usage as the provider does: {}",
            describe_effects(profile, output)
        )
    });
    lines.collect()
}
