//! Where accounts stand: by their window, and in it by their caller.
//!
//! Knows that few windows are open at once, and who has a place in each. Must not know what an account holds. The invariant it keeps:
//! what is asked of all callers of a window comes in the order of their ids, so that one seed gives one order of messages.

#![expect(clippy::disallowed_types, reason = "its order is not seen outside: callers are sorted")]

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, Hasher, RandomState};

use super::account::Account;
use crate::quota::{CallerId, Timestamp};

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
    accounts: HashMap<CallerId, Slot, Keyed>,
    /// How many of them had none in the window before.
    newcomers: usize,
}

/// An account's place in the table.
#[derive(Debug)]
struct Slot {
    /// Memory of its own: a table of accounts would take up to twice as much when it has just grown.
    account: Box<Account>,
    /// What is left of the account's balance since that was laid out here, or -1. Among 100,000 callers it spares a request the
    /// account's memory, which is in no cache.
    laid_out: i64,
}

impl Slot {
    /// Returns the account, charged with what was taken here.
    fn whole(&mut self) -> &mut Account {
        if let Ok(left) = u64::try_from(std::mem::replace(&mut self.laid_out, -1))
            && left < self.account.free()
        {
            self.account.take(self.account.free() - left);
        }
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
    #[inline]
    fn slot(&mut self, name: Name) -> Option<&mut Slot> {
        self.pages.get_mut(&name.start)?.accounts.get_mut(&name.caller)
    }

    /// Returns an account for all but its balance, which may still have what [`Book::take`] has spent.
    pub(super) fn get(&self, name: Name) -> Option<&Account> {
        self.pages.get(&name.start)?.accounts.get(&name.caller).map(|slot| &*slot.account)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, name: Name) -> Option<&mut Account> {
        self.slot(name).map(Slot::whole)
    }

    /// Lets [`Book::take`] spend an account's balance, until the account is asked for by [`Book::get_mut`].
    pub(super) fn lay_out(&mut self, name: Name) {
        if let Some(slot) = self.slot(name)
            && slot.whole().free() > 0
        {
            slot.laid_out = slot.account.free() as i64;
        }
    }

    /// Reserves from what is laid out, if it fits.
    #[inline]
    pub(super) fn take(&mut self, name: Name, amount: u64) -> bool {
        let Some(slot) = self.slot(name) else { return false };
        let fits = u64::try_from(slot.laid_out).is_ok_and(|left| left >= amount);
        if fits {
            slot.laid_out -= amount as i64;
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
            // Clocks differ, so the window before may have filled up after newcomers came to this one.
            Some(_) => page.accounts.len() < most.saturating_mul(2),
            None => kept + page.newcomers < most,
        };
        if has_room {
            page.newcomers += usize::from(was_crowded.is_none());
            page.accounts
                .insert(name.caller, Slot { account: Box::new(Account::new(was_crowded == Some(true))), laid_out: -1 });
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
        let all = self.pages.get(&start).into_iter().flat_map(|page| &page.accounts);
        let mut callers: Vec<CallerId> =
            all.filter(|(_, slot)| is_meant(&slot.account)).map(|(caller, _)| *caller).collect();
        callers.sort_unstable();
        callers
    }

    /// Returns all accounts, each with the start of its window.
    pub(super) fn all_mut(&mut self) -> impl Iterator<Item = (Timestamp, &mut Account)> {
        let pages = self.pages.iter_mut();
        pages.flat_map(|(start, page)| page.accounts.values_mut().map(|slot| (*start, slot.whole())))
    }
}

/// Finds a caller's place by one multiplication, because its id is a hash already. The key is secret, so that nobody can search
/// for values that share a place.
#[derive(Clone, Copy)]
struct Keyed(u128);

impl Default for Keyed {
    fn default() -> Self {
        let secret = RandomState::new();
        Self((u128::from(secret.hash_one(0)) << 64) | u128::from(secret.hash_one(1)))
    }
}

impl BuildHasher for Keyed {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        *self
    }
}

impl Hasher for Keyed {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u128((*byte).into()));
    }

    fn write_u128(&mut self, bits: u128) {
        let keyed = self.0 ^ bits;
        self.0 = (keyed >> 64) * u128::from(keyed as u64);
    }

    fn finish(&self) -> u64 {
        (self.0 >> 64) as u64 ^ self.0 as u64
    }
}
