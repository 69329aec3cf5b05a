//! Selection of the rule that gives a caller one setting, among the rules with the same labels (docs/decisions/0065).

use std::collections::BTreeMap;

use crate::config::model::callers::{LabelValues, PatternIndex, PerCallerRule, is_pattern};

/// All rules with the same labels that have one setting.
pub(super) struct Template<T> {
    pub(super) labels: Vec<String>,
    exact: BTreeMap<LabelValues, Setting<T>>,
    /// In the order of the file.
    patterns: Vec<(LabelValues, Setting<T>)>,
    index: PatternIndex,
    /// From the rules without `only`.
    general: Option<Setting<T>>,
}

struct Setting<T> {
    value: T,
    expires: bool,
}

impl<T: Clone> Template<T> {
    /// Returns the template with these labels, and adds it to `all` if it is new.
    pub(super) fn of<'a>(all: &'a mut Vec<Self>, labels: &[String]) -> &'a mut Self {
        let at = all.iter().position(|template| template.labels == labels).unwrap_or_else(|| {
            all.push(Self {
                labels: labels.to_vec(),
                exact: BTreeMap::new(),
                patterns: Vec::new(),
                index: PatternIndex::default(),
                general: None,
            });
            all.len() - 1
        });
        &mut all[at]
    }

    /// Adds the setting of the file's next rule. It must not have expired.
    pub(super) fn add(&mut self, rule: &PerCallerRule, value: &T) {
        self.add_merging(rule, value, |_| {});
    }

    /// Like [`Self::add`]. `merge` adds the value to that of an earlier rule for the same entry, unless only one of the
    /// two rules expires. That one then replaces the other.
    pub(super) fn add_merging(&mut self, rule: &PerCallerRule, value: &T, merge: impl Fn(&mut T)) {
        let new = || Setting { value: value.clone(), expires: rule.expires.is_some() };
        let update = |old: &mut Setting<T>| match (old.expires, rule.expires.is_some()) {
            (false, true) => *old = new(),
            (true, false) => {}
            _ => merge(&mut old.value),
        };

        for entry in &rule.only {
            if !is_pattern(&self.labels, entry) {
                self.exact.entry(entry.clone()).and_modify(update).or_insert_with(new);
            } else if let Some((_, old)) = self.patterns.iter_mut().find(|(other, _)| other == entry) {
                update(old);
            } else {
                self.index.insert(&self.labels, entry, self.patterns.len());
                self.patterns.push((entry.clone(), new()));
            }
        }

        if rule.only.is_empty() {
            match &mut self.general {
                Some(old) => update(old),
                None => self.general = Some(new()),
            }
        }
    }

    /// Sets one caller's value, whatever the rules say.
    pub(super) fn replace(&mut self, values: LabelValues, value: T) {
        self.exact.insert(values, Setting { value, expires: false });
    }

    /// Returns the setting of the caller with these label values, if any rule applies to it.
    pub(super) fn get(&self, values: &[&[u8]]) -> Option<&T> {
        let owned = || values.iter().map(|value| value.to_vec()).collect::<LabelValues>();
        let exact = if self.exact.is_empty() { None } else { self.exact.get(&owned()) };
        exact.map(|setting| &setting.value).or_else(|| self.unlisted(values))
    }

    /// Returns the setting that a caller has unless `only` names it exactly.
    pub(super) fn unlisted(&self, values: &[impl AsRef<[u8]>]) -> Option<&T> {
        // The first matching pattern in the file takes precedence.
        let by_pattern = self.index.matching(values).min().map(|at| &self.patterns[at].1);
        by_pattern.or(self.general.as_ref()).map(|setting| &setting.value)
    }

    /// Returns the patterns that decide which callers have the setting. There are none if all callers have it.
    pub(super) fn deciding_patterns(&self) -> impl Iterator<Item = &LabelValues> {
        let deciding = if self.general.is_none() { &self.patterns[..] } else { &[] };
        deciding.iter().map(|(entry, _)| entry)
    }

    /// Returns the callers that `only` names exactly.
    pub(super) fn listed(&self) -> impl Iterator<Item = &LabelValues> {
        self.exact.keys()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// A rule's entries, and whether it expires.
    type Rule = (Vec<[String; 2]>, bool);

    /// Returns the index of the rule that docs/callers-file.md gives a caller.
    fn reference(rules: &[Rule], caller: &[String; 2]) -> Option<usize> {
        let fits = |listed: &str, value: &str| {
            listed == value || (0..=value.len()).any(|end| listed == format!("{}*", &value[..end]))
        };
        let matching =
            rules.iter().flat_map(|rule| &rule.0).filter(|it| fits(&it[0], &caller[0]) && fits(&it[1], &caller[1]));
        let Some(entry) = matching.min_by_key(|entry| entry.concat().contains('*')) else {
            return rules.iter().position(|rule| rule.0.is_empty());
        };
        [true, false]
            .into_iter()
            .find_map(|expires| rules.iter().position(|it| it.0.contains(entry) && it.1 == expires))
    }

    proptest! {
        #[test]
        fn matching_agrees_with_a_plain_reference(
            rules in vec((vec(["[ab]{0,1}[*]?", "a{0,2}[*]?"], 0..4), any::<bool>()), 0..12),
            callers in vec(["[ab*]{0,2}", "a{0,3}"], 20),
        ) {
            let mut all = Vec::new();
            let template = Template::of(&mut all, &["team".into(), "user".into()]);
            for (index, (entries, expires)) in rules.iter().enumerate() {
                let only = Vec::from_iter(entries.iter().map(|it| it.clone().map(String::into_bytes).into()));
                let expires = (*expires && !only.is_empty()).then_some(jiff::Timestamp::MAX);
                template.add(&PerCallerRule { only, expires, ..PerCallerRule::default() }, &index);
            }
            for caller in &callers {
                let found = template.get(&caller.each_ref().map(String::as_bytes));
                prop_assert_eq!(found.copied(), reference(&rules, caller), "{:?}", caller);
            }
        }
    }

    #[test]
    fn hash_that_ends_in_the_byte_of_a_star_is_no_pattern() {
        let mut all = Vec::new();
        let template = Template::of(&mut all, &["key".into()]);
        template.add(&PerCallerRule { only: vec![vec![b"a*".into()]], ..PerCallerRule::default() }, &());
        assert_eq!([b"a*", b"ab"].map(|hash| template.get(&[hash]).is_some()), [true, false]);
    }
}
