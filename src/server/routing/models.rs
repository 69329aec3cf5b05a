//! Which deployments serve a model that a caller names.
//!
//! Knows names and patterns of names. Must not know in which order the deployments of a model are asked. The invariant
//! it keeps: a model's own name comes before every pattern, and a more specific pattern before others, as in LiteLLM.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::backend::Served;
use super::weighted::{Place, Routes};
use crate::config::pattern::{self, Wildcard};

/// All models and their deployments. A changed configuration makes a new value, and a request keeps the one that it
/// began with.
#[derive(Debug, Default)]
pub(in crate::server) struct Models {
    named: BTreeMap<String, Routes<Served>>,
    /// The most specific first.
    patterns: Vec<(Wildcard, Routes<Served>)>,
}

impl Models {
    pub(in crate::server) fn new(deployments: impl IntoIterator<Item = (Box<Served>, Place)>) -> Self {
        let mut named: BTreeMap<String, Vec<_>> = BTreeMap::new();
        let mut patterns: Vec<(Wildcard, Vec<_>)> = Vec::new();
        for (served, place) in deployments {
            let Some(wildcard) = served.configured.access.wildcard.clone() else {
                named.entry(served.configured.model.clone()).or_default().push((served, place));
                continue;
            };
            match patterns.iter_mut().find(|(other, _)| other.is_beside(&wildcard)) {
                Some((_, same)) => same.push((served, place)),
                None => patterns.push((wildcard, vec![(served, place)])),
            }
        }
        patterns.sort_by_key(|(wildcard, _)| Reverse(wildcard.specificity()));
        Self {
            named: named.into_iter().map(|(name, all)| (name, Routes::new(all))).collect(),
            patterns: patterns.into_iter().map(|(wildcard, all)| (wildcard, Routes::new(all))).collect(),
        }
    }

    /// Returns the deployments of a model.
    pub(in crate::server) fn get(&self, name: &str) -> Option<&Routes<Served>> {
        self.named.get(name).or_else(|| pattern::find(&self.patterns, name).map(|(_, routes)| routes))
    }

    pub(in crate::server) fn all(&self) -> impl Iterator<Item = &Served> {
        self.named.values().chain(self.patterns.iter().map(|(_, routes)| routes)).flat_map(Routes::all)
    }

    /// Returns the names and patterns that callers may use.
    pub(in crate::server) fn names(&self) -> BTreeSet<&str> {
        self.all().map(|served| served.configured.model.as_str()).collect()
    }
}
