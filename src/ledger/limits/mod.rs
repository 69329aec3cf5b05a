//! All limits of one replica, and the quotas of each.
//!
//! Knows which quotas a limit's requests are checked against at an instant, and which quota a message
//! speaks of. Sees neither the roster nor peers, so what is in force depends on the configuration and
//! the time alone.

pub(super) mod classes;
mod held;
mod overlap;
pub(super) mod provider;
mod state;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use self::classes::Classes;
use self::provider::Upstream;
pub use self::state::Counters;
pub(crate) use self::state::{HeldBack, KeyState};
pub use self::versions::Switch;
use super::collections::index_vec::Table;
use super::message::ReplicaId;
use super::queue::estimate::Crowded;
use super::windows::allocated::Dealt;
use crate::quota::{ClassNo, Key, KeyNo, LimitId, LimitNo, Mode, Quota, Shape, Timestamp, Unit, Window, WindowId};
use crate::wallet::Counter;

/// The most quotas that a configuration can name, over all its limits, together with those it
/// named before and whose windows are still open: 0.1 GB before anything is used.
pub const MAX_QUOTAS: usize = 65_536;

/// One limit: the quotas that the requests of its deployments are checked against together.
#[derive(Debug)]
pub(crate) struct Limit {
    pub(crate) name: Arc<str>,
    pub(crate) mode: Mode,
    /// Whether the configuration names it. Otherwise it is kept for callers that still hold a handle,
    /// and for peers.
    pub(crate) configured: bool,
    /// The quotas that requests are checked against, now or from a later window on. They are in the
    /// order of their keys, in which several amounts are taken.
    pub(crate) keys: Vec<KeyNo>,
    /// The same quotas for the hot path.
    pub(crate) counters: Arc<[Counter]>,
    /// The same for each class of callers, from number 1 on.
    pub(crate) counters_of_classes: Vec<Arc<[Counter]>>,
    /// The classes of callers that share it by weight.
    pub(crate) classes: Classes,
    /// Every quota with an account here: those of `keys`, those that run out, and those held for peers.
    pub(crate) slots: Vec<KeyNo>,
    /// Every share that was taken here, in whatever windows, so that no time is dealt twice.
    pub(crate) dealt: Dealt,
    /// Refused requests by reason.
    pub(crate) refused: BTreeMap<&'static str, u64>,
    /// For each class, since when it rejects requests that no other limit takes.
    pub(crate) crowded: BTreeMap<ClassNo, Crowded>,
    /// When a peer last fetched, reserved or refunded something of it.
    pub(crate) peers_busy: Timestamp,
    /// Requests that [`Mode::Observe`] let through.
    pub(crate) observed: u64,
    /// What its upstream says that it lets through.
    pub(crate) upstream: Upstream,
    /// What peers enforce instead of this limit's quota of a unit.
    pub(crate) mismatches: BTreeMap<(ReplicaId, Unit), Other>,
}

impl Limit {
    /// Says whether no handle can take from its wallets any more.
    fn is_without_handles(&self) -> bool {
        let mut all = std::iter::once(&self.counters).chain(&self.counters_of_classes);
        all.all(|counters| Arc::strong_count(counters) == 1)
    }
}

/// What a peer enforced when it last spoke of a unit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Other {
    /// The start of the window it spoke of. News of earlier windows may arrive late and changes nothing.
    pub(crate) since: Timestamp,
    /// `None` if it enforced the same as this replica.
    pub(crate) quota: Option<Quota>,
}

/// All limits of one replica.
#[derive(Debug)]
pub(crate) struct Limits {
    all: Table<LimitNo, Limit>,
    by_id: BTreeMap<LimitId, LimitNo>,
    /// The quotas of all limits.
    pub(crate) keys: Table<KeyNo, KeyState>,
    /// Quotas with an open window. A tick looks at no others.
    pub(crate) active: BTreeSet<KeyNo>,
    /// Open windows in which more was spent than this replica's rights, as far as it was noticed.
    pub(crate) indebted: BTreeSet<(KeyNo, u64)>,
    /// The longest window of any quota there ever was.
    longest: Duration,
    /// Limits that the configuration no longer names.
    unconfigured: BTreeSet<LimitNo>,
    /// Limits of which something changes at a later instant.
    switching: BTreeSet<LimitNo>,
    /// Quotas that no request is checked against any more, and those held for peers.
    running_out: BTreeSet<KeyNo>,
    /// Whether counters have changed since [`Limits::take_switched`].
    switched: bool,
    /// How many messages spoke of a quota that was not held because too many others are.
    not_held: u64,
}

impl Limits {
    /// Returns no limits.
    pub(crate) const fn none() -> Self {
        Self {
            all: Table::new(),
            by_id: BTreeMap::new(),
            keys: Table::new(),
            active: BTreeSet::new(),
            indebted: BTreeSet::new(),
            longest: Duration::ZERO,
            unconfigured: BTreeSet::new(),
            switching: BTreeSet::new(),
            running_out: BTreeSet::new(),
            switched: false,
            not_held: 0,
        }
    }

    /// Returns all limits in the order of their numbers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (LimitNo, &Limit)> {
        self.all.iter()
    }

    /// Returns the quotas that the configuration names of these limits, in the order of their keys, whether or
    /// not they are in force yet.
    pub(crate) fn configured_keys(&self, limits: impl RangeBounds<LimitId>) -> impl Iterator<Item = Key> {
        let configured = self.by_id.range(limits).filter(|(_, limit)| self.all[**limit].configured);
        configured.flat_map(|(id, limit)| self.lasting(*limit).into_iter().map(move |quota| Key { limit: *id, quota }))
    }

    /// Returns those of a peer's quotas whose limit is configured here with others, and the number of that
    /// limit.
    pub(crate) fn differing(&self, theirs: &[Key]) -> Vec<(LimitNo, Quota)> {
        let known = theirs.iter().filter_map(|key| Some((self.number_of(key.limit)?, key.quota)));
        known.filter(|(limit, quota)| self.all[*limit].configured && !self.lasting(*limit).contains(quota)).collect()
    }

    /// Returns the numbers of all limits.
    pub(crate) fn numbers(&self) -> impl Iterator<Item = LimitNo> + use<> {
        self.all.numbers()
    }

    /// Returns the number of the limit with this id.
    pub(crate) fn number_of(&self, id: LimitId) -> Option<LimitNo> {
        self.by_id.get(&id).copied()
    }

    /// Returns the longest window of any quota there ever was.
    pub(crate) const fn longest(&self) -> Duration {
        self.longest
    }

    /// Returns how many messages spoke of a quota that was not held because too many others are.
    pub(crate) const fn not_held(&self) -> u64 {
        self.not_held
    }

    /// Returns the start of the earliest window that is running at `now`.
    pub(crate) fn first_start(&self, now: Timestamp) -> Option<Timestamp> {
        let keys = self.all.iter().flat_map(|(_, limit)| &limit.keys);
        keys.map(|key| self.keys[*key].window_at(now).start()).min()
    }

    /// Returns the quotas that a limit's requests at `now` are checked against, in the order of their
    /// keys.
    pub(crate) fn in_force(&self, limit: LimitNo, now: Timestamp) -> impl Iterator<Item = KeyNo> + '_ {
        self.all[limit].keys.iter().copied().filter(move |key| {
            let state = &self.keys[*key];
            state.ring.is_in_force(now) && now < state.lifted
        })
    }

    /// Returns the quota with these windows.
    pub(crate) fn key_of(&self, shape: &Shape) -> Option<KeyNo> {
        let limit = &self.all[self.number_of(shape.limit())?];
        limit.slots.iter().find(|key| self.keys[**key].is_found && Shape::of(&self.keys[**key].key) == *shape).copied()
    }

    /// Returns the quota and the window that a message speaks of, or `None` if this replica counts that
    /// time in other windows.
    ///
    /// The amount may differ. A replica's part of a window does not depend on it, so the shares of all
    /// replicas sum up to at most the largest amount, and rights may pass to the replicas that need them.
    /// A quota that is held for peers has the amount that they say, window by window.
    pub(crate) fn find(&self, key: &Key, window: WindowId) -> Option<(KeyNo, Window)> {
        let number = self.key_of(&Shape::of(key))?;
        let window = key.quota.grid().window_of(window)?;
        let state = &self.keys[number];
        if state.open.contains_key(&window.number()) {
            return Some((number, window));
        }
        if let Some(earlier) = self.open_in_another(number, window) {
            return Some((earlier, window));
        }
        let version = state.version_in(window);
        let known = if state.own { version.is_some() } else { version == Some(*key) };
        known.then_some((number, window))
    }

    /// Returns the other quota with the same windows that has this one open. A second account of a window would receive
    /// once more what peers gave in it.
    pub(crate) fn open_in_another(&self, key: KeyNo, window: Window) -> Option<KeyNo> {
        let shape = Shape::of(&self.keys[key].key);
        let others = self.all[self.keys[key].limit].slots.iter().copied().filter(|other| *other != key);
        let mut open = others.filter(|other| self.keys[*other].open.contains_key(&window.number()));
        open.find(|other| Shape::of(&self.keys[*other].key) == shape)
    }

    /// Returns a quota, and every share that was taken of its limit.
    pub(crate) fn with_dealt(&mut self, key: KeyNo) -> (&mut KeyState, &mut Dealt) {
        let state = &mut self.keys[key];
        let dealt = &mut self.all[state.limit].dealt;
        (state, dealt)
    }

    /// Notes the open windows of a quota in which more was spent than this replica's rights.
    pub(crate) fn notice_debts_of(&mut self, key: KeyNo) {
        let state = &self.keys[key];
        let indebted = state.open.values().filter(|account| account.owned(&state.ring) < 0);
        self.indebted.extend(indebted.map(|account| (key, account.window.number())));
    }

    /// Does the same for a quota in the mode `elastic`, where requests may dip into the allowance without
    /// a settlement that would tell of it.
    pub(crate) fn notice_allowances(&mut self, key: KeyNo) {
        if self.keys[key].open.values().any(|account| matches!(account.mode, Mode::Elastic { .. })) {
            self.notice_debts_of(key);
        }
    }

    /// Says whether more was noticed to be spent of a quota than this replica's rights.
    pub(crate) fn is_indebted(&self, key: KeyNo) -> bool {
        self.indebted.range((key, 0)..=(key, u64::MAX)).next().is_some()
    }

    /// Returns how many quotas have a place here: configured, running out, or held for peers.
    pub(crate) fn keys_held(&self) -> usize {
        self.all.iter().map(|(_, limit)| limit.slots.len()).sum()
    }

    /// Adds an empty limit, without quotas.
    fn push_limit(&mut self, name: Arc<str>) -> LimitNo {
        self.all.insert(Limit {
            name,
            mode: Mode::default(),
            configured: false,
            keys: Vec::new(),
            counters: Arc::new([]),
            counters_of_classes: Vec::new(),
            classes: Classes::default(),
            slots: Vec::new(),
            dealt: Dealt::default(),
            refused: BTreeMap::new(),
            crowded: BTreeMap::new(),
            peers_busy: Timestamp::ZERO,
            observed: 0,
            upstream: Upstream::default(),
            mismatches: BTreeMap::new(),
        })
    }

    /// Adds a quota to a limit. Requests here are checked against it from `from` on if it is their `own`.
    fn push_key(&mut self, key: Key, limit: LimitNo, own: bool, from: Timestamp) -> KeyNo {
        if let Some(before) = self.key_of(&Shape::of(&key)) {
            self.keys[before].is_found = false;
        }
        let number = self.keys.insert(KeyState::new(key, limit, self.all[limit].mode, own, from));
        self.all[limit].slots.push(number);
        self.longest = self.longest.max(key.quota.window().duration());
        number
    }
}

impl Index<LimitNo> for Limits {
    type Output = Limit;

    fn index(&self, limit: LimitNo) -> &Limit {
        &self.all[limit]
    }
}

impl IndexMut<LimitNo> for Limits {
    fn index_mut(&mut self, limit: LimitNo) -> &mut Limit {
        &mut self.all[limit]
    }
}
