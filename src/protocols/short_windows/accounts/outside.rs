//! External charges and refunds. Another system, such as Envoy, admits the requests and reports only amounts, without
//! permits. A refund may therefore arrive at a different replica than its charge.
//!
//! Invariant: refunds never exceed the charges in the window, so they cannot create rights.

use super::{Accounts, Charge};
use crate::membership::roster::Snapshot;
use crate::message::caller_update::CallerOp;
use crate::protocols::short_windows::table::AccountKey;
use crate::quota::{CallerId, Timestamp};

/// A flag in the bitmask of peers that a forwarded refund has visited (`asked`). It means that the peer had no matching
/// charge, and is sending the refund back to the caller's primary.
const RETURNED: u64 = 1 << 63;

/// Upper bound on a single charge or refund. It is above every limit, and small enough that an account records the
/// charge in full, so that an equal refund does not also cancel earlier usage.
const MAX_AMOUNT: u64 = 1 << 48;

/// The peer that forwarded a refund.
#[derive(Clone, Copy)]
struct Forwarder {
    index: usize,
    /// The bitmask of the peers that the refund has visited.
    asked: u64,
}

/// A part of a refund to send to the peer at `index`.
struct Forward {
    index: usize,
    amount: u64,
    asked: u64,
}

impl Accounts {
    /// Charges an amount to the current window, even if this replica owns less quota than that. Returns false if there
    /// are too many callers to open an account.
    pub(crate) fn charge(
        &mut self,
        caller: CallerId,
        limit: u64,
        amount: u64,
        fleet: &Snapshot,
        now: Timestamp,
    ) -> bool {
        let now = self.advance(now);
        let start = self.window_at(now).start();

        let has_room = self.open(AccountKey { start, caller }, limit, fleet);
        if has_room {
            self.settle(Charge { caller, start, reserved: 0, used: amount.min(MAX_AMOUNT) }, fleet, now);
        }
        has_room
    }

    /// Refunds an amount in the current window. Any part that exceeds this replica's charges is forwarded, through the
    /// caller's primary, to replicas that may have been charged.
    pub(crate) fn give_back(&mut self, caller: CallerId, limit: u64, amount: u64, fleet: &Snapshot, now: Timestamp) {
        let now = self.advance(now);
        let name = AccountKey { start: self.window_at(now).start(), caller };
        if self.open(name, limit, fleet) {
            let rest = self.refund_locally(name, amount.min(MAX_AMOUNT), fleet);
            self.forward_refund(name, rest, None, fleet);
        }
    }

    /// Handles a refund that a peer forwarded because it had no matching charge. `total` is the running total of such
    /// refunds, and `asked` is a bitmask of the replicas that the caller's primary has already tried.
    pub(super) fn receive_unplaced(
        &mut self,
        name: AccountKey,
        index: usize,
        total: u64,
        asked: u64,
        fleet: &Snapshot,
    ) {
        let Some(account) = self.accounts.get_mut(name) else { return };
        let other = &mut account.others[index];
        let new = other.unplaced.merge_received(total);
        other.may_hold_rights = true; // The peer has an open account, so it may hold a share.
        let rest = self.refund_locally(name, new, fleet);
        self.forward_refund(name, rest, Some(Forwarder { index, asked }), fleet);
    }

    /// Refunds at most what was charged on this replica, and returns the remainder.
    fn refund_locally(&mut self, name: AccountKey, amount: u64, fleet: &Snapshot) -> u64 {
        let Some(account) = self.accounts.get_mut(name) else { return amount };
        account.drain_wallet(name.start);

        let placed = amount.min(account.used);
        let charge = Charge { caller: name.caller, start: name.start, reserved: placed, used: 0 };
        let was_empty = account.free() == 0;
        self.settle(charge, fleet, self.now);

        // The primary does not recall from an account that it knows to be empty, so it must learn of the refund.
        if was_empty {
            self.report_refund(name, fleet);
        }
        amount - placed
    }

    /// Forwards a refund that could not be applied here to the caller's primary. The primary tries the peers that had
    /// rights, one after another. Any amount that none of them can apply is counted as never charged.
    fn forward_refund(&mut self, name: AccountKey, mut rest: u64, from: Option<Forwarder>, fleet: &Snapshot) {
        let primary = fleet.primary(name.caller, name.start);
        let Some(account) = self.accounts.get_mut(name) else { return };
        if rest == 0 {
            return;
        }

        let mut forwards = Vec::new();
        if primary != fleet.me() {
            // A refund that starts here goes to the primary. One that a primary sent here (`asked > 0`) goes back, so
            // that the next peer is tried. Any other is dropped, so that no refund circulates.
            match from {
                None => {
                    let index = account.index_of(primary);
                    forwards.push(Forward { index, amount: std::mem::take(&mut rest), asked: 0 });
                }
                Some(Forwarder { index, asked }) if asked & RETURNED == 0 && asked > 0 => {
                    forwards.push(Forward { index, amount: std::mem::take(&mut rest), asked: asked | RETURNED });
                }
                Some(_) => {}
            }
        } else {
            // The peer that sent the refund has already applied what it could, so it counts as tried.
            let asked = from.map_or(0, |from| from.asked & !RETURNED | bit(from.index));
            let holders = fleet.holders(name.caller, name.start);
            for holder in &holders {
                account.expect_share_at(*holder);
            }

            // Try first the peers that can have used the most, and send none more than it can have used.
            // Each of the two holders started with at most half of the limit, rounded up.
            let share = account.limit.div_ceil(2);
            let others = account.others.iter().enumerate().filter(|(index, _)| bit(*index) & !asked != 0);
            let others = others.map(|(index, other)| {
                let allocated = if holders.contains(&other.id) { share } else { 0 };
                (other.may_have_used(allocated), index)
            });
            let mut others: Vec<(u64, usize)> = others.collect();
            others.sort_unstable_by_key(|(most, _)| std::cmp::Reverse(*most));

            for (most, index) in others {
                let part = rest.min(most);
                rest -= part;
                if part > 0 {
                    forwards.push(Forward { index, amount: part, asked: asked | bit(index) });
                }
            }
        }

        for Forward { index, amount, asked } in forwards {
            let Some(account) = self.accounts.get_mut(name) else { return };
            // The message has a running total, so that a duplicate refunds nothing twice.
            let total = account.others[index].unplaced.add_sent(amount);
            self.send(name, index, CallerOp::Unplaced { total, asked }, fleet);
        }

        self.unplaced = self.unplaced.saturating_add(rest);
    }
}

/// Returns a peer's bit in the bitmask of peers that a forwarded refund has visited. Peers after the first 63 have no
/// bit, and are never tried.
fn bit(index: usize) -> u64 {
    if index < 63 { 1 << index } else { 0 }
}
