//! Rules with patterns, and warnings about rules that have no effect.

use std::path::Path;

use jiff::Timestamp;

use super::label_values::{entry_matches, is_pattern, prefix};
use super::{Callers, KEY, LabelValues, PerCallerRule};

impl PerCallerRule {
    pub(crate) fn has_expired(&self, now: Timestamp) -> bool {
        self.expires.is_some_and(|time| time <= now)
    }

    pub(crate) fn patterns(&self) -> impl Iterator<Item = &LabelValues> {
        self.only.iter().filter(|entry| is_pattern(&self.labels, entry))
    }

    fn settings(&self) -> impl Iterator<Item = &'static str> {
        let all = [
            ("limits", self.has_limits()),
            ("max_parallel_requests", self.max_parallel_requests.is_some()),
            ("models", self.models.is_some()),
            ("blocked", self.is_blocked.is_some()),
        ];
        all.into_iter().filter_map(|(name, is_set)| is_set.then_some(name))
    }
}

impl Callers {
    /// Returns a warning for each rule that has expired or has a misplaced `*`, and for each hidden setting.
    pub(super) fn rule_warnings(&self, path: &Path, now: Timestamp) -> Vec<String> {
        let patterns =
            self.rules.iter().enumerate().flat_map(|(i, rule)| rule.patterns().map(move |pattern| (i, rule, pattern)));
        let patterns = Vec::from_iter(patterns);

        let mut warnings = Vec::new();
        for (i, rule) in self.rules.iter().enumerate() {
            let place = format!("{}: callers[{i}]", path.display());
            if rule.has_expired(now)
                && let Some(time) = rule.expires
            {
                warnings.push(format!("{place} expired at {time}. Remove the rule, or change `expires`."));
                continue;
            }

            let has_inner_star = |(label, value): (&String, &Vec<u8>)| {
                label != KEY && prefix(label, value).unwrap_or(value).contains(&b'*')
            };
            warnings.extend(rule.list(|entry| rule.labels.iter().zip(entry).any(has_inner_star)).map(|callers| {
                format!("{place}.only: in {callers}, a `*` before the end matches only itself. Write a prefix, such as svc-*.")
            }));

            // A general rule is treated like a pattern that matches everyone.
            let everyone = rule.only.is_empty().then(|| vec![b"*".to_vec(); rule.labels.len()]);
            let entries = rule.patterns().chain(&everyone);
            for (entry, setting) in entries.flat_map(|entry| rule.settings().map(move |name| (entry, name))) {
                // A pattern hides the setting if it takes precedence, lasts at least as long, has that setting too,
                // and matches all the entry's callers. It takes precedence over a general rule wherever it stands.
                let hiding = patterns.iter().find(|(at, other, pattern)| {
                    (everyone.is_some() || (*at < i && *pattern != entry))
                        && other.labels == rule.labels
                        && other.expires.unwrap_or(Timestamp::MAX) >= rule.expires.unwrap_or(Timestamp::MAX)
                        && other.settings().any(|name| name == setting)
                        && entry_matches(&rule.labels, pattern, entry)
                });
                warnings.extend(hiding.map(|(at, ..)| {
                    let fix = if everyone.is_some() { "Remove one of them" } else { "Put the narrower rule first" };
                    let callers = super::describe(&rule.labels, entry);
                    format!("{place}.{setting} never applies to {callers}, because a pattern in callers[{at}] hides it. {fix}.")
                }));
            }
        }
        warnings
    }
}
