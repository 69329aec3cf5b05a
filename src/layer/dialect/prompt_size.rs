//! How many tokens a prompt is expected to have, by the kinds of its parts.
//!
//! Knows the first guess for each kind, and which kind an answer tells of. Must not know APIs or limits. The invariant it keeps:
//! what is learned of one kind changes nothing for prompts that have none of it (docs/decisions/0047).

use serde::{Deserialize, Serialize};

use crate::layer::tuning::{DOMINANT_KIND, TOKENS_PER_BYTE, TOKENS_PER_FILE_BYTE};

/// What a prompt consists of, in the order in which [`Sizes`] and [`Densities`] have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::layer) enum Kind {
    Text,
    Images,
    /// Documents, audio and encrypted reasoning.
    Files,
    /// What only the upstream can see: a conversation that it remembers, a file by its id, the results of its searches.
    Unseen,
}

pub(in crate::layer) const KINDS: [Kind; 4] = [Kind::Text, Kind::Images, Kind::Files, Kind::Unseen];

/// How many tokens each kind has for each unit of its size.
pub(in crate::layer) type Densities = [f64; KINDS.len()];

/// What is expected before anything is known.
pub(in crate::layer) const FIRST_DENSITIES: Densities = [TOKENS_PER_BYTE, 1.0, TOKENS_PER_FILE_BYTE, 1.0];

/// How much a prompt has of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::layer) struct Sizes {
    /// What is written as tokens, so that nothing is to be learned of it.
    pub(in crate::layer) tokens: u64,
    pub(in crate::layer) of: [u64; KINDS.len()],
}

/// What an answer tells of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::layer) struct Sample {
    pub(in crate::layer) kind: Kind,
    pub(in crate::layer) tokens: u64,
    pub(in crate::layer) size: u64,
}

impl Sizes {
    /// Returns the tokens that one kind is expected to have.
    pub(in crate::layer) fn expected_of(&self, kind: Kind, densities: &Densities) -> u64 {
        match self.of[kind as usize] {
            0 => 0,
            size => (size as f64 * densities[kind as usize]).ceil() as u64,
        }
    }

    /// Returns the tokens that the prompt is expected to have.
    pub(in crate::layer) fn expected(&self, densities: &Densities) -> u64 {
        KINDS.iter().fold(self.tokens, |sum, kind| sum.saturating_add(self.expected_of(*kind, densities)))
    }

    /// Returns what it tells that the prompt had so many tokens.
    pub(in crate::layer) fn sample(&self, tokens: u64, densities: &Densities) -> Option<Sample> {
        let first = self.expected(&FIRST_DENSITIES) as f64;
        let is_most = |kind: &Kind| self.expected_of(*kind, &FIRST_DENSITIES) as f64 > first * DOMINANT_KIND;
        // What is unseen may be any part of a prompt.
        let kind = if self.of[Kind::Unseen as usize] > 0 { Kind::Unseen } else { KINDS.into_iter().find(is_most)? };
        let others = self.expected(densities) - self.expected_of(kind, densities);
        let (tokens, size) = (tokens.saturating_sub(others), self.of[kind as usize]);
        // More tokens than bytes come from something else, such as a prompt that the upstream adds.
        (tokens <= size || matches!(kind, Kind::Images | Kind::Unseen)).then_some(Sample { kind, tokens, size })
    }
}
