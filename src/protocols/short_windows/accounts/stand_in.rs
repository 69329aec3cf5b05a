//! Rights that moved without the primary's knowledge, because it was unreachable or another replica relayed them. It
//! must learn where they are, or it would reject requests that they cover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Accounts;
use crate::membership::roster::Snapshot;
use crate::message::ReplicaId;
use crate::message::caller_update::CallerOp;
use crate::protocols::short_windows::table::AccountKey;
use crate::quota::Timestamp;

/// How often a replica checks whether an unreachable holder is back.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How many checks in a row report to a holder that is back, because nothing acknowledges a report.
const REPORTS: u8 = 3;

/// The accounts that have received rights without one holder's knowledge.
#[derive(Debug, Default)]
struct Missed {
    names: BTreeSet<AccountKey>,
    reports_left: u8,
}

#[derive(Debug, Default)]
pub(super) struct StandIn {
    missed: BTreeMap<ReplicaId, Missed>,
    pub(super) check_at: Option<Timestamp>,
}

impl StandIn {
    /// Records that an account has received rights.
    pub(super) fn record_transfer(&mut self, name: AccountKey, fleet: &Snapshot, now: Timestamp) {
        for holder in fleet.holders(name.caller, name.start).into_iter().filter(|id| !fleet.is_reachable(*id)) {
            self.record_missed(holder, name, now);
        }
    }

    /// Records that `from` has replied to an account's request with rights. If it is not the primary, it may have
    /// fetched them from there, and the primary then looks for them at `from`.
    pub(super) fn record_loan(&mut self, from: ReplicaId, name: AccountKey, fleet: &Snapshot, now: Timestamp) {
        let primary = fleet.primary(name.caller, name.start);
        if primary != from && primary != fleet.me() {
            self.record_missed(primary, name, now);
        }
    }

    fn record_missed(&mut self, holder: ReplicaId, name: AccountKey, now: Timestamp) {
        let missed = self.missed.entry(holder).or_default();
        missed.names.insert(name);
        missed.reports_left = REPORTS;
        self.check_at.get_or_insert(now.plus(CHECK_INTERVAL));
    }
}

impl Accounts {
    /// Reports to the reachable primaries which of their callers have unspent rights here. It transfers nothing.
    pub(super) fn tell_returned_primaries(&mut self, fleet: &Snapshot) {
        if self.stand_in.check_at.is_none_or(|at| self.now < at) {
            return;
        }

        for (holder, Missed { mut names, mut reports_left }) in std::mem::take(&mut self.stand_in.missed) {
            // The rights of a window that has ended no longer matter. The set is sorted by window.
            while names.first().is_some_and(|name| name.start < self.current.start()) {
                names.pop_first();
            }

            if fleet.is_reachable(holder) {
                reports_left -= 1;
                for name in names.iter().copied().filter(|name| fleet.primary(name.caller, name.start) == holder) {
                    let Some(account) = self.accounts.get_mut(name) else { continue };
                    let index = account.index_of(holder);
                    let left = account.spendable(name.start);
                    // A `Return` that transfers nothing still makes the primary recall from this replica when it is
                    // short.
                    if left > 0 {
                        self.send(name, index, CallerOp::Return { left }, fleet);
                    }
                }
            }

            if reports_left > 0 && !names.is_empty() {
                self.stand_in.missed.insert(holder, Missed { names, reports_left });
            }
        }

        self.stand_in.check_at = (!self.stand_in.missed.is_empty()).then(|| self.now.plus(CHECK_INTERVAL));
    }
}
