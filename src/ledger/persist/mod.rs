//! Rights that are written down for the next process in this one's place (docs/algorithm.md section 13).
//!
//! Rights that are written down are in no wallet, so they cannot be spent or given away at the same time.
//! A share is written down as taken before any of it can be spent. Where the bytes go is a [`Keep`]'s.

pub(super) mod format;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use self::format::{Boot, PART, Rights, Saved};
use super::roster::Place;
use super::windows::account::Account;
use crate::quota::{Key, LimitId, MAX_LEAD, Timestamp, Unit, Window};
use crate::wallet::Wallets;

/// In how many blocks a wallet is given what is left. A crash loses two blocks at most, and while a window
/// is spent some sixty parts are written.
const BLOCKS: u64 = 16;

/// For how many starts of windows it is remembered how many replicas counted. The next process takes no
/// share of other windows that this one has not touched.
const STARTS: usize = 256;

/// Where bytes outlive the process.
pub trait Keep: fmt::Debug + Send {
    /// Writes a part over the one at this place. Returns whether it did; if not, no part may ever be
    /// read again.
    fn write(&mut self, place: usize, part: &[u8; PART]) -> bool;
}

/// The rights that are written down, and those that the process before left.
#[derive(Debug)]
pub(super) struct Kept {
    to: Box<dyn Keep>,
    boot: Boot,
    /// The latest window start of which a share was taken, by any process in this place.
    frozen: Timestamp,
    /// How many replicas count in windows that start then, and where that is written.
    census: BTreeMap<Timestamp, (usize, u64)>,
    parts: usize,
    free: Vec<usize>,
    found: BTreeMap<(LimitId, Unit), Vec<Found>>,
    /// Up to which start shares that are not among `found` were never taken: none if parts are
    /// missing.
    untouched: Timestamp,
    /// The places of a damaged state that [`Kept::begin`] clears, in order.
    to_clear: Vec<usize>,
}

/// What the process before left of a window.
#[derive(Clone, Copy, Debug)]
struct Found {
    rights: Rights,
    place: usize,
    /// Its account here goes on with it.
    is_open: bool,
}

impl Found {
    fn is_of(&self, key: &Key, window: Window) -> bool {
        !self.is_open && self.rights.quota == key.quota.version() && self.rights.start == window.start()
    }
}

impl Kept {
    /// Goes on with what the process before has `saved`.
    pub(super) fn new(saved: Option<Saved>, boot: Boot, to: Box<dyn Keep>, now: Timestamp) -> Self {
        let Saved { frozen, rights, mut census, is_whole } = saved.unwrap_or_default();
        let places = rights.iter().map(|(place, _)| *place).chain(census.iter().map(|(place, ..)| *place));
        let parts = places.max().unwrap_or(0) + 1;
        let mut to_clear = Vec::new();
        if !is_whole {
            // The member counts go first. If they outlived the damage, a later process would read a whole state and
            // conclude that the windows whose parts were lost had never been touched.
            to_clear.extend(census.drain(..).map(|(place, ..)| place));
            let known: BTreeSet<usize> = rights.iter().map(|(place, _)| *place).chain(to_clear.clone()).collect();
            to_clear.extend((1..parts).filter(|place| !known.contains(place)));
        }
        let mut free = to_clear.clone();
        let mut found = BTreeMap::<_, Vec<Found>>::new();
        for (place, rights) in rights {
            // Requests are charged to a window until an edge after its end.
            match rights.end.plus(MAX_LEAD) > now {
                true => {
                    found.entry((rights.limit, rights.unit)).or_default().push(Found { rights, place, is_open: false })
                }
                false => free.push(place),
            }
        }
        let census = census.into_iter().map(|(place, start, replicas)| (start, (place, replicas))).collect();
        let untouched = if is_whole { frozen } else { Timestamp::ZERO };
        Self { to, boot, frozen, census, parts, free, found, untouched, to_clear }
    }

    /// Makes the state whole, as that of this process. Returns whether it could be written.
    pub(super) fn begin(&mut self) -> bool {
        let mut places = std::mem::take(&mut self.to_clear).into_iter();
        places.all(|place| self.to.write(place, &format::blank(place))) && self.put_head()
    }

    /// Writes down how many replicas count in windows with these starts, and then that shares are taken up to `frozen`.
    /// Returns whether it did.
    pub(super) fn freeze(&mut self, frozen: Timestamp, census: BTreeMap<Timestamp, u64>) -> bool {
        let is_counted = census.into_iter().all(|(start, replicas)| self.count(start, replicas));
        self.frozen = frozen.max(self.frozen);
        is_counted && self.put_head()
    }

    /// Writes down how many replicas count in windows that start then, once. Returns whether it is written.
    fn count(&mut self, start: Timestamp, replicas: u64) -> bool {
        if self.census.contains_key(&start) {
            return true;
        }
        if self.census.len() >= STARTS {
            self.free.extend(self.census.pop_first().map(|(_, (place, _))| place));
        }
        let at = self.place();
        self.census.insert(start, (at, replicas));
        self.put(at, &format::census(at, start, replicas))
    }

    /// Returns the part of an instalment that the process before was entitled to and never took. It is an
    /// even part, because all replicas that have a share of windows starting then count it.
    pub(super) fn place_before(&self, key: &Key, instalment: Window) -> Option<Place> {
        let start = instalment.start();
        let (_, replicas) = self.census.get(&start).filter(|_| start <= self.untouched && key.quota.lifetime() == 1)?;
        let found = self.found.get(&(key.limit, key.quota.unit())).map_or(&[][..], Vec::as_slice);
        let is_dealt = found.iter().any(|found| found.rights.start < instalment.end() && start < found.rights.dealt);
        (!is_dealt).then_some(Place { replicas: *replicas, rank: None })
    }

    /// Returns how many replicas count in windows that start then, if that is stored.
    pub(super) fn replicas_at(&self, start: Timestamp) -> Option<u64> {
        self.census.get(&start).map(|(_, replicas)| *replicas)
    }

    /// Returns what the process before left of a window, if it touched it and this one has not yet.
    pub(super) fn left_of(&self, key: &Key, window: Window) -> Option<u64> {
        let found = self.found.get(&(key.limit, key.quota.unit()))?;
        found.iter().find(|found| found.is_of(key, window)).map(|found| found.rights.left)
    }

    /// Writes down that a share of a window was taken. Returns whether it did.
    pub(super) fn take(&mut self, account: &mut Account, instalment: Window, place: Place) -> bool {
        let start = instalment.start();
        let is_new = start > self.frozen;
        self.frozen = start.max(self.frozen);
        if !account.is_kept() {
            return !is_new || self.put_head();
        }
        self.count(start, place.replicas)
            && self.write(account, instalment.end(), account.kept)
            && (!is_new || self.put_head())
    }

    /// Writes down what of a window is in no wallet, and up to where its shares are taken.
    fn write(&mut self, account: &mut Account, dealt: Timestamp, left: u64) -> bool {
        let place = *account.place.get_or_insert_with(|| self.place() as u32) as usize;
        let Key { limit, quota } = account.key;
        let start = account.window.start();
        let end = account.window.end();
        let rights = Rights { limit, unit: quota.unit(), quota: quota.version(), start, end, dealt, left };
        let is_written = self.put(place, &rights.part(place));
        if is_written {
            account.kept = left;
        }
        is_written
    }

    /// Returns the latest window start of which a share was taken in this place.
    pub(super) const fn frozen(&self) -> Timestamp {
        self.frozen
    }

    /// Frees the place of a window that has closed.
    pub(super) fn close(&mut self, account: &Account) {
        self.free.extend(account.place.map(|place| place as usize));
    }

    /// Returns a place that must be written next.
    fn place(&mut self) -> usize {
        self.free.pop().unwrap_or(self.parts)
    }

    fn put(&mut self, place: usize, part: &[u8; PART]) -> bool {
        let is_last = place >= self.parts;
        self.parts = self.parts.max(place + 1);
        // A new part counts once it is there.
        self.to.write(place, part) && (!is_last || self.put_head())
    }

    /// Writes down what concerns no single window. Returns whether it did.
    fn put_head(&mut self) -> bool {
        self.to.write(0, &format::head(self.boot, self.frozen, self.parts))
    }

    /// Gives a window that was just opened what the process before left of it. Returns whether there was
    /// something.
    pub(super) fn go_on_with(&mut self, account: &mut Account) -> bool {
        let found = self.found.get_mut(&(account.key.limit, account.key.quota.unit()));
        let mut found = found.into_iter().flatten();
        let Some(found) = found.find(|found| found.is_of(&account.key, account.window)) else { return false };
        found.is_open = true;
        let slices = account.key.quota.slices();
        let instalments = (0..slices.instalments).map(|index| slices.instalment_of(account.window, index));
        account.dealt = instalments.take_while(|instalment| instalment.end() <= found.rights.dealt).count() as u32;
        account.go_on_with(found.rights.left, found.place);
        true
    }

    /// Sees to it that a wallet holds `wanted`, if this replica has as much, and a block or two besides. The
    /// rest is written down. Returns whether that could be written. `typical`: the mean request.
    pub(super) fn spread(&mut self, account: &mut Account, ring: &Wallets, typical: u64, wanted: u64) -> bool {
        let held = account.in_wallet(ring);
        let down = account.kept;
        let owned = (held + down as i64).max(0) as u64;
        let block = (owned / BLOCKS).max(2 * typical).max(1);
        let short = (wanted as i64 - held).max(0) as u64;
        let fits = ring.balance(account.window.number()) + down as i64 >= wanted as i64;
        let dealt = account.dealt_until();
        if down > 0 && (held < 0 || short > 0 && fits || held < (block / 2) as i64) {
            let taken = block.max(short).min(down);
            let is_written = self.write(account, dealt, down - taken);
            if is_written {
                account.refill(taken, ring);
            }
            return is_written;
        }
        if held > 0 && held as u64 > wanted.saturating_add(2 * block) {
            // Rights leave the wallet before they are written down, so that they are never in both.
            let spare = held as u64 - wanted - block;
            let is_written = !account.withdraw(spare, ring) || self.write(account, dealt, down + spare);
            if !is_written {
                account.refill(spare, ring);
            }
            return is_written;
        }
        true
    }

    /// Takes all that is left out of a wallet and writes it down.
    pub(super) fn write_down(&mut self, account: &mut Account, ring: &Wallets) {
        let held = account.in_wallet(ring).max(0) as u64;
        if held > 0 && account.withdraw(held, ring) {
            let dealt = account.dealt_until();
            let left = account.kept + held;
            self.write(account, dealt, left);
        }
    }

    /// Gives up what is written down of a window.
    pub(super) fn write_off(&mut self, account: &mut Account) {
        account.drop_kept();
        let dealt = account.dealt_until();
        self.write(account, dealt, 0);
    }
}
