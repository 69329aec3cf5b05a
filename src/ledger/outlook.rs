//! What is known of a request in a burst, and of whether there is one.
//!
//! Knows claims and times. Must not know queues or rights.

use std::time::Duration;

use crate::quota::{Claim, Timestamp};

/// A limit that has refused nothing for so long is not under a load that lasts. A job that runs every minute is a burst each time.
const CALM: Duration = Duration::from_secs(20);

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
}

/// The first and the last of a limit's refusals that had no calm time between them.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Refusing(Option<(Timestamp, Timestamp)>);

impl Refusing {
    pub(super) fn note(&mut self, now: Timestamp) {
        self.0 = Some((self.since(now), now));
    }

    /// Returns when the refusals began; `now` if the limit is calm.
    pub(super) fn since(self, now: Timestamp) -> Timestamp {
        self.0.filter(|(_, last)| now.since(*last) < CALM).map_or(now, |(first, _)| first)
    }
}
