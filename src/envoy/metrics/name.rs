//! The labels of a descriptor's counters.
//!
//! envoyproxy/ratelimit (the "reference") joins the domain and the entries with dots, and its Prometheus mapping splits
//! that name at every dot again. A dot in a domain, key or value therefore starts the next label. Dashboards select on
//! these labels, so they are built the same way here.

use std::iter;

use crate::config::model::rules::Rules;
use crate::envoy::message::{Descriptor, Entry};

/// The label value used for all names beyond the cardinality limit.
pub(super) const OVERFLOW: &str = "__overflow__";

/// Maximum label length in bytes. Envoy Gateway's keys contain the route name twice.
const MAX_LABEL: usize = 1_024;

/// The labels `domain`, `key1` and, if there is one, `key2`.
#[derive(Debug)]
pub(super) struct Name {
    /// The labels, joined with dots.
    pub(super) joined: String,
    /// Whether the labels contain text from requests, which makes their cardinality unbounded.
    pub(super) is_from_request: bool,
}

impl Name {
    /// Returns labels built from the descriptor's keys only.
    pub(super) fn by_keys(domain: &str, descriptor: &Descriptor) -> Self {
        Self::new(domain, descriptor.entries.iter().map(|entry| (&*entry.key, None)), descriptor.limit.is_some())
    }

    /// Returns labels that include descriptor values, as in the reference.
    pub(super) fn by_values(rules: &Rules, domain: &str, descriptor: &Descriptor) -> Self {
        let entries = &descriptor.entries;
        if descriptor.limit.is_some() {
            return Self::new(domain, entries.iter().map(|entry| (&*entry.key, non_empty(&entry.value))), true);
        }

        let mut level = rules.0.get(domain);
        let path = entries.iter().map_while(|entry| {
            let (configured, rule) = level?.rule_for(&entry.key, &entry.value)?;
            level = Some(&rule.next);
            Some((entry, configured, rule))
        });
        let path: Vec<_> = path.collect();

        let is_detailed = path.last().is_some_and(|(_, _, rule)| rule.detailed_metric);
        let keeps_empty = is_detailed && !path.iter().any(|(_, _, rule)| rule.is_shared);
        let mut is_from_request = false;
        let parts = path.iter().enumerate().map(|(index, &(Entry { key, value }, configured, rule))| {
            let value = if !rule.is_shared && (is_detailed || rule.value_to_metric) { value } else { configured };
            // Only the first two entries appear in labels.
            is_from_request |= index < 2 && value != configured;
            (key.as_str(), if keeps_empty { Some(value) } else { non_empty(value) })
        });

        let name = Self::new(domain, parts, false);
        Self { is_from_request, ..name }
    }

    /// Joins the parts as `domain.key_value.key_value`, and keeps the first three labels of the result.
    fn new<'a>(domain: &str, parts: impl Iterator<Item = (&'a str, Option<&'a str>)>, is_from_request: bool) -> Self {
        let mut full = String::with_capacity(128);
        full.push_str(domain);
        for (key, value) in parts {
            full.extend([".", key]);
            if let Some(value) = value {
                full.extend(["_", value]);
            }
        }

        let full = sanitize(full);
        let mut labels = full.split('.').chain(iter::repeat("")).map(shorten);
        let [domain, key1, key2] = [(); 3].map(|()| labels.next().unwrap_or_default());

        // Prometheus treats an empty label as absent, so omit it to avoid emitting the same series twice.
        let joined = if key2.is_empty() { [domain, key1].join(".") } else { [domain, key1, key2].join(".") };
        Self { joined, is_from_request }
    }

    /// Returns the labels to use instead once the cardinality limit is reached.
    pub(super) fn overflow(&self) -> String {
        format!("{}.{OVERFLOW}", self.joined.split('.').next().unwrap_or_default())
    }
}

/// Converts a domain into text that is valid inside a metric name.
pub(super) fn identifier(domain: &str) -> String {
    shorten(domain).chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect()
}

fn non_empty(value: &str) -> Option<&str> {
    Some(value).filter(|value| !value.is_empty())
}

/// Truncates a label to at most `MAX_LABEL` bytes, at a character boundary.
fn shorten(label: &str) -> &str {
    (0..=label.len().min(MAX_LABEL)).rev().find_map(|end| label.get(..end)).unwrap_or_default()
}

/// Replaces colons, vertical bars and the dots in IPv4 addresses with underscores.
fn sanitize(name: String) -> String {
    let mut bytes = name.into_bytes();
    let mut address_end = 0;
    for at in 0..bytes.len() {
        if at >= address_end && bytes[at].is_ascii_digit() {
            address_end = at + ipv4_length(&bytes[at..]).unwrap_or(0);
        }
        if matches!(bytes[at], b':' | b'|') || (bytes[at] == b'.' && at < address_end) {
            bytes[at] = b'_';
        }
    }

    // Only ASCII was replaced.
    String::from_utf8(bytes).unwrap_or_default()
}

/// Returns the length of the IPv4 address (four groups of one to three digits) at the start of `text`, if any.
fn ipv4_length(text: &[u8]) -> Option<usize> {
    let mut rest = text;
    for separator in ["", ".", ".", "."] {
        rest = rest.strip_prefix(separator.as_bytes())?;
        let digits = rest.iter().take(3).take_while(|byte| byte.is_ascii_digit()).count();
        if digits == 0 {
            return None;
        }
        rest = rest.get(digits..)?;
    }

    Some(text.len() - rest.len())
}
