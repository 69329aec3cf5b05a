//! The savings of token buckets that this replica has passed to peers, or received from them.

use std::collections::{BTreeMap, BTreeSet};

use crate::message::ReplicaId;
use crate::message::savings::Savings;
use crate::protocols::deployments::windows::carry::Share;
use crate::quota::{Shape, Timestamp};

/// The number of ticks in which savings are sent. Nothing relays them. At 20% packet loss, 99.97% arrive.
const SENDS: u8 = 5;

#[derive(Debug, Default)]
pub(crate) struct SavingsTotals {
    /// For each heir and bucket, the total that was passed on of each slice.
    sent: BTreeMap<(ReplicaId, Shape), BTreeMap<u64, u64>>,
    /// How often the totals have been sent since they last changed, or `None` before this replica leaves.
    sends: Option<u8>,
    /// The leaving peers that have got their loans back, by the end of the slice and its bucket.
    repaid: BTreeSet<(Timestamp, Shape, ReplicaId)>,
    /// The total that was received of each slice, by its expiry, its bucket and the sender.
    received: BTreeMap<(Timestamp, Shape, ReplicaId), u64>,
}

impl SavingsTotals {
    /// Adds a share to the totals for its heir, the peer that inherits it, and starts repeating the messages again.
    pub(crate) fn pass_on(&mut self, heir: ReplicaId, shape: Shape, share: Share) {
        *self.sent.entry((heir, shape)).or_default().entry(share.slice).or_default() += share.amount;
        self.sends = Some(0);
    }

    /// Makes sure that a peer gets a message for this bucket, at which it returns what it has borrowed.
    pub(crate) fn recall_from(&mut self, peer: ReplicaId, shape: Shape) {
        if self.sends.is_none() {
            self.sent.entry((peer, shape)).or_default();
        }
    }

    /// Returns `true` once for each leaving peer and slice. Its handoff would otherwise go back and forth.
    pub(crate) fn must_repay(&mut self, peer: ReplicaId, shape: Shape, slice_end: Timestamp) -> bool {
        self.repaid.insert((slice_end, shape, peer))
    }

    /// Returns the messages of this tick, or `None` once they have been repeated often enough.
    pub(crate) fn next_messages(&mut self) -> Option<Vec<Savings>> {
        let sends = self.sends.get_or_insert(0);
        if *sends >= SENDS {
            return None;
        }
        *sends += 1;

        let messages = self.sent.iter().map(|(&(heir, shape), totals)| Savings {
            heir,
            limit: shape.limit(),
            shape: shape.version(),
            totals: totals.clone(),
        });
        Some(messages.collect())
    }

    /// Returns whether this leaving replica must stay, to repeat its messages or to receive those on their way.
    pub(crate) fn is_sending(&self) -> bool {
        self.sends.is_some_and(|sends| sends < SENDS)
    }

    /// Merges a peer's total for the slice that begins at `start`, and returns how much of it is new.
    pub(crate) fn merge(&mut self, from: ReplicaId, shape: Shape, start: Timestamp, total: u64) -> u64 {
        let known = self.received.entry((shape.expires_at(start), shape, from)).or_default();
        let new = total.saturating_sub(*known);
        *known += new;
        new
    }

    pub(crate) fn forget_expired(&mut self, now: Timestamp) {
        while self.repaid.first().is_some_and(|(end, ..)| *end <= now) {
            self.repaid.pop_first();
        }
        while let Some(oldest) = self.received.first_entry().filter(|entry| entry.key().0 <= now) {
            oldest.remove();
        }
    }
}
