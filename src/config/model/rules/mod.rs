//! The rule tree of the Envoy rate limit service, and lookup of a descriptor's limit as in envoyproxy/ratelimit.
//!
//! Invariant: a rule that could never match is rejected.

pub(crate) mod files;
pub(crate) mod merge;

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value};

/// The rules of all domains.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rules(pub BTreeMap<String, Level>);

/// The rules for one entry of a descriptor, by its key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Level(BTreeMap<String, Values>);

/// The rules for one key.
#[derive(Clone, Debug, Default, PartialEq)]
struct Values {
    exact: BTreeMap<String, Rule>,
    /// Values with wildcards, in the file's order.
    wildcards: Vec<(String, Rule)>,
    any: Option<Rule>,
}

/// The rule for one descriptor entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rule {
    pub limit: Option<Limit>,
    /// Whether all values that match its wildcard share one counter.
    pub is_shared: bool,
    /// Metrics name the values of the request instead of those of the rule.
    pub detailed_metric: bool,
    /// Metrics name the request's value for this entry.
    pub value_to_metric: bool,
    /// The rules for the next entry.
    pub next: Level,
    /// Set if the rule is invalid and has no earlier version. It exists only to hold its valid children.
    pub(crate) is_placeholder: bool,
}

impl Rule {
    /// Returns an error if this rule could never match or never apply.
    fn check(&self, key: &str, value: &str) -> Result<(), &'static str> {
        if key.is_empty() {
            return Err("has no key");
        }
        if self.is_shared && !value.contains('*') {
            return Err("share_threshold needs a wildcard in the value, such as `trial-*`");
        }
        if self.limit.as_ref().is_some_and(|limit| !limit.name.is_empty() && limit.replaces.contains(&limit.name)) {
            return Err("replaces itself. Name other rules");
        }
        Ok(())
    }

    fn without_children(&self) -> Self {
        Self { limit: self.limit.clone(), next: Level::default(), ..*self }
    }
}

/// The limit of a rule.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Limit {
    /// `None`: unlimited.
    pub rate: Option<Rate>,
    pub name: String,
    /// The names of rules that are ignored when a request also matches this one.
    pub replaces: Vec<String>,
    /// Whether hits are counted but never rejected.
    pub shadow_mode: bool,
    /// Whether the rule is in quota mode. Such rules reject a request only if each of their groups has one over its limit.
    pub quota_mode: bool,
    pub metadata: Map<String, Value>,
}

/// The number of hits allowed per window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    pub hits: u32,
    pub per: Period,
}

/// The window length of an Envoy rate limit. Windows are aligned to the Unix epoch. The numbers are the protocol's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Period {
    Second = 1,
    Minute = 2,
    Hour = 3,
    Day = 4,
    Month = 5,
    Year = 6,
    Week = 7,
}

/// The supported units, for error messages.
pub const UNITS: &str = "second, minute, hour, day, week, month or year";

/// The protocol's unit names, indexed by number.
const NAMES: [&str; 8] = ["unknown", "second", "minute", "hour", "day", "month", "year", "week"];

impl Period {
    /// All periods, in the order of their numbers.
    pub const ALL: [Self; 7] = [Self::Second, Self::Minute, Self::Hour, Self::Day, Self::Month, Self::Year, Self::Week];

    /// Returns the window of a rule whose unit has this number.
    pub(crate) fn of_rule(number: i32) -> Result<Self, String> {
        Self::numbered(number).map_err(|_| format!("not a known unit. Use {UNITS}"))
    }

    /// Returns the protocol's number for a unit name.
    pub fn number_of(name: &str) -> Option<i32> {
        NAMES.iter().position(|known| known.eq_ignore_ascii_case(name)).map(|number| number as i32)
    }

    /// Returns the window with this number.
    ///
    /// # Errors
    /// If the unit is unknown.
    pub fn numbered(number: i32) -> Result<Self, String> {
        let held = Self::ALL.into_iter().find(|period| *period as i32 == number);
        held.ok_or_else(|| format!("is not a known unit. Use {UNITS}"))
    }

    /// Returns the window length. As in the reference service, months and years do not follow the calendar.
    pub const fn length(self) -> Duration {
        Duration::from_secs(match self {
            Self::Second => 1,
            Self::Minute => 60,
            Self::Hour => 3_600,
            Self::Day => 86_400,
            Self::Week => 7 * 86_400,
            Self::Month => 30 * 86_400,
            Self::Year => 365 * 86_400,
        })
    }

    /// Returns its name in the protocol.
    pub fn name(self) -> String {
        NAMES[self as usize].to_ascii_uppercase()
    }
}

/// The result of looking up a descriptor.
#[derive(Clone, Debug, PartialEq)]
pub struct Found<'a> {
    pub limit: &'a Limit,
    /// The index and wildcard of each descriptor entry whose values share one counter.
    pub shared: Vec<(usize, &'a str)>,
}

impl Rules {
    /// Returns a descriptor's limit, if any. Only the rule that matches the last entry can supply the limit.
    pub fn find<'a>(&'a self, domain: &str, entries: &[(&str, &str)]) -> Option<Found<'a>> {
        let mut level = self.0.get(domain)?;
        let mut shared = Vec::new();
        for (index, (key, value)) in entries.iter().enumerate() {
            let (wildcard, rule) = level.0.get(*key)?.find(value)?;
            if rule.is_shared
                && let Some(wildcard) = wildcard
            {
                shared.push((index, wildcard));
            }
            if index + 1 == entries.len() {
                return rule.limit.as_ref().map(|limit| Found { limit, shared });
            }
            level = &rule.next;
        }
        None
    }
}

impl Level {
    /// Returns the value as written in the matching rule (empty if it matches any value), and the rule.
    pub(crate) fn rule_for<'a>(&'a self, key: &str, value: &'a str) -> Option<(&'a str, &'a Rule)> {
        let values = self.0.get(key)?;
        let (wildcard, rule) = values.find(value)?;
        Some((wildcard.unwrap_or_else(|| if values.exact.contains_key(value) { value } else { "" }), rule))
    }

    /// Adds a rule for a key and value that have none yet. An empty value matches any.
    fn insert(&mut self, key: &str, value: &str, rule: Rule) {
        let values = self.0.entry(key.into()).or_default();
        if value.is_empty() {
            values.any = Some(rule);
        } else if value.contains('*') {
            values.wildcards.push((value.into(), rule));
        } else {
            values.exact.insert(value.into(), rule);
        }
    }

    /// Returns the rule that was written with exactly this key and value.
    fn get(&self, key: &str, value: &str) -> Option<&Rule> {
        let values = self.0.get(key)?;
        if value.is_empty() {
            values.any.as_ref()
        } else if value.contains('*') {
            values.wildcards.iter().find(|(known, _)| known == value).map(|(_, rule)| rule)
        } else {
            values.exact.get(value)
        }
    }

    fn rules(&self) -> impl Iterator<Item = &Rule> {
        self.0.values().flat_map(|values| {
            values.exact.values().chain(values.wildcards.iter().map(|(_, rule)| rule)).chain(&values.any)
        })
    }

    /// Returns the number of limits at this level and below.
    pub(crate) fn limits(&self) -> usize {
        self.rules().map(|rule| usize::from(rule.limit.is_some()) + rule.next.limits()).sum()
    }

    /// Returns the longest window of the limits at this level and below, or zero if there are none.
    pub(crate) fn longest_window(&self) -> Duration {
        let own = self.rules().filter_map(|rule| Some(rule.limit.as_ref()?.rate?.per.length()));
        own.chain(self.rules().map(|rule| rule.next.longest_window())).max().unwrap_or_default()
    }
}

impl Values {
    /// Returns the rule for a value, and the wildcard by which it was found.
    fn find(&self, value: &str) -> Option<(Option<&str>, &Rule)> {
        if let Some(rule) = self.exact.get(value) {
            return Some((None, rule));
        }

        let found = self.wildcards.iter().find(|(wildcard, _)| matches(wildcard, value));
        let found = found.map(|(wildcard, rule)| (Some(wildcard.as_str()), rule));
        found.or_else(|| self.any.as_ref().map(|rule| (None, rule)))
    }
}

/// Returns whether a value matches a pattern in which `*` matches any text, including the empty string.
fn matches(pattern: &str, value: &str) -> bool {
    let mut parts: Vec<&str> = pattern.split('*').collect();
    let Some(last) = parts.pop() else { return false };
    let first = parts.first().copied().unwrap_or_default();
    let Some(mut rest) = value.strip_prefix(first).and_then(|rest| rest.strip_suffix(last)) else { return false };

    for part in parts.iter().skip(1) {
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(hits: u32) -> Option<Limit> {
        Some(Limit { rate: Some(Rate { hits, per: Period::Minute }), ..Limit::default() })
    }

    fn rule(hits: u32) -> Rule {
        Rule { limit: limit(hits), ..Rule::default() }
    }

    #[test]
    fn exact_value_beats_wildcards_in_order_then_any() {
        let mut level = Level::default();
        for (value, hits) in [("", 1), ("a*", 2), ("ab*", 3), ("ab", 4), ("*x*y", 5)] {
            level.insert("k", value, rule(hits));
        }
        let rules = Rules([("d".into(), level)].into());
        let found = |value| rules.find("d", &[("k", value)]).unwrap().limit.rate.unwrap().hits;
        let values = ["ab", "abc", "a", "zxzy", "xy", "yx", "", "é"];
        assert_eq!(values.map(found), [4, 2, 2, 5, 5, 1, 1, 1]);
    }

    #[test]
    fn wildcard_parts_do_not_overlap() {
        let cases = [("ab*ba", "aba", false), ("ab*ba", "abba", true), ("*", "", true), ("a*b*c", "a-b-c", true)];
        for (pattern, value, expected) in cases {
            assert_eq!(matches(pattern, value), expected, "{pattern} {value}");
        }
    }

    #[test]
    fn only_the_last_entry_supplies_the_limit() {
        let mut inner = Level::default();
        inner.insert("b", "", rule(2));
        let (mut shared, mut level) = (rule(1), Level::default());
        (shared.next, shared.is_shared) = (inner, true);
        level.insert("a", "t-*", shared);
        let rules = Rules([("d".into(), level)].into());
        let hits = |entries: &[(&str, &str)]| {
            rules.find("d", entries).map(|found| (found.limit.rate.unwrap().hits, found.shared))
        };
        assert_eq!(hits(&[("a", "t-1")]), Some((1, vec![(0, "t-*")])));
        assert_eq!(hits(&[("a", "t-1"), ("b", "x")]), Some((2, vec![(0, "t-*")])));
        for other in
            [&[("a", "u")][..], &[("b", "x")], &[("a", "t-1"), ("c", "x")], &[("a", "t-1"), ("b", "x"), ("b", "x")]]
        {
            assert_eq!(hits(other), None, "{other:?}");
        }
        assert_eq!(rules.find("other", &[("a", "t-1")]), None);
    }
}
