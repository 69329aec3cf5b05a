//! Persistence of unspent rights, so that a restarted process can resume them (docs/algorithm.md section 13).
//!
//! Invariant: persisted rights are in no wallet, so they cannot be spent or transferred while they are stored. A share
//! is recorded as allocated before any of it can be spent. A [`StateStore`] does the writing.

pub(super) mod format;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use self::format::{Boot, PART, Rights, Saved};
use super::roster::Place;
use super::windows::account::Account;
use crate::quota::{Key, LimitId, MAX_LEAD, Timestamp, Unit, Window};
use crate::wallet::Wallets;

/// Rights move from the store to the wallet in blocks of the remaining amount divided by this number. A crash loses at
/// most two blocks, and spending a whole window takes about 60 writes.
const BLOCKS: u64 = 16;

/// Maximum number of window starts for which the member count is stored. Without that count, a restarted process takes
/// no share of a window that this process never touched.
const STARTS: usize = 256;

/// Storage that outlives the process.
pub trait Keep: fmt::Debug + Send {
    /// Overwrites the record at this index and returns whether that succeeded. After a failure, the store must ensure
    /// that none of its records is ever read again.
    fn write(&mut self, place: usize, part: &[u8; PART]) -> bool;
}

/// The rights persisted by this process, and those restored from the previous one.
#[derive(Debug)]
pub(super) struct Kept {
    to: Box<dyn Keep>,
    boot: Boot,
    /// The latest window start for which this process or a predecessor allocated a share.
    frozen: Timestamp,
    /// The record index and member count for each window start.
    census: BTreeMap<Timestamp, (usize, u64)>,
    parts: usize,
    free: Vec<usize>,
    found: BTreeMap<(LimitId, Unit), Vec<Found>>,
    /// For windows that start no later than this, a share that is missing from `restored` was never allocated. Zero if
    /// records are missing.
    untouched: Timestamp,
    /// The indices of a damaged file's records that [`Checkpoint::begin`] clears, in order.
    to_clear: Vec<usize>,
}

/// The rights that the previous process left in one window.
#[derive(Clone, Copy, Debug)]
struct Found {
    rights: Rights,
    place: usize,
    /// Whether an account of this process has taken them over.
    is_open: bool,
}

impl Found {
    fn is_of(&self, key: &Key, window: Window) -> bool {
        !self.is_open && self.rights.quota == key.quota.version() && self.rights.start == window.start()
    }
}

impl Kept {
    /// Resumes from the state that the previous process `saved`.
    pub(super) fn new(saved: Option<Saved>, boot: Boot, to: Box<dyn Keep>, now: Timestamp) -> Self {
        let Saved { frozen, rights, mut census, is_whole } = saved.unwrap_or_default();
        let places = rights.iter().map(|(place, _)| *place).chain(census.iter().map(|(place, ..)| *place));
        let parts = places.max().unwrap_or(0) + 1;
        let mut to_clear = Vec::new();
        if !is_whole {
            // Clear the member counts first. If they survived the repair, a later process would read an intact file and
            // conclude that the windows whose records were lost had never been touched.
            to_clear.extend(census.drain(..).map(|(place, ..)| place));
            let known: BTreeSet<usize> = rights.iter().map(|(place, _)| *place).chain(to_clear.clone()).collect();
            to_clear.extend((1..parts).filter(|place| !known.contains(place)));
        }
        let mut free = to_clear.clone();
        let mut found = BTreeMap::<_, Vec<Found>>::new();
        for (place, rights) in rights {
            // The boundary guard can charge a window for a short time after its end.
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

    /// Clears damaged records and writes this process's header. Returns whether the writes succeeded.
    pub(super) fn begin(&mut self) -> bool {
        let mut places = std::mem::take(&mut self.to_clear).into_iter();
        places.all(|place| self.to.write(place, &format::blank(place))) && self.put_head()
    }

    /// Persists the member counts for these window starts, and then that shares are allocated up to `frozen`. Returns
    /// whether the writes succeeded.
    pub(super) fn freeze(&mut self, frozen: Timestamp, census: BTreeMap<Timestamp, u64>) -> bool {
        let is_counted = census.into_iter().all(|(start, replicas)| self.count(start, replicas));
        self.frozen = frozen.max(self.frozen);
        is_counted && self.put_head()
    }

    /// Persists the member count for a window start, unless it is stored already. Returns whether it is stored.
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

    /// Returns the share of a window (or release step) that the previous process was entitled to but never allocated.
    /// It is an even split, because every replica with a share of that window counts the previous process as a member.
    pub(super) fn place_before(&self, key: &Key, instalment: Window) -> Option<Place> {
        let start = instalment.start();
        let (_, replicas) = self.census.get(&start).filter(|_| start <= self.untouched && key.quota.lifetime() == 1)?;
        let found = self.found.get(&(key.limit, key.quota.unit())).map_or(&[][..], Vec::as_slice);
        let is_dealt = found.iter().any(|found| found.rights.start < instalment.end() && start < found.rights.dealt);
        (!is_dealt).then_some(Place { replicas: *replicas, rank: None })
    }

    /// Returns the stored member count of the windows that begin at `start`.
    pub(super) fn replicas_at(&self, start: Timestamp) -> Option<u64> {
        self.census.get(&start).map(|(_, replicas)| *replicas)
    }

    /// Returns the rights that the previous process left in a window, unless this process has opened it already.
    pub(super) fn left_of(&self, key: &Key, window: Window) -> Option<u64> {
        let found = self.found.get(&(key.limit, key.quota.unit()))?;
        found.iter().find(|found| found.is_of(key, window)).map(|found| found.rights.left)
    }

    /// Persists that a share of a window was allocated. Returns whether the writes succeeded.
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

    /// Writes a window's record: the rights that are outside its wallet, and the time up to which shares are allocated.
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

    /// Returns the latest window start for which this process or a predecessor allocated a share.
    pub(super) const fn frozen(&self) -> Timestamp {
        self.frozen
    }

    /// Frees the record of a closed window.
    pub(super) fn close(&mut self, account: &Account) {
        self.free.extend(account.place.map(|place| place as usize));
    }

    /// Returns a free record index. It must be written before the next call.
    fn place(&mut self) -> usize {
        self.free.pop().unwrap_or(self.parts)
    }

    fn put(&mut self, place: usize, part: &[u8; PART]) -> bool {
        let is_last = place >= self.parts;
        self.parts = self.parts.max(place + 1);
        // Write an appended record before the header that counts it.
        self.to.write(place, part) && (!is_last || self.put_head())
    }

    /// Writes the header. Returns whether that succeeded.
    fn put_head(&mut self) -> bool {
        self.to.write(0, &format::head(self.boot, self.frozen, self.parts))
    }

    /// Restores the rights that the previous process left in a newly opened window. Returns whether it had a record.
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

    /// Moves rights so that the wallet holds `wanted` plus a block or two, if this replica has that much, and persists
    /// the rest. `typical` is the mean request size. Returns whether the writes succeeded.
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
            // Withdraw rights from the wallet before persisting them, so that they are never in both places.
            let spare = held as u64 - wanted - block;
            let is_written = !account.withdraw(spare, ring) || self.write(account, dealt, down + spare);
            if !is_written {
                account.refill(spare, ring);
            }
            return is_written;
        }
        true
    }

    /// Moves all remaining rights from a wallet into the store.
    pub(super) fn write_down(&mut self, account: &mut Account, ring: &Wallets) {
        let held = account.in_wallet(ring).max(0) as u64;
        if held > 0 && account.withdraw(held, ring) {
            let dealt = account.dealt_until();
            let left = account.kept + held;
            self.write(account, dealt, left);
        }
    }

    /// Discards the persisted rights of a window.
    pub(super) fn write_off(&mut self, account: &mut Account) {
        account.drop_kept();
        let dealt = account.dealt_until();
        self.write(account, dealt, 0);
    }
}
