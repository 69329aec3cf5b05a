//! Attribution of final rejections to their causes. A request that waits and is then admitted is not counted.
#![cfg_attr(not(feature = "pod"), allow(dead_code, reason = "only a pod reports all of this"))]

use std::collections::BTreeMap;

use super::below_limit::is_below_limit;
use super::shared::{Core, Handle, Inner, Limiter};
use super::silent_peers::SilentPeer;
use super::slots::{SlotDenied, SlotReason};
use crate::quota::{Denied, Obstacle};

impl Inner {
    /// Counts a rejection by a caller's limit or a budget, if it is below the limit or silent peers caused it.
    pub(super) fn attribute(&self, denied: &Denied, requested: u64) {
        let standing = denied.standing();

        // Rejections at a used-up limit do not take the lock.
        if standing.remaining() >= requested.max(1) {
            let Core { ledger, below_limit, .. } = &mut *self.lock();
            if is_below_limit(denied, standing.vested, ledger.fleet().has_lost_peer(self.clock.now())) {
                // All callers' limits and budgets are counted under the empty name.
                below_limit.count("");
            }
        }

        let is_for_silence = match denied {
            Denied::Unreachable { why, .. } => matches!(why, Obstacle::PeersSilent | Obstacle::NoShare),
            Denied::Exhausted { standing, .. } => {
                // Silence is the cause if the request fits the limit, but not without the unreachable quota.
                let left = standing.limit.saturating_sub(standing.used);
                left >= requested.max(1) && left.saturating_sub(standing.margin_unreachable) < requested.max(1)
            }
            Denied::TooLarge { .. } => false,
        };
        if is_for_silence {
            self.count_for_silent_peers();
        }
    }

    /// Counts a rejection for lack of a slot, unless the slots are in use.
    pub(super) fn attribute_slot(&self, denied: &SlotDenied) {
        if matches!(denied.reason, SlotReason::Unreachable | SlotReason::Unavailable) {
            self.count_for_silent_peers();
        }
    }

    fn count_for_silent_peers(&self) {
        let Core { ledger, silent_peers, .. } = &mut *self.lock();
        silent_peers.count(ledger.fleet(), self.clock.now());
    }
}

impl Handle {
    /// Attributes a budget's rejection of a request for this deployment.
    pub(crate) fn attribute_budget(&self, denied: &super::budgets::BudgetDenied) {
        self.deployment.inner.attribute(&denied.inner.denied, denied.requested.micros());
    }

    /// Attributes the rejection of a request that got none of this deployment's slots.
    pub(crate) fn attribute_slot(&self, denied: &SlotDenied) {
        self.deployment.inner.attribute_slot(denied);
    }
}

impl Limiter {
    /// Returns the number of rejections far below each limit.
    pub(crate) fn rejected_below_limit(&self) -> BTreeMap<String, u64> {
        self.inner.lock().below_limit.0.clone()
    }

    /// Returns the peers whose silence has caused rejections.
    pub(crate) fn silent_peers(&self) -> Vec<SilentPeer> {
        self.inner.lock().silent_peers.all()
    }

    /// Returns those of [`Limiter::silent_peers`] that are due for a log line.
    pub(crate) fn take_unlogged_silent_peers(&self) -> Vec<SilentPeer> {
        let Core { ledger, silent_peers, .. } = &mut *self.inner.lock();
        silent_peers.take_unlogged(ledger.fleet(), self.inner.clock.now())
    }
}
