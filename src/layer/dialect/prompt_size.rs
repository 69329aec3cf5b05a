//! Estimate of a prompt's tokens from the size of each kind of content in it.
//!
//! Invariant: what is learned about one kind does not affect prompts without that kind (docs/decisions/0028).

use serde::{Deserialize, Serialize};

use crate::layer::tuning::{DOMINANT_KIND, TOKENS_PER_BYTE, TOKENS_PER_FILE_BYTE};

/// The kinds of prompt content, in the order used by [`Sizes`] and [`Densities`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::layer) enum Kind {
    Text,
    Images,
    /// Documents, audio and encrypted reasoning.
    Files,
    /// Content that only the upstream sees: a stored conversation, a file given by id, or search results.
    Unseen,
}

pub(in crate::layer) const KINDS: [Kind; 4] = [Kind::Text, Kind::Images, Kind::Files, Kind::Unseen];

/// Tokens per unit of size, for each content kind.
pub(in crate::layer) type Densities = [f64; KINDS.len()];

/// The densities assumed before any response has been seen.
pub(in crate::layer) const FIRST_DENSITIES: Densities = [TOKENS_PER_BYTE, 1.0, TOKENS_PER_FILE_BYTE, 1.0];

/// A prompt's size in each content kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::layer) struct Sizes {
    /// Input given as token ids, which needs no estimate.
    pub(in crate::layer) tokens: u64,
    pub(in crate::layer) of: [u64; KINDS.len()],
}

/// One observation of the tokens and size of a content kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::layer) struct Sample {
    pub(in crate::layer) kind: Kind,
    pub(in crate::layer) tokens: u64,
    pub(in crate::layer) size: u64,
}

impl Sizes {
    /// Returns the expected tokens of one content kind.
    pub(in crate::layer) fn expected_of(&self, kind: Kind, densities: &Densities) -> u64 {
        match self.of[kind as usize] {
            0 => 0,
            size => (size as f64 * densities[kind as usize]).ceil() as u64,
        }
    }

    /// Returns the expected tokens of the whole prompt.
    pub(in crate::layer) fn expected(&self, densities: &Densities) -> u64 {
        KINDS.iter().fold(self.tokens, |sum, kind| sum.saturating_add(self.expected_of(*kind, densities)))
    }

    /// Returns the first estimate of the whole prompt, with a tokenizer's count of its text if there is one.
    pub(in crate::layer) fn likely(&self, counted_text: Option<u64>) -> u64 {
        let text = self.expected_of(Kind::Text, &FIRST_DENSITIES);
        self.expected(&FIRST_DENSITIES).saturating_sub(text).saturating_add(counted_text.unwrap_or(text))
    }

    /// Attributes a prompt's reported `tokens` to its dominant content kind, if it has one.
    pub(in crate::layer) fn sample(&self, tokens: u64, densities: &Densities) -> Option<Sample> {
        let first = self.expected(&FIRST_DENSITIES) as f64;
        let is_most = |kind: &Kind| self.expected_of(*kind, &FIRST_DENSITIES) as f64 > first * DOMINANT_KIND;
        // Content stored at the upstream can be any fraction of the prompt, so it always counts as dominant.
        let kind = if self.of[Kind::Unseen as usize] > 0 { Kind::Unseen } else { KINDS.into_iter().find(is_most)? };

        let others = self.expected(densities) - self.expected_of(kind, densities);
        let tokens = tokens.saturating_sub(others);
        let size = self.of[kind as usize];
        // More tokens than bytes means that they have another source, such as a prompt that the upstream adds.
        (tokens <= size || matches!(kind, Kind::Images | Kind::Unseen)).then_some(Sample { kind, tokens, size })
    }
}
