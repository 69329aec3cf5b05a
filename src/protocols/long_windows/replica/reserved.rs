//! The part of an account's usage that requests in flight have reserved. It decides whether to wait for refunds.

use super::{LongWindowState, PodId};
use crate::protocols::long_windows::AccountKey;
use crate::protocols::long_windows::rule::Row;

/// The reservations in one account.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reserved {
    pub(crate) in_flight: u64,
    /// The reservations of pods that have crashed or cannot be reached.
    pub(crate) lost: u64,
}

impl LongWindowState {
    /// Notes what a peer had in flight when it sent a row, unless a later row has overtaken that.
    pub(super) fn note_reserved(&mut self, from: PodId, key: AccountKey, row: Row, in_flight: u64) {
        let known = self.table.row(&key, row.writer);
        // The row has already been merged, so it differs from the known one only if a later one arrived first.
        let is_latest = (known.charged, known.refunded) == (row.charged, row.refunded);
        if is_latest && in_flight > 0 && !self.is_expired(&key) {
            self.reserved.entry(key).or_default().insert(from, in_flight);
        } else if is_latest && let Some(by_pod) = self.reserved.get_mut(&key) {
            by_pod.remove(&from);
            if by_pod.is_empty() {
                self.reserved.remove(&key);
            }
        }
    }

    pub(crate) fn reserved(&self, key: &AccountKey) -> Reserved {
        let mut sums = Reserved { in_flight: self.open.get(key).map_or(0, |open| open.in_flight), lost: 0 };
        for (pod, amount) in self.reserved.get(key).into_iter().flatten() {
            let is_reachable = self.members.peers.get(pod).is_some_and(|peer| peer.is_reachable);
            let sum = if is_reachable { &mut sums.in_flight } else { &mut sums.lost };
            *sum = sum.saturating_add(*amount);
        }
        sums
    }
}
