//! Wildcards in the model names of quotum's own file.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_saphyr::Location;

use crate::config::model::deployment::Deployment;
use crate::config::origin;
use crate::config::pattern::{self, Wildcard};
use crate::config::yaml::setting::Check;

/// The ends that providers add to the name of a model's snapshot.
const DATES: [&str; 2] = ["-2025-01-01", "-20250101"];

/// Makes a deployment serve all names that its model's name matches, if that has a `*`.
pub(super) fn apply(deployment: &mut Deployment) {
    let wildcard = match &deployment.upstream_model {
        Some(upstream) => Wildcard::new(&deployment.model, upstream, None),
        None => Wildcard::without_renaming(&deployment.model),
    };
    if wildcard.is_some() {
        Arc::make_mut(&mut deployment.access).wildcard = wildcard;
    }
}

/// Rejects a bare `*` that would be sent the keys that callers bring for another provider, unless it is a relay for them.
pub(super) fn check_credentials(check: &mut Check<'_>, all: &[Deployment]) {
    let passing = || all.iter().filter(|deployment| deployment.access.is_passthrough);
    let catches_all = |deployment: &&Deployment| deployment.model == "*" && deployment.access.wildcard.is_some();

    for deployment in passing().filter(catches_all).filter(|deployment| !deployment.access.takes_any_key) {
        let Some(other) = passing().find(|other| origin(&other.upstream) != origin(&deployment.upstream)) else {
            continue;
        };
        let message = format!(
            "the wildcard `*` also matches unlisted models of the provider of `{}`, and would be sent the keys for \
             that provider. Write a pattern for each provider, such as `gpt-*`. If its upstream is a relay that may \
             see every key, write auth: {{ passthrough: any_key }}",
            other.model
        );
        check.problem(Location::UNKNOWN, "deployments", message);
    }
}

/// Returns warnings about patterns that match less, or more, than their author probably expects.
pub(super) fn warnings(all: &[Deployment]) -> BTreeSet<String> {
    let own = || all.iter().filter(|deployment| deployment.access.litellm.is_none() && deployment.model.contains('*'));
    let mut patterns: Vec<_> =
        all.iter().filter_map(|deployment| Some((deployment.access.wildcard.clone()?, deployment))).collect();
    patterns.sort_by_key(|(wildcard, _)| std::cmp::Reverse(wildcard.specificity()));

    let mut warnings = BTreeSet::new();
    for deployment in own() {
        let name = deployment.model.escape_debug();
        if deployment.access.wildcard.is_none() {
            warnings.insert(format!(
                "the `*` in `{name}` is no wildcard, and matches only itself. Write a pattern in `model`, with no `*` or \
                 just as many in `upstream_model`."
            ));
            continue;
        }

        let is_here = |other: &Deployment| origin(&other.upstream) == origin(&deployment.upstream);
        let serves = |name: String| pattern::find(&patterns, &name).is_some_and(|(_, found)| found.id == deployment.id);
        let limited = all.iter().filter(|other| !deployment.is_limited() && other.is_limited() && is_here(other));
        let limited = limited.map(|other| other.upstream_model.as_ref().unwrap_or(&other.model).as_str());
        let is_unlisted = |model: &&str| !model.contains('*') && all.iter().all(|other| other.model != *model);
        for model in limited.clone().filter(is_unlisted) {
            if serves(model.to_owned()) {
                warnings.insert(format!(
                    "the wildcard `{name}` serves `{model}` without its limit. Add that name to the `aliases` of its \
                     deployment."
                ));
            }
        }

        let escaping: BTreeSet<&str> = limited
            .filter(|model| !model.contains('*') && DATES.iter().any(|date| serves(format!("{model}{date}"))))
            .collect();
        if let Some(first) = escaping.first() {
            warnings.insert(format!(
                "the wildcard `{name}` is unlimited, so a dated name such as `{first}{}` escapes its model's limit. Add \
                 a deployment for `{first}-20*` with the same `limit_id` and limits. This affects: {}.",
                DATES[0],
                Vec::from_iter(escaping.iter().copied()).join(", ")
            ));
        }
    }

    warnings
}
