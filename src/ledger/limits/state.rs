//! What the ledger keeps of one quota of a limit.

use crate::ledger::collections::vec_map::Few;
use crate::ledger::limits::classes::Shared;
use crate::ledger::windows::account::Account;
use crate::ledger::windows::carry::Carry;
use crate::quota::{Claim, ClassNo, Key, KeyNo, LimitNo, Mode, Slices, Timestamp, Window};
use crate::wallet::{self, Edge, Wallets};

/// Amounts of one key since this replica started, in units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Reserved here.
    pub admitted: u64,
    /// Refunded here.
    pub refunded: u64,
    /// Spent here out of the mode's allowance and not covered by rights when the window
    /// closed: over all replicas, at least what a window was over its limit.
    pub overshoot: u64,
    /// Used beyond all rights left in its window, and beyond what the mode allows.
    pub uncovered: u64,
}

/// A part of this replica's share that was not dealt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldBack {
    /// The number of the window.
    pub(crate) window: u64,
    /// The whole share.
    pub(crate) share: u64,
    /// What of it was not dealt by now.
    pub(crate) amount: u64,
}

/// One quota of a limit, in all its versions. Another amount is another version with the same
/// windows, so handles, wallets and permits stay valid when the amount changes.
#[derive(Debug)]
pub(crate) struct KeyState {
    /// The latest version. The others have the same unit and windows.
    pub(crate) key: Key,
    /// The slices of the latest version. Only their amount can differ in another one.
    pub(crate) slices: Slices,
    /// The amount of each version that an open or a later window is counted in, with the start of the
    /// first such window. The last entry is that of `key`.
    pub(crate) versions: Vec<(Timestamp, u64)>,
    /// Whether [`Limits::key_of`](super::Limits::key_of) finds it. A later quota with the same windows
    /// takes its place there.
    pub(crate) is_found: bool,
    pub(crate) limit: LimitNo,
    /// The quota that it replaces when it starts.
    pub(crate) follows: Option<KeyNo>,
    /// The mode of windows that open from now on.
    pub(crate) mode: Mode,
    /// Whether requests here are checked against it. Otherwise it is held for peers.
    pub(crate) own: bool,
    /// When requests here stop being checked against it because quotas in other units replace it. Its
    /// windows go on: they keep what was charged to them, and peers may still enforce it.
    pub(crate) lifted: Timestamp,
    pub(crate) ring: Wallets,
    pub(crate) open: Few<Account>,
    /// What a bucket carries from slice to slice; `None` for other kinds, whose rights end with the window.
    pub(crate) carry: Option<Box<Carry>>,
    /// Units offered per second, admitted or not, smoothed over one second.
    pub(crate) demand: u64,
    /// What rounding `demand` down left over, in thousandths of a unit per second.
    pub(crate) demand_rest: u16,
    /// The mean request in units, smoothed over 16 requests that took the slow path.
    pub(crate) typical: u64,
    /// When the first request came, here or elsewhere, in the latest window that had one.
    pub(crate) used_from: Timestamp,
    /// What was not dealt of a window, because the upstream lets less through.
    pub(crate) held_back: Option<Box<HeldBack>>,
    /// What is kept for classes of callers, if there are any.
    pub(crate) shared: Option<Box<Shared>>,
    /// The sums of all windows that have closed.
    pub(crate) closed: Counters,
}

impl KeyState {
    pub(crate) fn new(key: Key, limit: LimitNo, mode: Mode, own: bool, from: Timestamp) -> Self {
        let slices = key.quota.slices();
        let first = slices.grid.window_at(from);
        let first = first.number() + u64::from(first.start() < from);
        Self {
            key,
            slices,
            versions: vec![(from, key.quota.amount())],
            is_found: true,
            limit,
            follows: None,
            mode,
            own,
            lifted: Timestamp::NEVER,
            ring: Wallets::new(from),
            open: Few::default(),
            carry: (!slices.guarded).then(|| Box::new(Carry::new(slices.lifetime, first))),
            demand: 0,
            demand_rest: 0,
            typical: 0,
            used_from: Timestamp::ZERO,
            held_back: None,
            shared: None,
            closed: Counters::default(),
        }
    }

    /// Makes this the latest version. It may differ in the amount only.
    pub(crate) fn set_latest(&mut self, key: Key) {
        self.key = key;
        self.slices = key.quota.slices();
    }

    /// Returns the version that windows starting at `start` are counted in.
    pub(crate) fn version_at(&self, start: Timestamp) -> Key {
        self.version(self.versions.iter().rposition(|(from, _)| *from <= start).unwrap_or(0))
    }

    /// Returns the version at this place of `versions`.
    pub(crate) fn version(&self, place: usize) -> Key {
        Key { quota: self.key.quota.with_amount(self.versions[place].1), ..self.key }
    }

    /// Returns when requests here stop being checked against this quota.
    pub(crate) fn ends(&self) -> Timestamp {
        self.ring.until().min(self.lifted)
    }

    /// Returns a window's mode. An open window keeps the one it was opened with.
    pub(crate) fn mode_in(&self, window: Window) -> Mode {
        self.open.get(&window.number()).map_or(self.mode, |account| account.mode)
    }

    /// Returns the version that a window is counted in, or `None` if this quota is not in force then.
    pub(crate) fn version_in(&self, window: Window) -> Option<Key> {
        self.ring.is_in_force(window.start()).then(|| self.version_at(window.start()))
    }

    /// Returns what can be spent here in the window with this number, with the allowance of `elastic`.
    /// Negative is debt.
    pub(crate) fn balance(&self, number: u64) -> i64 {
        self.ring.balance(number) + self.open.get(&number).map_or(0, |account| account.kept as i64)
    }

    /// Says whether no request may take from a window's wallet without the ledger: the window is over,
    /// or a change of limits ends it early, which a hit does not see.
    pub(crate) fn is_shut_to_hits(&self, window: Window, now: Timestamp) -> bool {
        window.end() <= now || window.end() > self.ring.until()
    }

    /// Says whether a change of limits has ended a window early. Nobody may spend what is left in it,
    /// because the next version deals the same time again.
    pub(crate) fn is_cut_off(&self, window: Window, now: Timestamp) -> bool {
        let until = self.ring.until();
        window.end() > until && until <= now
    }

    /// Returns the windows that a reservation at `at` is charged to.
    pub(crate) fn windows(&self, at: Timestamp, edge: Edge) -> impl Iterator<Item = Window> + Clone + use<> {
        wallet::windows(self.ring.of(ClassNo::DEFAULT), &self.slices, at, edge)
    }

    /// Returns when time alone changes something next: the quota comes into force, its window ends or
    /// it stops being in force.
    pub(crate) fn next_change(&self, now: Timestamp) -> Timestamp {
        if now < self.ring.from() { self.ring.from() } else { self.window_at(now).end().min(self.ring.until()) }
    }

    /// Returns the window that `now` falls into.
    pub(crate) fn window_at(&self, now: Timestamp) -> Window {
        self.slices.grid.window_at(now)
    }

    /// Returns the window after the one that `now` falls into.
    pub(crate) fn window_after(&self, now: Timestamp) -> Window {
        self.slices.grid.next(self.window_at(now))
    }

    /// Returns the rights still spendable in the window with this number, which is what can be given
    /// away. Negative is debt.
    pub(crate) fn owned(&self, number: u64) -> i64 {
        self.open.get(&number).map_or(0, |account| account.owned(&self.ring))
    }

    /// Returns how much a claim adds to the demand: what it asks for, but at most what can ever fit.
    pub(crate) fn claimed(&self, claim: &Claim) -> u64 {
        claim.amount(self.key.quota.unit()).min(self.slices.most())
    }

    /// Returns what is used of a window, over all replicas. Of a bucket that includes the earlier slices
    /// whose rights can still be spent.
    pub(crate) fn used_in(&self, window: Window) -> u64 {
        let first = (window.number() + 1).saturating_sub(self.slices.lifetime);
        let used = self.open.range(first..=window.number()).iter().map(|account| account.used(&self.ring));
        let used = used.fold(0, u64::saturating_add);
        if self.carry.is_some() { used.min(self.slices.most()) } else { used }
    }

    /// Measures the demand: what was offered since the last tick, smoothed over a second. Notes when it began.
    pub(crate) fn measure(&mut self, elapsed_ms: u64, now: Timestamp) {
        let mut offered = self.ring.take_refused();
        for account in self.open.values_mut() {
            let reserved = account.usage(&self.ring).reserved;
            offered = offered.saturating_add(reserved.saturating_sub(account.reserved_at_tick));
            account.reserved_at_tick = reserved;
            account.touched |= reserved > 0;
            if account.touched && self.used_from < account.window.start() && account.window.start() <= now {
                self.used_from = now;
            }
        }
        // In thousandths of a unit. What is no whole unit stays for the next tick, because rounding down ten
        // times a second would turn ten units a second into one.
        let kept = u128::from(self.demand) * u128::from(1_000 - elapsed_ms) + u128::from(self.demand_rest);
        let thousandths = kept + u128::from(offered) * 1_000;
        self.demand = (thousandths / 1_000).min(u128::from(u64::MAX / 4)) as u64;
        self.demand_rest = (thousandths % 1_000) as u16;
    }
}
