//! Merging of new rate limit rules with the rules in force.
//!
//! Rule files and xDS resources both become [`Document`]s, in which every rule carries its own problems. An invalid
//! rule affects only itself. Descriptor values can be API keys, so no message contains one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;
use std::path::Path;

use super::{Level, Rule, Rules};
use crate::config::model::problem::Problem;

/// The start of the message for a syntax error. The rest comes from the parser and may quote the file.
pub(crate) const NOT_YAML: &str = "not valid YAML";

/// One rule file or xDS resource.
#[derive(Debug)]
pub(crate) struct Document {
    /// The path or resource name, which identifies the document from one update to the next.
    pub(crate) origin: String,
    /// Whether this may be something other than a rule file, such as a README or a backup. It then loses every
    /// conflict, and only causes a warning if it cannot be parsed.
    pub(crate) is_optional: bool,
    /// `None` for an empty file.
    pub(crate) domain: Result<Option<Domain>, Vec<Problem>>,
    pub(crate) warnings: Vec<Problem>,
}

/// The rules that a document has for its domain.
#[derive(Clone, Debug)]
pub(crate) struct Domain {
    pub(crate) name: String,
    pub(crate) place: String,
    pub(crate) entries: Vec<Entry>,
}

/// A rule as it was written.
#[derive(Clone, Debug, Default)]
pub(crate) struct Entry {
    /// Empty if the key or the value cannot be determined.
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) place: String,
    pub(crate) field: String,
    /// The rule without its children.
    pub(crate) rule: Rule,
    /// `None` if the children cannot be parsed. The current children are then kept.
    pub(crate) children: Option<Vec<Entry>>,
    pub(crate) problems: Vec<Problem>,
}

/// The scope of a [`Report`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Something that was ignored and needs no action.
    Warning,
    /// One rule is not in force as written.
    Rule,
    /// A whole document is not in force as written.
    Document,
}

/// Something in a document that was not applied.
#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) kind: Kind,
    pub(crate) origin: String,
    /// Identifies the report when its line moves. It contains descriptor values and must not be shown.
    pub(crate) id: String,
    pub(crate) problems: Vec<Problem>,
    /// What is in force instead, as a sentence.
    pub(crate) outcome: String,
}

impl Report {
    /// Returns the line for the log and for `check-config`.
    pub(crate) fn details(&self) -> String {
        self.line(Problem::to_string)
    }

    /// Returns the line for the status.
    pub(crate) fn summary(&self) -> String {
        self.line(|problem| {
            if problem.message.starts_with(NOT_YAML) {
                format!("{}: {NOT_YAML}", problem.place)
            } else {
                problem.to_string()
            }
        })
    }

    fn line(&self, show: impl Fn(&Problem) -> String) -> String {
        let problems: Vec<String> = self.problems.iter().map(show).collect();
        format!("{}. {}", problems.join("; "), self.outcome).replace("?. ", "? ").trim_end().to_owned()
    }
}

/// The rules in force, and the documents that they came from.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    pub(crate) rules: Rules,
    sources: Vec<Source>,
}

/// The last version of a document that could be parsed.
#[derive(Clone, Debug)]
struct Source {
    origin: String,
    is_optional: bool,
    domain: Domain,
}

impl Loaded {
    /// Applies an update. Returns the new rules, and reports on anything that was not applied. Several documents may
    /// share a domain only if `merges`.
    pub(crate) fn merge(&self, documents: Vec<Document>, merges: bool) -> (Self, Vec<Report>) {
        let mut merge = Merge::default();
        let mut sources: Vec<Source> =
            documents.into_iter().flat_map(|document| merge.sources(document, &self.sources)).collect();

        // A new duplicate does not displace the document that is in force.
        let owners: BTreeMap<&str, &str> =
            self.sources.iter().map(|source| (&*source.domain.name, &*source.origin)).collect();
        let is_owner = |source: &Source| !merges && owners.get(&*source.domain.name) == Some(&&*source.origin);
        sources.sort_by_key(|source| (source.is_optional, source.is_optional || !is_owner(source)));

        let mut first: BTreeMap<String, String> = BTreeMap::new();
        sources.retain(|source| match first.entry(source.domain.name.clone()) {
            Slot::Occupied(owner) if !merges => {
                merge.duplicate_domain(source, owner.get());
                false
            }
            slot => {
                slot.or_insert_with(|| source.origin.clone());
                true
            }
        });

        let mut domains: BTreeMap<&str, Vec<Candidate<'_>>> = BTreeMap::new();
        for source in &sources {
            let entries = source.domain.entries.iter().map(|entry| Candidate { entry, source });
            domains.entry(&source.domain.name).or_default().extend(entries);
        }

        let mut rules = Rules::default();
        for (name, candidates) in domains {
            rules.0.insert(name.to_owned(), merge.level(candidates, self.rules.0.get(name), &mut Vec::new()));
        }
        (Self { rules, sources }, merge.reports)
    }
}

/// A rule and its document.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    entry: &'a Entry,
    source: &'a Source,
}

impl Candidate<'_> {
    fn problem(&self, message: &str) -> Problem {
        let Entry { place, field, .. } = self.entry;
        Problem { place: place.clone(), field: field.clone(), message: message.into(), unreadable: false }
    }

    fn problems(&self) -> Vec<Problem> {
        let Entry { key, value, rule, problems, .. } = self.entry;
        match rule.check(key, value) {
            Err(why) if problems.is_empty() => vec![self.problem(why)],
            _ => problems.clone(),
        }
    }
}

/// The keys and values that lead to a rule.
type Trail<'a> = Vec<(&'a str, &'a str)>;

#[derive(Default)]
struct Merge {
    reports: Vec<Report>,
}

impl Merge {
    fn report(&mut self, kind: Kind, origin: &str, about: &str, problems: Vec<Problem>, outcome: String) {
        let messages: Vec<&str> = problems.iter().map(|problem| problem.message.as_str()).collect();
        let id = format!("{origin:?} {about} {messages:?}");
        self.reports.push(Report { kind, origin: origin.into(), id, problems, outcome });
    }

    /// Returns the document, or its last valid version. For an unreadable directory, that is every file below it.
    fn sources(&mut self, document: Document, before: &[Source]) -> Vec<Source> {
        let Document { origin, is_optional, domain, warnings } = document;
        if let (Ok(None), Some(last)) = (&domain, before.iter().find(|source| source.origin == origin)) {
            // An editor or a script may have truncated the file, and not written it yet.
            let outcome = "Its last valid rules stay in force. Delete the file to remove them.";
            let problems = warnings.into_iter().map(|warning| Problem { message: "is empty".into(), ..warning });
            self.report(Kind::Document, &origin, "", problems.collect(), outcome.into());
            return vec![last.clone()];
        }

        for warning in warnings {
            let name = warning.field.rsplit('.').next().unwrap_or_default().to_owned();
            self.report(Kind::Warning, &origin, &name, vec![warning], String::new());
        }
        let problems = match domain {
            Ok(domain) => return Vec::from_iter(domain.map(|domain| Source { origin, is_optional, domain })),
            Err(problems) => problems,
        };

        let is_unreadable = problems.iter().any(|problem| problem.unreadable);
        let is_its = |source: &&Source| {
            source.origin == origin || is_unreadable && Path::new(&source.origin).starts_with(&origin)
        };
        let kept: Vec<Source> = before.iter().filter(is_its).cloned().collect();

        let kind = if is_optional && kept.is_empty() { Kind::Warning } else { Kind::Document };
        let outcome =
            if kept.is_empty() { "No rules are loaded from it." } else { "Its last valid rules stay in force." };
        self.report(kind, &origin, "", problems, outcome.into());
        kept
    }

    fn duplicate_domain(&mut self, source: &Source, owner: &str) {
        let Domain { name, place, .. } = &source.domain;
        let message = format!("duplicate of the domain {name:?} in {owner}");
        let problem = Problem { place: place.clone(), field: "domain".into(), message, unreadable: false };
        let kind = if source.is_optional { Kind::Warning } else { Kind::Document };
        let outcome = "No rules are loaded from it. Remove one, or set MERGE_DOMAIN_CONFIG=true to load both.";
        self.report(kind, &source.origin, "", vec![problem], outcome.into());
    }

    /// Builds one level of the rule tree, and those below it. `before` is the same level of the rules in force.
    fn level<'a>(&mut self, candidates: Vec<Candidate<'a>>, before: Option<&Level>, trail: &mut Trail<'a>) -> Level {
        // Wildcards match in the order in which they are written, so the groups keep that order.
        let mut groups = Vec::<Vec<Candidate<'a>>>::new();
        let mut index = BTreeMap::new();
        for candidate in candidates {
            let at = *index.entry((&candidate.entry.key, &candidate.entry.value)).or_insert(groups.len());
            groups.resize_with(groups.len().max(at + 1), Vec::new);
            groups[at].push(candidate);
        }

        let mut level = Level::default();
        for group in groups {
            let Entry { key, value, .. } = group[0].entry;
            trail.push((key, value));
            if let Some(rule) = self.rule(&group, before.and_then(|level| level.get(key, value)), trail) {
                level.insert(key, value, rule);
            }
            trail.pop();
        }
        level
    }

    /// Returns the rule for one key and value. `group` has more than one element if there are duplicates.
    fn rule<'a>(&mut self, group: &[Candidate<'a>], before: Option<&Rule>, trail: &mut Trail<'a>) -> Option<Rule> {
        let first = group[0];
        // Optional documents are sorted last. Their rules compete only if no other document has this key and value.
        let competes = |candidate: &Candidate<'_>| candidate.source.is_optional == first.source.is_optional;
        let last_valid = before.filter(|rule| !rule.is_placeholder).map(Rule::without_children);
        // Among valid duplicates, the version that is in force wins, or else the first.
        let valid =
            group.iter().enumerate().filter(|(_, candidate)| competes(candidate) && candidate.problems().is_empty());
        let chosen =
            valid.min_by_key(|(_, candidate)| Some(&candidate.entry.rule) != last_valid.as_ref()).map(|(i, _)| i);

        for (i, candidate) in group.iter().enumerate().filter(|(i, _)| Some(*i) != chosen) {
            let mut kind = Kind::Rule;
            let mut problems = candidate.problems();
            // An empty key could not be determined, so the rules of such a group are not duplicates of each other.
            if !first.entry.key.is_empty() && i != chosen.unwrap_or(0) {
                problems.push(candidate.problem("duplicate of another rule with the same key and value"));
                if candidate.source.is_optional {
                    kind = Kind::Warning;
                }
            }

            let is_kept = chosen.is_none() && last_valid.is_some();
            let outcome = if is_kept { "keeps its last valid version" } else { "is skipped" };
            let domain = &candidate.source.domain.name;
            let keys = Vec::from_iter(trail.iter().map(|(key, _)| key));
            let outcome = format!("The rule for {keys:?} in domain {domain:?} {outcome}.");
            self.report(kind, &candidate.source.origin, &format!("{domain:?} {trail:?}"), problems, outcome);
        }

        if first.entry.key.is_empty() {
            return None;
        }

        let children = group.iter().filter(|candidate| competes(candidate)).flat_map(|&Candidate { entry, source }| {
            entry.children.iter().flatten().map(move |entry| Candidate { entry, source })
        });
        // If the children of an invalid rule cannot be parsed, those in force are kept.
        let next = match before {
            Some(before) if chosen.is_none() && first.entry.children.is_none() => before.next.clone(),
            _ => self.level(children.collect(), before.map(|rule| &rule.next), trail),
        };

        // A rule without any valid version remains only as a placeholder for its valid children.
        match chosen.map(|i| group[i].entry.rule.clone()).or(last_valid) {
            Some(rule) => Some(Rule { next, ..rule }),
            None if next.0.is_empty() => None,
            None => Some(Rule { limit: None, is_placeholder: true, next, ..first.entry.rule.clone() }),
        }
    }
}
