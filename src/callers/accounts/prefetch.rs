//! Prefetching of a sticky caller's rights for the next window, so that its first request in that window does not wait.
//!
//! Invariant: a prefetch is an ordinary rights request for the whole limit, sent once. If it is lost, the caller's
//! first request fetches rights as usual.

use super::{Accounts, seek};
use crate::callers::account::Account;
use crate::callers::table::Name;
use crate::ledger::{Fleet, Holders};
use crate::quota::{CallerId, Timestamp, Window};

/// Scanning this many accounts costs as much as one prefetch.
const LOOKS: usize = 16;

impl Accounts {
    /// Returns the callers to prefetch the `next` window for, and deducts the work from `budget`. Returns them once per
    /// window, when the prefetch is due and some budget is left.
    pub(crate) fn take_regulars(&mut self, next: Window, room: &mut usize, now: Timestamp) -> Vec<CallerId> {
        let now = self.advance(now);
        // Peers ignore messages about a window until its lead time begins. Wait another quarter of the lead time, for
        // peers whose clocks are behind.
        let is_due = now >= next.opens().plus(self.key.quota.window().lead() / 4) && now < next.start();
        // Long windows are not prefetched: one wait per window is negligible, and a crash would lose the caller's whole
        // limit.
        if !is_due || *room == 0 || self.asked_ahead >= next.start() || self.shares.holders == Holders::All {
            return Vec::new();
        }
        self.asked_ahead = next.start();
        let regulars = self.accounts.callers(self.running.start(), Account::is_regular);
        *room = room.saturating_sub(regulars.len().max(self.accounts.len(self.running.start()) / LOOKS));
        regulars
    }

    /// Requests the whole limit of each of these callers for the `next` window.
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
