//! Whom a replica asks for the quota that a caller's account lacks.

use crate::membership::roster::Snapshot;
use crate::message::caller_update::CallerOp;
use crate::protocols::short_windows::account::Account;
use crate::protocols::short_windows::table::AccountKey;
use crate::quota::Timestamp;

/// The rights that an account lacks.
#[derive(Clone, Copy)]
pub(super) struct RightsRequest {
    /// The smallest amount that would satisfy any waiter.
    pub(super) need: u64,
    /// The amount that would satisfy all waiters.
    pub(super) want: u64,
    pub(super) is_retry: bool,
}

/// Requests the missing quota from the caller's primary or, on the primary, recalls spare quota from peers. Returns
/// whether a reply is expected.
pub(super) fn request_rights(
    account: &mut Account,
    name: AccountKey,
    request: RightsRequest,
    now: Timestamp,
    fleet: &Snapshot,
    messages: &mut Vec<(usize, CallerOp)>,
) -> bool {
    let RightsRequest { need, want, is_retry } = request;

    let primary = fleet.primary(name.caller, name.start);
    if primary != fleet.me() && !account.is_asked_in_circle(primary, fleet.round_trip, now) {
        let index = account.index_of(primary);
        if account.others[index].try_request(is_retry, fleet.round_trip, now) {
            account.asked_at = account.asked_at.min(now);
            messages.push((index, CallerOp::Ask { need, want }));
        }
        return true;
    }

    let holders = fleet.holders(name.caller, name.start);
    for holder in &holders {
        account.expect_share_at(*holder);
    }

    // A replica that has left passed its quota to a successor, its handoff target. Recall it from there. `left` lists
    // the peers that may have rights left, whether or not they are still in the fleet.
    let left: Vec<usize> = (0..account.others.len()).filter(|index| account.others[*index].may_hold_rights).collect();
    for index in left {
        if let Some(target) = fleet.handoff_target_of(account.others[index].id) {
            account.others[index].may_hold_rights = false;
            if target != fleet.me() {
                let index = account.index_of(target);
                account.others[index].may_hold_rights = true;
            }
        }
    }

    // A replica that leaves does not pass on whom it has lent quota to, and neither does one that was the primary
    // until a new one joined or it became unreachable. So ask every peer once before rejecting.
    if !account.others.iter().any(|other| other.may_hold_rights && fleet.is_reachable(other.id)) {
        let changes = fleet.changes(name.start, |id| account.others.iter().any(|other| other.id == id));
        let lost_holders = holders.iter().filter(|holder| !fleet.is_reachable(**holder)).count();
        // `changes` is only compared for equality. A different value starts one more recall from all peers.
        let changes = changes.wrapping_add(lost_holders as u16);
        if account.changes != changes {
            account.changes = changes;
            account.recall_from_all(fleet);
        }
    }

    // First recall only from peers that still have their untouched initial share. Quota that peers requested is mostly
    // spent, and recalling it too would take a third more messages. An early retry does not recall it either,
    // because a slow reply would then bring both halves of a light caller's limit to this replica.
    let expects_share = account.others.iter().any(|other| other.has_its_share() && fleet.is_reachable(other.id));
    let shares_first = expects_share && (account.await_share(fleet.round_trip, now) || !is_retry);
    // If both halves of the limit then arrive and are not needed, `give_back_second_half` returns one.
    account.has_recalled_both |= !shares_first && account.may_regain_both_halves();

    let mut waits = false;
    for (index, other) in account.others.iter_mut().enumerate() {
        if other.may_hold_rights && fleet.is_reachable(other.id) && (other.has_its_share() || !shares_first) {
            waits = true;
            if other.try_request(is_retry, fleet.round_trip, now) {
                messages.push((index, CallerOp::Recall));
            }
        }
    }
    waits
}
