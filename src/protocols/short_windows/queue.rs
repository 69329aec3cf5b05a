//! The queue of one caller's requests that are waiting for rights.

use std::time::Duration;

use super::account::{Account, Denial, RejectReason};
use crate::message::caller_update::CallerOp;
use crate::quota::Timestamp;

/// Delay before the first retry of a rights request. It doubles with each retry.
pub(super) const INITIAL_BACKOFF: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Queue {
    pub(super) requests: Vec<QueuedRequest>,
    pub(super) retry_at: Timestamp,
    pub(super) backoff: Duration,
}

#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub(super) ticket: Ticket,
    pub(super) amount: u64,
    pub(super) until: Timestamp,
}

/// Identifies a queued request and the window that it will be charged to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub(crate) start: Timestamp,
    pub(super) number: u64,
}

impl Queue {
    pub(super) fn new(now: Timestamp) -> Self {
        Self { requests: Vec::new(), retry_at: now.plus(INITIAL_BACKOFF), backoff: INITIAL_BACKOFF }
    }

    /// Rejects the local requests and waiting peers whose shortfall is at least the given amount. Returns whether a
    /// local request was rejected.
    pub(super) fn reject(
        &mut self,
        account: &mut Account,
        denial: Denial,
        decided: &mut Vec<(Ticket, Result<(), RejectReason>)>,
        messages: &mut Vec<(usize, CallerOp)>,
    ) -> bool {
        // The number of local requests before any is rejected. If there were some, no peer is the only requester.
        let before = self.requests.len();
        self.requests.retain(|parked| {
            let is_refused = account.shortfall(parked.amount) >= denial.min_shortfall;
            if is_refused {
                decided.push((parked.ticket, Err(denial.reason)));
            }
            !is_refused
        });

        for index in 0..account.others.len() {
            if let Some(refusal) = account.reject(index, denial.min_shortfall, before > 0) {
                messages.push((index, refusal));
            }
        }

        self.requests.len() < before
    }
}
