//! Usage estimates of requests in a burst, and burst detection.

use std::time::Duration;

use crate::ledger::tuning::CALM;
use crate::quota::{Claim, Timestamp};

/// The expected usage of a request that may wait in a burst. See [`Acquire::in_bursts`](crate::Acquire::in_bursts).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outlook {
    /// The amount that the request reserves if it is admitted now.
    pub claim: Claim,
    /// The part of the claim that it will probably use.
    pub likely: Claim,
    /// The amount that this replica's requests in flight will probably refund.
    pub back: Claim,
}

/// The settings for a request that waits in a burst.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InBurst {
    /// The maximum wait.
    pub(crate) wait: Duration,
    pub(crate) outlook: Outlook,
    /// False if the caller tries another limit next.
    pub(crate) is_last: bool,
}

/// A period during which requests keep arriving at a full limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Crowded {
    /// The arrival time of the latest request that was rejected or joined a burst.
    last_came: Option<Timestamp>,
    first_refused: Option<Timestamp>,
}

impl Crowded {
    pub(in crate::ledger) fn came(&mut self, now: Timestamp) {
        *self = Self { last_came: Some(now), first_refused: self.first_refused(now) };
    }

    /// Records a rejection. Rejecting a request that waited in a burst does not extend the period, because that request
    /// arrived long ago.
    pub(in crate::ledger) fn refused(&mut self, in_burst: bool, now: Timestamp) {
        if !in_burst {
            self.came(now);
        }
        self.first_refused.get_or_insert(now);
    }

    /// Returns when the rejections began, or `None` if there were none or the period has ended.
    pub(in crate::ledger) fn first_refused(self, now: Timestamp) -> Option<Timestamp> {
        self.first_refused.filter(|_| self.last_came.is_some_and(|last| now.since(last) < CALM))
    }
}
