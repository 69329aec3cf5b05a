//! Corrections of a running window's rights, by a takeover.

use crate::membership::Fleet;
use crate::membership::share::share_by_rank;
use crate::message::ReplicaId;
use crate::protocols::deployments::Deployments;
use crate::protocols::deployments::windows::carry::Share;
use crate::quota::{KeyNo, Timestamp};

impl Deployments {
    /// Adds rights to a quota's running window, or removes them even if that leaves a debt. The peers that hold the
    /// surplus then repay it.
    pub(super) fn correct_rights(&mut self, fleet: &mut Fleet, key: KeyNo, change: i64, now: Timestamp) {
        let number = self.limits.keys[key].window_at(now).number();
        self.init_class_shares(fleet, key, number);

        let state = &mut self.limits.keys[key];
        let Some(account) = state.open.get_mut(&number) else { return };
        let amount = change.unsigned_abs();
        if change < 0 {
            account.take_back(amount, &state.ring);
        } else if let Some(carry) = &mut state.carry {
            // The age of a bucket's lost tokens is unknown, so they count as its oldest. The next slice issues them again.
            let slice = (number + 1).saturating_sub(state.slices.lifetime);
            carry.add_savings(Share { slice, amount }, account, &state.ring);
        } else {
            account.cover(amount, &state.ring);
        }

        if let Some(class_shares) = state.class_shares_mut(number) {
            class_shares.correct_share(change);
        }
        self.sync_wallet(key, number, 0);
        self.limits.record_debts_of(key);
    }

    /// Transfers to each peer its share of newly issued rights, so that they do not depend on one pod.
    pub(super) fn spread(&mut self, fleet: &mut Fleet, key: KeyNo, issued: u64, peers: &[ReplicaId], now: Timestamp) {
        if issued == 0 || peers.is_empty() {
            return;
        }

        let window = self.limits.keys[key].window_at(now);
        let mut owned = self.limits.keys[key].owned(window.number()).max(0) as u64;
        // Part of the new rights may have covered a debt.
        let amount = issued.min(owned);
        // Transfers are paid from the wallet, so the amount must not be in the state store.
        self.sync_wallet(key, window.number(), amount);

        // Rank 0 is this replica, which keeps its share.
        for (id, rank) in peers.iter().zip(1..) {
            let share = share_by_rank(amount, peers.len() as u64 + 1, rank);
            if let Some(actor) = self.actor(fleet, *id)
                && share > 0
            {
                owned -= self.limits.keys[key].hand_off(window.number(), actor, share, owned);
                self.reply_with_row(fleet, key, window, actor, *id);
            }
        }

        // Store what stays here.
        self.sync_wallet(key, window.number(), 0);
    }
}
