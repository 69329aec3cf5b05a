//! Parser for `only` in a rule of the callers file: the label values that the rule applies to.
//!
//! Invariant: a value is the text as it is spelled, so `007` and `true` are names like any other.

use serde_saphyr::{Location, Spanned};

use crate::config::model::callers::{KEY, LabelValues, ModelGroups, parse_hash, value_matches};
use crate::config::yaml::setting::Check;
use crate::config::yaml::tree::Tree;

/// The `only` field of one rule.
pub(super) struct Only<'a> {
    /// The text of the whole file.
    pub(super) source: &'a str,
    /// The rule's labels, in the order of its `each`.
    pub(super) labels: &'a [String],
    pub(super) field: &'a str,
    /// The groups that a value of `model_group` is checked against.
    pub(super) groups: Option<&'a ModelGroups>,
}

impl Only<'_> {
    /// Returns each listed caller with its location. Its values are in the alphabetical order of the labels.
    pub(super) fn parse(&self, check: &mut Check<'_>, written: &Spanned<Tree>) -> Vec<(LabelValues, Location)> {
        let entries = match &written.value {
            Tree::List(entries) => &entries[..],
            Tree::Nothing => &[],
            _ => std::slice::from_ref(written),
        };
        if entries.is_empty() {
            let message = "is empty, so the rule applies to no caller. List at least one value, or remove the rule";
            check.problem(written.referenced, self.field, message);
        }

        let mut callers = Vec::new();
        for entry in entries {
            match self.caller(entry) {
                Ok(values) => callers.push((values, entry.referenced)),
                Err(message) => check.problem(entry.referenced, self.field, message),
            }
        }
        callers
    }

    fn caller(&self, entry: &Spanned<Tree>) -> Result<LabelValues, String> {
        let nodes: Vec<&Spanned<Tree>> = match &entry.value {
            Tree::Map(fields) if fields.len() == self.labels.len() => {
                let value_of = |label| fields.iter().find_map(|(name, value)| (name == label).then_some(value));
                self.labels.iter().filter_map(value_of).collect()
            }
            Tree::Map(_) => Vec::new(),
            Tree::List(values) => values.iter().collect(),
            _ => vec![entry],
        };
        if nodes.len() != self.labels.len() {
            return Err(self.wrong_shape());
        }

        let mut pairs: Vec<_> = self.labels.iter().zip(nodes).collect();
        pairs.sort_by_key(|(label, _)| *label);
        pairs.into_iter().map(|(label, node)| self.value(label, node)).collect()
    }

    fn value(&self, label: &str, node: &Spanned<Tree>) -> Result<Vec<u8>, String> {
        let text = spelled(self.source, node).ok_or_else(|| self.wrong_shape())?;
        if let Some(groups) = self.groups.filter(|groups| groups.define(label))
            && !groups.names().any(|name| value_matches(label, text.as_bytes(), name.as_bytes()))
        {
            return Err(format!(
                "names no group of `model_groups`. Use one of: {}",
                Vec::from_iter(groups.names()).join(", ")
            ));
        }

        if label != KEY {
            return Ok(text.into());
        }
        if text.ends_with('*') {
            return Err("`key` takes no pattern. Give the keys a label, and match that".into());
        }
        // Do not quote the value: it may be the key itself.
        let message = "is not a SHA-256 hash. Name a key by the whole `sha256` of its entry under `keys`";
        parse_hash(text).map(Vec::from).ok_or_else(|| message.into())
    }

    fn wrong_shape(&self) -> String {
        if let [label] = self.labels {
            return format!("is not a value of `{label}`. Write one value, or a list such as [a, b]");
        }
        let example: Vec<String> = self.labels.iter().map(|label| format!("{label}: VALUE")).collect();
        format!("needs one value for each label of the rule. Write [{{ {} }}]", example.join(", "))
    }
}

/// Returns a scalar as it is spelled in `source`, the text of the whole file.
pub(super) fn spelled<'a>(source: &'a str, node: &'a Spanned<Tree>) -> Option<&'a str> {
    let span = node.defined.span();
    let written = || source.get(span.byte_offset()? as usize..)?.get(..span.byte_len()? as usize);
    match &node.value {
        // The parser turns an unquoted number that overflows, such as the id 12e45678, into this text.
        Tree::Text(text) if [".inf", "-.inf", ".nan"].contains(&text.as_str()) => {
            written().map(|written| written.trim_matches(['"', '\'']))
        }
        Tree::Text(text) => Some(text.as_str()),
        Tree::Number(_) | Tree::Flag(_) => written(),
        Tree::Nothing => written().filter(|written| written.eq_ignore_ascii_case("null")),
        Tree::Map(_) | Tree::List(_) => None,
    }
}
