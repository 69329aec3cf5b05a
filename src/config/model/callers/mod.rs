//! The parsed callers file: API keys, issuers of JWTs and per-caller limits.
//!
//! Invariant: only the hash of an API key is stored.

mod expiry;
mod groups;
mod key_warnings;
mod label_values;
mod models;
mod pattern_index;
mod patterns;
mod replacement;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use jiff::Timestamp;

pub use self::expiry::parse_expiry;
pub(crate) use self::groups::{MODEL_GROUP, ModelGroups};
use self::label_values::prefix;
pub use self::label_values::{KEY, LabelValues};
pub(crate) use self::label_values::{is_pattern, value_matches};
pub use self::models::AllowedModels;
pub(crate) use self::pattern_index::PatternIndex;
use super::deployment::Deployment;
use super::describe::describe_slots;
use super::issuers::{Issuer, TEAM};
use crate::layer::parts::Overruns;
use crate::ledger::Zone;
use crate::pod::terminal;
use crate::{Budget, Quota};

/// The SHA-256 hash of an API key.
pub type KeyHash = [u8; 32];

/// Number of bytes of an API key's hash that operators are shown: enough to find its line in the callers file.
const KEY_HASH_BYTES_SHOWN: usize = 4;

/// Maximum number of callers that one warning names.
const MAX_NAMED: usize = 5;

/// The contents of the callers file.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Callers {
    pub rules: Vec<PerCallerRule>,
    pub keys: BTreeMap<KeyHash, Arc<KeyEntry>>,
    pub issuers: Vec<Issuer>,
    /// Whether a request that lacks the label of a rule is rejected.
    pub rejects_missing_labels: bool,
    /// `None` if the file leaves it to the pod's preset.
    pub overruns: Option<Overruns>,
    pub model_groups: ModelGroups,
    /// How the rules spell their time zones.
    pub zone_names: BTreeMap<Zone, String>,
}

/// The values of the labels that follow from a request's model.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ModelLabels<'a> {
    pub(crate) model: &'a str,
    pub(crate) group: Option<&'a str>,
}

impl Callers {
    /// Returns the rules that have not expired.
    pub(crate) fn rules_at(&self, now: Timestamp) -> impl Iterator<Item = &PerCallerRule> {
        self.rules.iter().filter(move |rule| !rule.has_expired(now))
    }

    /// Returns whether a rule or a key has a dollar limit that is not in `observe` mode.
    pub(crate) fn enforces_budgets(&self) -> bool {
        let of_rules = self.rules_at(Timestamp::now()).map(PerCallerRule::enforces);
        of_rules.chain(self.keys.values().map(|key| key.enforces())).any(|enforced| enforced.budgets == Some(true))
    }

    /// Returns a test for whether a caller's dollar limit can apply to a deployment. A rule for some models covers their
    /// deployments and fallbacks.
    pub(crate) fn budgets_apply<'a, I>(&self, deployments: I) -> impl Fn(&Deployment) -> bool + use<I>
    where
        I: Iterator<Item = &'a Deployment>,
    {
        let mut covers_all = self.keys.values().any(|key| !key.budgets.is_empty());
        // The models and groups that have a budget, as pairs of a label and a value, which may be a pattern.
        let mut listed = BTreeSet::new();
        for rule in self.rules_at(Timestamp::now()).filter(|rule| !rule.budgets.is_empty()) {
            let is_selective =
                |label: &String| self.model_groups.define(label) || (label == MODEL && !rule.only.is_empty());
            // A selective rule without `only` has the label `model_group`, so it covers every group.
            match rule.labels.iter().position(is_selective) {
                Some(_) if rule.only.is_empty() => _ = listed.insert((MODEL_GROUP, &b"*"[..])),
                Some(at) => listed.extend(rule.only.iter().map(|values| (&*rule.labels[at], &values[at][..]))),
                None => covers_all = true,
            }
        }

        let is_listed = |label, value: &str| {
            listed.iter().any(|(of, entry)| *of == label && value_matches(label, entry, value.as_bytes()))
        };
        let covered = deployments.filter(|deployment| {
            is_listed(MODEL, &deployment.charged_model(&deployment.model))
                || self.model_groups.at(deployment).any(|group| is_listed(MODEL_GROUP, group))
        });
        let models: BTreeSet<String> = covered
            .flat_map(|deployment| deployment.failing.fallbacks.iter().chain([&deployment.model]))
            .cloned()
            .collect();
        move |deployment| covers_all || models.contains(&deployment.model)
    }

    /// Returns the teams that the file names, in a key's labels, an issuer's `teams` or a rule's `only`.
    pub(crate) fn teams(&self) -> BTreeSet<String> {
        let of_rules = self.rules.iter().filter_map(|rule| {
            let at = rule.labels.iter().position(|label| label == TEAM)?;
            Some(rule.only.iter().map(move |values| String::from_utf8_lossy(&values[at]).into_owned()))
        });
        let of_keys = self.keys.values().filter_map(|key| key.labels.get(TEAM));
        let of_issuers = self.issuers.iter().flat_map(|issuer| &issuer.teams);
        of_keys.chain(of_issuers).cloned().chain(of_rules.flatten().filter(|team| !team.ends_with('*'))).collect()
    }

    /// Returns a line for each rule with enforced limits on tokens or requests, and one for all keys with their own.
    pub(crate) fn describe_quotas(&self) -> Vec<String> {
        let line = |rule: &PerCallerRule| {
            let is_enforced = |quota: &&Quota| rule.observed.iter().all(|observed| !observed.quotas.contains(quota));
            let quotas: Vec<String> = rule.quotas.iter().filter(is_enforced).map(|quota| quota.readable()).collect();
            (!quotas.is_empty()).then(|| rule.describe(&quotas.join(", ")))
        };

        let keys = self.keys.values().filter(|key| !key.quotas.is_empty()).count();
        let keys = (keys > 0).then(|| format!("  keys with their own limits on tokens or requests: {keys}"));
        self.rules.iter().filter_map(line).chain(keys).collect()
    }

    /// Returns a line for each rule with enforced dollar limits, and one for all keys with their own.
    pub(crate) fn describe_budgets(&self) -> Vec<String> {
        let line = |rule: &PerCallerRule| {
            let is_enforced =
                |budget: &&Budget| rule.observed.iter().all(|observed| !observed.budgets.contains(budget));
            let budgets: Vec<String> = rule.budgets.iter().filter(is_enforced).map(ToString::to_string).collect();
            (!budgets.is_empty()).then(|| rule.describe(&budgets.join(", ")))
        };

        let keys = self.keys.values().filter(|key| !key.budgets.is_empty()).count();
        let keys = (keys > 0).then(|| format!("  keys with their own dollar limits: {keys}"));
        self.rules.iter().filter_map(line).chain(keys).collect()
    }

    /// Returns a line for each rule that blocks callers or restricts their models, and for each group of models.
    pub(crate) fn describe_access(&self) -> Vec<String> {
        let line = |rule: &PerCallerRule| match (&rule.models, rule.is_blocked) {
            (_, Some(true)) => Some(rule.describe("blocked")),
            (models, _) => Some(rule.describe(&format!("models {:?}", Vec::from_iter(models.as_ref()?.names())))),
        };
        self.rules.iter().filter_map(line).chain(self.model_groups.describe()).collect()
    }

    /// Returns a line for each rule with limits in `observe` mode, and one for all keys with their own.
    pub(crate) fn describe_dry_run(&self) -> Vec<String> {
        let line = |rule: &PerCallerRule| {
            let Observed { quotas, budgets, slots } = rule.observed.as_deref()?;
            let limits = quotas.iter().map(|quota| quota.readable()).chain(budgets.iter().map(ToString::to_string));
            let mut limits: Vec<String> = limits.collect();
            if *slots {
                limits.extend(rule.max_parallel_requests.map(describe_slots));
            }
            Some(rule.describe(&format!("not enforced (mode: observe): {}", limits.join(", "))))
        };

        let keys = self.keys.values().filter(|key| key.observed.is_some()).count();
        let keys = (keys > 0).then(|| format!("  keys with limits that are not enforced (mode: observe): {keys}"));
        self.rules.iter().filter_map(line).chain(keys).collect()
    }

    /// Returns warnings about a valid file. They are not errors, because revoking a key must always take effect.
    pub(crate) fn warnings(&self, path: &Path) -> Vec<String> {
        let file = path.display();
        let of_edits = self.dropped_limit_warnings(path).into_iter().chain(self.model_groups.hidden_warnings(path));
        if self.keys.is_empty() && self.issuers.is_empty() {
            let no_keys = format!("{file} lists no keys. Only the proxy's other credentials, if any, are accepted.");
            return [no_keys].into_iter().chain(of_edits).collect();
        }

        let mut warnings = self.unmatched_rule_warnings(path);
        warnings.extend(self.replaced_by_key_warnings(path));
        warnings.extend(self.unlimited_warning(path));
        warnings.extend(self.time_zone_warnings(path));
        warnings.extend(self.expiry_warnings(path, Timestamp::now()));
        warnings.extend(self.rule_warnings(path, Timestamp::now()));
        warnings.extend(of_edits);
        warnings.extend(self.empty_models_warning(path));
        warnings.extend(self.dry_run_warnings(path));
        warnings.extend(self.issuers.iter().flat_map(|issuer| issuer.warnings(path)));
        warnings
    }

    /// Returns a warning for each rule with labels, or with values in `only`, that no key or JWT can have.
    fn unmatched_rule_warnings(&self, path: &Path) -> Vec<String> {
        let file = path.display();
        let of_issuers = self.issuers.iter().map(|issuer| issuer.labels().chain([KEY, MODEL]).collect());
        let label_sets: BTreeSet<BTreeSet<&str>> =
            self.keys.values().map(|known| known.label_names()).chain(of_issuers).collect();
        let source = if self.issuers.is_empty() { "key" } else { "key or JWT" };
        let in_use: BTreeSet<&str> = label_sets.iter().flatten().copied().collect();
        let in_use = Vec::from_iter(in_use).join(", ");

        let mut possible = BTreeMap::new();
        let warning = |(i, rule): (usize, &PerCallerRule)| {
            let matches = |labels: &BTreeSet<&str>| {
                rule.labels.iter().all(|label| labels.contains(label.as_str()) || self.model_groups.define(label))
            };
            if !label_sets.iter().any(matches) {
                let is_undefined = |label: &String| label == groups::MODEL_GROUP && !self.model_groups.define(label);
                let advice = if rule.labels.iter().any(is_undefined) { " Add `model_groups`." } else { "" };
                let labels = rule.labels.join("` together with `");
                return Some(format!(
                    "{file}: callers[{i}].each: no {source} has the label `{labels}`, so this rule has no effect. \
                     The labels in use are {in_use}.{advice}"
                ));
            }

            if rule.only.is_empty() {
                return None;
            }
            let labels = &rule.labels;
            let possible = possible.entry(labels.clone()).or_insert_with(|| Possible::new(self, labels));
            let unknown = rule.list(|values| {
                !possible.contains(labels, values) && !jwt_can_have(&self.issuers, &self.model_groups, labels, values)
            })?;

            let has_prefixes = Issuer::are_several(&self.issuers) && labels.iter().any(|label| label == USER);
            let hint = if has_prefixes { " With several issuers, the user of a JWT is ISSUER#NAME." } else { "" };
            Some(format!(
                "{file}: callers[{i}].only: no {source} has {unknown}, so the rule has no effect there.{hint}"
            ))
        };
        self.rules.iter().enumerate().filter_map(warning).collect()
    }

    /// Returns warnings about the keys in a rule's `only` whose own settings replace the rule's.
    fn replaced_by_key_warnings(&self, path: &Path) -> Vec<String> {
        let file = path.display();
        let key = |values: &LabelValues| self.keys.get(&values[0][..]);

        let mut warnings = Vec::new();
        for (i, rule) in self.rules.iter().enumerate().filter(|(_, rule)| rule.labels == [KEY]) {
            let replaces = |key: &Arc<KeyEntry>| {
                (key.has_limits() && !rule.quotas.is_empty()) || (!key.budgets.is_empty() && !rule.budgets.is_empty())
            };
            let has_own = |values: &LabelValues| key(values).is_some_and(replaces);
            warnings.extend(rule.list(has_own).map(|keys| {
                format!("{file}: callers[{i}].only: {keys} has its own limits, which replace those of this rule.")
            }));

            let has_own = |values: &LabelValues| {
                rule.max_parallel_requests.and(key(values)).is_some_and(|key| key.max_parallel_requests.is_some())
            };
            warnings.extend(rule.list(has_own).map(|keys| {
                format!("{file}: callers[{i}].only: {keys} has its own max_parallel_requests, which replaces this one.")
            }));
        }
        warnings
    }

    /// Returns warnings about models that the file names and no deployment serves.
    pub(crate) fn model_warnings<'a>(&self, path: &Path, all: impl IntoIterator<Item = &'a Deployment>) -> Vec<String> {
        let deployments = Vec::from_iter(all);
        let mut warnings = Vec::from_iter(self.unknown_models_warning(path, &deployments));
        warnings.extend(self.model_groups.warnings(path, &deployments));

        // With a wildcard, the names under which requests are charged cannot be listed.
        if deployments.iter().any(|deployment| deployment.access.wildcard.is_some()) {
            return warnings;
        }

        let models: BTreeSet<_> = deployments
            .iter()
            .map(|deployment| deployment.charged_model(&deployment.model).as_bytes().to_vec())
            .collect();
        let warning = |(i, rule): (usize, &PerCallerRule)| {
            let at = rule.labels.iter().position(|label| label == MODEL)?;
            let unknown = rule.list(|values| {
                // The names are sorted, so if any name matches, the first one at or after the prefix does.
                let first = models.range(prefix(MODEL, &values[at]).unwrap_or(&values[at]).to_vec()..).next();
                !first.is_some_and(|model| value_matches(MODEL, &values[at], model))
            })?;
            Some(format!(
                "{}: callers[{i}].only: no request is charged to {unknown}. Use the `model` of a deployment, not an \
                 alias.",
                path.display()
            ))
        };
        warnings.extend(self.rules.iter().enumerate().filter_map(warning));
        warnings
    }
}

/// The values that requests can have for some labels. `None` stands for any value.
struct Possible<'a> {
    patterns: BTreeSet<Vec<Option<&'a [u8]>>>,
    /// For each kind of pattern, the positions that have a value.
    masks: BTreeSet<Vec<bool>>,
    /// The entries with a `*` that some request can match.
    matched: BTreeSet<&'a LabelValues>,
}

impl<'a> Possible<'a> {
    fn new(callers: &'a Callers, labels: &[String]) -> Self {
        // Returns `None` for a key that lacks one of the labels. An inner `None` is a value that each request chooses.
        let pattern = |(hash, key): (&'a KeyHash, &'a Arc<KeyEntry>)| -> Option<Vec<Option<&'a [u8]>>> {
            let value = |label: &String| match label.as_str() {
                KEY => key.headers.is_empty().then_some(Some(&hash[..])),
                label if label == MODEL || callers.model_groups.define(label) || key.headers.contains_key(label) => {
                    Some(None)
                }
                label => key.labels.get(label).map(|value| Some(value.as_bytes())),
            };
            labels.iter().map(value).collect()
        };
        let patterns: BTreeSet<_> = callers.keys.iter().filter_map(pattern).collect();

        let rules = callers.rules.iter().filter(|rule| rule.labels == labels);
        let entries = Vec::from_iter(rules.flat_map(PerCallerRule::patterns));

        let mut indexes = BTreeMap::new();
        let mut matched = BTreeSet::new();
        for own in &patterns {
            let mask = Vec::from_iter(own.iter().map(Option::is_some));
            let index = indexes.entry(mask).or_insert_with_key(|mask| PatternIndex::of(labels, &entries, mask));
            let values = Vec::from_iter(own.iter().map(|value| value.unwrap_or_default()));
            matched.extend(index.take_matching(&values).into_iter().map(|at| entries[at]));
        }
        Self { patterns, masks: indexes.into_keys().collect(), matched }
    }

    fn contains(&self, labels: &[String], values: &LabelValues) -> bool {
        if is_pattern(labels, values) {
            return self.matched.contains(values);
        }

        self.masks.iter().any(|mask| {
            let masked = values.iter().zip(mask).map(|(value, is_fixed)| is_fixed.then_some(&value[..]));
            self.patterns.contains(&masked.collect::<Vec<_>>())
        })
    }
}

/// Returns whether the claims of a JWT from one of these issuers can give these labels these values. No claim gives
/// `key` its value.
pub(crate) fn jwt_can_have(issuers: &[Issuer], groups: &ModelGroups, labels: &[String], values: &LabelValues) -> bool {
    issuers.iter().any(|issuer| {
        labels.iter().zip(values).all(|(label, value)| match label.as_str() {
            MODEL => true,
            label if groups.define(label) => groups.names().any(|name| value_matches(label, value, name.as_bytes())),
            // The user is then `ISSUER#NAME`. A pattern can also end before the `#`.
            USER if Issuer::are_several(issuers) && !issuer.shared_names => {
                value.strip_prefix(issuer.name.as_bytes()).is_some_and(|rest| rest.starts_with(b"#"))
                    || prefix(USER, value).is_some_and(|start| issuer.name.as_bytes().starts_with(start))
            }
            label => issuer.claims.contains_key(label),
        })
    })
}

/// Returns a label's value for display. A key is shown as the start of its hash.
pub(crate) fn shown_value<'a>(label: &str, value: &'a [u8]) -> Cow<'a, str> {
    if label != KEY {
        return String::from_utf8_lossy(value);
    }
    value.iter().take(KEY_HASH_BYTES_SHOWN).map(|byte| format!("{byte:02x}")).collect()
}

/// Describes the first few items and counts the others, or returns `None` if there are none.
pub(in crate::config) fn name_some<T>(
    mut items: impl Iterator<Item = T>,
    describe: impl Fn(T) -> String,
) -> Option<String> {
    let named: Vec<String> = items.by_ref().take(MAX_NAMED).map(describe).collect();
    let more = items.count();
    if named.is_empty() {
        return None;
    }

    match more {
        0 => Some(named.join(", ")),
        more => Some(format!("{} and {more} more", named.join(", "))),
    }
}

/// Returns a caller's name for operators. A key is followed by its name and its user.
pub(crate) fn display_name(labels: &[String], values: &[&[u8]], key: &KeyEntry) -> String {
    let shown = labels.iter().zip(values).map(|(label, value)| {
        let shown = shown_value(label, value);
        if label == KEY
            && let Some(owner) = key.owner()
        {
            return Cow::from(format!("{shown} ({owner})"));
        }
        shown
    });
    shown.collect::<Vec<Cow<'_, str>>>().join(" x ")
}

/// Describes a caller for a message, such as "model `gpt-4o` with team `search`".
pub(crate) fn describe(labels: &[String], values: &[Vec<u8>]) -> String {
    let part = |(label, value): (&String, &Vec<u8>)| format!("{label} `{}`", shown_value(label, value).escape_debug());
    labels.iter().zip(values).map(part).collect::<Vec<_>>().join(" with ")
}

/// Checks the `name` of a key.
///
/// # Errors
/// If it is blank or too long.
pub fn check_key_name(name: &str) -> Result<(), &'static str> {
    let is_valid = !name.trim().is_empty() && name.len() <= 256;
    if is_valid { Ok(()) } else { Err("must be 1 to 256 bytes long, and not blank") }
}

/// Parses the SHA-256 hash of an API key.
pub(crate) fn parse_hash(text: &str) -> Option<KeyHash> {
    // Accept both LiteLLM's plain hex digits and the output of sha256sum, which appends ` -`.
    let digits = text.trim().trim_end_matches('-').trim();
    let digits = digits.strip_prefix("sha256:").unwrap_or(digits);

    if digits.len() != 64 || !digits.is_ascii() {
        return None;
    }

    let mut hash = [0; 32];
    for (byte, offset) in hash.iter_mut().zip((0..64).step_by(2)) {
        *byte = u8::from_str_radix(&digits[offset..offset + 2], 16).ok()?;
    }
    Some(hash)
}

/// Limits that apply separately to each value of a label (each team), or to each combination of several labels.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PerCallerRule {
    /// The labels, in alphabetical order.
    pub labels: Vec<String>,
    /// The callers for which this rule's fields replace those of the general rule with the same labels. Empty in a
    /// general rule.
    pub only: Vec<LabelValues>,
    /// The time from which the rule is ignored.
    pub expires: Option<Timestamp>,
    pub quotas: Vec<Quota>,
    /// The limits in dollars. Without any, the rule's callers keep those that they would have without it.
    pub budgets: Vec<Budget>,
    pub max_parallel_requests: Option<u32>,
    /// How long a request may queue for one of those slots.
    pub wait: Option<Duration>,
    pub observed: Option<Box<Observed>>,
    pub models: Option<Arc<AllowedModels>>,
    pub is_blocked: Option<bool>,
}

/// The limits of a rule or a key that are in `observe` mode. They are also listed with its other limits.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observed {
    pub quotas: Vec<Quota>,
    pub budgets: Vec<Budget>,
    /// Whether `max_parallel_requests` is observed.
    pub slots: bool,
}

/// For each setting of a rule or a key, whether it has a limit that is not in `observe` mode. It is `None` if the rule or
/// key leaves the setting to another rule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Enforced {
    /// The limits on tokens and requests. Any `limits` sets them, even if it has only dollars.
    pub(crate) quotas: Option<bool>,
    pub(crate) budgets: Option<bool>,
    pub(crate) slots: Option<bool>,
}

impl Enforced {
    fn of(quotas: &[Quota], budgets: &[Budget], slots: Option<u32>, observed: Option<&Observed>) -> Self {
        let none = Observed::default();
        let observed = observed.unwrap_or(&none);
        let has_limits = !quotas.is_empty() || !budgets.is_empty();
        Self {
            quotas: has_limits.then_some(observed.quotas.len() < quotas.len()),
            budgets: (!budgets.is_empty()).then_some(observed.budgets.len() < budgets.len()),
            slots: slots.map(|_| !observed.slots),
        }
    }

    pub(crate) fn by_setting(self) -> [Option<bool>; 3] {
        [self.quotas, self.budgets, self.slots]
    }
}

impl PerCallerRule {
    pub(crate) fn enforces(&self) -> Enforced {
        Enforced::of(&self.quotas, &self.budgets, self.max_parallel_requests, self.observed.as_deref())
    }

    /// Returns whether the rule has a limit that is not in `observe` mode.
    pub(crate) fn rejects(&self) -> bool {
        self.enforces().by_setting().contains(&Some(true))
    }

    /// Returns whether the rule has `limits`.
    pub(crate) fn has_limits(&self) -> bool {
        !self.quotas.is_empty() || !self.budgets.is_empty()
    }

    /// Returns the line of `check-config` that shows this rule with these limits.
    fn describe(&self, limits: &str) -> String {
        let only = self.list(|_| true).map(|only| format!(" (only {only})")).unwrap_or_default();
        let until = self.expires.map(|time| format!(", until {time}")).unwrap_or_default();
        format!("  each {}{only}{until}: {limits}", self.labels.join(" x "))
    }

    /// Describes the callers in `only` that `select` accepts, or returns `None` if there are none.
    fn list(&self, select: impl Fn(&LabelValues) -> bool) -> Option<String> {
        name_some(self.only.iter().filter(|values| select(values)), |values| describe(&self.labels, values))
    }
}

/// The labels and limits of one API key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyEntry {
    /// The name under which operators see the key.
    pub name: Option<Box<str>>,
    /// The time from which the key is rejected.
    pub expires: Option<Timestamp>,
    /// The models that the key may use. `None` allows all.
    pub models: Option<AllowedModels>,
    pub labels: Labels,
    /// This key's own limits, which replace those of the `each: key` rule.
    pub quotas: Vec<Quota>,
    /// Its own limits in dollars. Without any, it keeps those of the rule.
    pub budgets: Vec<Budget>,
    /// Replaces the `max_parallel_requests` of the `each: key` rule.
    pub max_parallel_requests: Option<u32>,
    /// How long a request may queue for one of those slots.
    pub wait: Option<Duration>,
    pub observed: Option<Box<Observed>>,
    /// For a gateway's key: the request header that supplies the value of each label.
    pub headers: BTreeMap<String, HeaderName>,
}

impl KeyEntry {
    fn enforces(&self) -> Enforced {
        Enforced::of(&self.quotas, &self.budgets, self.max_parallel_requests, self.observed.as_deref())
    }

    /// Returns the key's name and user, as far as it has them.
    pub(crate) fn owner(&self) -> Option<Cow<'_, str>> {
        match (self.name.as_deref(), self.labels.get(USER).map(String::as_str)) {
            (Some(name), Some(user)) if name != user => Some(format!("{name}, {user}").into()),
            (name, user) => name.or(user).map(Cow::from),
        }
    }

    /// Describes the key for a message, such as "2bd806c9 (search-prod)".
    fn describe(&self, hash: &KeyHash) -> String {
        terminal::line(&display_name(&[KEY.to_owned()], &[hash], self))
    }

    /// Returns the time at which the key expired, if it has.
    pub(crate) fn expired_at(&self) -> Option<Timestamp> {
        self.expires.filter(|time| *time <= Timestamp::now())
    }

    /// Returns whether the key has `limits` of its own.
    pub(crate) fn has_limits(&self) -> bool {
        !self.quotas.is_empty() || !self.budgets.is_empty()
    }

    /// Returns a request's value for a label that is not built in. A gateway's header replaces the key's own value.
    pub(crate) fn label<'a>(&'a self, name: &str, headers: &'a HeaderMap) -> Option<&'a [u8]> {
        let named = self.headers.get(name).and_then(|header| headers.get(header));
        named.map(HeaderValue::as_bytes).or_else(|| self.labels.get(name).map(String::as_bytes))
    }

    /// Returns the value under which a request counts for a label. A gateway's request that lacks the label's header counts
    /// as the caller with the empty name.
    pub(crate) fn counted_as<'a>(&'a self, name: &str, headers: &'a HeaderMap) -> Option<&'a [u8]> {
        self.label(name, headers).or_else(|| self.headers.contains_key(name).then_some(b""))
    }

    /// Returns a request's values for these labels, or `None` if it lacks one of them.
    pub(crate) fn values<'a>(
        &'a self,
        hash: &'a KeyHash,
        labels: &[String],
        headers: &'a HeaderMap,
        ModelLabels { model, group }: ModelLabels<'a>,
    ) -> Option<Vec<&'a [u8]>> {
        let value = |name: &String| match name.as_str() {
            MODEL => Some(model.as_bytes()),
            MODEL_GROUP if group.is_some() => group.map(str::as_bytes),
            // A gateway's requests are charged to the users that it names, not to its own key.
            KEY => self.headers.is_empty().then_some(&hash[..]),
            name => self.counted_as(name, headers),
        };
        labels.iter().map(value).collect()
    }

    /// Returns the labels that requests with this key can have.
    fn label_names(&self) -> BTreeSet<&str> {
        let own = self.labels.0.iter().map(|(name, _)| name).chain(self.headers.keys()).map(String::as_str);
        own.chain([MODEL]).chain(self.headers.is_empty().then_some(KEY)).collect()
    }
}

/// A key's labels with their values. A `BTreeMap` would take more than 500 bytes for each key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Labels(Box<[(String, String)]>);

impl Labels {
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    pub fn get(&self, name: &str) -> Option<&String> {
        self.0.iter().find_map(|(label, value)| (label == name).then_some(value))
    }
}

impl<T: IntoIterator<Item = (String, String)>> From<T> for Labels {
    fn from(labels: T) -> Self {
        Self(labels.into_iter().collect())
    }
}

/// A built-in label, which every request has.
pub const MODEL: &str = "model";
/// The label that selects a request's class, and therefore its weight in a deployment's limit.
pub(crate) const CLASS: &str = "class";
/// The label that names the owner of an API key.
pub const USER: &str = "user";
