//! Sharded tables of per-caller accounts, with one lock per shard.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, RwLock};
use std::task::Waker;

use crate::ledger::{CallerUpdate, ReplicaId, Snapshot};
use crate::limiter::waiters::Waiters;
use crate::poison::IgnorePoison;
use crate::protocols::debts::Debts;
use crate::protocols::short_windows::{Accounts, RejectReason, Ticket};
use crate::quota::{CallerId, Grid, Key, LimitId, Timestamp, Unit};

/// The default number of callers that a per-caller limit can track in each window. See
/// [`Callers::at_most`](crate::Callers::at_most).
pub const DEFAULT_CALLERS: usize = 100_000;

/// The maximum number of quotas per per-caller limit. A permit stores their windows in an array of this size.
pub(super) const MAX_LIMITS: usize = 4;

/// The number of shards per table. Handoff works shard by shard, so this must be the same in every release.
const SHARDS: usize = 64;

/// Once this many tables exist, peers cannot create more for per-caller limits that are not configured here.
const MAX_TABLES: usize = 1_024;

/// All callers' accounts for one quota of a per-caller limit.
pub(super) struct Table {
    pub(super) key: Key,
    pub(super) grid: Grid,
    pub(super) shards: Box<[Mutex<Shard>]>,
    /// Completed once usage reporting is enabled on all shards.
    reports_usage: Once,
}

pub(super) struct Shard {
    pub(super) accounts: Accounts,
    pub(super) waiters: Waiters<Ticket, Result<(), RejectReason>>,
    /// Tasks that are waiting for the reply to a caller's usage query.
    pub(super) usage_waiters: BTreeMap<(CallerId, u64), Waker>,
}

/// Side effects collected from a shard, to be performed after its lock is released.
#[derive(Default)]
pub(super) struct Effects {
    pub(super) wake: Vec<Waker>,
    pub(super) totals: Vec<(ReplicaId, CallerUpdate)>,
    pub(super) deferred: Vec<(ReplicaId, CallerUpdate)>,
    pub(super) due: Option<Timestamp>,
    pub(super) unplaced: u64,
    pub(super) taken_over: Vec<(Unit, u64)>,
}

impl Table {
    fn new(key: Key) -> Self {
        let shards = (0..SHARDS).map(|shard| {
            let accounts = Accounts::new(key, shard_capacity(DEFAULT_CALLERS), first_of(shard));
            Mutex::new(Shard { accounts, waiters: Waiters::new(), usage_waiters: BTreeMap::new() })
        });
        Self { key, grid: key.quota.grid(), shards: shards.collect(), reports_usage: Once::new() }
    }

    #[inline]
    pub(super) fn shard(&self, caller: CallerId) -> MutexGuard<'_, Shard> {
        lock(&self.shards[(caller.bits() >> 64) as usize % SHARDS])
    }

    pub(super) fn report_usage(&self) {
        self.reports_usage.call_once(|| {
            for shard in &self.shards {
                lock(shard).accounts.report_usage();
            }
        });
    }

    pub(super) fn set_max_callers(&self, callers: usize) {
        for shard in &self.shards {
            lock(shard).accounts.set_max_callers(shard_capacity(callers));
        }
    }
}

impl Shard {
    /// Takes the messages and counts that the accounts have collected, and passes their decisions to the waiting
    /// requests. The caller must publish the result, which has those requests' wakers.
    pub(super) fn effects(&mut self) -> Effects {
        let mut effects = Effects {
            totals: self.accounts.take_totals(),
            deferred: self.accounts.take_deferred(),
            due: self.accounts.poll_timeout(),
            wake: Vec::new(),
            unplaced: self.accounts.take_unplaced(),
            taken_over: Vec::from_iter(self.accounts.take_taken_over()),
        };

        for (ticket, decision) in self.accounts.take_decided() {
            effects.wake.extend(self.waiters.decide(&ticket, decision));
        }
        effects
    }
}

impl Effects {
    pub(super) fn add(&mut self, other: Self) {
        self.wake.extend(other.wake);
        self.totals.extend(other.totals);
        self.deferred.extend(other.deferred);
        self.due = self.due.into_iter().chain(other.due).min();
        self.unplaced = self.unplaced.saturating_add(other.unplaced);
        self.taken_over.extend(other.taken_over);
    }
}

/// Returns the lowest caller id in a shard, which represents the whole shard.
const fn first_of(shard: usize) -> CallerId {
    CallerId::from_bits((shard as u128) << 64)
}

/// Locks a shard, ignoring poisoning. A panic under the lock is a bug for tests to find, and should not cause an
/// outage.
pub(super) fn lock(shard: &Mutex<Shard>) -> MutexGuard<'_, Shard> {
    shard.lock().ignore_poison()
}

/// Returns the capacity of one shard. Callers hash to shards at random, so it is the mean plus five standard
/// deviations.
fn shard_capacity(callers: usize) -> usize {
    let mean = callers.div_ceil(SHARDS);
    mean + 5 * mean.isqrt().max(1)
}

/// State shared by all per-caller limits of one limiter.
#[derive(Default)]
pub(in crate::limiter) struct Registry {
    /// The highest time read from the clock so far, in Unix milliseconds.
    pub(super) latest: AtomicU64,
    /// Whether a cluster loop is running. Requests can only wait if it is.
    pub(super) is_driven: AtomicBool,
    /// Whether new tables report usage. Accessed only under the lock of `tables`.
    reports_usage: AtomicBool,
    tables: RwLock<BTreeMap<(LimitId, Unit, Grid), Arc<Table>>>,
    pub(super) fleet: RwLock<Option<CachedFleet>>,
    /// The total of external refunds since startup that did not match any charge.
    pub(super) unplaced: AtomicU64,
    pub(super) debts: SharedDebts,
}

/// A cached view of the fleet, taken at `at` and valid for windows that start by `up_to`.
#[derive(Clone)]
pub(super) struct CachedFleet {
    pub(super) fleet: Arc<Snapshot>,
    pub(super) at: Timestamp,
    pub(super) up_to: Timestamp,
}

impl Registry {
    /// Returns all tables.
    pub(super) fn all(&self) -> Vec<Arc<Table>> {
        self.tables.read().ignore_poison().values().cloned().collect()
    }

    /// Enables usage reports in all present and future tables.
    pub(in crate::limiter) fn report_usage(&self) {
        let tables = self.tables.write().ignore_poison();
        self.reports_usage.store(true, Ordering::Relaxed);
        drop(tables);

        for table in &self.all() {
            table.report_usage();
        }
    }

    /// Returns the table for a quota, creating it if needed. For a key from a peer (`is_ours` is false), returns `None`
    /// if there are too many tables or the quota is not valid for callers.
    pub(super) fn table(&self, key: Key, is_ours: bool) -> Option<Arc<Table>> {
        // The amount is not part of the name, so callers with custom amounts share their limit's table.
        let name = (key.limit, key.quota.unit(), key.quota.grid());
        if let Some(table) = self.tables.read().ignore_poison().get(&name) {
            return Some(Arc::clone(table));
        }

        let mut tables = self.tables.write().ignore_poison();
        let has_room = is_ours || (tables.len() < MAX_TABLES && key.quota.for_callers() == Some(key.quota));
        if !has_room {
            return None;
        }

        let create = || {
            let table = Table::new(key);
            if self.reports_usage.load(Ordering::Relaxed) {
                table.report_usage();
            }
            Arc::new(table)
        };
        // Another thread may have created the table between the two locks.
        Some(Arc::clone(tables.entry(name).or_insert_with(create)))
    }
}

#[derive(Default)]
pub(super) struct SharedDebts {
    pub(super) debts: Mutex<Debts>,
    /// Spares requests the lock while no caller has a debt.
    pub(super) is_in_use: AtomicBool,
}
