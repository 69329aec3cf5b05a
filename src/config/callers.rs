//! The parsed callers file: API keys and per-caller limits.
//!
//! Invariant: only the hash of an API key is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use axum::http::HeaderName;

use crate::Quota;

/// The SHA-256 hash of an API key.
pub type KeyHash = [u8; 32];

/// The contents of the callers file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Callers {
    pub rules: Vec<PerCallerRule>,
    pub keys: BTreeMap<KeyHash, Arc<KeyEntry>>,
}

impl Callers {
    /// Returns warnings about a valid file. They are not errors, because revoking a key must always take effect.
    pub(crate) fn warnings(&self, path: &Path) -> Vec<String> {
        let file = path.display();
        if self.keys.is_empty() {
            return vec![format!("{file} lists no keys. Only the proxy's other credentials, if any, are accepted.")];
        }
        let label_sets: BTreeSet<BTreeSet<&str>> = self.keys.values().map(|known| known.label_names()).collect();
        let in_use: BTreeSet<&str> = label_sets.iter().flatten().copied().collect();
        let in_use = Vec::from_iter(in_use).join(", ");
        let warning = |(i, template): (usize, &PerCallerRule)| {
            let matches = |labels: &BTreeSet<&str>| template.labels.iter().all(|label| labels.contains(label.as_str()));
            (!label_sets.iter().any(matches)).then(|| {
                let labels = template.labels.join("` together with `");
                format!(
                    "{file}: callers[{i}].each: no key has the label `{labels}`, so this rule has no effect. The \
                     labels in use are {in_use}."
                )
            })
        };
        self.rules.iter().enumerate().filter_map(warning).collect()
    }
}

/// Limits that apply separately to each value of a label (each team), or to each combination of several labels.
#[derive(Clone, Debug, PartialEq)]
pub struct PerCallerRule {
    pub labels: Vec<String>,
    pub quotas: Vec<Quota>,
}

/// The labels and limits of one API key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyEntry {
    pub labels: Labels,
    /// This key's own limits, which replace those of the `each: key` rule.
    pub quotas: Vec<Quota>,
    /// For a gateway's key: the request header that supplies the value of each label.
    pub headers: BTreeMap<String, HeaderName>,
}

impl KeyEntry {
    /// Returns the labels that requests with this key can have.
    fn label_names(&self) -> BTreeSet<&str> {
        let own = self.labels.0.iter().map(|(name, _)| name).chain(self.headers.keys()).map(String::as_str);
        own.chain([MODEL]).chain(self.headers.is_empty().then_some(KEY)).collect()
    }
}

/// A key's labels with their values. A `BTreeMap` would take more than 500 bytes for each key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Labels(Box<[(String, String)]>);

impl Labels {
    pub fn get(&self, name: &str) -> Option<&String> {
        self.0.iter().find_map(|(label, value)| (label == name).then_some(value))
    }
}

impl<T: IntoIterator<Item = (String, String)>> From<T> for Labels {
    fn from(labels: T) -> Self {
        Self(labels.into_iter().collect())
    }
}

/// Built-in labels. Every API key except a gateway's has `key`, and every request has `model`.
pub const KEY: &str = "key";
pub const MODEL: &str = "model";
/// The label that selects a request's class, and therefore its weight in a deployment's limit.
pub const CLASS: &str = "class";
/// The label that names the owner of an API key.
pub const USER: &str = "user";
