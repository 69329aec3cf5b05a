//! The status of a budget, and rejections.

use std::fmt;
use std::time::Duration;

use super::budget::Budget;
use crate::limiter::callers::CallerDenied;
use crate::quota::{Denied, Standing, Timestamp, Usd, split_name};

/// The status of one caller's budget in the current window, as seen by this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BudgetStanding {
    /// The configured budget.
    pub budget: Budget,
    /// The start of the window, or of the slice of a sliding window or a bucket.
    pub window_start: Timestamp,
    /// The end of that window or slice (exclusive).
    pub window_end: Timestamp,
    /// The amount allowed in that window or slice.
    pub limit: Usd,
    /// The amount spent or reserved across the fleet, as far as this replica knows.
    pub used: Usd,
    /// The amount that this replica can spend without contacting a peer.
    pub spendable: Usd,
    /// The time until the window ends.
    pub resets_in: Duration,
}

impl BudgetStanding {
    pub(super) const fn of(standing: &Standing) -> Self {
        Self {
            budget: Budget::counted_by(standing.quota),
            window_start: standing.window_start,
            window_end: standing.window_end,
            limit: Usd::from_micros(standing.limit),
            used: Usd::from_micros(standing.used),
            spendable: Usd::from_micros(standing.spendable),
            resets_in: standing.resets_in,
        }
    }

    /// Returns what the caller can still spend in this window: `limit - used`, or zero.
    pub const fn remaining(&self) -> Usd {
        Usd::from_micros(self.limit.micros().saturating_sub(self.used.micros()))
    }
}

/// The reason why a budget rejected a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BudgetReason {
    /// Too little is left. The request fits after the window ends, or after other reservations are refunded.
    Spent,
    /// The request costs more than the whole budget, so it can never be admitted.
    TooLarge,
    /// Enough is left, but this replica cannot spend it right now.
    Unavailable,
}

/// A rejection by a budget. Nothing was charged. It identifies the budget, but never the caller.
#[derive(Clone, PartialEq, Eq)]
pub struct BudgetDenied {
    /// The rejection in millionths of a dollar. Its own message must not be shown.
    pub(crate) inner: CallerDenied,
    pub(crate) requested: Usd,
}

impl BudgetDenied {
    /// Returns the name that was passed to [`Limiter::budgets`](crate::Limiter::budgets).
    pub fn name(&self) -> &str {
        split_name(&self.inner.template).0
    }

    /// Returns why the request was rejected.
    pub fn reason(&self) -> BudgetReason {
        match &self.inner.denied {
            Denied::TooLarge { .. } => BudgetReason::TooLarge,
            Denied::Exhausted { standing, .. } if standing.remaining() < self.requested.micros().max(1) => {
                BudgetReason::Spent
            }
            Denied::Exhausted { .. } | Denied::Unreachable { .. } => BudgetReason::Unavailable,
        }
    }

    /// Returns the amount that the request tried to reserve.
    pub const fn requested(&self) -> Usd {
        self.requested
    }

    /// Returns the status of the budget at the time of the rejection, including when it resets.
    pub fn standing(&self) -> BudgetStanding {
        BudgetStanding::of(self.inner.denied.standing())
    }

    /// Returns how long to wait before retrying, or `None` if the request can never be admitted.
    pub const fn retry_after(&self) -> Option<Duration> {
        self.inner.denied.retry_after()
    }

    /// Describes the rejection without the name, starting with "the budget of" or "a request for".
    pub(crate) fn explanation(&self) -> String {
        let standing = self.standing();
        let requested = self.requested;
        let BudgetStanding { budget, limit, used, .. } = standing;
        // `used` is capped at the limit. Adding the debt shows what was really spent.
        let debt = if used < limit { 0 } else { self.inner.denied.standing().debt };
        let used = Usd::from_micros(used.micros().saturating_add(debt));

        match self.reason() {
            BudgetReason::TooLarge => format!(
                "a request for {requested} can never be admitted: the budget of {budget} allows at most {limit} at once"
            ),
            BudgetReason::Spent => format!(
                "the budget of {budget} has too little left for this request ({used} used, {requested} requested). It \
                 resets in {}",
                rounded_up(standing.resets_in)
            ),
            BudgetReason::Unavailable => {
                let why = match &self.inner.denied {
                    Denied::Unreachable { why, .. } => why.to_string(),
                    _ => "other pods hold it".to_owned(),
                };
                format!(
                    "the budget of {budget} is not spent, but the rest is unavailable: {why}. Try again in {}",
                    rounded_up(self.retry_after().unwrap_or_default())
                )
            }
        }
    }
}

/// Describes a wait in the largest unit of which it has at least two, such as `12 days` or `90 seconds`.
fn rounded_up(wait: Duration) -> String {
    let seconds = wait.as_millis().div_ceil(1_000);
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes"), (1, "seconds")];
    match units.into_iter().find(|(length, _)| seconds >= 2 * length) {
        Some((length, name)) => format!("{} {name}", seconds.div_ceil(length)),
        None => "1 second".to_owned(),
    }
}

impl fmt::Display for BudgetDenied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rejected by the limit of each {}: {}", self.name(), self.explanation())
    }
}

impl fmt::Debug for BudgetDenied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BudgetDenied")
            .field("name", &self.name())
            .field("reason", &self.reason())
            .field("requested", &self.requested)
            .field("standing", &self.standing())
            .field("retry_after", &self.retry_after())
            .finish()
    }
}

impl std::error::Error for BudgetDenied {}
