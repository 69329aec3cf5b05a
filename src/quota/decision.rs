//! Inputs and results of an admission decision: claims, quota status and rejections.
//!
//! A rejection identifies the quota, its current status and when to retry.

use std::fmt;
use std::time::Duration;

use super::amount::Quota;
use super::kind::WindowKind;
use super::time::Timestamp;
use super::unit::Unit;

/// The amounts that one request needs, in each unit.
///
/// Each quota is charged the amount of its own unit. The amount of [`Unit::Requests`] is 1 unless you change it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    amounts: [u64; 4],
}

impl Claim {
    /// Creates a claim for one request and the given number of total tokens.
    pub const fn tokens(tokens: u64) -> Self {
        Self { amounts: [tokens, 1, 0, 0] }
    }

    /// Creates a claim for one request with separate prompt and output tokens. Its total tokens are their sum.
    pub const fn prompt_and_output(prompt: u64, output: u64) -> Self {
        Self { amounts: [prompt.saturating_add(output), 1, prompt, output] }
    }

    /// Returns this claim with the amount of `unit` replaced.
    pub const fn with(mut self, unit: Unit, amount: u64) -> Self {
        self.amounts[unit as usize] = amount;
        self
    }

    /// Zero in every unit. This is the usage of a refunded request.
    pub(crate) const NOTHING: Self = Self { amounts: [0; 4] };

    /// Combines two claims unit by unit.
    pub(crate) fn zip_with(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self { amounts: std::array::from_fn(|unit| combine(self.amounts[unit], other.amounts[unit])) }
    }

    /// Returns the amount of one unit.
    #[inline]
    pub const fn amount(&self, unit: Unit) -> u64 {
        // Avoid `self.amounts[unit as usize]`. A variable index forces claims out of registers and into memory, where
        // copying them stalls on earlier stores.
        match unit {
            Unit::Tokens => self.amounts[0],
            Unit::Requests => self.amounts[1],
            Unit::InputTokens => self.amounts[2],
            Unit::OutputTokens => self.amounts[3],
        }
    }
}

/// The status of one quota in one window, as seen by this replica.
///
/// Normally `limit = used + margin_reachable + margin_unreachable + spendable`. Debt and updates that are still in
/// transit can make the sum larger. The two margins are unused quota that this replica cannot spend right now, because
/// it is held by peers, in transit, or unavailable until the window ends. In [`elastic`](super::Mode::Elastic) mode,
/// `spendable` also includes the unspent allowance, which is in addition to the limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Standing {
    /// The configured quota.
    pub quota: Quota,
    /// The start of the window, or of the slice of a sliding window or a bucket.
    pub window_start: Timestamp,
    /// The end of that window or slice (exclusive).
    pub window_end: Timestamp,
    /// The fleet-wide limit for this window, which is normally the quota's amount. For a sliding window it is one
    /// slice's part of the amount. For a bucket it is the amount that can be spent when the bucket is full.
    pub limit: u64,
    /// The part of `limit` that has been released so far, fleet-wide. It equals `limit` except in long windows, which
    /// are released gradually (see [`Quota::at_once`]).
    pub vested: u64,
    /// Fleet-wide usage in this window (reservations minus refunds), as far as this replica knows. For a deployment's
    /// bucket, it is the amount that has yet to be refilled.
    pub used: u64,
    /// Unused quota held by reachable peers. This replica can request it from them.
    pub margin_reachable: u64,
    /// Unused quota that is held by unreachable replicas, in transit, or unassigned until the next window. In
    /// [`sum`](super::Mode::Sum) mode, this is the safety margin.
    pub margin_unreachable: u64,
    /// The amount that this replica can spend without contacting a peer. For a gradually released window that this
    /// replica has not used yet, it is only the first release step.
    pub spendable: u64,
    /// Usage charged here in excess of this replica's rights that peers have not covered yet. It comes from requests
    /// that used more than they reserved, or from the `elastic` allowance. For a per-caller limit it includes the debt
    /// that peers have reported.
    pub debt: u64,
    /// The time until the window ends, or until a deployment's bucket is full if nothing more is spent.
    pub resets_in: Duration,
}

impl Standing {
    /// Returns what the fleet can still spend in this window, as far as this replica knows: `limit - used`.
    pub const fn remaining(&self) -> u64 {
        self.limit.saturating_sub(self.used)
    }

    /// Returns the amount that headers and the status report as remaining. It is [`Standing::remaining`], but for a
    /// bucket only the tokens that can be spent now, without `margin_unreachable`.
    pub const fn available(&self) -> u64 {
        self.remaining().saturating_sub(if self.is_bucket() { self.margin_unreachable } else { 0 })
    }

    pub(crate) const fn is_bucket(&self) -> bool {
        matches!(self.quota.kind(), WindowKind::Bucket { .. })
    }

    /// Describes the fleet's part of an `Exhausted` message.
    fn usage(&self) -> String {
        if self.is_bucket() { format!("{} in the bucket", self.available()) } else { format!("{} used", self.used) }
    }

    /// Returns the clause of a rejection message that explains gradual release, or an empty string if the whole limit
    /// has been released.
    pub(crate) fn vesting(&self) -> String {
        if self.vested >= self.limit {
            return String::new();
        }
        format!("; the limit is released gradually, and {} have vested so far", self.vested)
    }

    /// Describes the maximum request size for a `TooLarge` message. If the request is within that size, it was the
    /// fixed margin that made it too large.
    fn most_at_once(&self, requested: u64) -> String {
        let max = self.limit.min(self.quota.largest_claim());
        format!("{max} at once{}", if requested <= max { ", minus the fixed margin" } else { "" })
    }
}

/// The reason why a request was rejected. Nothing was charged.
// Keep this no larger than a `Permit`. Otherwise `Result<Permit, Denied>` is moved with unaligned copies, and a
// decision takes 16 ns instead of 11 ns.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Denied {
    /// Not enough quota is left in this window. The request may succeed later.
    #[error(
        "the quota of {by} has too little left for this request ({usage}, {spendable} available on this \
         pod){vesting}. Try again in {retry_after:?}",
        by = standing.quota.readable(), usage = standing.usage(), spendable = standing.spendable,
        vesting = standing.vesting()
    )]
    Exhausted {
        /// The status of the quota that rejected the request.
        standing: Box<Standing>,
        /// How long to wait until the request is expected to fit. It includes jitter, so that rejected callers do not
        /// all retry together.
        retry_after: Duration,
    },
    /// The request can never be admitted, because it exceeds the whole limit. In [`sum`](super::Mode::Sum) mode, the
    /// maximum is the limit minus the fixed margin.
    #[error(
        "a request for {requested} {unit} can never be admitted: the quota of {by} allows at most {max}",
        by = standing.quota.readable(), unit = standing.quota.unit(), max = standing.most_at_once(*requested)
    )]
    TooLarge {
        /// The status of the quota that rejected the request.
        standing: Box<Standing>,
        /// The requested amount, in the quota's unit.
        requested: u64,
    },
    /// The fleet has quota left, but this replica cannot spend it or get it from a peer right now.
    #[error(
        "the quota of {by} is not used up, but the rest is unavailable: {why}. Try again in {retry_after:?}",
        by = standing.quota.readable()
    )]
    Unreachable {
        /// The status of the quota that rejected the request.
        standing: Box<Standing>,
        /// How long to wait before retrying.
        retry_after: Duration,
        /// Why the quota is unavailable.
        why: Obstacle,
    },
}

/// The longest `retry-after` that the SDKs of OpenAI and Anthropic obey. They replace a longer one by a short backoff.
pub(crate) const MAX_OBEYED_DELAY: Duration = Duration::from_secs(60);

impl Denied {
    /// Returns the quota that rejected the request.
    pub fn by(&self) -> Quota {
        self.standing().quota
    }

    /// Returns the status of that quota at the time of the rejection.
    pub fn standing(&self) -> &Standing {
        match self {
            Self::Exhausted { standing, .. } | Self::TooLarge { standing, .. } | Self::Unreachable { standing, .. } => {
                standing
            }
        }
    }

    /// Returns how long to wait before retrying, or `None` if the request can never be admitted.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Exhausted { retry_after, .. } | Self::Unreachable { retry_after, .. } => Some(*retry_after),
            Self::TooLarge { .. } => None,
        }
    }

    /// Returns the value of the `reason` label of `quotum_refused_total`.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Exhausted { .. } => "exhausted",
            Self::TooLarge { .. } => "too_large",
            Self::Unreachable { .. } => "unreachable",
        }
    }
}

/// The reason why a replica cannot use quota that the fleet still has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Obstacle {
    /// This replica has not joined the fleet yet. [`Status::blocked`](crate::Status::blocked) lists the replicas it is
    /// waiting for.
    NotJoined,
    /// This replica is shutting down and admits no more requests.
    Leaving,
    /// The peers that hold the remaining quota are not responding.
    PeersSilent,
    /// This replica's clock differs too much from its peers' clocks. It takes no share until the clock is corrected.
    ClockOff,
    /// A peer's clock is wrong. That peer does not take its share, and no other replica gets it.
    PeerClockOff,
    /// This replica has been, or may have been, declared dead. It takes no share.
    Excluded,
    /// A per-caller limit is tracking its maximum number of callers in this window. Callers that were active in the
    /// previous window are still served.
    TooManyCallers,
    /// This replica started while another was unreachable, so it has no share of budgets and long per-caller windows.
    NoShare,
    /// This replica deleted the window's usage while its clock was ahead. It needs a restart.
    ClockJumped,
    /// A damaged usage log has lost usage of this window, and no peer has it.
    UsageLost,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotJoined => "this pod has not joined the fleet yet",
            Self::Leaving => "this pod is shutting down",
            Self::PeersSilent => "the pods that hold the remaining quota are not responding",
            Self::ClockOff => "this pod takes no share while its clock is more than 2 s off from its peers' clocks",
            Self::PeerClockOff => "the clock of a replica is more than 2 s off, so that pod's share is unavailable",
            Self::TooManyCallers => "this pod has reached the maximum number of callers for this window",
            Self::NoShare => {
                "this pod gets no share while another pod is not responding, and no reachable pod has any left"
            }
            Self::UsageLost => {
                "the stored usage of this window is damaged, so it stays closed until an operator opens it"
            }
            Self::ClockJumped => {
                "this pod's clock has jumped forward and back, so it needs a restart to know the usage"
            }
            Self::Excluded => "this pod takes no share because the fleet may have declared it dead",
        })
    }
}
