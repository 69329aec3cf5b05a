//! The rules that a rule with `only` replaces for its callers, and what those callers inherit or lose.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use jiff::Timestamp;

use super::label_values::{is_pattern, value_matches};
use super::pattern_index::PatternIndex;
use super::{Callers, KEY, LabelValues, PerCallerRule, name_some};
use crate::config::model::describe::describe_slots;
use crate::ledger::{WindowKind, WindowLength, Zone};
use crate::{Budget, Quota};

/// The unexpired rules that have one setting. A rule is named by its position in the file.
struct RulesWith<'a> {
    all: &'a [PerCallerRule],
    by_labels: BTreeMap<&'a [String], SameLabels<'a>>,
}

#[derive(Default)]
struct SameLabels<'a> {
    general: Option<usize>,
    /// The entries of the rules that do not expire.
    lasting: BTreeMap<&'a LabelValues, usize>,
    patterns: Vec<(&'a LabelValues, usize)>,
    index: PatternIndex,
}

impl<'a> RulesWith<'a> {
    fn new(all: &'a [PerCallerRule], has_setting: impl Fn(&PerCallerRule) -> bool) -> Self {
        let (mut by_labels, now) = (BTreeMap::<_, SameLabels<'_>>::new(), Timestamp::now());
        for (i, rule) in all.iter().enumerate().filter(|(_, rule)| has_setting(rule) && !rule.has_expired(now)) {
            let same = by_labels.entry(&rule.labels[..]).or_default();
            same.general = same.general.or(rule.only.is_empty().then_some(i));
            same.lasting.extend(rule.only.iter().filter(|_| rule.expires.is_none()).map(|entry| (entry, i)));
            for pattern in rule.patterns() {
                if let Some((_, twin)) = same.patterns.iter_mut().find(|(other, _)| *other == pattern) {
                    *twin = if rule.expires.is_some() { i } else { *twin };
                } else {
                    same.index.insert(&rule.labels, pattern, same.patterns.len());
                    same.patterns.push((pattern, i));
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
        let (rule, mut found) = (&self.all[i], BTreeSet::new());
        let labels = &rule.labels[..];
        let Some(same) = self.by_labels.get(labels).filter(|_| !rule.has_expired(Timestamp::now())) else {
            return found;
        };
        for entry in &rule.only {
            if let Some(twin) = same.lasting.get(entry).filter(|twin| **twin != i) {
                found.insert(Some(*twin));
                continue;
            }
            let is_other = |(pattern, at): &(&LabelValues, usize)| *at != i && *pattern != entry;
            let wider = same.index.matching(entry).filter(|at| is_other(&same.patterns[*at])).min();
            found.insert(wider.map(|at| same.patterns[at].1).or(same.general));
            if is_pattern(labels, entry) {
                let later =
                    same.patterns.iter().take(wider.unwrap_or(usize::MAX)).filter(|it| it.1 > i && is_other(it));
                found.extend(later.filter(|(pattern, _)| overlap(labels, pattern, entry)).map(|(_, at)| Some(*at)));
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
            let limit = rule.max_parallel_requests.filter(|_| rule.observed.iter().all(|it| !it.slots))?;
            let sources = if rule.wait.is_some() { [Some(i)].into() } else { with_wait.behind(i) };
            let waits = sources.iter().flatten().filter_map(|at| Some((*at, self.rules[*at].wait?)));
            let waits = name_some(waits.filter(|(_, wait)| !wait.is_zero()), |(at, wait)| match sources.len() {
                _ if at == i => format!("{wait:?}"),
                1 => format!("{wait:?} (inherited from callers[{at}])"),
                _ => format!("{wait:?} (for callers that inherit it from callers[{at}])"),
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
        let quotas = |rule: &PerCallerRule| {
            let own = rule.quotas.iter().map(|quota| ((Some(quota.unit()), quota.window()), quota.kind().zone()));
            Vec::from_iter(own.chain(rule.budgets.iter().map(|it| ((None, it.window()), it.kind().zone()))))
        };
        let rules = RulesWith::new(&self.rules, |rule| rule.only.is_empty() && rule.has_limits());
        self.rules.iter().enumerate().filter(|(_, rule)| !rule.only.is_empty()).filter_map(move |(i, rule)| {
            let general = quotas(&self.rules[rules.general(&rule.labels)?]);
            let differs = |own: &(_, _)| !general.contains(own) && general.iter().any(|other| other.0 == own.0);
            quotas(rule).iter().any(differs).then(|| {
                format!(
                    "{}: callers[{i}] has another time_zone than the general rule, so the usage of a caller that moves \
                     between them counts from zero.",
                    path.display()
                )
            })
        })
    }

    /// Returns a warning for each rule that removes a budget or another long limit from its callers, and one for such keys.
    pub(super) fn dropped_limit_warnings(&self, path: &Path) -> Vec<String> {
        let (file, rules) = (path.display(), RulesWith::new(&self.rules, PerCallerRule::has_limits));
        let mut warnings = Vec::new();
        for (i, rule) in self.rules.iter().enumerate().filter(|(_, rule)| rule.has_limits()) {
            let mut replaced = rules.behind(i).into_iter().flatten();
            warnings.extend(replaced.find_map(|at| {
                let lines = self.dropped(&self.rules[at], &rule.quotas, &rule.budgets)?;
                Some(format!(
                    "{file}: callers[{i}].limits replaces all limits of callers[{at}], so its callers lose a budget. To keep \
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
                "{file}: these keys lose a budget, because their own limits replace all those of callers[{at}]: {keys}. To \
                 keep it, add {lines} to their limits."
            ))
        }));
        warnings
    }

    /// Returns the YAML of a rule's enforced limits of over a minute that have no counterpart among the given ones.
    fn dropped(&self, rule: &PerCallerRule, quotas: &[Quota], budgets: &[Budget]) -> Option<String> {
        let observed = rule.observed.as_deref().cloned().unwrap_or_default();
        let in_dollars = rule
            .budgets
            .iter()
            .filter(|it| !observed.budgets.contains(it) && budgets.iter().all(|own| own.window() != it.window()))
            .map(|it| {
                format!("{{ unit: usd, amount: {}, {} }}", it.amount().dollars(), self.window_fields(it.quota(), 1e6))
            });
        let others = rule
            .quotas
            .iter()
            .filter(|it| it.window() > WindowLength::MINUTE && !observed.quotas.contains(it))
            .filter(|it| quotas.iter().all(|own| (own.unit(), own.window()) != (it.unit(), it.window())))
            .map(|it| {
                format!("{{ unit: {}, amount: {}, {} }}", it.unit().name(), it.amount(), self.window_fields(*it, 1.0))
            });
        in_dollars.chain(others).reduce(|all, next| format!("{all}, {next}"))
    }

    /// Returns the fields that describe a limit's window. `scale` counted units are one written unit.
    fn window_fields(&self, quota: Quota, scale: f64) -> String {
        let (window, kind) = (crate::telemetry::length_name(quota.window()), quota.kind());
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
        // The settings are `limits` and `max_parallel_requests`.
        for setting in 0..2 {
            let rules = RulesWith::new(&self.rules, |rule| rule.enforces()[setting].is_some());
            let is_enforced = |i: usize| self.rules[i].enforces()[setting];
            let observed = (0..self.rules.len()).filter(|i| is_enforced(*i) == Some(false));
            let by_rules = observed.flat_map(|i| rules.behind(i)).flatten().map(|at| (at, "a rule with `only`"));
            let has_key = self.keys.values().any(|key| key.enforces()[setting] == Some(false));
            let by_keys = rules.general(&[KEY.to_owned()]).filter(|_| has_key).map(|at| (at, "a key's own limit"));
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
