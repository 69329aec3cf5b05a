//! Suggestions in `check-config` for deployments that should set `provider`, based on their upstream host.
//!
//! Invariant: nothing is suggested for a deployment that already configures how tokens are counted.

use std::collections::BTreeMap;

use super::deployment::Deployment;
use crate::Quota;
use crate::layer::parts::{Counted, Counting, Profile};

/// Maximum number of deployments listed in one suggestion.
const MAX_LISTED: usize = 3;

/// Returns the profile that matches the upstream's host, if the deployment has limits and leaves its counting unset.
fn matching_profile(deployment: &Deployment) -> Option<&'static Profile> {
    let host = deployment.upstream.host()?.to_ascii_lowercase();

    let counts_by_itself =
        deployment.names_provider || deployment.counting != Counting::default() || deployment.cached_input.is_some();
    let is_limited = deployment.quotas.iter().any(|quota| quota.amount() < Quota::MAX_AMOUNT);
    if !is_limited || counts_by_itself {
        return None;
    }

    Profile::all().iter().find(|profile| profile.hosts.iter().any(|known| host_matches(&host, known)))
}

/// Returns whether `host` equals `known`, is a subdomain of it, or has it as its first label.
fn host_matches(host: &str, known: &str) -> bool {
    let rest = host.strip_suffix(known);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.')) || host.split('.').next() == Some(known)
}

/// Describes the effects of a profile.
fn describe_effects(profile: &Profile, output: u64) -> String {
    let counts = match profile.counting.counted {
        Counted::Used => None,
        Counted::Held => Some("max_tokens is reserved until the request ends"),
        Counted::Asked => Some("a request is charged its prompt plus max_tokens, regardless of actual usage"),
        Counted::Larger => {
            Some("a request is charged the larger of its prompt and max_tokens, regardless of actual usage")
        }
    };

    let refills = profile.refills.then_some("limits without a `kind` refill continuously");
    let cached = profile.cached_input.map(|_| "tokens read from the cache are free");
    let output = (output > 1).then(|| format!("output tokens count {output}x"));
    let paired =
        profile.pairs_buckets().then_some("per-minute limits without a `kind` are also enforced as token buckets");

    let effects = [refills, paired, counts, cached].into_iter().flatten().map(str::to_owned);
    effects.chain(output).collect::<Vec<_>>().join("; ")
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
        let more = ids.len().saturating_sub(MAX_LISTED);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let ids = ids[..ids.len().min(MAX_LISTED)].join(", ");
        let field = if is_litellms {
            format!("model_info: {{ quotum: {{ provider: {name} }} }}")
        } else {
            format!("provider: {name}")
        };
        format!(
            "  hint: set `{field}` on {ids}{more} to count usage as the provider does: {}",
            describe_effects(profile, output)
        )
    });
    lines.collect()
}
