//! The table of callers' accounts, by window and then by caller.
//!
//! Lists of callers are sorted by id, so that one simulator seed gives one order of messages.

use std::collections::BTreeMap;

use super::account::Account;
use super::id_hash::IdHash;
use crate::quota::{CallerId, Timestamp};

/// One window's accounts. They are boxed, because a table that has just grown is half empty.
///
/// Caller names come from outside, so the hasher must have a random key, which prevents chosen collisions.
#[expect(clippy::disallowed_types, reason = "lookups are on the request path; `callers` sorts what it returns")]
type AccountMap = std::collections::HashMap<CallerId, Box<Account>, IdHash>;

/// The key of an account. Sorted by window first, so that the oldest accounts come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AccountKey {
    pub(super) start: Timestamp,
    pub(super) caller: CallerId,
}

/// The accounts of all open windows.
#[derive(Debug, Default)]
pub(super) struct AccountTable {
    windows: BTreeMap<Timestamp, WindowAccounts>,
    expired: ExpiredWindow,
}

/// The accounts of one window.
#[derive(Debug, Default)]
struct WindowAccounts {
    accounts: AccountMap,
    /// The number of callers that had no account in the previous window.
    new_callers: usize,
}

/// The callers of the most recently expired window, sorted by id.
#[derive(Debug, Default)]
struct ExpiredWindow {
    start: Timestamp,
    all: Vec<CallerId>,
    /// The callers for which several replicas needed rights.
    contended: Vec<CallerId>,
}

impl AccountTable {
    pub(super) fn get(&self, name: AccountKey) -> Option<&Account> {
        self.windows.get(&name.start)?.accounts.get(&name.caller).map(Box::as_ref)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, name: AccountKey) -> Option<&mut Account> {
        self.windows.get_mut(&name.start)?.accounts.get_mut(&name.caller).map(Box::as_mut)
    }

    /// Creates an account, unless its window has reached the maximum number of callers. Capacity is reserved for the
    /// callers of the previous window, which starts at `before`, so that a flood of new callers cannot displace them.
    pub(super) fn open(&mut self, name: AccountKey, before: Timestamp, max_callers: usize) {
        // `kept` is the number of callers in the previous window. `was_contended` is `None` if this one was not there.
        // If that window has already expired, both come from the list of its callers that outlives the accounts.
        let (kept, was_contended) = if self.expired.start == before && !self.expired.all.is_empty() {
            let ExpiredWindow { all, contended, .. } = &self.expired;
            let was_present = all.binary_search(&name.caller).is_ok();
            (all.len(), was_present.then(|| contended.binary_search(&name.caller).is_ok()))
        } else {
            (self.len(before), self.get(AccountKey { start: before, ..name }).map(Account::is_contended))
        };

        let page = self.windows.entry(name.start).or_default();
        let has_room = match was_contended {
            // A caller from the previous window may exceed the maximum. Because clocks differ, it may have entered that
            // window after new callers had already taken the free places in this one.
            Some(_) => page.accounts.len() < max_callers.saturating_mul(2),
            None => kept + page.new_callers < max_callers,
        };

        if has_room {
            page.new_callers += usize::from(was_contended.is_none());
            page.accounts.insert(name.caller, Box::new(Account::new(was_contended == Some(true))));
        }
    }

    /// Returns how many accounts there are in a window.
    pub(super) fn len(&self, start: Timestamp) -> usize {
        self.windows.get(&start).map_or(0, |page| page.accounts.len())
    }

    /// Returns the first window that has accounts.
    pub(super) fn first(&self) -> Option<Timestamp> {
        self.windows.first_key_value().map(|(start, _)| *start)
    }

    /// Drops the accounts of a window, but remembers their caller ids for the next window.
    pub(super) fn forget(&mut self, start: Timestamp) {
        self.expired = ExpiredWindow {
            start,
            all: self.callers(start, |_| true),
            contended: self.callers(start, Account::is_contended),
        };
        self.windows.remove(&start);
    }

    /// Returns the sorted ids of the callers in a window whose accounts match the predicate.
    pub(super) fn callers(&self, start: Timestamp, predicate: impl Fn(&Account) -> bool) -> Vec<CallerId> {
        let all = self.windows.get(&start).into_iter().flat_map(|page| page.accounts.iter());
        let mut callers: Vec<CallerId> =
            all.filter(|(_, account)| predicate(account)).map(|(caller, _)| *caller).collect();
        callers.sort_unstable();
        callers
    }

    /// Returns all accounts, each with the start of its window. Their order differs from run to run.
    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = (Timestamp, &mut Account)> {
        let pages = self.windows.iter_mut();
        pages.flat_map(|(start, page)| page.accounts.values_mut().map(|account| (*start, account.as_mut())))
    }
}
