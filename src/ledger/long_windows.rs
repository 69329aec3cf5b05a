//! State of the caller windows that last longer than a minute (docs/algorithm.md section 14).
//!
//! Such a window is split among the members at its *basis*. That is its start, until the running replicas find that
//! none of them has a share of it and agree on a later instant. The basis never falls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::message::ReplicaId;
use super::message::caller_update::{CallerOp, CallerUpdate};
use super::roster::{Basis, Holders, WindowKey};
use crate::quota::{CallerId, EPSILON, Key, Timestamp, Window, WindowId};

/// The most windows that messages from peers can open here.
const MAX_WINDOWS: usize = 4_096;

/// Marks a [`CallerUpdate`] as a [`Probe`]. No handoff has this many callers, so earlier releases ignore it.
const PROBE: CallerOp = CallerOp::Received { callers: u64::MAX };

/// A message about which replicas hold a window. It travels as a [`CallerUpdate`], with its kind in `caller` and its
/// instant in `had`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Probe {
    /// The sender knows of no holder. Its instant is the sender's proposal for a new basis.
    Query,
    /// The sender has no share, and accepts the instant as the new basis.
    Vacant,
    /// The sender has a share, and the instant is the basis.
    Holds,
    /// The same from a leaving replica to its handoff target.
    Handoff,
}

impl Probe {
    /// Returns the probe that a message carries, if any.
    pub(super) fn read(totals: &CallerUpdate) -> Option<(Self, Timestamp)> {
        let kinds = [Self::Query, Self::Vacant, Self::Holds, Self::Handoff];
        let kind = kinds.into_iter().find(|kind| totals.say == PROBE && *kind as u128 == totals.caller.bits())?;
        Some((kind, Timestamp::from_unix_ms(totals.had)))
    }
}

/// One long window of one per-caller limit.
#[derive(Debug)]
pub(super) struct LongWindow {
    pub(super) key: Key,
    pub(super) window: Window,
    pub(super) basis: Timestamp,
    /// No holder has been found yet, or this replica has accepted a new basis that is not in force yet.
    pub(super) is_pending: bool,
    /// A peer that has reported a share at the basis.
    pub(super) holder: Option<ReplicaId>,
    /// The latest basis at which a leaving holder has made this replica its handoff target.
    pub(super) handoff: Option<Timestamp>,
    /// The seats that came with this window, as a set of bits for each leaving replica.
    pub(super) seats: BTreeMap<ReplicaId, u64>,
    /// The latest instant that was proposed as the new basis, and the peers that have accepted it.
    pub(super) proposal: Timestamp,
    pub(super) votes: BTreeSet<ReplicaId>,
    pub(super) next_query: Timestamp,
}

impl LongWindow {
    fn new(key: Key, window: Window) -> Self {
        Self {
            key,
            window,
            basis: window.start(),
            is_pending: true,
            holder: None,
            handoff: None,
            seats: BTreeMap::new(),
            proposal: Timestamp::ZERO,
            votes: BTreeSet::new(),
            next_query: Timestamp::ZERO,
        }
    }

    pub(super) fn runs(&self, now: Timestamp) -> bool {
        (self.window.start()..self.window.end()).contains(&now)
    }

    /// Raises the proposal. Votes for an earlier one are void.
    pub(super) fn propose(&mut self, at: Timestamp) {
        if at > self.proposal {
            self.proposal = at;
            self.votes.clear();
        }
    }

    /// Returns a probe about this window.
    pub(super) fn probe(&self, probe: Probe) -> CallerUpdate {
        let at = match probe {
            Probe::Query | Probe::Vacant => self.proposal,
            Probe::Holds | Probe::Handoff => self.basis,
        };
        let (window, caller) = (WindowId::starting(self.window.start()), CallerId::from_bits(probe as u128));
        CallerUpdate { key: self.key, window, caller, given: 0, had: at.unix_ms(), owed: 0, say: PROBE }
    }
}

/// All long windows that are configured here or that peers have named.
#[derive(Debug, Default)]
pub(super) struct LongWindows {
    /// The configured limits and their names, by their key without a window start.
    configured: BTreeMap<WindowKey, (Key, Arc<str>)>,
    windows: BTreeMap<WindowKey, LongWindow>,
    /// Whether the limiter's copy of [`LongWindows::bases`] is out of date.
    pub(super) has_changed: bool,
}

impl LongWindows {
    /// Tracks the windows of a per-caller limit from now on, if they are long.
    pub(super) fn configure(&mut self, key: Key, name: &str) {
        if Holders::of(key.quota.window()) == Holders::All {
            self.configured.entry(WindowKey::of(&key, Timestamp::ZERO)).or_insert_with(|| {
                self.has_changed = true;
                (key, name.into())
            });
        }
    }

    /// Returns the name of a limit that is configured here.
    pub(super) fn name(&self, key: &Key) -> Option<Arc<str>> {
        self.configured.get(&WindowKey::of(key, Timestamp::ZERO)).map(|(_, name)| Arc::clone(name))
    }

    /// Drops the windows that have ended, opens the running ones, and returns all that run.
    pub(super) fn advance(&mut self, now: Timestamp) -> Vec<WindowKey> {
        self.windows.retain(|_, long| now < long.window.end().plus(EPSILON));
        for (key, _) in self.configured.values() {
            let window = key.quota.grid().window_at(now);
            self.windows.entry(WindowKey::of(key, window.start())).or_insert_with(|| LongWindow::new(*key, window));
        }
        self.windows.iter().filter(|(_, long)| long.runs(now)).map(|(id, _)| *id).collect()
    }

    /// Returns the long window that a peer's message is about, and opens it if there is room.
    pub(super) fn named_by(&mut self, totals: &CallerUpdate, now: Timestamp) -> Option<WindowKey> {
        let (key, start) = (totals.key, totals.window.start());
        if Holders::of(key.quota.window()) != Holders::All {
            return None;
        }
        let id = WindowKey::of(&key, start);
        if !self.windows.contains_key(&id) {
            if self.windows.len() >= MAX_WINDOWS || key.quota.for_callers() != Some(key.quota) {
                return None;
            }
            let grid = key.quota.grid();
            let running = grid.window_at(now);
            let window = [running, grid.next(running)].into_iter().find(|window| window.start() == start)?;
            self.windows.insert(id, LongWindow::new(key, window));
        }
        Some(id)
    }

    /// Takes a window out, for the ledger to work on it and [put it back](LongWindows::put).
    pub(super) fn take(&mut self, id: WindowKey) -> Option<LongWindow> {
        self.windows.remove(&id)
    }

    pub(super) fn put(&mut self, id: WindowKey, long: LongWindow) {
        self.windows.insert(id, long);
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &LongWindow> {
        self.windows.values()
    }

    /// Returns the windows that are pending, or whose basis is not their start.
    pub(super) fn bases(&self) -> BTreeMap<WindowKey, Basis> {
        let special = self.windows.iter().filter(|(_, long)| long.is_pending || long.basis != long.window.start());
        special.map(|(id, long)| (*id, Basis { at: long.basis, is_pending: long.is_pending })).collect()
    }

    /// Forgets what was decided before this replica entered a fleet.
    pub(super) fn reset(&mut self) {
        self.windows.clear();
    }
}
