//! What is known of a request in a burst, and of whether there is one.
//!
//! Knows claims and times. Must not know queues or rights.

use std::time::Duration;

use crate::ledger::tuning::CALM;
use crate::quota::{Claim, Timestamp};

/// What a program knows of a request that may wait in a burst: see [`Acquire::in_bursts`](crate::Acquire::in_bursts).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outlook {
    /// What the request reserves if it is admitted now.
    pub claim: Claim,
    /// What it will most likely use of that.
    pub likely: Claim,
    /// What the requests in flight at this replica will most likely give back.
    pub back: Claim,
}

/// On which terms a request waits in a burst.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InBurst {
    /// The longest wait.
    pub(crate) wait: Duration,
    pub(crate) outlook: Outlook,
    /// False if the caller tries another limit next.
    pub(crate) is_last: bool,
}

/// A time in which requests come that a limit has no room for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Crowded {
    /// When the last one came that was refused or joined a burst.
    last_came: Option<Timestamp>,
    first_refused: Option<Timestamp>,
}

impl Crowded {
    pub(in crate::ledger) fn came(&mut self, now: Timestamp) {
        *self = Self { last_came: Some(now), first_refused: self.first_refused(now) };
    }

    /// Notes a refusal. That of a request which has waited in a burst does not prolong this time, because it came long ago.
    pub(in crate::ledger) fn refused(&mut self, in_burst: bool, now: Timestamp) {
        if !in_burst {
            self.came(now);
        }
        self.first_refused.get_or_insert(now);
    }

    /// Returns when the refusals began; `None` if the limit is calm.
    pub(in crate::ledger) fn first_refused(self, now: Timestamp) -> Option<Timestamp> {
        self.first_refused.filter(|_| self.last_came.is_some_and(|last| now.since(last) < CALM))
    }
}
