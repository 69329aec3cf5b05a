//! Each peer's last reported balance in each token bucket, for status reports only.
//!
//! An idle peer sends no rows, and a daily bucket's accounts close long before its refills expire.

use std::collections::BTreeMap;

use crate::message::ReplicaId;
use crate::quota::{Shape, Timestamp, Window};

/// A peer's unspent quota in the latest slice that it has reported on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Balance {
    pub(crate) slice: Window,
    pub(crate) unspent: i64,
    /// Late refunds in earlier slices, which the peer will carry over at its next request.
    pub(crate) refunded: i64,
}

#[derive(Debug, Default)]
pub(crate) struct PeerBalances {
    all: BTreeMap<(Shape, ReplicaId), Balance>,
    /// The number of entries after the last removal of expired ones.
    swept: usize,
}

impl PeerBalances {
    pub(crate) fn get(&self, shape: Shape, peer: ReplicaId) -> Option<Balance> {
        self.all.get(&(shape, peer)).copied()
    }

    /// Records a peer's balance in a slice. `change` is the difference from its previous report on that slice.
    pub(crate) fn record(&mut self, shape: Shape, peer: ReplicaId, reported: Balance, change: i64, now: Timestamp) {
        let known = self.all.entry((shape, peer)).or_insert(reported);
        if reported.slice.number() > known.slice.number() {
            *known = reported;
        } else if reported.slice.number() == known.slice.number() {
            known.unspent = reported.unspent;
        } else if known.slice.end() <= now {
            // A change in an earlier slice is a late refund. While the latest slice is running, the peer carries it
            // over and reports it there, so it must not be added here too.
            known.refunded = known.refunded.saturating_add(change);
        }

        // Remove expired entries only when the map has doubled, which keeps the amortized cost constant.
        if self.all.len() > 2 * self.swept {
            self.all.retain(|(shape, _), balance| now < shape.expires_at(balance.slice.end()));
            self.swept = self.all.len();
        }
    }
}
