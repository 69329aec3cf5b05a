//! A compact, exact set of record and request ids.

use std::collections::HashMap;

/// A set of ids, each within a numbered scope.
///
/// An id such as `9f3c1e0a-1842-1` has a replica's sequence number in its second part. The set stores the rest once,
/// and the number as one bit in a sparse bitmap. An id of any other form is stored whole.
#[derive(Debug, Default)]
pub(super) struct IdSet {
    /// The index of each id without its number, and of each id that has none.
    patterns: HashMap<(String, Option<String>), usize>,
    /// Blocks of 64 numbers, by scope, pattern and position.
    blocks: HashMap<(usize, usize, u64), u64>,
}

impl IdSet {
    /// Adds an id to a scope, and returns whether it is new there.
    pub(super) fn insert(&mut self, scope: usize, id: &str) -> bool {
        let (pattern, number) = match split(id) {
            Some((before, number, after)) => ((before.to_owned(), Some(after.to_owned())), number),
            None => ((id.to_owned(), None), 0),
        };
        let next = self.patterns.len();
        let pattern = *self.patterns.entry(pattern).or_insert(next);

        let block = self.blocks.entry((scope, pattern, number / 64)).or_default();
        let bit = 1 << (number % 64);
        let is_new = *block & bit == 0;
        *block |= bit;
        is_new
    }
}

/// Splits an id around its sequence number.
fn split(id: &str) -> Option<(&str, u64, &str)> {
    let (before, rest) = id.split_once('-')?;
    let (digits, after) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());

    // A leading zero would make two ids equal.
    if digits.starts_with('0') {
        return None;
    }

    Some((before, digits.parse().ok()?, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_ids_are_distinct() {
        let ids = ["a-1-1", "a-1-2", "a-01-1", "a-65-1", "b-1-1", "a-1", "a-1-", "a-0", "a-", "a", "", "-1", "a-1x"];
        let mut set = IdSet::default();
        for scope in [0, 1] {
            assert!(ids.iter().all(|id| set.insert(scope, id)));
            assert!(ids.iter().all(|id| !set.insert(scope, id)));
        }
    }

    #[test]
    fn consecutive_ids_share_their_storage() {
        let mut set = IdSet::default();
        assert!((1..6_400).all(|number| set.insert(0, &format!("9f3c1e0a-{number}-1"))));
        assert_eq!((set.patterns.len(), set.blocks.len()), (1, 100));
    }
}
