//! Usage estimates of requests in a burst, and burst detection.

use std::time::Duration;

use crate::ledger::tuning::BURST_RESET_AFTER;
use crate::quota::{Claim, Timestamp};

/// The expected usage of a request that may wait in a burst. See
/// [`Acquire::wait_in_burst`](crate::Acquire::wait_in_burst).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageEstimate {
    /// The amount that the request reserves if it is admitted now.
    pub claim: Claim,
    /// The part of the claim that it will probably use.
    pub likely: Claim,
    /// The amount that this replica's requests in flight will probably refund.
    pub back: Claim,
}

/// How a request may wait in a burst, when the limit is full of reservations that will mostly be refunded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BurstWait {
    /// How long the request may stay queued for refunds.
    pub(crate) wait: Duration,
    pub(crate) estimate: UsageEstimate,
    /// Whether this is the last limit that the request tries. False if it falls back to another one when rejected.
    pub(crate) is_last: bool,
}

/// A period during which requests keep arriving at a full limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Saturation {
    /// The arrival time of the latest request that was rejected or joined a burst.
    last_arrival: Option<Timestamp>,
    first_rejected: Option<Timestamp>,
}

impl Saturation {
    pub(in crate::ledger) fn record_arrival(&mut self, now: Timestamp) {
        *self = Self { last_arrival: Some(now), first_rejected: self.first_rejected(now) };
    }

    /// Records a rejection. Rejecting a request that waited in a burst does not extend the period of saturation,
    /// because that request arrived long ago.
    pub(in crate::ledger) fn record_rejection(&mut self, in_burst: bool, now: Timestamp) {
        if !in_burst {
            self.record_arrival(now);
        }
        self.first_rejected.get_or_insert(now);
    }

    /// Returns when the rejections began, or `None` if there were none or the period has ended.
    pub(in crate::ledger) fn first_rejected(self, now: Timestamp) -> Option<Timestamp> {
        self.first_rejected.filter(|_| self.last_arrival.is_some_and(|last| now.since(last) < BURST_RESET_AFTER))
    }
}
