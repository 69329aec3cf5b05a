//! Units of quotas.

use std::fmt;

/// The maximum amount of a quota: 2^41, about 2.2 trillion. This is half the capacity of a wallet.
pub(super) const MAX_AMOUNT: u64 = 1 << 41;

/// The unit that a quota counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Unit {
    /// Prompt and output tokens together.
    Tokens = 0,
    /// Requests.
    Requests = 1,
    /// Prompt tokens.
    InputTokens = 2,
    /// Output tokens.
    OutputTokens = 3,
}

impl Unit {
    /// All units, in the order of their wire codes.
    pub const ALL: [Self; 4] = [Self::Tokens, Self::Requests, Self::InputTokens, Self::OutputTokens];

    /// Returns the name used in config, metrics and headers.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tokens => "tokens",
            Self::Requests => "requests",
            Self::InputTokens => "input_tokens",
            Self::OutputTokens => "output_tokens",
        }
    }

    /// Returns the unit with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|unit| unit.name() == name)
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
