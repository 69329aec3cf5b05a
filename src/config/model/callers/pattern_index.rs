//! An index of the patterns in rules' `only`. A lookup takes one step for each combination of their prefixes' lengths.

use std::collections::BTreeMap;

use super::label_values::{LabelValues, prefix};

/// For each label, how many bytes of a value are compared. `None` compares all.
type Lengths = Vec<Option<usize>>;

/// The positions of some patterns with the same labels.
#[derive(Default)]
pub(crate) struct PatternIndex(BTreeMap<Lengths, BTreeMap<LabelValues, Vec<usize>>>);

impl PatternIndex {
    /// Returns an index of these entries that compares only the labels for which `is_compared` is true.
    pub(super) fn of(labels: &[String], entries: &[&LabelValues], is_compared: &[bool]) -> Self {
        let mut index = Self::default();
        for (position, entry) in entries.iter().enumerate() {
            let lengths = lengths(labels, entry)
                .zip(is_compared)
                .map(|(length, compared)| if *compared { length } else { Some(0) });
            index.add(lengths.collect(), entry, position);
        }
        index
    }

    pub(crate) fn insert(&mut self, labels: &[String], entry: &LabelValues, position: usize) {
        self.add(lengths(labels, entry).collect(), entry, position);
    }

    fn add(&mut self, lengths: Lengths, entry: &LabelValues, position: usize) {
        let key = truncated(entry, &lengths);
        self.0.entry(lengths).or_default().entry(key).or_default().push(position);
    }

    /// Returns the positions of the patterns that match these values, in any order.
    pub(crate) fn matching(&self, values: &[impl AsRef<[u8]>]) -> impl Iterator<Item = usize> {
        self.0
            .iter()
            .filter_map(move |(lengths, patterns)| patterns.get(&truncated(values, lengths)))
            .flatten()
            .copied()
    }

    /// Like [`Self::matching`], and removes those patterns.
    pub(super) fn take_matching(&mut self, values: &[&[u8]]) -> Vec<usize> {
        self.0
            .iter_mut()
            .filter_map(|(lengths, patterns)| patterns.remove(&truncated(values, lengths)))
            .flatten()
            .collect()
    }
}

fn lengths(labels: &[String], entry: &LabelValues) -> impl Iterator<Item = Option<usize>> {
    labels.iter().zip(entry).map(|(label, listed)| prefix(label, listed).map(<[u8]>::len))
}

/// Cuts each value to its compared length. A pattern and the values that it matches then give the same key.
fn truncated(values: &[impl AsRef<[u8]>], lengths: &Lengths) -> LabelValues {
    let values = values.iter().map(AsRef::as_ref).zip(lengths);
    values.map(|(value, length)| length.and_then(|length| value.get(..length)).unwrap_or(value).to_vec()).collect()
}
