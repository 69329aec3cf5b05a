//! Lookup of a model's deployments by exact name or wildcard pattern.
//!
//! Invariant: as in LiteLLM, an exact name takes precedence over any pattern, and a more specific pattern over a less
//! specific one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::backend::Backend;
use super::weighted::{Priority, Routes};
use crate::config::model::pattern::{self, Wildcard};
use crate::config::{Deployment, OriginProviders, origin};
use crate::layer::parts::model_ids::{normalized, without_google_prefix};

/// The routing table. A reload builds a new one, with which queued requests are routed again.
#[derive(Debug, Default)]
pub(in crate::server) struct Models {
    named: BTreeMap<String, Routes<Backend>>,
    /// Wildcard patterns, most specific first.
    patterns: Vec<(Wildcard, Routes<Backend>)>,
    pub(in crate::server) providers: OriginProviders,
    /// The names of limited models, by the normalized id that their upstream gets. Names that the operator invented are
    /// left out, because they can stand for several models or for one of several passthrough accounts.
    limited: BTreeMap<String, BTreeSet<String>>,
}

impl Models {
    pub(in crate::server) fn new(deployments: impl IntoIterator<Item = (Box<Backend>, Priority)>) -> Self {
        let deployments = Vec::from_iter(deployments);
        let providers = OriginProviders::of(deployments.iter().map(|(backend, _)| &*backend.configured));

        let mut named: BTreeMap<String, Vec<_>> = BTreeMap::new();
        let mut patterns: Vec<(Wildcard, Vec<_>)> = Vec::new();
        let mut limited: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (backend, priority) in deployments {
            let Some(wildcard) = backend.configured.access.wildcard.clone() else {
                let Deployment { model, upstream_model, .. } = &*backend.configured;
                let id = normalized(upstream_model.as_ref().unwrap_or(model));
                // A name whose last segment differs from that of the upstream's id is one that the operator invented.
                if backend.configured.is_limited() && id.rsplit('/').next() == normalized(model).rsplit('/').next() {
                    limited.entry(id).or_default().insert(model.clone());
                }
                named.entry(backend.configured.model.clone()).or_default().push((backend, priority));
                continue;
            };
            match patterns.iter_mut().find(|(other, _)| other.matches_same_names(&wildcard)) {
                Some((_, same)) => same.push((backend, priority)),
                None => patterns.push((wildcard, vec![(backend, priority)])),
            }
        }

        patterns.sort_by_key(|(wildcard, _)| Reverse(wildcard.specificity()));
        Self {
            providers,
            limited,
            named: named.into_iter().map(|(name, all)| (name, Routes::new(all))).collect(),
            patterns: patterns.into_iter().map(|(wildcard, all)| (wildcard, Routes::new(all))).collect(),
        }
    }

    /// Returns the deployments of a model.
    pub(in crate::server) fn get(&self, name: &str) -> Option<&Routes<Backend>> {
        self.named.get(name).or_else(|| pattern::find(&self.patterns, name).map(|(_, routes)| routes))
    }

    /// Removes a prefix that Google would not get, so that a pattern cannot serve a limited model under a longer name.
    pub(in crate::server) fn google_name<'a>(&self, name: &'a str) -> &'a str {
        let bare = without_google_prefix(name);
        // The prefix stays if the whole name is configured, or if the bare name is not served.
        if !self.named.contains_key(name) && self.get(bare).is_some() { bare } else { name }
    }

    /// Returns the name of a limited model, if an unlimited wildcard would send `name` to that model in the same account.
    pub(in crate::server) fn limited_name(&self, name: &str) -> Option<String> {
        if self.patterns.is_empty() || self.named.contains_key(name) {
            return None;
        }

        let (_, matched) = pattern::find(&self.patterns, name)?;
        let mut unlimited =
            matched.all().map(|backend| &backend.configured).filter(|deployment| !deployment.is_limited());
        unlimited.find_map(|unlimited| self.limited_name_at(unlimited, name))
    }

    /// Does [`Models::limited_name`] for one `unlimited` deployment whose wildcard matches `name`.
    fn limited_name_at(&self, unlimited: &Deployment, name: &str) -> Option<String> {
        let sent = unlimited.access.wildcard.as_ref()?.upstream_model(name)?;
        let id = normalized(&sent);
        // Whether `deployment`, selected by the name `other`, limits the same model in the same account.
        let limits = |deployment: &Deployment, other: &str| {
            let of_pattern = deployment.access.wildcard.as_ref().and_then(|wildcard| wildcard.upstream_model(other));
            deployment.is_limited()
                && is_same_account(deployment, unlimited)
                && of_pattern.is_none_or(|model| normalized(&model) == id)
        };

        // Limited patterns have no entry in the index, so the id is also tried under the prefixes that they may expect.
        // `route` is the prefix of `name` that the wildcard removes.
        let route = name.strip_suffix(&sent).unwrap_or_default();
        let spelled = [route, "", "models/", "google/"].into_iter().map(|prefix| format!("{prefix}{id}"));
        self.limited.get(&id).into_iter().flatten().cloned().chain(spelled).find(|other| {
            self.get(other).is_some_and(|routes| routes.all().any(|backend| limits(&backend.configured, other)))
                && self.outranks(other, name)
        })
    }

    /// Returns whether `name` has an entry that is more specific than that of `other`. An unlimited pattern therefore
    /// remains an exception to a limited `*`.
    fn outranks(&self, name: &str, other: &str) -> bool {
        let specificity = |name| pattern::find(&self.patterns, name).map(|(wildcard, _)| wildcard.specificity());
        self.named.contains_key(name) || specificity(name) > specificity(other)
    }

    pub(in crate::server) fn is_pattern(&self, name: &str) -> bool {
        name.contains('*') && !self.named.contains_key(name)
    }

    pub(in crate::server) fn all(&self) -> impl Iterator<Item = &Backend> {
        self.named.values().chain(self.patterns.iter().map(|(_, routes)| routes)).flat_map(Routes::all)
    }

    /// Returns the names and patterns that callers may use.
    pub(in crate::server) fn names(&self) -> BTreeSet<&str> {
        self.all().map(|backend| backend.configured.model.as_str()).collect()
    }
}

fn is_same_account(one: &Deployment, other: &Deployment) -> bool {
    origin(&one.upstream) == origin(&other.upstream)
        && one.api_key.as_ref().map(|key| key.reveal()) == other.api_key.as_ref().map(|key| key.reveal())
        && one.access.has_same_identity(&other.access)
}
