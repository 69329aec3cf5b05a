//! The history, in which the usage of long windows outlives the pods, and the summaries by which replicas compare theirs
//! (docs/internals/algorithm.md section 22). Its operations are in `ops/history.rs`.

pub(crate) mod marks;
mod store;
pub(crate) mod totals;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use self::store::History;
use crate::message::ReplicaId;
use crate::message::history::Summary;
use crate::quota::{Quota, StableHash, WindowKind, WindowLength};

/// Returns whether a quota has days or other fixed windows of over a minute.
pub(crate) fn is_long_fixed(quota: Quota) -> bool {
    !matches!(quota.kind(), WindowKind::Sliding { .. } | WindowKind::Bucket { .. })
        && quota.window().duration() > WindowLength::MINUTE.duration()
}

/// Returns whether the rights of a quota stay spendable for over a minute.
pub(crate) fn is_long(quota: Quota) -> bool {
    let slices = quota.slices();
    slices.length() * slices.lifetime as u32 > WindowLength::MINUTE.duration()
}

/// Returns a hash that all replicas agree on, and that is never 0.
pub(crate) fn hash_of(numbers: impl IntoIterator<Item = u64>) -> u64 {
    let mut hash = StableHash::new();
    for number in numbers {
        hash.write_u64(number);
    }
    hash.finish() | 1
}

/// This replica's summary, and those of its peers.
#[derive(Debug, Default)]
pub(crate) struct Summaries {
    /// This replica's summary, or `None` if it has to be computed again.
    pub(crate) own: Option<Summary>,
    /// The latest summary that was sent.
    pub(crate) sent: Option<Summary>,
    /// In how many more ticks that summary is repeated.
    pub(crate) sends_left: u8,
    pub(crate) peers: BTreeMap<ReplicaId, Summary>,
    /// The revision of the roster to which the summary belongs.
    pub(crate) revision: u64,
    pub(crate) ticks: u64,
    /// The value of `ticks` when this replica joined.
    pub(crate) joined_at: u64,
    /// In how many ticks each older reachable peer has sent frames without a first summary.
    pub(crate) ticks_without_summary: BTreeMap<ReplicaId, u64>,
    /// The peers that have read the history of this leaving replica.
    pub(crate) receipts: BTreeSet<ReplicaId>,
}
