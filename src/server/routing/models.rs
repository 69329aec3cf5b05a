//! Lookup of a model's deployments by exact name or wildcard pattern.
//!
//! Invariant: as in LiteLLM, an exact name takes precedence over any pattern, and a more specific pattern over a less
//! specific one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::backend::Served;
use super::weighted::{Place, Routes};
use crate::config::pattern::{self, Wildcard};

/// The routing table. A reload builds a new one, and requests in flight keep the one they started with.
#[derive(Debug, Default)]
pub(in crate::server) struct Models {
    named: BTreeMap<String, Routes<Served>>,
    /// Wildcard patterns, most specific first.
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
