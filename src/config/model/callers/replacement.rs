//! The rules that a rule with `only` replaces for its callers, and what those callers inherit or lose.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use jiff::Timestamp;

use super::label_values::{is_pattern, value_matches};
use super::pattern_index::PatternIndex;
use super::{Callers, Enforced, KEY, LabelValues, PerCallerRule, name_some};
use crate::config::model::describe::describe_slots;
use crate::ledger::{WindowKind, WindowLength, Zone};
use crate::{Budget, Quota};

/// The unexpired rules that have one setting. A rule is named by its position in the file.
struct RulesWith<'a> {
    all: &'a [PerCallerRule],
    by_labels: BTreeMap<&'a [String], SameLabels<'a>>,
}

/// The rules that share one set of labels.
#[derive(Default)]
struct SameLabels<'a> {
    /// The first rule without `only`.
    general: Option<usize>,
    /// The entries of the rules that do not expire.
    lasting: BTreeMap<&'a LabelValues, usize>,
    patterns: Vec<RulePattern<'a>>,
    /// Finds positions in `patterns`, which are not positions of rules.
    index: PatternIndex,
}

/// An entry with a `*`, and the position of the rule that applies to it.
struct RulePattern<'a> {
    entry: &'a LabelValues,
    rule: usize,
}

impl<'a> RulesWith<'a> {
    fn new(all: &'a [PerCallerRule], has_setting: impl Fn(&PerCallerRule) -> bool) -> Self {
        let mut by_labels = BTreeMap::<_, SameLabels<'_>>::new();
        let now = Timestamp::now();
        for (i, rule) in all.iter().enumerate().filter(|(_, rule)| has_setting(rule) && !rule.has_expired(now)) {
            let same = by_labels.entry(&rule.labels[..]).or_default();
            same.general = same.general.or(rule.only.is_empty().then_some(i));
            if rule.expires.is_none() {
                same.lasting.extend(rule.only.iter().map(|entry| (entry, i)));
            }

            for pattern in rule.patterns() {
                // If a lasting and an expiring rule list the same pattern, the expiring one applies.
                if let Some(RulePattern { rule: twin, .. }) =
                    same.patterns.iter_mut().find(|other| other.entry == pattern)
                {
                    if rule.expires.is_some() {
                        *twin = i;
                    }
                } else {
                    same.index.insert(&rule.labels, pattern, same.patterns.len());
                    same.patterns.push(RulePattern { entry: pattern, rule: i });
                }
            }
        }
        Self { all, by_labels }
    }

    fn general(&self, labels: &[String]) -> Option<usize> {
        self.by_labels.get(labels)?.general
    }

    /// Returns the rules from which the callers of rule `i` would get the setting without it. `None` stands for callers
    /// that would get it from no rule.
    fn behind(&self, i: usize) -> BTreeSet<Option<usize>> {
        let rule = &self.all[i];
        let labels = &rule.labels[..];
        let mut found = BTreeSet::new();
        let Some(same) = self.by_labels.get(labels) else { return found };
        if rule.has_expired(Timestamp::now()) {
            return found;
        }

        for entry in &rule.only {
            // A lasting rule with the same entry gets all these callers.
            if let Some(twin) = same.lasting.get(entry)
                && *twin != i
            {
                found.insert(Some(*twin));
                continue;
            }

            // Otherwise the first pattern that covers the entry gets them, or else the general rule.
            let is_other = |pattern: &RulePattern<'_>| pattern.rule != i && pattern.entry != entry;
            let wider = same.index.matching(entry).filter(|at| is_other(&same.patterns[*at])).min();
            found.insert(wider.map(|at| same.patterns[at].rule).or(same.general));

            // A later rule whose pattern comes before the wider one gets those callers that both patterns match.
            if is_pattern(labels, entry) {
                let before_wider = same.patterns.iter().take(wider.unwrap_or(usize::MAX));
                let later = before_wider.filter(|pattern| pattern.rule > i && is_other(pattern));
                let overlapping = later.filter(|pattern| overlap(labels, pattern.entry, entry));
                found.extend(overlapping.map(|pattern| Some(pattern.rule)));
            }
        }
        found
    }
}

/// Returns whether some caller matches both patterns.
fn overlap(labels: &[String], one: &LabelValues, other: &LabelValues) -> bool {
    labels.iter().zip(one).zip(other).all(|((label, a), b)| value_matches(label, a, b) || value_matches(label, b, a))
}

impl Callers {
    /// Returns a line for each rule that enforces `max_parallel_requests`, and one for all keys with their own.
    pub(crate) fn describe_slots(&self) -> Vec<String> {
        let with_wait = RulesWith::new(&self.rules, |rule| rule.wait.is_some());
        let line = |(i, rule): (usize, &PerCallerRule)| {
            let limit = rule.max_parallel_requests?;
            if rule.observed.as_ref().is_some_and(|observed| observed.slots) {
                return None;
            }

            let sources = if rule.wait.is_some() { [Some(i)].into() } else { with_wait.behind(i) };
            let waits = sources.iter().flatten().filter_map(|at| Some((*at, self.rules[*at].wait?)));
            let waits = name_some(waits.filter(|(_, wait)| !wait.is_zero()), |(at, wait)| {
                if at == i {
                    format!("{wait:?}")
                } else if sources.len() == 1 {
                    format!("{wait:?} (inherited from callers[{at}])")
                } else {
                    format!("{wait:?} (for callers that inherit it from callers[{at}])")
                }
            });
            let wait = waits.map(|waits| format!(", queued for up to {waits}")).unwrap_or_default();
            Some(rule.describe(&(describe_slots(limit) + &wait)))
        };

        let keys = self.keys.values().filter(|key| key.max_parallel_requests.is_some()).count();
        let keys = (keys > 0).then(|| format!("  keys with their own max_parallel_requests: {keys}"));
        self.rules.iter().enumerate().filter_map(line).chain(keys).collect()
    }

    /// Returns a warning for each `only` rule whose calendar differs from the general rule's.
    pub(super) fn time_zone_warnings(&self, path: &Path) -> impl Iterator<Item = String> {
        // Lists a rule's limits as `((unit, window), time zone)`. The unit `None` stands for dollars.
        let quotas = |rule: &PerCallerRule| {
            let own = rule.quotas.iter().map(|quota| ((Some(quota.unit()), quota.window()), quota.kind().zone()));
            Vec::from_iter(own.chain(rule.budgets.iter().map(|budget| ((None, budget.window()), budget.kind().zone()))))
        };

        let rules = RulesWith::new(&self.rules, |rule| rule.only.is_empty() && rule.has_limits());
        self.rules.iter().enumerate().filter(|(_, rule)| !rule.only.is_empty()).filter_map(move |(i, rule)| {
            let general = quotas(&self.rules[rules.general(&rule.labels)?]);
            let has_window = |window| general.iter().any(|(other, _)| *other == window);
            let differs = |&(window, zone): &(_, _)| !general.contains(&(window, zone)) && has_window(window);
            quotas(rule).iter().any(differs).then(|| {
                format!(
                    "{}: callers[{i}] has another time_zone than the general rule, so the usage of a caller that moves \
                     between them counts from zero.",
                    path.display()
                )
            })
        })
    }

    /// Returns a warning for each rule that removes a long limit from its callers, and one for such keys.
    pub(super) fn dropped_limit_warnings(&self, path: &Path) -> Vec<String> {
        let file = path.display();
        let rules = RulesWith::new(&self.rules, PerCallerRule::has_limits);
        let with_budgets = RulesWith::new(&self.rules, |rule| !rule.budgets.is_empty());

        let mut warnings = Vec::new();
        for (i, rule) in self.rules.iter().enumerate().filter(|(_, rule)| rule.has_limits()) {
            let mut replaced = rules.behind(i).into_iter().chain(with_budgets.behind(i)).flatten();
            warnings.extend(replaced.find_map(|at| {
                let lines = self.dropped(&self.rules[at], &rule.quotas, &rule.budgets)?;
                Some(format!(
                    "{file}: callers[{i}].limits replaces that of callers[{at}], so its callers lose a limit. To keep \
                     it, add {lines} to callers[{i}].limits."
                ))
            }));
        }

        let Some(at) = rules.general(&[KEY.to_owned()]) else { return warnings };
        let mut by_lines = BTreeMap::<_, Vec<_>>::new();
        for (hash, key) in self.keys.iter().filter(|(_, key)| key.has_limits() && key.headers.is_empty()) {
            if let Some(lines) = self.dropped(&self.rules[at], &key.quotas, &key.budgets) {
                by_lines.entry(lines).or_default().push((hash, key));
            }
        }

        warnings.extend(by_lines.into_iter().filter_map(|(lines, keys)| {
            let keys = name_some(keys.into_iter(), |(hash, key)| key.describe(hash))?;
            Some(format!(
                "{file}: these keys lose a limit, because their own limits replace those of callers[{at}]: {keys}. To \
                 keep it, add {lines} to their limits."
            ))
        }));
        warnings
    }

    /// Returns the YAML of a rule's enforced limits of over a minute that have no counterpart among the given ones.
    fn dropped(&self, rule: &PerCallerRule, quotas: &[Quota], budgets: &[Budget]) -> Option<String> {
        let observed = rule.observed.as_deref().cloned().unwrap_or_default();
        let mut lines = Vec::new();

        // A rule or a key without a dollar limit keeps all of them.
        for budget in rule.budgets.iter().filter(|_| !budgets.is_empty()) {
            let has_counterpart = budgets.iter().any(|own| own.window() == budget.window());
            if !observed.budgets.contains(budget) && !has_counterpart {
                // Budgets count millionths of a dollar.
                let window = self.window_fields(budget.quota(), 1e6);
                lines.push(format!("{{ unit: usd, amount: {}, {window} }}", budget.amount().dollars()));
            }
        }

        for quota in &rule.quotas {
            let has_counterpart = quotas.iter().any(|own| own.unit() == quota.unit() && own.window() == quota.window());
            if quota.window() > WindowLength::MINUTE && !observed.quotas.contains(quota) && !has_counterpart {
                let window = self.window_fields(*quota, 1.0);
                lines.push(format!("{{ unit: {}, amount: {}, {window} }}", quota.unit().name(), quota.amount()));
            }
        }

        (!lines.is_empty()).then(|| lines.join(", "))
    }

    /// Returns the fields that describe a limit's window. `scale` counted units are one written unit.
    fn window_fields(&self, quota: Quota, scale: f64) -> String {
        let window = crate::telemetry::length_name(quota.window());
        let kind = quota.kind();
        match (kind, kind.zone()) {
            (WindowKind::Sliding { parts }, _) => format!("window: {window}, kind: sliding, parts: {parts}"),
            (WindowKind::Bucket { burst }, _) => {
                format!("window: {window}, kind: bucket, burst: {}", burst.get() as f64 / scale)
            }
            (_, None) => format!("window: {window}"),
            (_, Some(zone)) if zone == Zone::UTC => format!("kind: {}", kind.name()),
            (_, Some(zone)) => {
                let name = self.zone_names.get(&zone).cloned().unwrap_or_else(|| zone.to_string());
                format!("kind: {}, time_zone: {name:?}", kind.name())
            }
        }
    }

    /// Returns a warning for each enforced rule that a dry run switches off for some callers, by replacing it.
    pub(super) fn dry_run_warnings(&self, path: &Path) -> Vec<String> {
        let mut lifted = BTreeMap::new();
        for setting in 0..3 {
            let is_enforced = |i: usize| self.rules[i].enforces().by_setting()[setting];
            // A list of only enforced dollar limits also lifts the other limits, but that is no dry run.
            let observes =
                |enforced: Enforced, observed: bool| observed && enforced.by_setting()[setting] == Some(false);

            let rules = RulesWith::new(&self.rules, |rule| rule.enforces().by_setting()[setting].is_some());
            let observed =
                self.rules.iter().enumerate().filter(|(_, rule)| observes(rule.enforces(), rule.observed.is_some()));
            let by_rules = observed.flat_map(|(i, _)| rules.behind(i)).flatten().map(|at| (at, "a rule with `only`"));

            let has_key = self.keys.values().any(|key| observes(key.enforces(), key.observed.is_some()));
            let replaced_by_key = if has_key { rules.general(&[KEY.to_owned()]) } else { None };
            let by_keys = replaced_by_key.map(|at| (at, "a key's own limit"));
            lifted.extend(by_keys.into_iter().chain(by_rules).filter(|(at, _)| is_enforced(*at) == Some(true)));
        }

        let warning = |(i, by)| {
            format!(
                "{}: callers[{i}] is not enforced for some callers, because {by} in `mode: observe` replaces it. Repeat the \
                 limits that must stay enforced there, with `mode: strict`.",
                path.display()
            )
        };
        lifted.into_iter().map(warning).collect()
    }
}
