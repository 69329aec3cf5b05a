//! Which provider's way to count would fit a deployment that names none.
//!
//! Knows the addresses of providers, and what their profiles change. Must not know how a request is metered. The invariant it
//! keeps: nothing is told of a deployment that says itself how it counts.

use std::collections::BTreeMap;

use super::Deployment;
use crate::Quota;
use crate::layer::parts::{Counted, Counting, Profile};

/// How many deployments are named in a line about a profile.
const NAMED: usize = 3;

/// Returns the profile of a deployment's upstream, if that counts otherwise than the deployment does.
fn fitting(deployment: &Deployment) -> Option<&'static Profile> {
    let host = deployment.upstream.host()?.to_ascii_lowercase();

    let counts_by_itself = deployment.counting != Counting::default() || deployment.cached_input.is_some();
    let is_limited = deployment.quotas.iter().any(|quota| quota.amount() < Quota::MAX_AMOUNT);
    Profile::all()
        .iter()
        .find(|profile| is_limited && !counts_by_itself && profile.hosts.iter().any(|known| is_at(&host, known)))
}

/// Says whether a host is a known one, below it, or begins with it.
fn is_at(host: &str, known: &str) -> bool {
    let rest = host.strip_suffix(known);
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.')) || host.split('.').next() == Some(known)
}

/// Says what a profile changes.
fn changes(profile: &Profile, output: u64) -> String {
    let counts = match profile.counting.counted {
        Counted::Used => None,
        Counted::Held => Some("a request's cap is reserved until it has ended"),
        Counted::Asked => Some("a request counts its prompt and its cap, whatever it uses"),
        Counted::Larger => Some("a request counts the larger of its prompt and its cap, whatever it uses"),
    };
    let refills = profile.refills.then_some("limits without a `kind` refill continuously");
    let cached = profile.cached_input.map(|_| "tokens read from the cache are free");
    let output = (output > 1).then(|| format!("a token of output counts {output}"));
    let paired =
        profile.pairs_buckets().then_some("per-minute limits without a `kind` are also enforced as token buckets");
    let changes = [refills, paired, counts, cached].into_iter().flatten().map(str::to_owned);
    changes.chain(output).collect::<Vec<_>>().join("; ")
}

/// Returns a line for each provider whose profile would fit deployments that name none.
pub(super) fn missing<'a>(deployments: impl Iterator<Item = &'a Deployment>) -> Vec<String> {
    let mut missing: BTreeMap<_, (&Profile, Vec<&str>)> = BTreeMap::new();
    for deployment in deployments {
        if let Some(profile) = fitting(deployment) {
            let is_litellms = deployment.access.provider.is_some();
            let model = deployment.upstream_model.as_deref().unwrap_or(&deployment.model);
            let output = profile.output_weight([model]).unwrap_or(profile.counting.output);
            missing.entry((is_litellms, profile.name, output)).or_insert((profile, Vec::new())).1.push(&deployment.id);
        }
    }
    let lines = missing.into_iter().map(|((is_litellms, name, output), (profile, ids))| {
        let more = ids.len().saturating_sub(NAMED);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let ids = ids[..ids.len().min(NAMED)].join(", ");
        let field = match is_litellms {
            true => format!("model_info: {{ quotum: {{ provider: {name} }} }}"),
            false => format!("provider: {name}"),
        };
        format!("  `{field}` would count as the provider does, at {ids}{more}: {}", changes(profile, output))
    });
    lines.collect()
}
