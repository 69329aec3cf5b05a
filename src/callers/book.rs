//! Where accounts stand: by their window, and in it by their caller.
//!
//! Knows that few windows are open at once, who has a place in each, and of an account its balance alone. The invariant it keeps:
//! what is asked of all callers of a window comes in the order of their ids, so that one seed gives one order of messages.

use std::collections::BTreeMap;

use super::account::Account;
use super::by_caller::ByCaller;
use crate::quota::{CallerId, Timestamp, Window};

/// An account's name: by window, so that those to be forgotten stand first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) start: Timestamp,
    pub(super) caller: CallerId,
}

/// See the [file's docs](self).
#[derive(Debug, Default)]
pub(super) struct Book {
    pages: BTreeMap<Timestamp, Page>,
    former: Former,
}

/// The accounts of one window.
#[derive(Debug, Default)]
struct Page {
    accounts: ByCaller<Entry>,
    /// How many of them had none in the window before.
    new_callers: usize,
}

/// An account's place in the table.
#[derive(Debug)]
struct Entry {
    /// Memory of its own: a table of accounts would take up to twice as much when it has just grown.
    account: Box<Account>,
    /// The till of requests that have no kept handle: what is left of the account's balance, or [`CLOSED`]. It spares them the
    /// account's memory, which among 100,000 callers is in no cache.
    till: i64,
}

const CLOSED: i64 = -1;

impl Entry {
    /// Returns what the till has served, and the account's balance still has.
    fn taken(&self) -> u64 {
        u64::try_from(self.till).map_or(0, |left| self.account.free() - left)
    }

    /// Closes the till, and returns the account, charged with what that has served.
    fn whole(&mut self) -> &mut Account {
        if let taken @ 1.. = self.taken() {
            self.account.take(taken);
        }
        self.till = CLOSED;
        &mut self.account
    }
}

/// The callers of the window that was forgotten last, in the order of their ids.
#[derive(Debug, Default)]
struct Former {
    start: Timestamp,
    all: Vec<CallerId>,
    /// Those for which several replicas asked.
    crowded: Vec<CallerId>,
}

impl Book {
    fn entry(&self, name: Name) -> Option<&Entry> {
        self.pages.get(&name.start)?.accounts.get(name.caller)
    }

    #[inline]
    fn entry_mut(&mut self, name: Name) -> Option<&mut Entry> {
        self.pages.get_mut(&name.start)?.accounts.get_mut(name.caller)
    }

    /// Returns an account for all but its balance, which may still have what [`Book::take`] has spent.
    pub(super) fn get(&self, name: Name) -> Option<&Account> {
        self.entry(name).map(|entry| &*entry.account)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, name: Name) -> Option<&mut Account> {
        self.entry_mut(name).map(Entry::whole)
    }

    /// Returns what a caller can spend here.
    pub(super) fn spendable(&self, name: Name) -> u64 {
        self.entry(name).map_or(0, |entry| entry.account.spendable(name.start) - entry.taken())
    }

    /// Fills the till of a kept handle, or else the one of [`Book::take`], unless other replicas wait for the balance.
    pub(super) fn fill_till(&mut self, caller: CallerId, window: Window) {
        let Some(entry) = self.entry_mut(Name { start: window.start(), caller }) else { return };
        let account = entry.whole();
        if account.others.iter().all(|other| other.need == 0) {
            account.fill_till(window);
            if account.has_come_again() && account.free() > 0 {
                entry.till = account.free() as i64;
            }
        }
    }

    /// Reserves for a request without a kept handle, if its till has enough.
    #[inline]
    pub(super) fn take(&mut self, name: Name, amount: u64) -> bool {
        let Some(entry) = self.entry_mut(name) else { return false };
        let fits = u64::try_from(entry.till).is_ok_and(|left| left >= amount);
        if fits {
            entry.till -= amount as i64;
        }
        fits
    }

    /// Opens an account that is not open, if its window has room among the `most`. The callers of the window that starts at
    /// `before` keep their places, so that a flood of new ones takes none of them.
    pub(super) fn open(&mut self, name: Name, before: Timestamp, most: usize) {
        let (kept, was_crowded) = if self.former.start == before && !self.former.all.is_empty() {
            let Former { all, crowded, .. } = &self.former;
            (all.len(), all.binary_search(&name.caller).ok().map(|_| crowded.binary_search(&name.caller).is_ok()))
        } else {
            (self.len(before), self.get(Name { start: before, ..name }).map(Account::is_crowded))
        };
        let page = self.pages.entry(name.start).or_default();
        let has_room = match was_crowded {
            // Clocks differ, so the window before may have filled up after new callers came to this one.
            Some(_) => page.accounts.len() < most.saturating_mul(2),
            None => kept + page.new_callers < most,
        };
        if has_room {
            page.new_callers += usize::from(was_crowded.is_none());
            page.accounts.insert(
                name.caller,
                Entry { account: Box::new(Account::new(was_crowded == Some(true))), till: CLOSED },
            );
        }
    }

    /// Returns how many accounts there are in a window.
    pub(super) fn len(&self, start: Timestamp) -> usize {
        self.pages.get(&start).map_or(0, |page| page.accounts.len())
    }

    /// Returns the first window that has accounts.
    pub(super) fn first(&self) -> Option<Timestamp> {
        self.pages.first_key_value().map(|(start, _)| *start)
    }

    /// Forgets the accounts of a window, and keeps the names of their callers for the next one.
    pub(super) fn forget(&mut self, start: Timestamp) {
        self.former =
            Former { start, all: self.callers(start, |_| true), crowded: self.callers(start, Account::is_crowded) };
        self.pages.remove(&start);
    }

    /// Returns the callers of a window that have an account of which this is true.
    pub(super) fn callers(&self, start: Timestamp, is_meant: impl Fn(&Account) -> bool) -> Vec<CallerId> {
        let all = self.pages.get(&start).into_iter().flat_map(|page| page.accounts.iter());
        let mut callers: Vec<CallerId> =
            all.filter(|(_, entry)| is_meant(&entry.account)).map(|(caller, _)| *caller).collect();
        callers.sort_unstable();
        callers
    }

    /// Returns all accounts, each with the start of its window.
    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = (Timestamp, &mut Account)> {
        let pages = self.pages.iter_mut();
        pages.flat_map(|(start, page)| page.accounts.values_mut().map(|entry| (*start, entry.whole())))
    }
}
