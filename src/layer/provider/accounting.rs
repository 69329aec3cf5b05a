//! Provider accounting rules: how many tokens a request counts against the provider's limit.
//!
//! By default a request counts its actual usage. Some providers instead count the requested size on arrival.

use crate::{Claim, Unit};

/// The tokens that a provider counts against its limit for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Counted {
    /// Actual usage, once the response has ended.
    #[default]
    Used,
    /// The prompt plus `max_tokens` while in flight, then actual usage.
    Held,
    /// The prompt plus `max_tokens`, on arrival. Nothing is refunded before the window ends.
    Asked,
    /// Like `Asked`, but only the larger of the prompt and `max_tokens`.
    Larger,
}

/// A provider's accounting rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counting {
    /// Which tokens are counted.
    pub counted: Counted,
    /// The weight of an output token against the limit.
    pub output: u64,
}

impl Default for Counting {
    fn default() -> Self {
        Self { counted: Counted::Used, output: 1 }
    }
}

impl Counting {
    /// Describes each way in which this differs from counting the actual usage.
    pub(crate) fn describe(self) -> Vec<String> {
        let counted = match self.counted {
            Counted::Used => None,
            Counted::Held => Some("max_tokens is reserved until the request ends"),
            Counted::Asked => Some("a request is charged its prompt plus max_tokens, regardless of actual usage"),
            Counted::Larger => {
                Some("a request is charged the larger of its prompt and max_tokens, regardless of actual usage")
            }
        };
        let output = (self.output > 1).then(|| format!("output tokens count {}x", self.output));
        counted.map(str::to_owned).into_iter().chain(output).collect()
    }

    /// Returns the claim for a prompt and an output, with the output weight applied.
    pub(in crate::layer) const fn claim(self, prompt: u64, output: u64) -> Claim {
        let tokens = prompt.saturating_add(output.saturating_mul(self.output));
        Claim::prompt_and_output(prompt, output).with(Unit::Tokens, tokens)
    }

    /// Returns the tokens counted on arrival, or `None` if the provider counts actual usage.
    pub(in crate::layer) fn on_arrival(self, prompt: u64, cap: u64) -> Option<u64> {
        match self.counted {
            Counted::Used | Counted::Held => None,
            Counted::Asked => Some(prompt.saturating_add(cap.saturating_mul(self.output))),
            Counted::Larger => Some(prompt.max(cap)),
        }
    }

    /// Returns whether the provider counts all of `max_tokens`, however short the response is.
    pub(crate) const fn keeps_unused_output(self) -> bool {
        matches!(self.counted, Counted::Asked | Counted::Larger)
    }

    /// Returns the tokens that the provider reserves while the request is in flight.
    pub(in crate::layer) fn held(self, prompt: u64, cap: u64) -> u64 {
        if self.counted == Counted::Held { prompt.saturating_add(cap) } else { 0 }
    }

    /// Returns the reservation with the output weight removed.
    pub(in crate::layer) const fn unweighted(self, reserved: Claim) -> Claim {
        let more = reserved.amount(Unit::OutputTokens).saturating_mul(self.output - 1);
        reserved.with(Unit::Tokens, reserved.amount(Unit::Tokens).saturating_sub(more))
    }

    /// Returns the final charge for a reservation, given the actual usage.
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
