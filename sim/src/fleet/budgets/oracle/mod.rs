//! The oracle for budgets: what each caller has reserved, and what the faults so far allow above or below the limit.
//! docs/internals/simulation.md lists the allowances.
//!
//! Invariant: an allowance arises only when a pod is gone, and only from requests that the fault can have affected, or
//! when discovery hides live pods.

mod steps;

use std::collections::{BTreeMap, BTreeSet};

use super::copies::Copies;
use crate::Micros;

/// A caller, and the number of a window.
pub(super) type AccountName = (usize, usize);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Account {
    /// Reservations minus refunds.
    pub(super) reserved: u64,
    /// How far `reserved` may exceed the limit.
    pub(super) may_exceed: u64,
    /// How much of the limit may have become unusable.
    pub(super) may_lose: u64,
}

/// One request, whether or not it was admitted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) account: AccountName,
    pub(super) replica: usize,
    pub(super) cost: u64,
    /// When it was admitted or rejected, and when it was last settled or decided. `Micros::MAX` while it waits.
    pub(super) decided: Micros,
    pub(super) changed: Micros,
    /// Its reservation minus its refund.
    pub(super) reserved: u64,
    /// It came from `acquire` while a peer was reachable, so a second pod must have it.
    pub(super) is_copied: bool,
    /// The part of `may_exceed` that is due to it.
    pub(super) excused: u64,
}

/// A pod that has ended, was declared gone, or was cut off while it left.
#[derive(Clone, Copy, Debug)]
struct Gone {
    at: Micros,
    /// It left gracefully, and a pod that stays has all of its rows.
    has_passed_on: bool,
    /// All of its links worked until then.
    was_connected: bool,
    /// Its log returns before any pod can take over its share.
    has_log: bool,
}

#[derive(Debug)]
pub(super) struct Oracle {
    pub(super) copies: Copies,
    pub(super) accounts: BTreeMap<AccountName, Account>,
    pub(super) attempts: Vec<Attempt>,
    gone: BTreeMap<usize, Gone>,
    /// The pods from which a stale discovery answer hid the running fleet, so that they could start another.
    misled: BTreeSet<usize>,
    /// Since when all pods have had shares and working links, with all deaths confirmed.
    healthy_since: Option<Micros>,
    /// The requests that ended before this time have left no loans or unreported refunds.
    settled_until: Micros,
    /// The amount that applies to the whole fleet.
    pub(super) limit: u64,
}

impl Oracle {
    pub(super) fn new(copies: Copies, limit: u64) -> Self {
        let accounts = BTreeMap::new();
        let gone = BTreeMap::new();
        let misled = BTreeSet::new();
        Self { copies, accounts, attempts: Vec::new(), gone, misled, healthy_since: None, settled_until: 0, limit }
    }

    pub(super) fn is_gone(&self, replica: usize) -> bool {
        self.gone.contains_key(&replica)
    }
}
