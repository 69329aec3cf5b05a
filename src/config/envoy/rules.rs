//! Parser for the rule files of the Envoy rate limit service.
//!
//! It accepts the same files as envoyproxy/ratelimit. A file is first read as an untyped tree, so that a wrong type or
//! an unknown field affects only one rule. No message quotes a value, because it may be an API key.

use std::path::Path;

use encoding_rs::{Encoding, UTF_8};
use serde_json::{Map, Value};
use serde_saphyr::{DuplicateKeyPolicy, Location, NonFiniteFloatPolicy, Spanned};

use crate::config::model::problem::Problem;
use crate::config::model::rules::files::{self, RuleFile, Selection};
use crate::config::model::rules::merge::{Document, Domain, Entry, Loaded, NOT_YAML, Report};
use crate::config::model::rules::{Limit, Period, Rate, Rule, Rules, UNITS};
use crate::config::model::secret_files::{self, FileError};
use crate::config::yaml;
use crate::config::yaml::diagnostics;
use crate::config::yaml::tree::{Tree, json_of};

const FILE_FIELDS: &[&str] = &["domain", "descriptors"];
const RULE_FIELDS: &[&str] = &[
    "key",
    "value",
    "rate_limit",
    "descriptors",
    "shadow_mode",
    "quota_mode",
    "share_threshold",
    "detailed_metric",
    "value_to_metric",
    "metadata",
];
const LIMIT_FIELDS: &[&str] = &["unit", "requests_per_unit", "unlimited", "name", "replaces"];

const WHOLE_FILE: &str = "(the file)";

type Node = Spanned<Tree>;

/// Returns the valid rules in a directory or file, and reports on anything that was not applied.
///
/// # Errors
/// If `path` itself cannot be read.
pub(crate) fn load(path: &Path, selection: Selection, merges: bool) -> Result<(Rules, Vec<Report>), FileError> {
    Ok(read(files::read(path, selection)?, merges))
}

/// Returns the valid rules in these files, and reports on anything that was not applied.
pub(crate) fn read(files: Vec<RuleFile>, merges: bool) -> (Rules, Vec<Report>) {
    let (loaded, reports) = Loaded::default().merge(files.into_iter().map(parse).collect(), merges);
    (loaded.rules, reports)
}

/// Parses one file.
pub(crate) fn parse(RuleFile { path, is_optional, bytes }: RuleFile) -> Document {
    let origin = path.display().to_string();
    let text = bytes.map_err(|why| (format!("cannot be read: {why}"), true));
    let text = text.and_then(|bytes| decode(&path, bytes).map_err(|why| (why, false)));

    let (domain, warnings) = match text {
        Ok(text) => {
            let (text, ignored) = first_document(&text);
            let mut parser = Parser { name: &origin, text: &text, problems: Vec::new(), warnings: Vec::new() };
            if let Some(line) = ignored {
                let message = "only the first YAML document is read. Move the others into files of their own";
                parser.warnings.push(problem(format!("{origin}:{line}"), WHOLE_FILE, message));
            }
            (parser.file(), parser.warnings)
        }
        Err((why, unreadable)) => {
            (Err(vec![Problem { unreadable, ..problem(origin.clone(), WHOLE_FILE, why) }]), Vec::new())
        }
    };

    Document { origin, is_optional, domain, warnings }
}

fn problem(place: String, field: &str, message: impl Into<String>) -> Problem {
    Problem { place, field: field.into(), message: message.into(), unreadable: false }
}

/// Returns the text of a file in UTF-8, or in UTF-16 with a byte order mark.
pub(in crate::config) fn decode(path: &Path, bytes: Vec<u8>) -> Result<String, String> {
    let utf8 = match Encoding::for_bom(&bytes) {
        Some((utf16, _)) if utf16 != UTF_8 => {
            let text = utf16.decode_without_bom_handling_and_without_replacement(&bytes);
            text.ok_or("is not valid UTF-16. Save it as UTF-8")?.into_owned().into_bytes()
        }
        _ => bytes,
    };

    secret_files::text(path, utf8).map_err(|error| match error {
        FileError::Unusable(_, why) => why,
        other => other.to_string(),
    })
}

/// Returns the first YAML document that is not empty, with its line numbers unchanged, and the line of the next one.
pub(in crate::config) fn first_document(text: &str) -> (String, Option<usize>) {
    let mut first = String::new();
    let mut has_begun = false;
    let mut has_ended = false;
    for (i, line) in text.split_inclusive('\n').enumerate() {
        let after_marker = line.strip_prefix("---").or_else(|| line.strip_prefix("..."));
        let after_marker = after_marker.filter(|rest| rest.chars().next().is_none_or(char::is_whitespace));
        let content = after_marker.unwrap_or(line).trim();
        // A line that starts with `%` is a YAML directive.
        let is_blank = content.is_empty() || content.starts_with('#') || line.starts_with('%');

        has_ended |= has_begun && after_marker.is_some();
        has_begun |= !is_blank;
        if !has_ended {
            first.push_str(if has_begun { line } else { "\n" });
        } else if !is_blank {
            return (first, Some(i + 1));
        }
    }
    (first, None)
}

/// The fields of a mapping.
struct Fields<'a> {
    /// The mapping's own path, which is empty at the top level.
    path: &'a str,
    at: Location,
    entries: &'a [(String, Node)],
}

impl<'a> Fields<'a> {
    /// Returns a field unless it is null. The last of several wins.
    fn get(&self, name: &str) -> Option<&'a Node> {
        let found = self.entries.iter().rev().find(|(known, _)| known == name);
        found.map(|(_, node)| node).filter(|node| !matches!(node.value, Tree::Nothing))
    }

    fn path(&self, name: &str) -> String {
        if self.path.is_empty() { name.into() } else { format!("{}.{name}", self.path) }
    }

    /// Returns the likely misspelling of field `name`, if the mapping has one and lacks the field itself.
    fn misspelling(&self, name: &str) -> Option<&'a str> {
        if self.get(name).is_some() {
            return None;
        }
        let mut names = self.entries.iter().map(|(other, _)| other.as_str());
        names.find(|other| *other != name && resembles(other, name))
    }
}

/// Returns whether two names differ only in case, in one letter, or in the order of their letters.
fn resembles(written: &str, known: &str) -> bool {
    let sorted = |name: &str| {
        let mut letters = name.as_bytes().to_vec();
        letters.sort_unstable();
        letters
    };
    let written = written.to_ascii_lowercase();
    diagnostics::is_similar(&written, known) || sorted(&written) == sorted(known)
}

struct Parser<'a> {
    name: &'a str,
    text: &'a str,
    /// The problems of the rule that is being parsed, or else of the file.
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
}

impl Parser<'_> {
    fn place(&self, at: Location) -> String {
        if at.line() == 0 { self.name.into() } else { format!("{}:{}:{}", self.name, at.line(), at.column()) }
    }

    fn problem(&mut self, at: Location, field: &str, message: impl Into<String>) {
        self.problems.push(problem(self.place(at), field, message));
    }

    fn warn(&mut self, at: Location, field: &str, message: &str) {
        self.warnings.push(problem(self.place(at), field, message));
    }

    fn file(&mut self) -> Result<Option<Domain>, Vec<Problem>> {
        let mut options = yaml::options(self.text, DuplicateKeyPolicy::PassThrough);
        options.non_finite_float_policy = NonFiniteFloatPolicy::AsString;
        let root: Option<Node> = serde_saphyr::from_str_with_options(self.text, options).map_err(|error| {
            let at = error.location().unwrap_or(Location::UNKNOWN);
            let why = diagnostics::paste_error(self.text, at.line()).unwrap_or_else(|| yaml::message(&error));
            vec![problem(self.place(at), WHOLE_FILE, format!("{NOT_YAML}: {why}"))]
        })?;
        let Some(root) = root.filter(|root| !matches!(root.value, Tree::Nothing)) else {
            self.warn(Location::UNKNOWN, WHOLE_FILE, "is empty, so it has no rules");
            return Ok(None);
        };

        let domain = self.fields(&root, "", FILE_FIELDS).map(|fields| {
            let name = self.required(&fields, "domain", "the domain that Envoy's filter names");
            let place = self.place(fields.get("domain").map_or(fields.at, |node| node.referenced));
            Domain { name, place, entries: self.entries(&fields).unwrap_or_default() }
        });
        if self.problems.is_empty() { Ok(domain) } else { Err(std::mem::take(&mut self.problems)) }
    }

    /// Returns the fields of a mapping, and reports those that do not belong there.
    fn fields<'n>(&mut self, node: &'n Node, path: &'n str, known: &[&str]) -> Option<Fields<'n>> {
        let own = if path.is_empty() { WHOLE_FILE } else { path };
        let Tree::Map(entries) = &node.value else {
            self.problem(node.referenced, own, "not a mapping");
            return None;
        };

        let fields = Fields { path, at: node.referenced, entries };
        let mut unknown = 0;
        for (i, (name, value)) in entries.iter().enumerate() {
            let at = value.referenced;
            let name = name.as_str();
            if known.contains(&name) {
                if entries[..i].iter().any(|(other, _)| other == name) {
                    self.warn(at, &fields.path(name), "is set more than once. The last value is used");
                }
            } else if [FILE_FIELDS, RULE_FIELDS, LIMIT_FIELDS].iter().any(|level| level.contains(&name)) {
                self.warn(at, &fields.path(name), "has no effect at this level. Check its indentation");
            } else if name == "max_parallel_requests" {
                let message = "is not supported by the rate limit service, because Envoy does not report when a \
                               request ends. Remove it, and set it in quotum's proxy instead";
                self.problem(at, &fields.path(name), message);
            } else if unknown < 3 {
                unknown += 1;
                // Quote an unknown name only if it resembles a known one. Otherwise it may be a misplaced secret.
                match known.iter().find(|known| resembles(name, known)) {
                    Some(known) => {
                        self.problem(at, &fields.path(name), format!("unknown field; did you mean {known}?"))
                    }
                    None => self.problem(at, own, format!("unknown field, expected one of {}", known.join(", "))),
                }
            }
        }
        Some(fields)
    }

    /// Returns a scalar as it is spelled, so that `007` and `1.10` keep their digits. `None` if it is not a scalar.
    fn string(&mut self, fields: &Fields<'_>, name: &str) -> Option<String> {
        let Some(node) = fields.get(name) else { return Some(String::new()) };
        let span = node.defined.span();
        let spelled = || self.text.get(span.byte_offset()? as usize..)?.get(..span.byte_len()? as usize);
        let text = match &node.value {
            Tree::Text(text) => Some(text.clone()),
            Tree::Number(_) | Tree::Flag(_) => spelled().map(str::to_owned),
            _ => None,
        };

        if text.is_none() {
            self.problem(node.referenced, &fields.path(name), "not a string. Put it in quotes");
        }
        text
    }

    fn required(&mut self, fields: &Fields<'_>, name: &str, what: &str) -> String {
        let text = self.string(fields, name);
        if text.as_deref() == Some("") {
            self.problem(fields.at, &fields.path(name), format!("is missing. Write {what}"));
        }
        text.unwrap_or_default()
    }

    fn flag(&mut self, fields: &Fields<'_>, name: &str) -> bool {
        let Some(node) = fields.get(name) else { return false };
        let is_any = |text: &str, words: [&str; 4]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
        match &node.value {
            Tree::Flag(flag) => return *flag,
            Tree::Text(text) if is_any(text, ["true", "yes", "y", "on"]) => return true,
            Tree::Text(text) if is_any(text, ["false", "no", "n", "off"]) => {}
            _ => self.problem(node.referenced, &fields.path(name), "not a boolean. Write true or false"),
        }
        false
    }

    fn list<'n>(&mut self, fields: &Fields<'n>, name: &str) -> Option<&'n [Node]> {
        let Some(node) = fields.get(name) else { return Some(&[]) };
        let Tree::List(list) = &node.value else {
            self.problem(node.referenced, &fields.path(name), "not a list");
            return None;
        };
        Some(list)
    }

    /// Returns the rules in `descriptors`, or `None` if they cannot be read.
    fn entries(&mut self, fields: &Fields<'_>) -> Option<Vec<Entry>> {
        let list = self.list(fields, "descriptors")?;
        if fields.misspelling("descriptors").is_some() {
            return None;
        }

        // Each rule collects its own problems, so those of its parent are set aside.
        let outer = std::mem::take(&mut self.problems);
        let mut entries = Vec::with_capacity(list.len());
        for (i, node) in list.iter().enumerate() {
            let field = format!("{}[{i}]", fields.path("descriptors"));
            let entry = self.entry(node, &field).unwrap_or_default();
            let problems = std::mem::take(&mut self.problems);
            entries.push(Entry { place: self.place(node.referenced), field, problems, ..entry });
        }
        self.problems = outer;

        Some(entries)
    }

    fn entry(&mut self, node: &Node, path: &str) -> Option<Entry> {
        let fields = self.fields(node, path, RULE_FIELDS)?;

        // A misspelled field makes the rule invalid, but still identifies it and its children.
        let key = self.string(&fields, fields.misspelling("key").unwrap_or("key"));
        let value = self.string(&fields, fields.misspelling("value").unwrap_or("value"));
        let (Some(key), Some(value)) = (key, value) else { return None };

        let shadow_mode = self.flag(&fields, "shadow_mode");
        let quota_mode = self.flag(&fields, "quota_mode");
        let is_shared = self.flag(&fields, "share_threshold");
        let detailed_metric = self.flag(&fields, "detailed_metric");
        let value_to_metric = self.flag(&fields, "value_to_metric");

        let metadata = self.metadata(&fields);
        let limit = fields.get("rate_limit").and_then(|node| self.limit(node, &fields.path("rate_limit")));
        let limit = limit.map(|limit| Limit { shadow_mode, quota_mode, metadata, ..limit });
        let rule = Rule { limit, is_shared, detailed_metric, value_to_metric, ..Rule::default() };
        Some(Entry { key, value, rule, children: self.entries(&fields), ..Entry::default() })
    }

    fn metadata(&mut self, fields: &Fields<'_>) -> Map<String, Value> {
        let Some(node) = fields.get("metadata") else { return Map::new() };
        let Value::Object(metadata) = json_of(&node.value) else {
            self.problem(node.referenced, &fields.path("metadata"), "not a mapping");
            return Map::new();
        };
        metadata
    }

    fn limit(&mut self, node: &Node, path: &str) -> Option<Limit> {
        let fields = self.fields(node, path, LIMIT_FIELDS)?;
        let mut replaces = Vec::new();
        for (i, node) in self.list(&fields, "replaces")?.iter().enumerate() {
            let path = format!("{path}.replaces[{i}]");
            let other = self.fields(node, &path, &["name"])?;
            replaces.push(self.required(&other, "name", "the name of another rule"));
        }

        let name = self.string(&fields, "name")?;
        let hits = self.hits(&fields);
        let at = fields.get("unit").map_or(fields.at, |unit| unit.referenced);
        let field = fields.path("unit");
        let rate = if self.flag(&fields, "unlimited") {
            // The number 0 is the protocol's unit `unknown`, which is the same as no unit.
            if Period::number_of(&self.string(&fields, "unit")?).is_some_and(|number| number != 0) {
                self.problem(at, &field, "has no meaning beside unlimited. Remove one of them");
            }
            None
        } else {
            let unit = Some(self.required(&fields, "unit", UNITS)).filter(|unit| !unit.is_empty())?;
            let per = Period::of_rule(Period::number_of(&unit).unwrap_or(0));
            Some(Rate { per: per.map_err(|why| self.problem(at, &field, why)).ok()?, hits: hits? })
        };

        Some(Limit { rate, name, replaces, ..Limit::default() })
    }

    fn hits(&mut self, fields: &Fields<'_>) -> Option<u32> {
        let Some(node) = fields.get("requests_per_unit") else { return Some(0) };
        let hits = match &node.value {
            Tree::Number(number) if number.fract() == 0.0 => u32::try_from(*number as i64).ok(),
            Tree::Text(text) => text.trim().replace('_', "").parse().ok(),
            _ => None,
        };

        if hits.is_none() {
            let message = format!("must be a whole number between 0 and {}", u32::MAX);
            self.problem(node.referenced, &fields.path("requests_per_unit"), message);
        }
        hits
    }
}
