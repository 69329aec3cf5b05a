//! Lookup of LiteLLM's callers by alias or id, for `/budgets`.
//!
//! Invariant: no response repeats a value that was given for `key`, because it may be the API key itself.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use quotum::pod::budgets::account::{Account, Counter};
use quotum::pod::budgets::endpoint::{AccountSource, Fullest};
use quotum::pod::budgets::request::{Problem, choices};
use quotum::pod::environment;
use quotum::telemetry::{AccountUsage, Telemetry};

use super::book::Book;
use super::message::{Name, Payer};

const KEY: &str = "key";

/// The numbers of hex digits of a key's hash: all, those that are shown, and the fewest that select a key.
const HASH_DIGITS: usize = 64;
const SHOWN_DIGITS: usize = 8;
const MIN_DIGITS: usize = 4;

/// The kinds of caller that are listed before any has sent a request.
const USUAL_KINDS: [&str; 3] = ["key", "team", "user"];

/// The kinds of caller that a pod can look up without having seen one, each with its labels in the order of its values.
const KINDS_BY_ID: [(&str, &[&str]); 12] = [
    ("key", &["key"]),
    ("user", &["user"]),
    ("team", &["team"]),
    ("team member", &["team", "user"]),
    ("end user", &["end_user"]),
    ("project", &["project"]),
    ("organization", &["organization"]),
    ("tag", &["tag"]),
    ("key and model", &["key", "model"]),
    ("team and model", &["team", "model"]),
    ("project and model", &["project", "model"]),
    ("organization and model", &["organization", "model"]),
];

const ADVICE: &str = "This pod lists, and knows the aliases of, only the callers that have sent it a request. To find \
                      another, give its id, as in team=ID, or ask a pod that has served it. A 429 has the id in \
                      brackets. For a key, give its whole hash, which LiteLLM calls the key's ID.";

/// The callers of a pod.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) book: Arc<Book>,
    pub(super) telemetry: Arc<Telemetry>,
    /// A program with its own `Limiter` does not name its callers.
    pub(super) is_litellm: bool,
}

impl Directory {
    /// Returns the kinds of caller that can be listed.
    pub(super) fn kinds(&self) -> Vec<String> {
        if !self.is_litellm {
            return Vec::new();
        }
        let all: BTreeSet<String> = self.book.recent.kinds().into_iter().chain(USUAL_KINDS.map(Into::into)).collect();
        all.into_iter().collect()
    }

    /// Returns the recent callers. `labels` selects one kind, by its name or its labels.
    fn recent(&self, labels: Option<&[String]>) -> Result<Vec<Arc<Payer>>, Problem> {
        if !self.is_litellm {
            return Err(Problem::unknown(
                "This pod is a Python program, which does not name its callers. Read their usage with Caller.standing().",
            ));
        }

        let all = self.book.recent.all();
        let Some(labels) = labels else { return Ok(all) };

        let is_selected =
            |payer: &&Arc<Payer>| labels == std::slice::from_ref(&payer.each) || is_same_set(labels, labels_of(payer));
        let selected: Vec<Arc<Payer>> = all.iter().filter(is_selected).cloned().collect();
        if selected.is_empty() && kind_by_id(labels).is_none() {
            let of_recent = all.iter().map(|payer| Vec::from_iter(labels_of(payer)).join(" with "));
            let choices = choices(of_recent.chain(USUAL_KINDS.map(Into::into)));
            return Err(Problem::unknown(format!(
                "No caller has these labels. A caller is a label with an alias or an id, as in team=search. {choices}"
            )));
        }
        Ok(selected)
    }

    fn account(&self, payer: &Payer, is_known: bool) -> Result<Account, Problem> {
        let limiter = self.book.limiter();
        let found = payer.find(&limiter, &self.book.estimates).map_err(Problem::invalid)?;
        let counter = Counter { caller: found.caller, is_usd: false, is_observed: limiter.is_dry_run() };
        Ok(Account::new(shown(&payer.names, is_known), [counter]).counted_as(found.shown).with_limits_of_requests())
    }

    /// Returns the account of a caller that has not sent this pod a request. Other pods know it only by its id.
    fn stranger(&self, labels: &[String], pairs: &[(String, String)]) -> Result<Account, Problem> {
        let kind = kind_by_id(labels);
        let position = |label: &String| kind.and_then(|(_, order)| order.iter().position(|own| own == label));
        let mut pairs = pairs.to_vec();
        pairs.sort_by_key(|(label, _)| position(label));

        let names: Vec<Name> = pairs.into_iter().map(|(label, given)| name_by_id(label, &given)).collect();
        let Some((each, _)) = kind.filter(|_| names.iter().all(|name| !name.id.is_empty())) else {
            return Ok(Account::new(shown(&names, false), []));
        };

        let payer = Payer {
            each: each.to_owned(),
            values: names.iter().map(|name| name.id.clone()).collect(),
            names,
            tpm: Some(1),
            rpm: Some(1),
            seconds: environment("LITELLM_RATE_LIMIT_WINDOW_SIZE").and_then(|seconds| seconds.parse().ok()),
            ..Payer::default()
        };
        self.account(&payer, false)
    }
}

impl AccountSource for Directory {
    fn fullest(&self, labels: Option<&[String]>, _with_recent: bool, max: usize) -> Result<Fullest, Problem> {
        let mut ranked = Vec::new();
        for payer in self.recent(labels)? {
            // A caller with an invalid limit has had its requests fail with the reason.
            let Ok(account) = self.account(&payer, true) else { continue };
            let usage = self.telemetry.callers().recent(&payer.each, &payer.shown);
            let rejections = usage.refused + self.telemetry.dry_run().of_caller(&payer.each, &payer.shown);

            // Only the listed callers are looked up at other pods, so a rejected one must not lose its place.
            let rank = (rejections > 0, account.fullness(), rejections, usage.tokens);
            ranked.push((Reverse(rank), account));
        }
        ranked.sort_by(|(a, first), (b, second)| a.cmp(b).then_with(|| first.name().cmp(second.name())));

        let omitted = ranked.len().saturating_sub(max);
        Ok(Fullest { accounts: ranked.into_iter().take(max).map(|(_, account)| account).collect(), omitted })
    }

    fn caller(&self, pairs: Vec<(String, String)>) -> Result<Account, Problem> {
        let labels: Vec<String> = pairs.iter().map(|(label, _)| label.clone()).collect();
        let mut found = self.recent(Some(&labels))?;

        // An id comes before an alias, so that every caller can be selected.
        for (label, given) in &pairs {
            let has = |payer: &Payer, matches: fn(&Name, &str) -> bool| {
                payer.names.iter().any(|name| name.label == *label && matches(name, given))
            };
            let matches = if found.iter().any(|payer| has(payer, has_id)) { has_id } else { has_other_name };
            found.retain(|payer| has(payer, matches));
        }

        match &found[..] {
            [] => self.stranger(&labels, &pairs),
            [payer] => self.account(payer, true),
            _ => {
                let choices = choices(found.iter().map(|payer| shown(&payer.names, true).name));
                Err(Problem::invalid(format!(
                    "Several callers have this name. Give the id, which is in brackets. {choices}"
                )))
            }
        }
    }

    fn deployments(&self) -> Vec<Account> {
        Vec::new()
    }

    fn deployment(&self, _name: &str) -> Result<Account, Problem> {
        Err(Problem::unknown(
            "This pod has no budgets for deployments. LiteLLM keeps its budgets itself, so use its API or its UI. \
             `quotum status` shows the deployments' rate limits.",
        ))
    }

    fn descriptor(&self, _domain: &str, _entries: &[(String, String)]) -> Result<Account, Problem> {
        Err(Problem::unknown("This pod does not run Envoy's rate limit service."))
    }

    fn advice(&self) -> Option<&'static str> {
        Some(ADVICE)
    }
}

fn labels_of(payer: &Payer) -> impl Iterator<Item = &str> {
    payer.names.iter().map(|name| name.label.as_str())
}

/// Returns whether both have the same labels, in any order.
fn is_same_set<'a>(given: &[String], own: impl IntoIterator<Item = &'a str>) -> bool {
    let own = Vec::from_iter(own);
    own.len() == given.len() && own.iter().all(|label| given.iter().any(|given| given == label))
}

fn kind_by_id(labels: &[String]) -> Option<(&'static str, &'static [&'static str])> {
    KINDS_BY_ID.into_iter().find(|(_, own)| is_same_set(labels, own.iter().copied()))
}

fn has_id(name: &Name, given: &str) -> bool {
    name.id == given || name.shown == given
}

/// Returns whether this is the alias, or the start of a key's hash.
fn has_other_name(name: &Name, given: &str) -> bool {
    let is_prefix = name.label == KEY && given.len() >= MIN_DIGITS && name.id.starts_with(given);
    is_prefix || name.alias.as_deref() == Some(given)
}

/// Reads an id, which may be in brackets after an alias. A key's id is empty unless it is a whole hash.
fn name_by_id(label: String, given: &str) -> Name {
    let in_brackets = given.strip_suffix(')').and_then(|rest| rest.rsplit_once(" ("));
    let id = in_brackets.map_or(given, |(_, id)| id);
    let is_hash = id.len() == HASH_DIGITS && id.bytes().all(|digit| digit.is_ascii_hexdigit());

    let (id, shown) = match label.as_str() {
        KEY if is_hash => (id, &id[..SHOWN_DIGITS]),
        KEY => ("", "(not shown)"),
        _ => (id, id),
    };
    Name { label, id: id.to_owned(), alias: None, shown: shown.to_owned() }
}

fn shown(names: &[Name], is_known: bool) -> AccountUsage {
    let value =
        |name: &Name| if name.label == KEY { name.id.chars().take(SHOWN_DIGITS).collect() } else { name.id.clone() };

    let mut usage = AccountUsage::default();
    usage.name = Vec::from_iter(names.iter().map(|name| format!("{}={}", name.label, name.shown))).join(" ");
    usage.each = names.iter().map(|name| name.label.clone()).collect();
    usage.value = names.iter().map(value).collect();
    usage.is_known = is_known;
    usage
}
