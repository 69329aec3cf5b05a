//! Asking for a caller's next window before it starts, so that its first request there does not wait.
//!
//! Knows for whom that is worth it, and when. Must not know who counts. The invariant it keeps: it sends the question that a
//! request for the whole limit would send, once; if that is lost, the first request asks as any other.

use super::{Accounts, seek};
use crate::callers::account::Account;
use crate::callers::table::Name;
use crate::ledger::{Fleet, Holders};
use crate::quota::{CallerId, Timestamp, Window};

/// To look at so many accounts takes as long as to ask for one.
const LOOKS: usize = 16;

impl Accounts {
    /// Returns the callers for whom the `next` window is to be asked for, once: when it is time, and there is `room` left.
    pub(crate) fn take_regulars(&mut self, next: Window, room: &mut usize, now: Timestamp) -> Vec<CallerId> {
        let now = self.advance(now);
        // A peer ignores a window before its lead. A quarter of the lead is left for clocks that are behind.
        let is_due = now >= next.opens().plus(self.key.quota.window().lead() / 4) && now < next.start();
        // In a long window one wait does not count, and a crash would lose all of it.
        if !is_due || *room == 0 || self.asked_ahead >= next.start() || self.shares.holders == Holders::All {
            return Vec::new();
        }
        self.asked_ahead = next.start();
        let regulars = self.accounts.callers(self.running.start(), Account::is_regular);
        *room = room.saturating_sub(regulars.len().max(self.accounts.len(self.running.start()) / LOOKS));
        regulars
    }

    /// Asks for all that these callers have in the `next` window.
    pub(crate) fn ask_ahead(&mut self, regulars: &[CallerId], next: Window, fleet: &Fleet) {
        let before = self.start_before(next.start());
        for &caller in regulars {
            let name = Name { start: next.start(), caller };
            let Some(limit) = self.accounts.get(Name { start: before, caller }).map(|account| account.named) else {
                continue;
            };
            if self.shares.is_closed || !self.open(name, limit, fleet) {
                continue;
            }
            let Some(account) = self.accounts.get_mut(name).filter(|account| account.named == 0) else { continue };
            account.expected = limit;
            let missing = account.lacks(limit);
            let mut say = Vec::new();
            if missing > 0 {
                seek(account, name, (missing, missing), (false, self.now), (fleet, Holders::Two), &mut say);
            }
            say.into_iter().for_each(|(place, say)| self.tell(name, place, say, fleet));
        }
    }
}
