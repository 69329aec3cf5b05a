//! The callers that a list of accounts has to compare.
//!
//! Under a rule with `model_group`, each key has an account in each group. Most of those are unused, so they are only
//! counted. Accounts are stored under a hash, so the names of the used ones are found by hashing, until none is missing.

use std::collections::{BTreeMap, BTreeSet};

use super::{CallerTable, Key};
use crate::Limiter;
use crate::config::model::callers::{KEY, KeyHash, LabelValues, MODEL_GROUP, value_matches};
use crate::quota::budget_name;

/// The callers with some labels. Those that are `named` may have no limit.
pub(super) struct Listing {
    pub(super) named: BTreeSet<LabelValues>,
    /// The number of further limited callers, none of which has usage.
    pub(super) unused: usize,
}

impl CallerTable {
    /// Returns the `recent` callers and those of the file. It names all that have usage, and at least the first `max`.
    pub(super) fn listing(
        &self,
        limiter: &Limiter,
        labels: &[String],
        recent: Vec<LabelValues>,
        max: usize,
    ) -> Listing {
        let template = self.templates.iter().find(|template| template.labels == labels);
        let mut named: BTreeSet<_> = template.iter().flat_map(|it| it.listed().cloned()).chain(recent).collect();
        let mut of_keys: BTreeSet<_> =
            self.keys.iter().filter_map(|(hash, key)| self.values(labels, hash, key)).collect();
        let Some((template, at)) = template.zip(labels.iter().position(|label| self.groups.define(label))) else {
            named.append(&mut of_keys);
            return Listing { named, unused: 0 };
        };
        let in_group = |values: &LabelValues, group: &str| {
            let mut values = values.clone();
            values[at] = group.into();
            values
        };
        for name in [labels.join(" x "), budget_name(&labels.join(" x "))] {
            let mut unexplained = limiter.callers_in_use(&name);
            named.iter().for_each(|values| _ = unexplained.remove(values));
            for (values, group) in self.groups.names().flat_map(|group| of_keys.iter().map(move |it| (it, group))) {
                if unexplained.is_empty() {
                    break;
                }
                if unexplained
                    .remove(values.iter().enumerate().map(|(i, it)| if i == at { group.as_bytes() } else { it }))
                {
                    named.insert(in_group(values, group));
                }
            }
        }
        // Groups with the same patterns limit the same keys.
        let (mut by_patterns, mut total) = (BTreeMap::new(), 0_usize);
        for group in self.groups.names() {
            let patterns =
                template.deciding_patterns().filter(|it| value_matches(MODEL_GROUP, &it[at], group.as_bytes()));
            let patterns = BTreeSet::from_iter(patterns.map(|it| in_group(it, "")));
            let (first, others) = by_patterns.entry(patterns).or_insert_with(|| {
                let mut limited = of_keys.iter().filter(|it| template.unlisted(&in_group(it, group)).is_some());
                (Vec::from_iter(limited.by_ref().take(max)), limited.count())
            });
            total += first.len() + *others;
            named.extend(first.iter().map(|values| in_group(values, group)));
        }
        let groups = BTreeSet::from_iter(self.groups.names().map(str::as_bytes));
        let is_in_total = |it: &&LabelValues| {
            groups.contains(&it[at][..]) && of_keys.contains(&in_group(it, "")) && template.unlisted(it).is_some()
        };
        Listing { unused: total.saturating_sub(named.iter().filter(is_in_total).count()), named }
    }

    /// Returns the values that a key's entry gives these labels. That of `model_group` is empty.
    fn values(&self, labels: &[String], hash: &KeyHash, key: &Key) -> Option<LabelValues> {
        let value = |label: &String| match label.as_str() {
            // Only its own limits apply to a gateway's key.
            KEY if labels.len() > 1 && !key.known.headers.is_empty() => None,
            label if self.groups.define(label) => Some(Vec::new()),
            label => key.value(hash, label).map(<[u8]>::to_vec),
        };
        labels.iter().map(value).collect()
    }
}

impl Key {
    /// Returns the value that the key's entry gives a label.
    pub(super) fn value<'a>(&'a self, hash: &'a KeyHash, label: &str) -> Option<&'a [u8]> {
        if label == KEY { Some(hash) } else { self.known.labels.get(label).map(String::as_bytes) }
    }
}
