//! Charges from outside, which no permit holds: somebody else admits the requests, and tells amounts alone.
//!
//! Knows where an amount can be given back. Must not know whose request it was. The invariant it keeps: never more is given back
//! than was charged in the window, so no rights come out of nothing.

use super::{Accounts, Charge};
use crate::callers::table::Name;
use crate::ledger::{Fleet, Say, Shared};
use crate::quota::{CallerId, Timestamp};

/// Among those who were asked: the amount comes back from one of them.
const RETURNED: u64 = 1 << 63;

/// The most that one charge or refund counts. It is above every limit, and small enough that an account records the
/// charge in full, so that an equal refund does not also cancel earlier usage.
const MAX_AMOUNT: u64 = 1 << 48;

impl Accounts {
    /// Charges an amount in the running window, whether or not there are rights for it. Returns whether there was room for the
    /// caller.
    pub(crate) fn charge(
        &mut self,
        (caller, limit): (CallerId, u64),
        amount: u64,
        fleet: &Fleet,
        now: Timestamp,
    ) -> bool {
        let now = self.advance(now);
        let start = self.window_at(now).start();
        let has_room = self.open(Name { start, caller }, limit, fleet);
        if has_room {
            self.settle(Charge { caller, start, reserved: 0, used: amount.min(MAX_AMOUNT) }, fleet, now);
        }
        has_room
    }

    /// Gives back an amount of what was charged in the running window. What was not charged here goes to those who may have
    /// charged it, by way of the caller's home.
    pub(crate) fn give_back(&mut self, (caller, limit): (CallerId, u64), amount: u64, fleet: &Fleet, now: Timestamp) {
        let now = self.advance(now);
        let name = Name { start: self.window_at(now).start(), caller };
        if self.open(name, limit, fleet) {
            let rest = self.take_back(name, amount.min(MAX_AMOUNT), fleet);
            self.pass_on(name, rest, None, fleet);
        }
    }

    /// Takes what another replica could not give back, and whom the home has asked already.
    pub(super) fn hear_unplaced(&mut self, name: Name, place: usize, (total, asked): (u64, u64), fleet: &Fleet) {
        let Some(account) = self.accounts.get_mut(name) else { return };
        let other = &mut account.others[place];
        let new = other.unplaced.hear(total);
        other.holds = true; // Its account is open, so it may have taken a share.
        let rest = self.take_back(name, new, fleet);
        self.pass_on(name, rest, Some((place, asked)), fleet);
    }

    /// Gives back at most what was charged here; returns the rest.
    fn take_back(&mut self, name: Name, amount: u64, fleet: &Fleet) -> u64 {
        let Some(account) = self.accounts.get_mut(name) else { return amount };
        account.empty_till(name.start);
        let placed = amount.min(account.used);
        let charge = Charge { caller: name.caller, start: name.start, reserved: placed, used: 0 };
        self.settle(charge, fleet, self.now);
        amount - placed
    }

    /// Tells the caller's home of what could not be given back here; or, where this is the home, those who were given rights, one after
    /// the other. What comes back from all of them was never charged.
    fn pass_on(&mut self, name: Name, mut rest: u64, from: Option<(usize, u64)>, fleet: &Fleet) {
        let home = fleet.home(name.caller, fleet.basis(&self.key, name.start));
        let Some(account) = self.accounts.get_mut(name).filter(|_| rest > 0) else { return };
        let mut told = Vec::new();
        if home != fleet.me() {
            match from {
                None => told.push((account.place_of(home), std::mem::take(&mut rest), 0)),
                Some((place, asked)) if asked & RETURNED == 0 && asked > 0 => {
                    told.push((place, std::mem::take(&mut rest), asked | RETURNED));
                }
                Some(_) => {}
            }
        } else {
            let asked = from.map_or(0, |(place, asked)| asked & !RETURNED | bit(place));
            let Name { caller, start } = name;
            let start = fleet.basis(&self.key, start);
            let holders = fleet.holders(Shared { caller, start, amount: account.limit, holders: self.shares.holders });
            holders.iter().for_each(|holder| account.expect_share_at(*holder));
            let share = account.limit.div_ceil(holders.len().max(2) as u64);
            let others = account.others.iter().enumerate().filter(|(place, _)| bit(*place) & !asked != 0);
            let others = others.map(|(place, other)| {
                let dealt = if holders.contains(&other.id) { share } else { 0 };
                (other.may_have_used(dealt), place)
            });
            let mut others: Vec<(u64, usize)> = others.collect();
            others.sort_unstable_by_key(|(most, _)| std::cmp::Reverse(*most));
            for (most, place) in others {
                let part = rest.min(most);
                rest -= part;
                told.extend((part > 0).then_some((place, part, asked | bit(place))));
            }
        }
        for (place, part, asked) in told {
            let Some(account) = self.accounts.get_mut(name) else { return };
            let total = account.others[place].unplaced.tell(part);
            self.tell(name, place, Say::Unplaced { total, asked }, fleet);
        }
        self.unplaced = self.unplaced.saturating_add(rest);
    }
}

/// Returns the bit of another replica among those who were asked; none of those beyond the 63rd, which are not.
fn bit(place: usize) -> u64 {
    if place < 63 { 1 << place } else { 0 }
}
