//! What is asked for and what is answered: claims, where a quota stands, refusals.
//!
//! A refusal says which quota refused, how it stands, and when it is worth trying again.

use std::fmt;
use std::time::Duration;

use super::amount::Quota;
use super::time::Timestamp;
use super::unit::Unit;

/// What one request asks for, in every unit at once.
///
/// Each quota takes the amount of its own unit. The request itself counts as one of `requests`, unless set
/// otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    amounts: [u64; 4],
}

impl Claim {
    /// Returns a claim of one request and this many tokens.
    pub const fn tokens(tokens: u64) -> Self {
        Self { amounts: [tokens, 1, 0, 0] }
    }

    /// Returns a claim of one request with these prompt and output tokens; `tokens`
    /// is their sum.
    pub const fn prompt_and_output(prompt: u64, output: u64) -> Self {
        Self { amounts: [prompt.saturating_add(output), 1, prompt, output] }
    }

    /// Returns the claim with this amount of one unit.
    pub const fn with(mut self, unit: Unit, amount: u64) -> Self {
        self.amounts[unit as usize] = amount;
        self
    }

    /// A claim of nothing at all: what a refunded request has used.
    pub(crate) const NOTHING: Self = Self { amounts: [0; 4] };

    /// Returns what `combine` makes of this claim's amount and another's, in each unit.
    pub(crate) fn each(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self { amounts: std::array::from_fn(|unit| combine(self.amounts[unit], other.amounts[unit])) }
    }

    /// Returns the amount of one unit.
    #[inline]
    pub const fn amount(&self, unit: Unit) -> u64 {
        // Not `self.amounts[unit as usize]`, because an index that is not constant would keep every claim in memory,
        // and its copies would wait for one another's stores.
        match unit {
            Unit::Tokens => self.amounts[0],
            Unit::Requests => self.amounts[1],
            Unit::InputTokens => self.amounts[2],
            Unit::OutputTokens => self.amounts[3],
        }
    }
}

/// Where one quota stands in one window, as this replica knows it.
///
/// `limit = used + margin_reachable + margin_unreachable + spendable`, unless debt, or news that are still on their
/// way, make the sum larger. The margin is what this replica cannot spend now: what peers hold, what is on its way
/// and what is out of reach until the window ends. In [`elastic`](super::Mode::Elastic) the unspent allowance is in
/// `spendable`, on top of the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The quota, with its limit.
    pub quota: Quota,
    /// The start of the window, or of the slice of a sliding window or a bucket.
    pub window_start: Timestamp,
    /// The first instant after it.
    pub window_end: Timestamp,
    /// What the window lets through, over all replicas: the quota's amount. In a sliding window it is the slice's part
    /// of that, in a bucket what can be spent when it is full.
    pub limit: u64,
    /// How much of the limit can be spent by now, over all replicas. That is all of it, except in a long window that
    /// vests ([`Quota::at_once`]).
    pub vested: u64,
    /// Reserved and not refunded in this window, over all replicas, as known here.
    pub used: u64,
    /// What peers hold that answer. Rights requests can fetch it.
    pub margin_reachable: u64,
    /// What is held by replicas that do not answer, is on its way, or belongs to nobody until the next window. In
    /// [`sum`](super::Mode::Sum) it is the margin itself.
    pub margin_unreachable: u64,
    /// What this replica may spend without asking anybody. In a window that vests and was not used here yet, it is the
    /// first instalment.
    pub spendable: u64,
    /// What was charged here beyond this replica's rights, by settlements or out of an allowance, and is not covered
    /// by peers' rights yet; of a caller's limit also what others owe, as far as they have said so.
    pub debt: u64,
    /// How long until the window ends.
    pub resets_in: Duration,
}

impl Standing {
    /// Returns what the fleet can still spend in this window, as far as this replica knows: `limit - used`.
    pub const fn remaining(&self) -> u64 {
        self.limit.saturating_sub(self.used)
    }

    /// Returns how a refusal says that the limit comes in instalments; nothing where it does not.
    pub(crate) fn vesting(&self) -> String {
        if self.vested >= self.limit {
            return String::new();
        }
        format!("; of the limit {} have vested so far, the rest comes in instalments", self.vested)
    }

    /// Describes the largest request, for one that was too large. Below the limit only a margin can be the cause.
    fn most_at_once(&self, requested: u64) -> String {
        let most = self.limit.min(self.quota.largest_claim());
        format!("{most} at once{}", if requested <= most { ", less the fixed margin" } else { "" })
    }
}

/// A refusal. Nothing was charged.
///
/// It is no larger than a permit. Otherwise a result of both would be moved in unaligned pieces, and a decision would
/// take 16 ns instead of 11.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Denied {
    /// The window's budget is spent, or too small for this request. It may fit later.
    #[error("{by} has too little left for this request: {used} used, {spendable} available to this replica{vesting}; try again in {retry_after:?}",
        by = standing.quota, used = standing.used, spendable = standing.spendable, vesting = standing.vesting())]
    Exhausted {
        /// The quota that refused, and where it stood.
        standing: Box<Standing>,
        /// The earliest moment at which the request can be expected to fit, with a
        /// spread so that refused callers do not return together.
        retry_after: Duration,
    },
    /// The request is larger than the whole limit, or than what a fixed margin leaves of it in
    /// [`sum`](super::Mode::Sum). It can never be admitted.
    #[error("a request for {requested} {unit} can never be admitted: {by} allows at most {most}",
        by = standing.quota, unit = standing.quota.unit(), most = standing.most_at_once(*requested))]
    TooLarge {
        /// The quota that refused, and where it stood.
        standing: Box<Standing>,
        /// What was asked for.
        requested: u64,
    },
    /// The fleet has the budget, but this replica can neither spend nor fetch it now.
    #[error("{by} has budget left that this replica cannot reach ({why}); try again in {retry_after:?}", by = standing.quota)]
    Unreachable {
        /// The quota that refused, and where it stood.
        standing: Box<Standing>,
        /// When to try again.
        retry_after: Duration,
        /// What is in the way.
        why: Obstacle,
    },
}

impl Denied {
    /// Returns the quota that refused.
    pub fn by(&self) -> Quota {
        self.standing().quota
    }

    /// Returns where that quota stood.
    pub fn standing(&self) -> &Standing {
        match self {
            Self::Exhausted { standing, .. } | Self::TooLarge { standing, .. } | Self::Unreachable { standing, .. } => {
                standing
            }
        }
    }

    /// Returns when to try again; `None` means never.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Exhausted { retry_after, .. } | Self::Unreachable { retry_after, .. } => Some(*retry_after),
            Self::TooLarge { .. } => None,
        }
    }

    /// Returns the refusal's name in `quotum_refused_total{reason}`.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Exhausted { .. } => "exhausted",
            Self::TooLarge { .. } => "too_large",
            Self::Unreachable { .. } => "unreachable",
        }
    }
}

/// What keeps a replica from budget that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Obstacle {
    /// It has not joined yet. The roster names the replicas that it waits for.
    NotJoined,
    /// It is leaving and admits nothing more.
    Leaving,
    /// The replicas that hold the rest do not answer.
    PeersSilent,
    /// Its clock differs from its peers', and it takes no share until the clock is set.
    ClockOff,
    /// The clock of a peer is off. That peer takes no share, and nobody else has it.
    PeerClockOff,
    /// The fleet was told that it is dead, or may have been told so. It takes no share.
    Excluded,
    /// A template has no room for another caller in this window; who was here in the last one is served.
    TooManyCallers,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotJoined => "it has not joined the fleet yet",
            Self::Leaving => "it is shutting down",
            Self::PeersSilent => "the replicas that hold the rest do not answer",
            Self::ClockOff => "its clock is more than 2 s off its peers', and it takes no share until that is set",
            Self::PeerClockOff => "the clock of a replica is more than 2 s off, and nobody has its share",
            Self::TooManyCallers => "it has no room for another caller in this window",
            Self::Excluded => "the fleet may take it for dead, and it takes no share",
        })
    }
}
