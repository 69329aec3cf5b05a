//! Handing callers over to an heir, and being one.
//!
//! Knows which callers were listed and how many have come. Must not know who counts. The invariant it keeps: the list is made in the
//! step in which this replica ceases to deal.

use super::Accounts;
use crate::callers::queue::INITIAL_BACKOFF;
use crate::callers::shares::{Handed, Received};
use crate::callers::table::AccountKey;
use crate::ledger::{CallerOp, CallerUpdate, Fleet, Leaving, ReplicaId};
use crate::quota::{EPSILON, Timestamp, WindowId};

impl Accounts {
    /// Deals as for windows of another length.
    #[cfg(test)]
    pub(crate) const fn hold_by(&mut self, holders: crate::ledger::Holders) {
        self.shares.holders = holders;
    }

    /// Tells the heir what callers have here, as far as there is `room` for them. Returns whether it has received everything.
    pub(crate) fn hand_over(&mut self, fleet: &Fleet, room: &mut usize, now: Timestamp) -> bool {
        let now = self.advance(now);
        let Some(leaving) = fleet.leaving() else { return true };
        if !self.shares.is_closed {
            if *room == 0 {
                return false;
            }
            self.list(leaving, fleet, now);
        }
        let grid = self.key.quota.grid();
        self.shares.handed.retain(|start, _| now < grid.window_at(*start).end());
        let due = self.shares.handed.iter().filter(|(_, handed)| now >= handed.again).map(|(start, _)| *start);
        for start in due.collect::<Vec<_>>() {
            if *room == 0 {
                return false;
            }
            *room = room.saturating_sub(self.tell_heir(start, leaving.heir, fleet, now));
        }
        self.shares.handed.is_empty()
    }

    /// Lists the callers of the running window and of the next. From now on this replica deals nothing.
    fn list(&mut self, leaving: &Leaving, fleet: &Fleet, now: Timestamp) {
        let running = self.window_at(now);
        // Of the next one it has rights only if they were dealt or asked for already; else the heir would not hear of it yet.
        let is_dealt = leaving.seats.iter().any(|given| given.seat.end > running.end());
        for start in [running.start()]
            .into_iter()
            .chain((is_dealt || self.accounts.len(running.end()) > 0).then(|| running.end()))
        {
            let seats = self.shares.seats(start, leaving);
            let callers = self.accounts.callers(start, |_| true);
            for caller in &callers {
                let Some(account) = self.accounts.get_mut(AccountKey { start, caller: *caller }) else { continue };
                account.drain_wallet(start);
                account.allocate(self.shares.share(account, (*caller, start), fleet));
                account.is_shared = true;
                let place = account.index_of(leaving.heir);
                account.others[place].is_handed_over = true;
            }
            let callers = callers.len() as u64;
            self.shares.handed.insert(start, Handed { callers, seats, again: now, pause: INITIAL_BACKOFF });
        }
        self.shares.is_closed = true;
    }

    /// Tells the heir of all callers that were listed in a window, with what was refunded since. Returns how many they are.
    fn tell_heir(&mut self, start: Timestamp, heir: ReplicaId, fleet: &Fleet, now: Timestamp) -> usize {
        let listed = self.accounts.callers(start, |account| account.is_handed_over(heir));
        for caller in &listed {
            let name = AccountKey { start, caller: *caller };
            let Some(account) = self.accounts.get_mut(name) else { continue };
            let place = account.index_of(heir);
            account.transfer(place, u64::MAX);
            self.send(name, place, CallerOp::HandOver, fleet);
        }
        if let Some(handed) = self.shares.handed.get_mut(&start) {
            handed.pause *= 2;
            handed.again = now.plus(handed.pause);
            let say = CallerOp::HandedOver { callers: handed.callers, seats: handed.seats };
            self.say_of_all(start, heir, say);
        }
        listed.len() + 1
    }

    /// Counts what a leaving replica has handed over of a window. Once all of it has come, and it is known who counted, the others'
    /// shares are this replica's.
    pub(super) fn hear_handed_over(
        &mut self,
        from: ReplicaId,
        AccountKey { start, .. }: AccountKey,
        (callers, seats): (u64, u64),
        fleet: &Fleet,
    ) {
        let known = fleet.seats_of(from).fold(0, |set, (number, _)| set | (1 << number));
        if self.shares.is_closed || seats & !known != 0 {
            return;
        }
        let came = self.accounts.callers(start, |account| account.is_handed_over(from)).len() as u64;
        let received = Received { from, start, seats };
        if came == callers && !self.shares.received.contains(&received) {
            let grid = self.key.quota.grid();
            self.shares.received.retain(|old| self.now < grid.window_at(old.start).end().plus(EPSILON));
            self.shares.received.push(received);
        }
        self.say_of_all(start, from, CallerOp::Received { callers: came });
    }

    /// Takes the heir's word for how many callers have come.
    pub(super) fn hear_received(&mut self, start: Timestamp, callers: u64) {
        if self.shares.handed.get(&start).is_some_and(|handed| handed.callers == callers) {
            self.shares.handed.remove(&start);
        }
    }

    /// Tells another replica something of all callers that can be here.
    fn say_of_all(&mut self, start: Timestamp, to: ReplicaId, say: CallerOp) {
        let (key, caller, window) = (self.key, self.shares.part, WindowId::starting(start));
        self.outbox.push((to, CallerUpdate { key, window, caller, given: 0, had: 0, owed: 0, say }));
    }
}
