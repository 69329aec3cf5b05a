//! Per-window state about peers: the usage counters that each gossips (its *row*), transfers, and pending requests for
//! transfers.
//!
//! Every replicated field only grows, so rows can be merged in any order and any number of times. This is the
//! state-based join of [`crdts::CvRDT`], in structs small enough for tens of thousands of windows
//! (docs/decisions/0009). Tests compare it with the counters of `crdts`.

use std::convert::Infallible;

use crdts::{CmRDT, CvRDT, Dot};

use crate::message::Row;
use crate::protocols::deployments::collections::vec_map::{Keyed, VecMap};
use crate::protocols::deployments::peers::index::ReplicaIndex;
use crate::quota::Quota;

/// The bound on every amount in a peer's row, which no real amount reaches. The sum of 65,536 such amounts fits into an
/// `i64`, so sums over all peers need no checks.
pub(crate) const MAX_COUNTER: u64 = 1 << 46;

/// The state that a peer has gossiped for one window (its row), in 56 bytes.
///
/// `reserved` and `refunded` are the halves of a PN-counter. The other fields are advisory hints, taken from the update
/// with the highest version. `demand`, `typical` and `version` saturate at 2^32 - 1. A peer would reach that version
/// after a year at 136 updates a second, and its later hints would be ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerRow {
    pub(crate) peer: ReplicaIndex,
    /// Whether the peer has said that all these reservations are settled.
    pub(crate) is_settled: bool,
    /// Whether the peer follows the gap of a takeover.
    has_part: bool,
    pub(crate) version: u32,
    /// Cumulative amounts reserved and refunded, in units.
    pub(crate) reserved: u64,
    pub(crate) refunded: u64,
    pub(crate) spendable: i64,
    /// The peer's part of that gap, which `spendable` includes.
    part: i64,
    pub(crate) demand: u32,
    pub(crate) typical: u32,
    /// The change log sequence number of the latest change to this peer's counters, used to relay them to other peers.
    pub(crate) changed: u64,
}

impl PeerRow {
    /// Converts the counters received from a peer to their stored form.
    pub(crate) fn of(peer: ReplicaIndex, row: &Row) -> Self {
        let most = MAX_COUNTER as i64;
        Self {
            peer,
            is_settled: row.is_settled,
            version: hint(row.version),
            reserved: row.reserved.min(MAX_COUNTER),
            refunded: row.refunded.min(MAX_COUNTER),
            spendable: row.spendable.clamp(-most, most),
            has_part: row.part.is_some(),
            part: row.part.unwrap_or(0).clamp(-(Quota::MAX_AMOUNT as i64), Quota::MAX_AMOUNT as i64),
            demand: hint(row.demand),
            typical: hint(row.typical),
            changed: 0,
        }
    }

    /// Returns a row without any usage, and with the hints of this one.
    pub(crate) const fn without_usage(self) -> Self {
        Self { reserved: 0, refunded: 0, ..self }
    }

    /// Returns the peer's part of the gap, if it follows one.
    pub(crate) fn part(&self) -> Option<i64> {
        self.has_part.then_some(self.part)
    }

    /// Returns whether the peer may have requests in flight that will refund some of this usage.
    pub(crate) const fn may_refund(&self) -> bool {
        self.reserved > self.refunded && !self.is_settled
    }
}

/// Narrows an advisory value from a peer, such as its demand, to 32 bits, saturating. No real quota exceeds that range.
fn hint(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl Keyed for PeerRow {
    type Key = ReplicaIndex;

    fn key(&self) -> ReplicaIndex {
        self.peer
    }
}

impl CvRDT for PeerRow {
    type Validation = Infallible;

    fn validate_merge(&self, _: &Self) -> Result<(), Infallible> {
        Ok(())
    }

    fn merge(&mut self, other: Self) {
        // A relayed copy of a row, or one part of a long row, does not carry `is_settled`, and must not clear it.
        if other.version == self.version {
            self.is_settled |= other.is_settled;
        }
        // A pod of 0.8.0 relays a row without its part.
        if (other.version, other.has_part) > (self.version, self.has_part) {
            self.has_part = other.has_part;
            self.part = other.part;
        }
        if other.version > self.version {
            self.is_settled = other.is_settled;
            self.version = other.version;
            self.spendable = other.spendable;
            self.demand = other.demand;
            self.typical = other.typical;
        }

        self.reserved = self.reserved.max(other.reserved);
        self.refunded = self.refunded.max(other.refunded);
        self.changed = self.changed.max(other.changed);
    }
}

/// The cumulative quota that one replica has transferred to another, in 16 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transfer {
    pub(crate) from: ReplicaIndex,
    pub(crate) to: ReplicaIndex,
    pub(crate) total: u64,
}

impl Keyed for Transfer {
    type Key = (ReplicaIndex, ReplicaIndex);

    fn key(&self) -> (ReplicaIndex, ReplicaIndex) {
        (self.from, self.to)
    }
}

/// All known transfers in a window: those that this replica sent or received, and those between peers, which it relays.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transfers(VecMap<Transfer>);

impl Transfers {
    /// Returns the total that `from` has transferred to `to`.
    pub(crate) fn total(&self, from: ReplicaIndex, to: ReplicaIndex) -> u64 {
        self.0.get(&(from, to)).map_or(0, |transfer| transfer.total)
    }

    /// Returns the totals that `from` has transferred, one per receiver.
    pub(crate) fn of(&self, from: ReplicaIndex) -> &[Transfer] {
        self.0.range((from, ReplicaIndex(0))..=(from, ReplicaIndex(u16::MAX)))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Transfer> {
        self.0.values()
    }

    /// Returns the total quota that each sender has transferred to the replica `to`.
    pub(crate) fn to(&self, to: ReplicaIndex) -> impl Iterator<Item = &Transfer> {
        self.0.values().filter(move |transfer| transfer.to == to)
    }
}

/// Merges a reported running total of transfers from one replica to another by keeping the higher total, like a version
/// vector in the `crdts` crate.
impl CmRDT for Transfers {
    type Op = Dot<(ReplicaIndex, ReplicaIndex)>;
    type Validation = Infallible;

    fn validate_op(&self, _: &Self::Op) -> Result<(), Infallible> {
        Ok(())
    }

    fn apply(&mut self, op: Self::Op) {
        let (from, to) = op.actor;
        let transfer = self.0.get_or_insert_with(&op.actor, || Transfer { from, to, total: 0 });
        transfer.total = transfer.total.max(op.counter);
    }
}

/// The state of requests for quota transfers between this replica and one peer, in 16 bytes. It exists only once either
/// side has sent a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestState {
    pub(crate) peer: ReplicaIndex,
    /// When our pending request for quota was sent to the peer, or 0 if none is pending. Holds the low 32 bits of the
    /// time in unix ms, which is enough to time a round trip.
    sent_ms: u32,
    /// The sequence number of the peer's last request for quota that we replied to.
    pub(crate) last_replied: u64,
}

impl Keyed for RequestState {
    type Key = ReplicaIndex;

    fn key(&self) -> ReplicaIndex {
        self.peer
    }
}

impl RequestState {
    pub(crate) const fn with(peer: ReplicaIndex) -> Self {
        Self { peer, sent_ms: 0, last_replied: 0 }
    }

    /// Records that a request for quota was sent to the peer.
    pub(crate) const fn mark_sent(&mut self, now_ms: u64) {
        self.sent_ms = now_ms as u32;
    }

    /// Records that the peer has replied to our request for quota, so that no request is pending.
    pub(crate) const fn close(&mut self) {
        self.sent_ms = 0;
    }

    /// Returns the milliseconds left until the pending request for a quota transfer times out, which is `patience_ms`
    /// after it was sent. Returns 0 if none is pending.
    pub(crate) fn open_for_ms(&self, patience_ms: u64, now_ms: u64) -> u64 {
        let waited_ms = (now_ms as u32).wrapping_sub(self.sent_ms);
        if self.sent_ms == 0 { 0 } else { patience_ms.saturating_sub(u64::from(waited_ms)) }
    }
}

#[cfg(test)]
mod tests {
    use crdts::{PNCounter, VClock};
    use proptest::prelude::*;

    use super::*;

    fn row() -> impl Strategy<Value = PeerRow> {
        (0u32..6, 0u64..50, 0u64..50, any::<[bool; 2]>()).prop_map(
            |(version, reserved, refunded, [is_settled, has_part])| PeerRow {
                peer: ReplicaIndex(1),
                is_settled,
                version,
                reserved,
                refunded,
                // Derive `spendable`, `demand` and `typical` from `version`, because two reports from a real peer that have
                // the same version always agree on them.
                spendable: i64::from(version) - 3,
                has_part,
                part: i64::from(has_part) * i64::from(version),
                demand: version * 7,
                typical: version,
                changed: 0,
            },
        )
    }

    fn merged(a: PeerRow, b: PeerRow) -> PeerRow {
        let mut merged = a;
        merged.merge(b);
        merged
    }

    proptest! {
        #[test]
        fn rows_merge_like_a_pn_counter(rows in prop::collection::vec(row(), 1..20)) {
            let mut oracle = PNCounter::<u16>::new();
            let mut sum = rows[0];
            for row in &rows {
                sum.merge(*row);
                oracle.apply(crdts::pncounter::Op { dot: Dot::new(1, row.reserved), dir: crdts::pncounter::Dir::Pos });
                oracle.apply(crdts::pncounter::Op { dot: Dot::new(1, row.refunded), dir: crdts::pncounter::Dir::Neg });
            }
            prop_assert_eq!((i128::from(sum.reserved) - i128::from(sum.refunded)).to_string(), oracle.read().to_string());
        }

        #[test]
        fn merging_rows_is_a_join(a in row(), b in row(), c in row()) {
            prop_assert_eq!(merged(a, a), a);
            prop_assert_eq!(merged(a, b), merged(b, a));
            prop_assert_eq!(merged(merged(a, b), c), merged(a, merged(b, c)));
        }

        #[test]
        fn transfers_merge_like_a_version_vector(
            totals in prop::collection::vec((0u16..4, 0u16..4, 1u64..100), 0..60),
        ) {
            let (mut transfers, mut oracle) = (Transfers::default(), VClock::<(ReplicaIndex, ReplicaIndex)>::new());
            for (from, to, total) in totals {
                let dot = Dot::new((ReplicaIndex(from), ReplicaIndex(to)), total);
                transfers.apply(dot);
                oracle.apply(dot);
            }
            for (from, to) in (0..4).flat_map(|from| (0..4).map(move |to| (ReplicaIndex(from), ReplicaIndex(to)))) {
                prop_assert_eq!(transfers.total(from, to), oracle.get(&(from, to)));
                prop_assert_eq!(transfers.of(from).iter().map(|transfer| transfer.total).sum::<u64>(),
                    oracle.iter().filter(|dot| dot.actor.0 == from).map(|dot| dot.counter).sum::<u64>());
                prop_assert_eq!(transfers.to(to).map(|transfer| transfer.total).sum::<u64>(),
                    oracle.iter().filter(|dot| dot.actor.1 == to).map(|dot| dot.counter).sum::<u64>());
            }
        }
    }

    #[test]
    fn entry_sizes_match_the_documented_budget() {
        assert_eq!([size_of::<PeerRow>(), size_of::<Transfer>(), size_of::<RequestState>()], [56, 16, 16]);
    }

    #[test]
    fn request_timeout_survives_32_bit_wraparound() {
        let mut request = RequestState::with(ReplicaIndex(1));
        assert_eq!(request.open_for_ms(10, 5), 0);
        let sent_ms = (7 << 32) + u64::from(u32::MAX) - 2;
        request.mark_sent(sent_ms);
        assert_eq!([0, 4, 10].map(|later| request.open_for_ms(10, sent_ms + later)), [10, 6, 0]);
        request.close();
        assert_eq!(request.open_for_ms(10, sent_ms + 1), 0);
    }
}
