//! Lookup of callers by name instead of by request, for `/budgets`.
//!
//! Invariant: no message repeats a value that was given for `key`, because it may be the API key itself.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use axum::http::HeaderMap;

use super::listing::Listing;
use super::{Applied, Authenticated, CallerTable, Callers, Key};
use crate::config::model::callers::{
    KEY, KeyEntry, KeyHash, LabelValues, MODEL, ModelLabels, describe, display_name, jwt_can_have, shown_value,
};
use crate::layer::parts::CallerLabels;
use crate::pod::budgets::account::{Account, fullness};
use crate::pod::budgets::request::{MAX_CHOICES, Problem, choices, choices_and_more};
use crate::telemetry::AccountUsage;

/// The shortest prefix of a hash that selects a key, in hex digits.
const MIN_PREFIX: usize = 4;

impl Callers {
    /// Returns the account of the caller with these labels and values.
    pub(in crate::server) fn account(&self, mut pairs: Vec<(String, String)>) -> Result<Account, Problem> {
        let known = self.known();
        pairs.sort();
        let labels: Vec<String> = pairs.iter().map(|(label, _)| label.clone()).collect();
        known.check_rule(&labels)?;

        // The file does not list the callers that use JWTs, so their hashes are known only from recent requests.
        let recent = self.recent.of(&labels.join(" x ")).list();
        let at = labels.iter().position(|label| label == KEY).filter(|_| !known.issuers.is_empty());
        let hashes: Vec<KeyHash> = recent.iter().filter_map(|values| values[at?][..].try_into().ok()).collect();
        let value = |(label, value): (String, String)| {
            if label == KEY { known.hash(&value, &hashes) } else { Ok(value.into()) }
        };
        let values: LabelValues = pairs.into_iter().map(value).collect::<Result<_, _>>()?;

        let unknown = |problem: &str| {
            let Listing { mut named, unused } = known.listing(&self.limiter, &labels, Vec::new(), MAX_CHOICES);
            named.retain(|values| known.limits(&labels, values).is_some());
            let named = named.iter().map(|values| known.shown(&labels, values).name);
            Problem::unknown(format!("{problem} {}. {}", describe(&labels, &values), choices_and_more(named, unused)))
        };
        let Some(limits) = known.limits(&labels, &values) else {
            let rules = known.rules();
            let wider =
                rules.iter().filter(|rule| rule.len() > labels.len() && labels.iter().all(|own| rule.contains(own)));
            let wider = Vec::from_iter(wider.map(|rule| rule.join(" with ")));
            if wider.is_empty() || labels == [KEY] {
                return Err(unknown("No limit applies to"));
            }

            return Err(Problem::unknown(format!(
                "No limit applies to {} alone. Give a value for each label of a rule. {}",
                describe(&labels, &values),
                choices(wider)
            )));
        };

        // A caller whose keys were revoked may still have usage. Any other name that no key can have is a typo.
        let has_values = |(hash, key): (&KeyHash, &Key), by_headers: bool| {
            let has = |(label, value): (&String, &Vec<u8>)| {
                let is_group =
                    known.groups.define(label) && known.groups.names().any(|group| group.as_bytes() == value);
                is_group
                    || label == MODEL
                    || (by_headers && key.known.headers.contains_key(label))
                    || key.value(hash, label) == Some(value)
            };
            labels.iter().zip(&values).all(has)
        };
        let is_listed = known
            .templates
            .iter()
            .any(|template| template.labels == labels && template.listed().any(|listed| *listed == values));
        let is_named = is_listed || known.keys.iter().any(|key| has_values(key, false));
        let is_recent = recent.contains(&values);
        let is_known = is_named || is_recent;

        let shown = AccountUsage { is_known, ..known.shown(&labels, &values) };
        let account = Account::new(shown, limits.counters(&values)).counted_as(known.counted_as(&labels, &values));

        let is_possible = (is_recent && !known.issuers.is_empty())
            || jwt_can_have(&known.issuers, &known.groups, &labels, &values)
            || known.keys.iter().any(|key| has_values(key, true));
        if is_named || is_possible || account.fullness() > (0, 0) {
            Ok(account)
        } else {
            Err(unknown(if known.issuers.is_empty() { "No key has" } else { "No key or JWT has" }))
        }
    }

    /// Returns the kinds of caller that have limits, such as `model x team`.
    pub(in crate::server) fn kinds(&self) -> Vec<String> {
        self.known().rules().iter().map(|labels| labels.join(" x ")).collect()
    }

    /// Returns whether callers of this kind have a limit on requests in flight that is not in `observe` mode.
    pub(in crate::server) fn enforces_slots(&self, each: &str) -> bool {
        self.known().slot_rules.enforced_kinds.contains(each)
    }

    /// Returns up to `max` callers that the file names, those closest to a limit first, and the number of others.
    /// `labels` restricts them to the rules with those labels. `with_recent` adds this pod's recent callers, as does
    /// an issuer in the file.
    pub(in crate::server) fn fullest(
        &self,
        labels: Option<&[String]>,
        with_recent: bool,
        max: usize,
    ) -> Result<(Vec<Account>, usize), Problem> {
        let known = self.known();
        let mut rules = known.rules();

        if let Some(labels) = labels {
            let mut labels = labels.to_vec();
            labels.sort();
            known.check_rule(&labels)?;
            rules = [labels].into();
        }

        let mut all = Vec::new();
        let mut omitted = 0;
        for labels in &rules {
            let lists_recent = with_recent || !known.issuers.is_empty();
            let recent = if lists_recent { self.recent.of(&labels.join(" x ")).list() } else { Vec::new() };
            let Listing { named, unused } = known.listing(&self.limiter, labels, recent, max);
            omitted += unused;

            for values in named {
                let Some(limits) = known.limits(labels, &values) else { continue };
                let counters = limits.counters(&values);
                let fullness = fullness(counters.iter().map(|counter| &counter.caller));
                all.push((Reverse(fullness), labels, values, limits));
            }
        }

        all.sort_by_key(|(fullness, ..)| *fullness);
        let first = all.iter().take(max);
        let first = first.map(|(_, labels, values, limits)| {
            Account::new(known.shown(labels, values), limits.counters(values))
                .counted_as(known.counted_as(labels, values))
        });
        Ok((first.collect(), omitted + all.len().saturating_sub(max)))
    }
}

impl Authenticated {
    /// Returns the accounts that this caller's requests are charged to. Those per model need a `model`, without which
    /// those of all groups are included.
    pub(in crate::server) fn accounts(&self, headers: &HeaderMap, model: Option<&str>) -> Vec<Account> {
        let Self { identity, table, group } = self;

        let mut rules = BTreeSet::from([vec![KEY.to_owned()]]);
        rules.extend(table.templates.iter().map(|template| template.labels.clone()));
        rules.retain(|labels| model.is_some() || labels.iter().all(|label| label != MODEL));

        let pairs =
            rules.iter().flat_map(|labels| table.groups_for(labels).into_iter().map(move |group| (labels, group)));
        let pairs = pairs.filter(|(_, of_rule)| model.is_none() || of_rule.is_none() || *of_rule == group.as_deref());

        let accounts = pairs.filter_map(|(labels, group)| {
            let of_model = ModelLabels { model: model.unwrap_or_default(), group };
            let values = if *labels == [KEY] {
                vec![&identity.hash[..]]
            } else {
                identity.entry.values(&identity.hash, labels, headers, of_model)?
            };
            let values: LabelValues = values.into_iter().map(<[u8]>::to_vec).collect();
            Some(Account::new(table.shown(labels, &values), table.limits(labels, &values)?.counters(&values)))
        });
        accounts.collect()
    }
}

impl CallerTable {
    /// Returns the labels of each rule. Keys with their own limits count as a rule for `key`.
    fn rules(&self) -> BTreeSet<Vec<String>> {
        let own = self.keys.values().any(|key| key.own.is_some()).then(|| vec![KEY.to_owned()]);
        self.templates.iter().map(|template| template.labels.clone()).chain(own).collect()
    }

    /// Returns the groups that have separate accounts under these labels, or else one `None`.
    fn groups_for(&self, labels: &[String]) -> Vec<Option<&str>> {
        if labels.iter().any(|label| self.groups.define(label)) {
            self.groups.names().map(Some).collect()
        } else {
            vec![None]
        }
    }

    fn check_rule(&self, labels: &[String]) -> Result<(), Problem> {
        let rules = self.rules();
        if rules.contains(labels) {
            return Ok(());
        }

        let choices = choices(rules.iter().map(|labels| labels.join(" with ")));
        Err(Problem::unknown(format!(
            "No rule in the callers file has `limits` for these labels. A caller is a label with a value, as in \
             user=alice. {choices}"
        )))
    }

    /// Returns the key that is among a caller's values, if any.
    fn key(&self, labels: &[String], values: &LabelValues) -> Option<&Key> {
        let at = labels.iter().position(|label| label == KEY)?;
        self.keys.get(&values[at][..])
    }

    /// Returns the limits that requests of this caller are charged to.
    fn limits(&self, labels: &[String], values: &LabelValues) -> Option<Applied<'_>> {
        let borrowed = Vec::from_iter(values.iter().map(Vec::as_slice));
        let limits = match self.key(labels, values) {
            Some(Key { own: Some(own), .. }) if labels == [KEY] => own,
            // A key with identity headers is a gateway's, to which rules for each key never apply.
            Some(key) if !key.known.headers.is_empty() => return None,
            _ => self.templates.iter().find(|template| template.labels == labels)?.get(&borrowed)?,
        };
        Some(self.applied(limits, labels, &borrowed))
    }

    /// Returns the name under which the status counts a caller's requests.
    fn counted_as(&self, labels: &[String], values: &LabelValues) -> CallerLabels {
        let borrowed = Vec::from_iter(values.iter().map(Vec::as_slice));
        let unnamed = KeyEntry::default();
        let key = self.key(labels, values).map_or(&unnamed, |key| &key.known);
        CallerLabels { each: labels.join(" x ").into(), who: display_name(labels, &borrowed, key).into() }
    }

    fn shown(&self, labels: &[String], values: &LabelValues) -> AccountUsage {
        let value: Vec<String> = labels.iter().zip(values).map(|(label, raw)| shown_value(label, raw).into()).collect();
        let mut parts: Vec<String> = labels.iter().zip(&value).map(|(label, text)| format!("{label}={text}")).collect();
        if let Some(owner) = self.key(labels, values).and_then(|key| key.known.owner()) {
            parts.push(format!("({owner})"));
        }

        let limits = self.limits(labels, values).map(|applied| applied.limits);
        AccountUsage {
            name: parts.join(" "),
            each: labels.to_vec(),
            value,
            rule: limits.and_then(|limits| limits.rule).map(|index| format!("callers[{index}]")),
            rule_expires_at_unix_ms: limits.and_then(|limits| limits.expires?.as_millisecond().try_into().ok()),
            ..AccountUsage::default()
        }
    }

    /// Returns the hash of the one key whose name is `given`, or whose hash starts with it. `recent` has the hashes of
    /// further callers.
    fn hash(&self, given: &str, recent: &[KeyHash]) -> Result<Vec<u8>, Problem> {
        // `quotum status` shows the key's name and user after the prefix, and sha256sum appends a dash.
        let prefix = given.split_whitespace().next().unwrap_or_default().to_ascii_lowercase();
        let prefix = prefix.strip_prefix("sha256:").unwrap_or(&prefix);
        let digits: Option<Vec<u32>> = prefix.chars().map(|digit| digit.to_digit(16)).collect();
        let digits = digits.filter(|digits| (MIN_PREFIX..=64).contains(&digits.len()));

        let has_prefix = |hash: &KeyHash| {
            let own = hash.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(u32::from);
            digits.as_ref().is_some_and(|digits| own.zip(digits).all(|(own, given)| own == *given))
        };

        let matches = |(hash, key): &(&KeyHash, &Key)| key.known.name.as_deref() == Some(given) || has_prefix(hash);
        let listed = self.keys.iter().filter(matches).map(|(hash, _)| hash);
        let of_recent = recent.iter().filter(|hash| has_prefix(hash));
        let found = Vec::from_iter(BTreeSet::from_iter(listed.chain(of_recent)));

        match found[..] {
            [hash] => Ok(hash.to_vec()),
            [] if digits.is_none() => Err(Problem::invalid(format!(
                "No key has this name. A key is named by its SHA-256 hash, not by the key itself. Use its `name` in \
                 the callers file, or at least the first {MIN_PREFIX} digits of its `sha256`."
            ))),
            [] => {
                let all = self.keys.keys().map(|hash| self.shown(&[KEY.to_owned()], &vec![hash.to_vec()]).name);
                Err(Problem::unknown(format!("No key in the callers file has this hash. {}", choices(all))))
            }
            _ => {
                let hex = |hash: &&KeyHash| hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect::<String>();
                let choices = choices(found.iter().map(hex));
                Err(Problem::invalid(format!("This name or prefix matches several keys. {choices}")))
            }
        }
    }
}
