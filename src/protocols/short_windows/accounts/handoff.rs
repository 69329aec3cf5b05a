//! The handoff of callers' accounts from a leaving replica to one peer, its handoff target. Both sides are here.
//!
//! Invariant: the leaving replica lists its callers and stops allocating shares in the same step. The target can
//! therefore allocate the leaver's share to every caller that is not on the list (docs/internals/algorithm.md section
//! 14).

use std::time::Duration;

use super::Accounts;
use crate::membership::roster::{Leaving, Snapshot};
use crate::message::ReplicaId;
use crate::message::caller_update::{CallerOp, CallerUpdate};
use crate::protocols::short_windows::queue::INITIAL_BACKOFF;
use crate::protocols::short_windows::shares::{Handed, Received};
use crate::protocols::short_windows::table::AccountKey;
use crate::quota::{EPSILON, Timestamp, WindowId};

/// A snapshot can be too old to show a share assignment. By then, a summary that this delays has been sent again.
const SUMMARY_REPEATED_WITHIN: Duration = Duration::from_millis(100);

/// The target ignores a window until it opens there. Resending it this often hands it off before it starts, and so
/// before a takeover can issue the same shares.
const NEXT_WINDOW_BACKOFF: Duration = Duration::from_millis(200);

impl Accounts {
    /// Sends callers' remaining quota to the handoff target, and resends it with exponential backoff until it is
    /// acknowledged. Deducts the messages from `budget`, and starts no further window once that is used up. Returns
    /// whether the target has received everything.
    pub(crate) fn hand_over(&mut self, fleet: &Snapshot, budget: &mut usize, now: Timestamp) -> bool {
        let now = self.advance(now);
        // A replica that has no handoff target has nothing to wait for.
        let Some(leaving) = fleet.leaving() else { return true };

        if !self.shares.is_closed {
            if *budget == 0 {
                return false;
            }
            self.begin_handoff(leaving, fleet, now);
        }

        let grid = self.key.quota.grid();
        // Stop resending a window that has ended on every clock, because its quota can no longer be spent.
        self.shares.handed.retain(|start, _| now < grid.window_at(*start).end().plus(EPSILON));

        let due = self.shares.handed.iter().filter(|(_, handed)| now >= handed.retry_at).map(|(start, _)| *start);
        for start in due.collect::<Vec<_>>() {
            if *budget == 0 {
                return false;
            }
            *budget = budget.saturating_sub(self.send_handoff(start, leaving.target, fleet, now));
        }

        self.shares.handed.is_empty()
    }

    /// Marks the callers of all open windows for the handoff, and stops allocating shares.
    fn begin_handoff(&mut self, leaving: &Leaving, fleet: &Snapshot, now: Timestamp) {
        let current = self.window_at(now);
        // Include the next window only if this replica has a share of it or accounts in it. Otherwise that window may
        // not have opened yet, and the target would ignore messages about it.
        let has_next_share = leaving.assignments.iter().any(|assignment| assignment.seat.end > current.end());
        let next = (has_next_share || self.accounts.len(current.end()) > 0).then(|| current.end());

        // A peer with a slower clock is still in the previous window. Its takeover must know what was used here.
        let previous = self.accounts.first().filter(|start| *start < current.start());

        for start in previous.into_iter().chain([current.start()]).chain(next) {
            let seats = self.shares.seats(start, leaving);
            let callers = self.accounts.callers(start, |_| true);
            for caller in &callers {
                let key = AccountKey { start, caller: *caller };
                let Some(account) = self.accounts.get_mut(key) else { continue };
                account.drain_wallet(start);
                // The target allocates nothing for a listed caller, so the share must be sent with the balance.
                self.shares.allocate(account, key, fleet);
                // This sends later refunds to the caller's primary, so that they do not stay on the leaving replica.
                account.is_shared = true;
                let index = account.index_of(leaving.target);
                account.others[index].is_handed_over = true;
            }

            let callers = callers.len() as u64;
            self.shares.handed.insert(start, Handed { callers, seats, retry_at: now, backoff: INITIAL_BACKOFF });
        }

        self.shares.is_closed = true;
    }

    /// Sends the target the remaining quota of each marked caller of a window, including refunds since the last
    /// attempt, and then a summary with the number of callers. Returns that number, plus one for the summary.
    fn send_handoff(&mut self, start: Timestamp, target: ReplicaId, fleet: &Snapshot, now: Timestamp) -> usize {
        let marked = self.accounts.callers(start, |account| account.is_handed_over(target));
        for caller in &marked {
            let key = AccountKey { start, caller: *caller };
            let Some(account) = self.accounts.get_mut(key) else { continue };
            let index = account.index_of(target);
            account.transfer(index, u64::MAX);
            self.send(key, index, CallerOp::HandOver, fleet);
        }

        if let Some(handed) = self.shares.handed.get_mut(&start) {
            let longest = if now < start.plus(EPSILON) { NEXT_WINDOW_BACKOFF } else { Duration::MAX };
            handed.backoff = (handed.backoff * 2).min(longest);
            handed.retry_at = now.plus(handed.backoff);
            let summary = CallerOp::HandedOver { callers: handed.callers, seats: handed.seats };
            self.send_for_shard(start, target, summary);
        }

        marked.len() + 1
    }

    /// Returns quota that was fetched or refunded after the handoff began, because the handoff may not include it.
    /// It goes to the caller's primary or, if no peer can be the primary, to the handoff target.
    pub(super) fn pass_on(&mut self, key: AccountKey, fleet: &Snapshot) {
        let Some(leaving) = fleet.leaving() else { return };
        self.report_to_target(key, leaving.target, fleet);

        let peer_waits =
            self.accounts.get(key).is_some_and(|account| account.others.iter().any(|other| other.need > 0));
        if !peer_waits && !self.waiting.contains_key(&key) {
            let primary = fleet.primary(key.caller, key.start);
            let peer = if primary == fleet.me() { leaving.target } else { primary };
            self.return_rights_to(peer, key, u64::MAX, fleet);
        }
    }

    /// Handles a leaving replica's summary of one window, and replies with the number of its callers that have arrived.
    /// Once all have, this replica allocates the leaver's share to any other caller. The summary is ignored until the
    /// share assignments in the bit mask `seats` have arrived, and if this replica is leaving too.
    pub(super) fn receive_handoff_summary(
        &mut self,
        from: ReplicaId,
        start: Timestamp,
        callers: u64,
        seats: u64,
        fleet: &Snapshot,
    ) {
        // The bit mask of the leaver's share assignments that this replica has.
        let known = fleet.seats_of(from).fold(0, |set, (number, _)| set | (1 << number));
        if self.shares.is_closed {
            return;
        }
        if seats & !known != 0 {
            // The summary will be repeated. Until then, requests wait for these shares instead of being rejected.
            self.shares.expected_until = self.now.plus(SUMMARY_REPEATED_WITHIN);
            return;
        }

        let arrived = self.accounts.callers(start, |account| account.is_handed_over(from)).len() as u64;
        let received = Received { from, start, seats };
        if arrived == callers && !self.shares.received.contains(&received) {
            let grid = self.key.quota.grid();
            // Forget the handoffs of windows whose accounts have expired.
            self.shares.received.retain(|old| self.now < grid.window_at(old.start).end().plus(EPSILON));
            self.shares.received.push(received);
            self.return_inherited(start, fleet);
        }

        self.send_for_shard(start, from, CallerOp::Received { callers: arrived });
    }

    /// Sends inherited quota to the primaries that recalled it before it arrived, because they will not ask again.
    fn return_inherited(&mut self, start: Timestamp, fleet: &Snapshot) {
        // A recall sets both flags.
        for caller in self.accounts.callers(start, |account| account.is_shared && account.is_collected) {
            let key = AccountKey { start, caller };
            if let Some(account) = self.accounts.get_mut(key) {
                account.drain_wallet(start);
            }
            // This allocates the inherited share, and serves local waiters before the rest is returned.
            self.serve(key, None, false, fleet);
            self.return_rights(key, u64::MAX, fleet);
            self.fill_wallet(key);
        }
    }

    /// Ends the handoff of a window if the target reports that all of its callers have arrived.
    pub(super) fn receive_handoff_ack(&mut self, start: Timestamp, callers: u64) {
        if self.shares.handed.get(&start).is_some_and(|handed| handed.callers == callers) {
            self.shares.handed.remove(&start);
        }
    }

    /// Sends a message that concerns this whole shard instead of one caller.
    fn send_for_shard(&mut self, start: Timestamp, to: ReplicaId, op: CallerOp) {
        let key = self.key;
        let caller = self.shares.part;
        let window = WindowId::starting(start);
        self.outbox.push((to, CallerUpdate { key, window, caller, given: 0, had: 0, owed: 0, say: op }));
    }
}
