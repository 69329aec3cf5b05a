//! Usage estimates of requests in a burst, and burst detection.

use std::time::Duration;

use crate::protocols::deployments::tuning::BURST_RESET_AFTER;
use crate::quota::{Claim, Timestamp};

/// The expected usage of a request that may wait in a burst. See
/// [`Acquire::wait_in_burst`](crate::Acquire::wait_in_burst).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageEstimate {
    /// The amount that the request reserves if it is admitted now.
    pub claim: Claim,
    /// How much of its reservation (`claim`) the request will probably use.
    pub likely: Claim,
    /// The amount that this replica's requests in flight will probably refund.
    pub back: Claim,
}

/// How a request may wait in a burst, when the limit is full of reservations that will mostly be refunded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BurstWait {
    /// How long the request may wait in the queue for requests in flight to refund unused quota.
    pub(crate) wait: Duration,
    pub(crate) estimate: UsageEstimate,
    /// Whether this is the last limit that the request tries. False if it falls back to another one when rejected.
    pub(crate) is_last: bool,
}

/// A period during which requests keep arriving at a full limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Saturation {
    /// The arrival time of the latest request that was rejected, or was queued for refunds during a burst of traffic.
    last_arrival: Option<Timestamp>,
    first_rejected: Option<Timestamp>,
    /// Whether the limit was last found full of finished requests' usage, rather than of requests in flight.
    is_used_up: bool,
}

impl Saturation {
    pub(crate) fn record_arrival(&mut self, now: Timestamp) {
        *self = Self { last_arrival: Some(now), first_rejected: self.first_rejected(now), ..*self };
    }

    /// Records what fills the limit. If it was used up and much of it is now refundable, it has recovered in
    /// between and then filled quickly. That is a new burst, however recent the overload was.
    pub(crate) fn record_cause(&mut self, is_refundable: bool) {
        if self.is_used_up && is_refundable {
            self.first_rejected = None;
        }
        self.is_used_up = !is_refundable;
    }

    /// Records a rejection. `in_burst` means that the request had been queued during a burst of traffic. It then
    /// arrived long ago, so it does not extend the period in which requests keep arriving at a full limit.
    pub(crate) fn record_rejection(&mut self, in_burst: bool, now: Timestamp) {
        if !in_burst {
            self.record_arrival(now);
        }
        self.first_rejected.get_or_insert(now);
    }

    /// Returns when the full limit began to reject requests. `None` if it has rejected none, or if no request has found
    /// it full for `BURST_RESET_AFTER`.
    pub(crate) fn first_rejected(self, now: Timestamp) -> Option<Timestamp> {
        let is_ongoing = self.last_arrival.is_some_and(|last| now.since(last) < BURST_RESET_AFTER);
        if is_ongoing { self.first_rejected } else { None }
    }
}
