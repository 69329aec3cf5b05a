//! The accounts of all templates, each part of them behind a lock of its own.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError, RwLock};
use std::task::Waker;

use crate::callers::{Accounts, No, Ticket};
use crate::ledger::{Fleet, Holders, ReplicaId, Totals};
use crate::quota::{CallerId, Grid, Key, LimitId, Timestamp, Unit};

/// How many callers a template has room for unless it is told, in each window.
pub const DEFAULT_CALLERS: usize = 100_000;

/// The most quotas of one template: a permit has room for their windows.
pub(super) const MAX_LIMITS: usize = 4;

/// Accounts stand in so many parts with a lock each. Replicas hand them over part by part, so every release must have as many.
const PARTS: usize = 64;

/// The most tables that peers can open here, of templates that are not configured here.
const MAX_TABLES: usize = 1_024;

/// The accounts of one template's quota.
pub(super) struct Table {
    pub(super) key: Key,
    pub(super) grid: Grid,
    pub(super) parts: Box<[Mutex<Part>]>,
    /// Done once all parts exchange usage reports.
    reports_usage: Once,
}

pub(super) struct Part {
    pub(super) accounts: Accounts,
    pub(super) waiters: BTreeMap<Ticket, Waiter>,
    /// Tasks that wait for a caller's figures.
    pub(super) readers: BTreeMap<(CallerId, u64), Waker>,
}

pub(super) enum Waiter {
    Waiting(Waker),
    Decided(Result<(), No>),
}

/// What a part wants done once its lock is free.
#[derive(Default)]
pub(super) struct News {
    pub(super) wake: Vec<Waker>,
    pub(super) totals: Vec<(ReplicaId, Totals)>,
    pub(super) unhurried: Vec<(ReplicaId, Totals)>,
    pub(super) due: Option<Timestamp>,
    pub(super) unplaced: u64,
}

impl Table {
    fn new(key: Key) -> Self {
        let parts = (0..PARTS).map(|part| {
            let accounts = Accounts::new(key, room(DEFAULT_CALLERS), first_of(part));
            Mutex::new(Part { accounts, waiters: BTreeMap::new(), readers: BTreeMap::new() })
        });
        Self { key, grid: key.quota.grid(), parts: parts.collect(), reports_usage: Once::new() }
    }

    #[inline]
    pub(super) fn part(&self, caller: CallerId) -> MutexGuard<'_, Part> {
        lock(&self.parts[(caller.bits() >> 64) as usize % PARTS])
    }

    /// Returns whether its windows last longer than a minute.
    pub(super) fn is_long(&self) -> bool {
        Holders::of(self.key.quota.window()) == Holders::All
    }

    pub(super) fn report_usage(&self) {
        self.reports_usage.call_once(|| self.parts.iter().for_each(|part| lock(part).accounts.report_usage()));
    }

    pub(super) fn set_most(&self, callers: usize) {
        self.parts.iter().for_each(|part| lock(part).accounts.set_most(room(callers)));
    }
}

impl Part {
    pub(super) fn news(&mut self) -> News {
        let mut news = News {
            totals: self.accounts.take_totals(),
            unhurried: self.accounts.take_unhurried(),
            due: self.accounts.poll_timeout(),
            wake: Vec::new(),
            unplaced: self.accounts.take_unplaced(),
        };
        for (ticket, decision) in self.accounts.take_decided() {
            let Some(waiter) = self.waiters.get_mut(&ticket) else { continue };
            if let Waiter::Waiting(waker) = std::mem::replace(waiter, Waiter::Decided(decision)) {
                news.wake.push(waker);
            }
        }
        news
    }
}

impl News {
    pub(super) fn add(&mut self, other: Self) {
        self.wake.extend(other.wake);
        self.totals.extend(other.totals);
        self.unhurried.extend(other.unhurried);
        self.due = self.due.into_iter().chain(other.due).min();
        self.unplaced = self.unplaced.saturating_add(other.unplaced);
    }
}

/// Returns the name that stands for all callers of a part.
const fn first_of(part: usize) -> CallerId {
    CallerId::from_bits((part as u128) << 64)
}

/// A panic under a lock is a bug that tests must find; to stop serving because of it would be an outage.
pub(super) fn lock(part: &Mutex<Part>) -> MutexGuard<'_, Part> {
    part.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the room of a part: callers fall into the parts by chance, so each has five standard deviations more.
fn room(callers: usize) -> usize {
    let mean = callers.div_ceil(PARTS);
    mean + 5 * mean.isqrt().max(1)
}

/// What the templates of one limiter share.
#[derive(Default)]
pub(in crate::limiter) struct Registry {
    /// The latest instant seen, in ms.
    pub(super) latest: AtomicU64,
    /// Whether a cluster drives it: only then can anything be waited for.
    pub(super) is_driven: AtomicBool,
    tables: RwLock<BTreeMap<(LimitId, Unit, Grid), Arc<Table>>>,
    pub(super) fleet: RwLock<Option<Seen>>,
    /// What was to be given back from outside since the start, and was charged nowhere.
    pub(super) unplaced: AtomicU64,
}

/// Who counted and who answered, when, and for windows up to which start.
#[derive(Clone)]
pub(super) struct Seen {
    pub(super) fleet: Arc<Fleet>,
    pub(super) at: Timestamp,
    pub(super) up_to: Timestamp,
}

impl Registry {
    /// Returns all tables.
    pub(super) fn all(&self) -> Vec<Arc<Table>> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// Returns the table of a template's quota, a new one if there is none; peers can open only so many.
    pub(super) fn table(&self, key: Key, is_ours: bool) -> Option<Arc<Table>> {
        let name = (key.limit, key.quota.unit(), key.quota.grid());
        if let Some(table) = self.tables.read().unwrap_or_else(PoisonError::into_inner).get(&name) {
            return Some(Arc::clone(table));
        }
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        let has_room = is_ours || (tables.len() < MAX_TABLES && key.quota.for_callers() == Some(key.quota));
        has_room.then(|| Arc::clone(tables.entry(name).or_insert_with(|| Arc::new(Table::new(key)))))
    }
}
