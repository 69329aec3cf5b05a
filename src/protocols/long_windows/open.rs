//! This pod's state for an account that it is using. An idle account has only its rows.

use std::time::Duration;

use super::key::PodId;
use super::rule::{Own, Row};
use crate::quota::Timestamp;

/// How long after a request for a loan a pod proposes nothing new, and how long a series of requests can delay that.
const PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Identifies a request that is waiting.
pub(crate) type Ticket = u64;

/// Why a request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// Too little is left of the limit.
    Exhausted,
    /// The fleet has enough left, but this pod cannot get it now.
    Unavailable,
    /// The window has its maximum number of callers.
    TooMany,
}

/// An account in use.
#[derive(Clone, Debug, Default)]
pub(super) struct Open {
    pub(super) own: Own,
    /// The position in the stream of this pod's open proposal.
    pub(super) proposal: Option<u64>,
    /// A peer has objected to the open proposal. It is repeated once all have replied.
    pub(super) is_objected: bool,
    /// The rows with which peers have objected since the last confirmation. Proposals include them.
    pub(super) objections: Vec<Row>,
    /// The amount reserved by this pod's requests in flight.
    pub(super) in_flight: u64,
    pub(super) waiters: Vec<Waiter>,
    /// The latest round of requests for loans, while there are waiters.
    pub(super) round: Option<Round>,
    pub(super) survey: Temporary<Survey>,
    /// The credit to keep for a request that could not wait for it, and may be repeated.
    pub(super) kept: Temporary<u64>,
    /// Recent refunds that had no permit. Another pod may have refunded the same usage at the same time.
    pub(super) unmatched: Temporary<u64>,
    /// When this pod stopped proposing new usage, and when it resumes. A proposal shrinks the other shares before it
    /// enlarges this one, so with proposals under way a borrower cannot collect all that is left.
    pub(super) pause: Option<Pause>,
    /// When this account is next due in the queue of timers.
    pub(super) timer: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Pause {
    since: Timestamp,
    pub(super) until: Timestamp,
}

/// A value that counts until some time.
#[derive(Clone, Debug, Default)]
pub(super) struct Temporary<T>(Option<(T, Timestamp)>);

impl<T: Copy> Temporary<T> {
    /// How long the value counts. It is also the retry delay that rejected requests are given.
    const LIFETIME: Duration = Duration::from_secs(1);

    pub(super) fn get(&self, now: Timestamp) -> Option<T> {
        self.0.filter(|(_, until)| now < *until).map(|(value, _)| value)
    }

    pub(super) const fn set(&mut self, value: T, now: Timestamp) {
        self.0 = Some((value, now.plus(Self::LIFETIME)));
    }

    fn until(&self, now: Timestamp) -> Option<Timestamp> {
        self.0.map(|(_, until)| until).filter(|until| now < *until)
    }
}

/// Something that waits for peers' replies.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiter {
    pub(super) purpose: Purpose,
    pub(super) limit: u64,
    pub(super) cost: u64,
    pub(super) until: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Reserve(Ticket),
    /// Borrow for a request that was rejected because it could not wait.
    Prefetch,
    /// Refund, without a permit, more than the usage that this pod knows of.
    Refund,
    /// Refund the unused part of a reservation, which is more than the usage that this pod knows of.
    Settle,
}

impl Waiter {
    pub(super) const fn is_refund(&self) -> bool {
        matches!(self.purpose, Purpose::Refund | Purpose::Settle)
    }
}

/// Requests for loans that were sent together.
#[derive(Clone, Debug)]
pub(super) struct Round {
    pub(super) id: u64,
    /// The amount asked of each peer. Zero asks only for the peers' rows and totals.
    pub(super) want: u64,
    /// All reachable peers were asked.
    pub(super) is_full: bool,
    /// The peers that have yet to reply.
    pub(super) awaited: Vec<PodId>,
    pub(super) totals: Totals,
    pub(super) has_loan: bool,
    /// Some peer may be able to lend more in a moment, so this round does not prove a shortage.
    pub(super) is_busy: bool,
    pub(super) retry_at: Timestamp,
    pub(super) backoff: Duration,
}

/// The sums of what peers have replied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) credit: u64,
    pub(super) in_flight: u64,
}

/// The result of a round of requests for loans to which all reachable peers have replied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Survey {
    /// The sum of the peers' credit.
    pub(super) credit: u64,
    /// The fleet's usage that no refund can reduce: all but credit, loans in transit and reservations in flight.
    pub(super) settled: u64,
}

impl Open {
    /// Returns whether this pod is collecting loans.
    pub(super) fn is_borrowing(&self) -> bool {
        self.round.as_ref().is_some_and(|round| round.want > 0)
    }

    /// Stops new proposals, because some pod is borrowing.
    pub(super) fn pause_proposals(&mut self, now: Timestamp) {
        // Each call extends the pause, but only up to `MAX_PAUSE` from its start, so that usage is confirmed
        // eventually.
        let since = self.pause.map_or(now, |pause| pause.since);
        let until = now.plus(PAUSE).min(since.plus(MAX_PAUSE));
        self.pause = Some(Pause { since, until });
    }

    pub(super) fn paused_until(&self, now: Timestamp) -> Option<Timestamp> {
        self.pause.map(|pause| pause.until).filter(|until| now < *until)
    }

    /// Returns the next time at which something expires or must be retried.
    pub(super) fn next_deadline(&self, now: Timestamp) -> Option<Timestamp> {
        let temporary =
            [self.survey.until(now), self.kept.until(now), self.unmatched.until(now), self.paused_until(now)];
        let retry = self.round.as_ref().map(|round| round.retry_at);
        self.waiters.iter().map(|waiter| waiter.until).chain(retry).chain(temporary.into_iter().flatten()).min()
    }
}
