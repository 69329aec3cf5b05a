//! The table of callers' accounts, by window and then by caller.
//!
//! Lists of callers are sorted by id, so that one simulator seed gives one order of messages.

use std::collections::BTreeMap;

use super::account::Account;
use crate::quota::{CallerId, Timestamp};

/// One window's accounts. They are boxed, because a table that has just grown is half empty.
///
/// Caller names come from outside, so the hasher must stay the standard one, whose random key prevents chosen
/// collisions.
#[expect(clippy::disallowed_types, reason = "lookups are on the request path; `callers` sorts what it returns")]
type AccountMap = std::collections::HashMap<CallerId, Box<Account>>;

/// The key of an account. Sorted by window first, so that the oldest accounts come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) start: Timestamp,
    pub(super) caller: CallerId,
}

/// The accounts of all open windows.
#[derive(Debug, Default)]
pub(super) struct Book {
    pages: BTreeMap<Timestamp, Page>,
    former: Former,
}

/// The accounts of one window.
#[derive(Debug, Default)]
struct Page {
    accounts: AccountMap,
    /// The number of callers that had no account in the previous window.
    new_callers: usize,
}

/// The callers of the most recently expired window, sorted by id.
#[derive(Debug, Default)]
struct Former {
    start: Timestamp,
    all: Vec<CallerId>,
    /// The callers for which several replicas needed rights.
    crowded: Vec<CallerId>,
}

impl Book {
    pub(super) fn get(&self, name: Name) -> Option<&Account> {
        self.pages.get(&name.start)?.accounts.get(&name.caller).map(Box::as_ref)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, name: Name) -> Option<&mut Account> {
        self.pages.get_mut(&name.start)?.accounts.get_mut(&name.caller).map(Box::as_mut)
    }

    /// Creates an account, unless its window has reached the maximum number of callers. Capacity is reserved for the
    /// callers of the previous window, which starts at `before`, so that a flood of new callers cannot displace them.
    pub(super) fn open(&mut self, name: Name, before: Timestamp, most: usize) {
        let (kept, was_crowded) = if self.former.start == before && !self.former.all.is_empty() {
            let Former { all, crowded, .. } = &self.former;
            (all.len(), all.binary_search(&name.caller).ok().map(|_| crowded.binary_search(&name.caller).is_ok()))
        } else {
            (self.len(before), self.get(Name { start: before, ..name }).map(Account::is_crowded))
        };
        let page = self.pages.entry(name.start).or_default();
        let has_room = match was_crowded {
            // Allow extra capacity. Because clocks differ, the previous window may have filled up after new callers
            // entered this one.
            Some(_) => page.accounts.len() < most.saturating_mul(2),
            None => kept + page.new_callers < most,
        };
        if has_room {
            page.new_callers += usize::from(was_crowded.is_none());
            page.accounts.insert(name.caller, Box::new(Account::new(was_crowded == Some(true))));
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

    /// Drops the accounts of a window, but remembers their caller ids for the next window.
    pub(super) fn forget(&mut self, start: Timestamp) {
        self.former =
            Former { start, all: self.callers(start, |_| true), crowded: self.callers(start, Account::is_crowded) };
        self.pages.remove(&start);
    }

    /// Returns the sorted ids of the callers in a window whose accounts match the predicate.
    pub(super) fn callers(&self, start: Timestamp, is_meant: impl Fn(&Account) -> bool) -> Vec<CallerId> {
        let all = self.pages.get(&start).into_iter().flat_map(|page| page.accounts.iter());
        let mut callers: Vec<CallerId> =
            all.filter(|(_, account)| is_meant(account)).map(|(caller, _)| *caller).collect();
        callers.sort_unstable();
        callers
    }

    /// Returns all accounts, each with the start of its window. Their order differs from run to run.
    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = (Timestamp, &mut Account)> {
        let pages = self.pages.iter_mut();
        pages.flat_map(|(start, page)| page.accounts.values_mut().map(|account| (*start, account.as_mut())))
    }
}
