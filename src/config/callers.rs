//! Callers that have credentials and limits of their own, as values.
//!
//! Must not know how they are written. The invariant it keeps: of a credential there is only its hash.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use axum::http::HeaderName;

use crate::Quota;

/// The SHA-256 of a credential.
pub type KeyHash = [u8; 32];

/// What stands in the file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Callers {
    pub templates: Vec<Template>,
    pub keys: BTreeMap<KeyHash, Arc<Known>>,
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
        let warning = |(i, template): (usize, &Template)| {
            let matches = |labels: &BTreeSet<&str>| template.labels.iter().all(|label| labels.contains(label.as_str()));
            (!label_sets.iter().any(matches)).then(|| {
                let labels = template.labels.join("` together with `");
                format!(
                    "{file}: callers[{i}].each: no key has the label `{labels}`, so this rule limits nobody. \
                     The labels in use are {in_use}."
                )
            })
        };
        self.templates.iter().enumerate().filter_map(warning).collect()
    }
}

/// The limits of each value, or each combination of values, of some labels.
#[derive(Clone, Debug, PartialEq)]
pub struct Template {
    pub labels: Vec<String>,
    pub quotas: Vec<Quota>,
}

/// Whose a credential is.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Known {
    pub labels: Labels,
    /// Its own limits, in the place of those that each key has.
    pub quotas: Vec<Quota>,
    /// A gateway's: these headers of its requests say for whom they are, by label.
    pub headers: BTreeMap<String, HeaderName>,
}

impl Known {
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

/// The label that every credential has which is no gateway's, and the one that every request has.
pub const KEY: &str = "key";
pub const MODEL: &str = "model";
/// The label that says with which weight requests share a deployment's limit.
pub const CLASS: &str = "class";
/// The label that says whose a credential is.
pub const USER: &str = "user";
