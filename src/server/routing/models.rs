//! Lookup of a model's deployments by exact name or wildcard pattern.
//!
//! Invariant: as in LiteLLM, an exact name takes precedence over any pattern, and a more specific pattern over a less
//! specific one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::backend::Backend;
use super::weighted::{Priority, Routes};
use crate::config::OriginProviders;
use crate::config::model::pattern::{self, Wildcard};

/// The routing table. A reload builds a new one, with which queued requests are routed again.
#[derive(Debug, Default)]
pub(in crate::server) struct Models {
    named: BTreeMap<String, Routes<Backend>>,
    /// Wildcard patterns, most specific first.
    patterns: Vec<(Wildcard, Routes<Backend>)>,
    pub(in crate::server) providers: OriginProviders,
}

impl Models {
    pub(in crate::server) fn new(deployments: impl IntoIterator<Item = (Box<Backend>, Priority)>) -> Self {
        let deployments = Vec::from_iter(deployments);
        let providers = OriginProviders::of(deployments.iter().map(|(backend, _)| &*backend.configured));
        let mut named: BTreeMap<String, Vec<_>> = BTreeMap::new();
        let mut patterns: Vec<(Wildcard, Vec<_>)> = Vec::new();
        for (backend, priority) in deployments {
            let Some(wildcard) = backend.configured.access.wildcard.clone() else {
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
        let mut bare = name;
        while let Some(rest) = bare.strip_prefix("models/").or_else(|| bare.strip_prefix("google/")) {
            bare = rest;
        }
        if !self.named.contains_key(name) && self.get(bare).is_some() { bare } else { name }
    }

    pub(in crate::server) fn all(&self) -> impl Iterator<Item = &Backend> {
        self.named.values().chain(self.patterns.iter().map(|(_, routes)| routes)).flat_map(Routes::all)
    }

    /// Returns the names and patterns that callers may use.
    pub(in crate::server) fn names(&self) -> BTreeSet<&str> {
        self.all().map(|backend| backend.configured.model.as_str()).collect()
    }
}
