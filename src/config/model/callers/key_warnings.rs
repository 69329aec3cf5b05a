//! Warnings about the expiry, the models and the missing limits of callers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use jiff::{SignedDuration, Timestamp};

use super::models::{AllowedModels, may_serve};
use super::pattern_index::PatternIndex;
use super::{Callers, KEY, KeyEntry, MODEL, name_some};
use crate::config::model::deployment::Deployment;

/// How many days before a key expires a warning appears.
const NOTICE_DAYS: i64 = 14;

impl Callers {
    /// Returns one warning for the keys that have expired, and one for those that will soon.
    pub(super) fn expiry_warnings(&self, path: &Path, now: Timestamp) -> Vec<String> {
        let mut keys: Vec<_> = self.keys.iter().filter_map(|(hash, key)| Some((key.expires?, hash, key))).collect();
        keys.retain(|(time, ..)| time.duration_since(now) <= SignedDuration::from_hours(24 * NOTICE_DAYS));
        keys.sort_by_key(|(time, ..)| *time);
        let (expired, soon) = keys.split_at(keys.partition_point(|(time, ..)| *time <= now));

        let groups = [
            (expired, "have expired".to_owned(), "Remove their entries, or change `expires`"),
            (soon, format!("expire within {NOTICE_DAYS} days"), "Replace them, or change `expires`"),
        ];
        let warnings = groups.into_iter().filter_map(|(keys, problem, action)| {
            let keys = name_some(keys.iter(), |(time, hash, key)| format!("{} at {time}", key.describe(hash)))?;
            Some(format!("{}: these keys {problem}: {keys}. {action}.", path.display()))
        });
        warnings.collect()
    }

    /// Returns a warning if some rules have limits, but none reaches certain keys or issuers.
    pub(super) fn unlimited_warning(&self, path: &Path) -> Option<String> {
        let rules =
            self.rules_at(Timestamp::now()).filter(|rule| rule.has_limits() || rule.max_parallel_requests.is_some());
        let (general, listing): (Vec<_>, Vec<_>) = rules.partition(|rule| rule.only.is_empty());
        if general.is_empty() && listing.is_empty() {
            return None;
        }

        let mut patterns = BTreeMap::<_, Vec<_>>::new();
        for rule in &listing {
            patterns.entry(&rule.labels).or_default().extend(rule.patterns());
        }

        // Returns whether a general rule or a pattern can apply to a caller with the labels `own`.
        let mut indexes = BTreeMap::new();
        let mut has_rule = |own: BTreeSet<&str>, key: Option<&KeyEntry>| {
            let has_label = |label: &String| own.contains(&**label) || self.model_groups.define(label);
            if general.iter().any(|rule| rule.labels.iter().all(has_label)) {
                return true;
            }

            // Only the values that a key fixes are compared. A gateway's header or a JWT can supply any value.
            let fixed = |label: &String| key.filter(|key| !key.headers.contains_key(label))?.labels.get(label);
            patterns.iter().filter(|(labels, _)| labels.iter().all(has_label)).any(|(labels, entries)| {
                let mask = Vec::from_iter(labels.iter().map(|label| fixed(label).is_some()));
                let index = indexes.entry((*labels, mask));
                let index = index.or_insert_with_key(|(_, mask)| PatternIndex::of(labels, entries, mask));
                let values = Vec::from_iter(labels.iter().map(|label| fixed(label).map_or("", String::as_str)));
                index.matching(&values).next().is_some()
            })
        };

        let issuers =
            self.issuers.iter().filter(|issuer| !has_rule(issuer.labels().chain([KEY, MODEL]).collect(), None));
        let issuers = Vec::from_iter(issuers).into_iter();

        // One listed value is enough for a key to count as limited, even in a rule with several labels.
        let listed = listing.iter().flat_map(|rule| rule.only.iter().flat_map(|values| rule.labels.iter().zip(values)));
        let listed: BTreeSet<(&str, &[u8])> = listed.map(|(label, value)| (&**label, &**value)).collect();
        let keys = self.keys.iter().filter(|(hash, key)| {
            let own = key.labels.0.iter().map(|(label, value)| (&**label, value.as_bytes()));
            let is_listed = own.chain([(KEY, &hash[..])]).any(|pair| listed.contains(&pair));
            !(key.has_limits()
                || key.max_parallel_requests.is_some()
                || is_listed
                || has_rule(key.label_names(), Some(key)))
        });

        let issuers =
            issuers.map(|issuer| format!("JWTs of {} for {}", issuer.name, issuer.audiences[0].escape_debug()));
        let keys = keys.map(|(hash, key)| format!("key {}", key.describe(hash)));
        let names = name_some(issuers.chain(keys), |name| name)?;
        Some(format!("{}: no limit reaches {names}. Give them the label of a rule, or add a rule.", path.display()))
    }

    /// Returns a warning if some keys have an empty list of models.
    pub(super) fn empty_models_warning(&self, path: &Path) -> Option<String> {
        let keys = self
            .keys
            .iter()
            .filter(|(_, key)| key.models.as_ref().is_some_and(|models| models.names().next().is_none()));
        let keys = name_some(keys, |(hash, key)| key.describe(hash))?;
        Some(format!(
            "{}: these keys can use no model, because their `models` is empty: {keys}. To allow every model, remove \
             the field.",
            path.display()
        ))
    }

    /// Returns a warning if the file lists models that no deployment serves.
    pub(super) fn unknown_models_warning(&self, path: &Path, deployments: &[&Deployment]) -> Option<String> {
        let mut listed = BTreeMap::new();
        for (hash, key) in &self.keys {
            for name in key.models.iter().flat_map(AllowedModels::names) {
                listed.entry(name).or_insert_with(|| format!("key {}", key.describe(hash)));
            }
        }
        for (i, rule) in self.rules.iter().enumerate() {
            listed.extend(
                rule.models.iter().flat_map(|models| models.names()).map(|name| (name, format!("callers[{i}]"))),
            );
        }

        listed.retain(|name, _| !deployments.iter().any(|deployment| may_serve(deployment, name)));
        let names = name_some(listed.iter(), |(name, owner)| format!("`{}` of {owner}", name.escape_debug()))?;
        Some(format!("{}: no deployment serves these names in `models`: {names}. Check the spelling.", path.display()))
    }
}
