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
        let listed = template.iter().flat_map(|template| template.listed().cloned());
        let mut named: BTreeSet<_> = listed.chain(recent).collect();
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
            for values in &named {
                unexplained.remove(values);
            }

            let candidates = self.groups.names().flat_map(|group| of_keys.iter().map(move |values| (values, group)));
            for (values, group) in candidates {
                if unexplained.is_empty() {
                    break;
                }

                let with_group =
                    values.iter().enumerate().map(|(index, value)| if index == at { group.as_bytes() } else { value });
                if unexplained.remove(with_group) {
                    named.insert(in_group(values, group));
                }
            }
        }

        // Groups with the same patterns limit the same keys.
        let mut by_patterns = BTreeMap::new();
        let mut total = 0_usize;
        for group in self.groups.names() {
            let patterns = template
                .deciding_patterns()
                .filter(|pattern| value_matches(MODEL_GROUP, &pattern[at], group.as_bytes()));
            let patterns = BTreeSet::from_iter(patterns.map(|pattern| in_group(pattern, "")));
            let (first, others) = by_patterns.entry(patterns).or_insert_with(|| {
                let mut limited = of_keys.iter().filter(|values| template.unlisted(&in_group(values, group)).is_some());
                let first = Vec::from_iter(limited.by_ref().take(max));
                (first, limited.count())
            });

            total += first.len() + *others;
            named.extend(first.iter().map(|values| in_group(values, group)));
        }

        let groups = BTreeSet::from_iter(self.groups.names().map(str::as_bytes));
        let is_in_total = |values: &&LabelValues| {
            groups.contains(&values[at][..])
                && of_keys.contains(&in_group(values, ""))
                && template.unlisted(values).is_some()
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
