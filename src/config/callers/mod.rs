//! Parser for the callers file, which lists API keys, issuers of JWTs and per-caller limits.
//!
//! Invariant: only the hash of an API key is stored, and no message includes a value that could be a key.

mod dry_run;
mod issuers;
mod model_lists;
mod only;
mod revoked;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::{Deserializer, Error as _, SeqAccess, Visitor};
use serde_saphyr::{DuplicateKeyPolicy, Location, NonFiniteFloatPolicy, Spanned};

use self::issuers::{RawIssuer, issuers};
use self::model_lists::models;
use self::only::Only;
pub(crate) use self::revoked::listed_keys;
pub use super::model::callers::{
    AllowedModels, Callers, KEY, KeyEntry, KeyHash, LabelValues, MODEL, PerCallerRule, USER, check_key_name,
    parse_expiry,
};
use super::model::callers::{MODEL_GROUP, ModelGroups, describe, is_pattern, parse_hash};
use super::model::problem::Problem;
use super::model::secret_files::{self, FileError};
use super::model::summary;
use super::yaml::limits::{self, Limit};
use super::yaml::setting::{Check, Text};
use super::yaml::tree::Tree;
use super::yaml::{self, diagnostics};
use crate::Quota;
use crate::layer::parts::Profile;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawCallers {
    // Optional, because removing the last entry of a block list leaves `keys:` with a null value.
    callers: Option<Vec<Spanned<RawRule>>>,
    keys: Option<RawKeys>,
    issuers: Option<Vec<Spanned<RawIssuer>>>,
    missing_label: Text,
    overruns: Text,
    model_groups: Option<Spanned<Tree>>,
}

/// Maximum number of entries with a pattern in a file. A request may be compared with each.
const MAX_PATTERNS: usize = 1_000;

const GROUP_IS_BUILT_IN: &str = "`model_group` is a built-in label in a file with `model_groups`. Choose another name";

/// Maximum number of keys in a file. A limit also tracks this many callers in each window.
const MAX_KEYS: usize = 100_000;

/// A list of at most [`MAX_KEYS`] keys. Parsing stops as soon as there are more.
#[derive(Debug, Default)]
struct RawKeys(Vec<Spanned<RawKey>>);

impl<'de> Deserialize<'de> for RawKeys {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self::default())
    }
}

impl<'de> Visitor<'de> for RawKeys {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut keys: A) -> Result<Self, A::Error> {
        while let Some(key) = keys.next_element()? {
            if self.0.len() == MAX_KEYS {
                return Err(A::Error::custom(
                    "lists more than 100,000 keys. Remove unused keys, or let a gateway name its users in a header",
                ));
            }
            self.0.push(key);
        }
        Ok(self)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawRule {
    each: Option<Spanned<Tree>>,
    #[serde(deserialize_with = "even_if_null")]
    only: Option<Spanned<Tree>>,
    expires: Text,
    limits: Option<Spanned<Vec<Spanned<Limit>>>>,
    max_parallel_requests: Option<Spanned<Tree>>,
    wait: Text,
    mode: Text,
    #[serde(deserialize_with = "even_if_null")]
    models: Option<Spanned<Tree>>,
    blocked: Option<bool>,
}

/// Keeps a field that has no value. Otherwise, removing the last name from `only` would apply the rule to every caller,
/// and removing the last one from `models` would allow every model.
fn even_if_null<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RawKey {
    sha256: Text,
    // These three are boxed, because 100,000 keys are in memory at once and locations are large.
    name: Option<Box<Spanned<String>>>,
    expires: Option<Box<Spanned<String>>>,
    #[serde(deserialize_with = "even_if_null")]
    models: Option<Box<Spanned<Tree>>>,
    user: Text,
    team: Text,
    labels: BTreeMap<String, String>,
    limits: Option<Spanned<Vec<Spanned<Limit>>>>,
    max_parallel_requests: Option<Spanned<Tree>>,
    wait: Option<Box<Spanned<String>>>,
    mode: Text,
    gateway: BTreeMap<String, Spanned<String>>,
}

/// Parses the contents of a callers file.
///
/// # Errors
/// Lists every error with its line.
pub(crate) fn read(path: &Path, bytes: &[u8]) -> Result<Callers, FileError> {
    let text = secret_files::text(path, bytes.to_vec())?;
    let callers = parse(&text, &path.display().to_string()).map_err(|problems| summary::invalid(path, &problems))?;
    // A file is empty for a moment while it is being written, which must not revoke anything.
    callers.ok_or_else(|| FileError::unusable(path, "is empty. To revoke every key, write `keys: []`"))
}

/// Parses the text of a callers file. Returns `None` if it is empty.
pub(in crate::config) fn parse(text: &str, name: &str) -> Result<Option<Callers>, Vec<Problem>> {
    let mut options = yaml::options(text, DuplicateKeyPolicy::Error);
    // An unquoted name such as 12e45678 overflows as a number. `only::spelled` recovers its text.
    options.non_finite_float_policy = NonFiniteFloatPolicy::AsString;
    let written: Option<RawCallers> = diagnostics::parse_with(text, name, &options)
        .map_err(|problems| problems.into_iter().map(without_unknown_name).collect::<Vec<_>>())?;

    let mut check = Check::new(name, None);
    let callers = written.map(|written| callers(&mut check, written, text));
    if check.problems.is_empty() { Ok(callers) } else { Err(check.problems) }
}

/// Removes the name of an unknown field, which may be an API key, unless it resembles a known field.
fn without_unknown_name(mut problem: Problem) -> Problem {
    let unknown = problem.message.strip_prefix("unknown field `").and_then(|rest| rest.rsplit_once("`, expected"));
    if let Some((name, expected)) = unknown {
        if let Some(parent) = problem.field.strip_suffix(name) {
            problem.field = parent.strip_suffix('.').unwrap_or("(the file)").to_owned();
        }
        problem.message = format!("unknown field, expected{expected}");
    }
    problem
}

fn callers(check: &mut Check<'_>, written: RawCallers, source: &str) -> Callers {
    let model_groups = model_lists::groups(check, written.model_groups, source);
    let keys = parse_keys(check, written.keys.unwrap_or_default(), &model_groups, source);
    let mut zone_names = BTreeSet::new();
    let rules = parse_rules(check, written.callers.unwrap_or_default(), &model_groups, source, &mut zone_names);

    let raw_issuers = written.issuers.unwrap_or_default();
    let places = Vec::from_iter(raw_issuers.iter().map(|issuer| issuer.referenced));
    let issuers = issuers(check, raw_issuers, source);
    for (i, (issuer, at)) in issuers.iter().zip(places).enumerate() {
        if issuer.labels().any(|label| model_groups.define(label)) {
            check.problem(at, format!("issuers[{i}].claims"), GROUP_IS_BUILT_IN);
        }
    }

    let rejects_missing_labels =
        check.choice(written.missing_label, "missing_label", &[("warn", false), ("reject", true)]);
    let overruns = check.written_choice(written.overruns, "overruns", &crate::pod::settings::OVERRUNS);
    let zone_names =
        zone_names.into_iter().filter_map(|name| Some((crate::pod::zone::parse(&name).ok()?, name))).collect();
    Callers { rules, keys, rejects_missing_labels, overruns, issuers, model_groups, zone_names }
}

fn parse_keys(
    check: &mut Check<'_>,
    written: RawKeys,
    model_groups: &ModelGroups,
    source: &str,
) -> BTreeMap<KeyHash, Arc<KeyEntry>> {
    let mut keys = BTreeMap::new();
    for (i, key) in written.0.into_iter().enumerate() {
        let at = key.referenced;
        let field = format!("keys[{i}]");
        let Some((hash, known)) = parse_key(check, key.value, at, &field, source) else { continue };

        if known.labels.names().chain(known.headers.keys().map(String::as_str)).any(|label| model_groups.define(label))
        {
            check.problem(at, &field, GROUP_IS_BUILT_IN);
        }
        if keys.insert(hash, Arc::new(known)).is_some() {
            check.problem(at, field, "its sha256 appears twice in the file. Remove one of the entries");
        }
    }
    keys
}

/// Parses the rules under `callers`, and adds the time zones that their limits name to `zone_names`.
fn parse_rules(
    check: &mut Check<'_>,
    written: Vec<Spanned<RawRule>>,
    model_groups: &ModelGroups,
    source: &str,
    zone_names: &mut BTreeSet<String>,
) -> Vec<PerCallerRule> {
    let mut rules = Vec::new();
    // The sets of labels that already have a rule without `only`.
    let mut general = BTreeSet::new();
    let mut patterns = 0;
    // For each set of labels, the lasting and the expiring rule that list each caller.
    let mut listed: BTreeMap<(Vec<String>, bool), BTreeMap<LabelValues, usize>> = BTreeMap::new();

    for (i, template) in written.into_iter().enumerate() {
        let at = template.referenced;
        let field = format!("callers[{i}]");

        let budgets = limits::budgets(check, template.value.limits.as_ref(), &field);
        let slots = template.value.max_parallel_requests.as_ref();
        let max_parallel_requests = limits::slots(check, slots, &field);
        let wait = limits::slot_wait(check, template.value.wait, slots.is_some(), &field);
        let limits = template.value.limits.as_ref();
        let zones = limits.iter().flat_map(|list| &list.value).filter_map(|limit| limit.value.time_zone.as_ref());
        zone_names.extend(zones.filter_map(|zone| only::spelled(source, zone)).map(str::to_owned));
        let observed = dry_run::observed(check, &template.value.mode, limits, slots.is_some(), &field);

        let is_blocked = template.value.blocked;
        let has_access = is_blocked.is_some() || template.value.models.is_some();
        let models = template.value.models.and_then(|list| {
            models(&list, source).map_err(|why| check.problem(list.referenced, format!("{field}.models"), why)).ok()
        });

        // Such rules add up, so that blocking a caller never conflicts with the rule that sets its limits.
        let has_only_access = has_access && slots.is_none() && limits.is_none();
        let quotas = if limits.is_none() && (slots.is_some() || has_access) {
            Vec::new()
        } else {
            quotas(check, template.value.limits, at, &field)
        };

        let path = format!("{field}.each");
        let each = check.required(
            template.value.each,
            at,
            &path,
            "the label to limit by: key, user, team, or a list such as [user, model]",
        );
        let Some(each) = each else { continue };
        let at = each.referenced;
        let Some(mut named) = names(each.value) else {
            check.problem(at, path, "is not a label. Write key, user, team, or a list such as [user, model]");
            continue;
        };
        // `named` keeps the written order, which lists in `only` follow. `labels` is sorted.
        let mut seen = BTreeSet::new();
        named.retain(|label| seen.insert(label.clone()));
        let labels = Vec::from_iter(seen);

        if has_access && (labels.iter().any(|label| label == MODEL) || template.value.mode.is_some()) {
            check.problem(
                at,
                &field,
                "`models` and `blocked` need a rule without the label `model` and without `mode`",
            );
        }
        if has_access && labels.iter().any(|label| model_groups.define(label)) {
            check.problem(at, &field, format!("`models` and `blocked` need a rule without the label `{MODEL_GROUP}`"));
        }

        let expires = template.value.expires.and_then(|expiry| {
            let needs_only = "needs `only`. To change a limit of all callers for a time, list them as \"*\"";
            let time = if template.value.only.is_some() { parse_expiry(&expiry.value) } else { Err(needs_only) };
            time.map_err(|why| check.problem(expiry.referenced, format!("{field}.expires"), why)).ok()
        });
        let has_expired = expires.is_some_and(|time| time <= jiff::Timestamp::now());

        let mut only = Vec::new();
        // The callers of a rule that cannot conflict with other rules.
        let mut apart = BTreeMap::new();
        if let Some(written) = &template.value.only {
            let field = format!("{field}.only");
            let listed = if has_only_access || has_expired {
                &mut apart
            } else {
                listed.entry((labels.clone(), expires.is_some())).or_default()
            };
            // An expired rule is ignored, so it may name a group that no longer exists.
            let groups = (!has_expired).then_some(model_groups);
            for (values, at) in (Only { source, labels: &named, field: &field, groups }).parse(check, written) {
                if !has_expired && is_pattern(&labels, &values) {
                    patterns += 1;
                    // Only the first entry beyond the maximum is reported.
                    if patterns == MAX_PATTERNS + 1 {
                        check.problem(
                            at,
                            &field,
                            "the file has more than 1,000 entries with `*`. Give the callers a label, such as a tier",
                        );
                    }
                }

                match listed.entry(values) {
                    Entry::Vacant(entry) => {
                        only.push(entry.key().clone());
                        entry.insert(i);
                    }
                    Entry::Occupied(entry) if *entry.get() == i => {}
                    Entry::Occupied(entry) => {
                        let caller = describe(&labels, entry.key());
                        let other = entry.get();
                        let message =
                            format!("{caller} appears twice: callers[{other}] lists it too. Keep it in one rule");
                        check.problem(at, &field, message);
                    }
                }
            }
        } else if !has_only_access && !general.insert(labels.clone()) {
            check.problem(
                at,
                path,
                "appears twice. Merge the limits of both rules into one list, or add `only` to one",
            );
        }

        rules.push(PerCallerRule {
            labels,
            only,
            expires,
            quotas,
            budgets,
            max_parallel_requests,
            wait,
            observed,
            models: models.map(Arc::new),
            is_blocked,
        });
    }
    rules
}

/// Parses one label name or a list of them.
fn names(written: Tree) -> Option<Vec<String>> {
    match written {
        Tree::Text(name) if !name.is_empty() => Some(vec![name]),
        Tree::List(list) if !list.is_empty() => {
            let names = list.into_iter().map(|element| match element.value {
                Tree::Text(name) if !name.is_empty() => Some(name),
                _ => None,
            });
            names.collect()
        }
        _ => None,
    }
}

fn parse_key(
    check: &mut Check<'_>,
    written: RawKey,
    at: Location,
    field: &str,
    source: &str,
) -> Option<(KeyHash, KeyEntry)> {
    let path = format!("{field}.sha256");
    let hash = check.required(written.sha256, at, &path, "the output of `printf %s KEY | sha256sum`");
    let hash = hash.and_then(|hash| {
        let parsed = parse_hash(&hash.value);
        if parsed.is_none() {
            // Do not quote the value: it may be the key itself.
            check.problem(
                hash.referenced,
                path,
                "is not a SHA-256 hash. Write the output of `printf %s KEY | sha256sum`",
            );
        }
        parsed
    });

    let mut labels = written.labels;
    for (name, value) in [(USER, written.user), ("team", written.team)] {
        labels.extend(value.map(|value| (name.to_owned(), value.value)));
    }

    let mut headers = BTreeMap::new();
    for (label, header) in written.gateway {
        match header.value.parse() {
            Ok(name) => drop(headers.insert(label, name)),
            Err(_) => {
                check.problem(header.referenced, format!("{field}.gateway.{label}"), "is not a valid header name")
            }
        }
    }

    for reserved in [KEY, MODEL] {
        if labels.contains_key(reserved) || headers.contains_key(reserved) {
            check.problem(at, field, format!("`{reserved}` is a built-in label. Choose another name"));
        }
    }

    let has_slots = written.max_parallel_requests.is_some();
    let observed = dry_run::observed(check, &written.mode, written.limits.as_ref(), has_slots, field);
    let budgets = limits::budgets(check, written.limits.as_ref(), field);
    let quotas = if written.limits.is_some() { quotas(check, written.limits, at, field) } else { Vec::new() };
    let max_parallel_requests = limits::slots(check, written.max_parallel_requests.as_ref(), field);
    let wait = limits::slot_wait(check, written.wait.map(|wait| *wait), has_slots, field);

    let mut reject = |at, name: &str, message: &str| check.problem(at, format!("{field}.{name}"), message);
    let name = written.name.and_then(|name| {
        check_key_name(&name.value).map_err(|why| reject(name.referenced, "name", why)).ok()?;
        Some(name.value.into())
    });
    let expires = written
        .expires
        .and_then(|expiry| parse_expiry(&expiry.value).map_err(|why| reject(expiry.referenced, "expires", why)).ok());
    let models = written
        .models
        .and_then(|list| models(&list, source).map_err(|why| reject(list.referenced, "models", why)).ok());

    Some((
        hash?,
        KeyEntry {
            name,
            expires,
            models,
            labels: labels.into(),
            quotas,
            budgets,
            max_parallel_requests,
            wait,
            observed,
            headers,
        },
    ))
}

fn quotas(
    check: &mut Check<'_>,
    written: Option<Spanned<Vec<Spanned<Limit>>>>,
    at: Location,
    field: &str,
) -> Vec<Quota> {
    let at = written.as_ref().map_or(at, |written| written.referenced);
    let quotas = limits::quotas(check, written, at, field, Profile::none());
    // An empty list is no error here: the limits may all be in dollars, or their errors are already reported.
    if let Err(error) = crate::Callers::check("caller", &quotas)
        && !quotas.is_empty()
    {
        check.problem(at, format!("{field}.limits"), error.to_string());
    }
    quotas
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "2bd806c97f0e00af1a1fc3328fa763a9269723c8db8fac4f93af71db186d6e90"; // of "alice"

    fn read(text: &str) -> Result<Callers, String> {
        super::read(Path::new("callers.yaml"), text.as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn keys_and_per_caller_limits_are_parsed() {
        let text = format!(
            "callers:\n  - each: [user, model]\n    limits: [{{ unit: tokens, amount: 20000, window: 60s }}]\n\
             keys:\n  - {{ sha256: '{HASH}  -', user: alice, labels: {{ tier: gold }} }}\n\
             \x20 - {{ sha256: {}, gateway: {{ user: X-User }} }}\n",
            HASH.replace('2', "3"),
        );
        let callers = read(&text).unwrap();
        assert_eq!(callers.rules[0].labels, ["model", "user"]);
        assert_eq!(callers.rules[0].quotas, [Quota::tokens(20_000).per_minute()]);
        let [alice, gateway] = &callers.keys.values().collect::<Vec<_>>()[..] else { panic!("two keys") };
        assert_eq!(alice.labels, [("tier", "gold"), ("user", "alice")].map(|(a, b)| (a.into(), b.into())).into());
        assert_eq!(gateway.headers["user"], "x-user");
    }

    const LIMITS: &str = "limits: [{ unit: tokens, amount: 9, window: 60s }]";

    fn rules(rules: &[&str]) -> Result<Callers, String> {
        let rules: String = rules.iter().map(|rule| format!("  - {{ {rule}, {LIMITS} }}\n")).collect();
        read(&format!("# é\ncallers:\n{rules}keys: [{{ sha256: {HASH}, user: alice, team: red }}]"))
    }

    #[test]
    fn only_values_are_text_as_spelled() {
        let only = |rule: &str| -> Vec<String> {
            let values = rules(&[rule]).unwrap().rules.remove(0).only.into_iter();
            values.map(|values| String::from_utf8(values.join(&b'/')).unwrap()).collect()
        };
        for value in ["alice", "123", "007", "1.10", "0x1F", "true", "No", "12e45678", "12345678901234567890123"] {
            assert_eq!(only(&format!("each: user, only: {value}")), [value]);
            assert_eq!(only(&format!("each: user, only: [é, {value}, '{value}']")), ["é", value]);
        }
        for form in ["{ team: 1, model: m }", "[{ model: m, team: 1 }]", "[[1, m]]"] {
            assert_eq!(only(&format!("each: [team, model], only: {form}")), ["m/1"]);
        }
    }

    #[test]
    fn invalid_only_is_rejected() {
        let key = format!("each: key, only: {HASH}");
        for (written, said) in [
            (&["each: user, only: []"][..], "callers[0].only: is empty"),
            (&["each: user, only: "], "callers[0].only: is empty"),
            (&["each: user, only: [[a, b]]"], "is not a value of `user`"),
            (&["each: user, only: [a, b]", "each: [user], only: b"], "callers[1].only: user `b` appears twice"),
            (&[&key, &key], "key `2bd806c9` appears twice: callers[0]"),
            (&["each: key, only: sk-secret"], "is not a SHA-256 hash"),
            (&["each: [team, model], only: [red, m]"], "Write [{ team: VALUE, model: VALUE }]"),
            (&["each: [team, model], only: { team: red, user: m }"], "needs one value for each label"),
            (&["each: user", "each: user, only: a", "each: user"], "callers[2].each: appears twice"),
        ] {
            let error = rules(written).unwrap_err();
            assert!(error.contains(said) && !error.contains("sk-secret"), "{error}");
        }
    }

    #[test]
    fn only_values_that_no_key_can_have_cause_a_warning() {
        let warnings = |rule: &str| rules(&[rule]).unwrap().warnings(Path::new("c")).concat();
        assert!(warnings("each: user, only: [alice, alcie]").contains("only: no key has user `alcie`, so"));
        assert!(warnings("each: [team, user], only: [[blue, alice]]").contains("team `blue` with user `alice`"));
        assert_eq!(warnings("each: [team, model], only: [[red, any]]"), "");
        assert_eq!(warnings(&format!("each: key, only: {HASH}")), "");
        let file = |rule: &str, key: &str| {
            let text = format!("callers: [{{ {rule}, {LIMITS} }}]\nkeys: [{{ sha256: {HASH}, {key} }}]");
            read(&text).unwrap().warnings(Path::new("c")).concat()
        };
        assert!(file("each: user, only: anyone", "gateway: { user: x-user }").starts_with("c: no limit reaches key"));
        assert!(file(&format!("each: key, only: {HASH}"), LIMITS).contains("key `2bd806c9` has its own limits"));
    }

    #[test]
    fn max_parallel_requests_needs_no_limits_and_is_summarized() {
        let callers = read(&format!(
            "callers:\n  - {{ each: team, max_parallel_requests: 8 }}\n\
             \x20 - {{ each: key, only: {HASH}, max_parallel_requests: 2 }}\n\
             keys: [{{ sha256: {HASH}, team: red, max_parallel_requests: 3, {LIMITS} }}]"
        ))
        .unwrap();
        let lines = [
            "  each team: max_parallel_requests 8 across all pods",
            "  each key (only key `2bd806c9`): max_parallel_requests 2 across all pods",
            "  keys with their own max_parallel_requests: 1",
        ];
        assert_eq!(callers.describe_slots(), lines);
        let warning = "c: callers[1].only: key `2bd806c9` has its own max_parallel_requests, which replaces this one.";
        assert_eq!(callers.warnings(Path::new("c")), [warning]);
    }

    #[test]
    fn errors_give_the_line_and_never_the_key() {
        let limit = |window: &str| format!("[{{ unit: tokens, amount: 9, window: {window} }}]");
        for (text, said) in [
            ("keys:\n  - sha256: sk-secret".to_owned(), "callers.yaml:2:13: keys[0].sha256: is not a SHA-256"),
            ("keys:\n  - sk-secret: alice".to_owned(), "callers.yaml:2:5: keys[0]: unknown field, expected"),
            (
                format!("callers:\n  - {{ each: key, limits: {} }}", limit("500ms")),
                "its window must last a second to 366 days",
            ),
            ("callers:\n  - each: key".to_owned(), "callers[0].limits: is missing"),
            (
                "callers:\n  - { each: key, max_parallel_requests: 0 }".to_owned(),
                "callers.yaml:2:41: callers[0].max_parallel_requests: 0 is out of range",
            ),
            (
                format!("keys:\n  - {{ sha256: {HASH}, max_parallel_requests: sk-secret }}"),
                "keys[0].max_parallel_requests: is not a number",
            ),
            (format!("keys:\n  - {{ sha256: {HASH}, usr: x }}"), "did you mean user?"),
        ] {
            let error = read(&text).unwrap_err();
            assert!(error.contains(said) && !error.contains("sk-secret"), "{error}");
        }
    }
}
