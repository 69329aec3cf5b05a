//! The input that upstreams have added to prompts with unknown fields, as for an id of a stored conversation.
//!
//! Invariant: what one set of field names has cost changes no request with another set.

use super::moving_ratio::MovingRatio;

/// How many sets of field names are remembered. Each caller's history has a copy, so it is small.
const SETS: usize = 4;

/// The mean hidden input of the sets of field names that have most recently had any.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HiddenInput([Entry; SETS]);

#[derive(Clone, Copy, Debug, Default)]
struct Entry {
    fingerprint: u32,
    tokens: MovingRatio,
}

impl HiddenInput {
    /// Records the hidden tokens of one prompt. Prompts without any lower the mean again.
    pub(super) fn record(&mut self, fingerprint: u32, tokens: u64) {
        let known = self.0.iter().position(|entry| entry.fingerprint == fingerprint);
        if known.is_none() && tokens == 0 {
            return;
        }

        let place = known.unwrap_or(SETS - 1);
        if known.is_none() {
            self.0[place] = Entry { fingerprint, tokens: MovingRatio::default() };
        }
        self.0[place].tokens.record(tokens, 1);

        // The last entry is the next to be replaced.
        if tokens > 0 {
            self.0[..=place].rotate_right(1);
        }
    }

    pub(super) fn of(&self, fingerprint: u32) -> u64 {
        let entry = self.0.iter().find(|entry| entry.fingerprint == fingerprint);
        entry.and_then(|entry| entry.tokens.of(1)).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_set_of_fields_has_its_own_mean_and_free_ones_replace_none() {
        let mut hidden = HiddenInput::default();
        hidden.record(1, 8_000);
        (2..100).for_each(|fingerprint| hidden.record(fingerprint, 0));
        assert_eq!([1, 2].map(|fingerprint| hidden.of(fingerprint)), [8_000, 0]);

        (0..200).for_each(|_| hidden.record(1, 0));
        assert!(hidden.of(1) <= 1);
    }

    #[test]
    fn the_set_that_has_been_free_for_longest_is_replaced() {
        let mut hidden = HiddenInput::default();
        [1, 2, 3, 4, 1, 5].into_iter().for_each(|fingerprint| hidden.record(fingerprint, 100));
        assert_eq!([1, 2, 3, 4, 5].map(|fingerprint| hidden.of(fingerprint)), [100, 0, 100, 100, 100]);
    }
}
