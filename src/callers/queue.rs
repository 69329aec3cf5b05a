//! The queue of one caller's requests that are waiting for rights.

use std::time::Duration;

use super::account::{Account, No};
use crate::ledger::Say;
use crate::quota::Timestamp;

/// Delay before the first retry of a rights request. It doubles with each retry.
pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(super) struct Queue {
    pub(super) parked: Vec<Parked>,
    pub(super) again: Timestamp,
    pub(super) pause: Duration,
}

#[derive(Debug)]
pub(super) struct Parked {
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
        Self { parked: Vec::new(), again: now.plus(FIRST_PAUSE), pause: FIRST_PAUSE }
    }

    /// Rejects the local requests and waiting peers whose shortfall is at least the given amount. Returns whether a
    /// local request was rejected.
    pub(super) fn refuse(
        &mut self,
        account: &mut Account,
        (least, why): (u64, No),
        decided: &mut Vec<(Ticket, Result<(), No>)>,
        say: &mut Vec<(usize, Say)>,
    ) -> bool {
        let before = self.parked.len();
        self.parked.retain(|parked| {
            let is_refused = account.lacks(parked.amount) >= least;
            if is_refused {
                decided.push((parked.ticket, Err(why)));
            }
            !is_refused
        });
        for place in 0..account.others.len() {
            say.extend(account.refuse(place, least, before > 0).map(|refusal| (place, refusal)));
        }
        self.parked.len() < before
    }
}
