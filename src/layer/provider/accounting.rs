//! How much of a token limit a provider counts for a request.
//!
//! Knows that some providers count what a request asks for, as it comes, and never what it uses. Must not know which of
//! them does so. The invariant it keeps: by default a request counts the tokens that it has used.

use crate::{Claim, Unit};

/// What of a request counts against its provider's token limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Counted {
    /// What it has used, once its answer has ended.
    #[default]
    Used,
    /// As `Used`, and until then its prompt and its cap.
    Held,
    /// Its prompt and its cap, as soon as it comes. Nothing of that comes back before the window ends.
    Asked,
    /// As `Asked`, but only the larger of the two.
    Larger,
}

/// How a provider counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counting {
    /// What counts.
    pub counted: Counted,
    /// How many tokens of the limit a token of output counts.
    pub output: u64,
}

impl Default for Counting {
    fn default() -> Self {
        Self { counted: Counted::Used, output: 1 }
    }
}

impl Counting {
    /// Returns the claim of a prompt and an output.
    pub(in crate::layer) const fn claim(self, prompt: u64, output: u64) -> Claim {
        let tokens = prompt.saturating_add(output.saturating_mul(self.output));
        Claim::prompt_and_output(prompt, output).with(Unit::Tokens, tokens)
    }

    /// Returns what a request counts by what it asks for; `None` if that does not count.
    pub(in crate::layer) fn asked(self, prompt: u64, cap: u64) -> Option<u64> {
        match self.counted {
            Counted::Used | Counted::Held => None,
            Counted::Asked => Some(prompt.saturating_add(cap.saturating_mul(self.output))),
            Counted::Larger => Some(prompt.max(cap)),
        }
    }

    /// Returns what the provider holds until an answer has ended.
    pub(in crate::layer) fn held(self, prompt: u64, cap: u64) -> u64 {
        if self.counted == Counted::Held { prompt.saturating_add(cap) } else { 0 }
    }

    /// Returns a reservation as if each token counted once.
    pub(in crate::layer) const fn plain(self, reserved: Claim) -> Claim {
        let more = reserved.amount(Unit::OutputTokens).saturating_mul(self.output - 1);
        reserved.with(Unit::Tokens, reserved.amount(Unit::Tokens).saturating_sub(more))
    }

    /// Returns what a reservation becomes, once it is known what was used.
    pub(in crate::layer) fn settled(self, reserved: Claim, used: Claim) -> Claim {
        let tokens = match self.counted {
            Counted::Used | Counted::Held => {
                let more = used.amount(Unit::OutputTokens).saturating_mul(self.output - 1);
                used.amount(Unit::Tokens).saturating_add(more)
            }
            Counted::Asked | Counted::Larger => reserved.amount(Unit::Tokens),
        };
        used.with(Unit::Tokens, tokens)
    }
}
