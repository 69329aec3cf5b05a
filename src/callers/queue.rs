//! The requests of one caller that wait for rights.

use std::time::Duration;

use super::account::{Account, No};
use crate::ledger::Say;
use crate::quota::Timestamp;

/// How long an answer is waited for before the question is repeated; twice as long each time.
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

/// The name of a parked request, and the window in which it is decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    pub(crate) start: Timestamp,
    pub(super) number: u64,
}

impl Queue {
    pub(super) fn new(now: Timestamp) -> Self {
        Self { parked: Vec::new(), again: now.plus(FIRST_PAUSE), pause: FIRST_PAUSE }
    }

    /// Refuses the requests that lack `least` or more, here and elsewhere. Returns whether one was here.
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
