//! The groups of a call's descriptors whose rules are in quota mode.
//!
//! A group is one place where the request could be served. It is exhausted if any of its descriptors is over its limit,
//! and the request is rejected if every group is exhausted.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::message::Descriptor;

/// The keys of the entries that name a model at a backend.
const BACKEND: &str = "backend_name";
const MODEL: &str = "model_name_override";

/// The key by which descriptors are grouped.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Group<'a> {
    /// One of the two names may be empty.
    Model { backend: &'a str, model: &'a str },
    /// The keys and values of a descriptor that names neither a backend nor a model.
    Entries(Vec<(&'a str, &'a str)>),
}

impl<'a> Group<'a> {
    fn of(descriptor: &'a Descriptor) -> Self {
        let entries = descriptor.entries.iter().map(|entry| (entry.key.as_str(), entry.value.as_str()));
        let last_value = |wanted| entries.clone().rfind(|(key, _)| *key == wanted).map_or("", |(_, value)| value);

        let backend = last_value(BACKEND);
        let model = last_value(MODEL);
        if backend.is_empty() && model.is_empty() {
            Self::Entries(entries.collect())
        } else {
            Self::Model { backend, model }
        }
    }
}

/// The groups of one call, and whether each is exhausted.
#[derive(Default)]
pub(super) struct QuotaGroups<'a>(BTreeMap<Group<'a>, bool>);

impl<'a> QuotaGroups<'a> {
    pub(super) fn add(&mut self, descriptor: &'a Descriptor, is_over: bool) {
        *self.0.entry(Group::of(descriptor)).or_default() |= is_over;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether there are groups, and all of them are exhausted.
    pub(super) fn reject(&self) -> bool {
        !self.is_empty() && self.0.values().all(|is_exhausted| *is_exhausted)
    }

    /// Returns whether a descriptor's group is exhausted.
    pub(super) fn is_exhausted(&self, descriptor: &'a Descriptor) -> bool {
        self.0.get(&Group::of(descriptor)) == Some(&true)
    }
}

/// Lists each backend and model that these descriptors name, once and in their order.
pub(super) fn backends<'a>(descriptors: impl Iterator<Item = &'a Descriptor>) -> Value {
    let mut seen = BTreeSet::new();
    let listed = descriptors.filter_map(|descriptor| {
        let Group::Model { backend, model } = Group::of(descriptor) else { return None };
        seen.insert((backend, model)).then(|| json!({ BACKEND: backend, MODEL: model }))
    });
    listed.collect()
}
