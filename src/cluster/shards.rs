//! Sharding and rate limiting of the rows that this replica publishes through the chitchat gossip library. A *row* is
//! its usage and transfer totals for one quota and window.
//!
//! Invariants: each interval publishes at most its byte allowance plus one value, and every row is eventually
//! published. Changed shards are published round-robin, and rows that do not all fit in their shard's value rotate
//! through it.
//!
//! chitchat delivers every changed value to every replica, so each replica receives about as much as it sends. Rows are
//! also sent directly, and this path only repairs lost datagrams. A delay here only makes a peer's view staler.

use std::time::Duration;

use super::text;
use super::wire::Writer;
use crate::ledger::{Key, Message, ReplicaId, Row, WindowId};

/// Number of gossiped key-value entries over which the usage records (rows) are spread. An entry is resent whole when
/// it changes, so with many entries a busy quota rarely causes an idle one to be resent.
pub(crate) const SHARDS: usize = 64;

/// Maximum size of one shard's value in bytes. The largest usage record (row) fits, and 64 shards hold about 900 rows.
pub(crate) const MAX_SHARD: usize = 1_152;

/// Maximum bytes of usage records that a replica publishes per second through the chitchat library, summed over all
/// peers. chitchat compresses them to 25%, or 75% for random data. Together with the records sent directly
/// (`ledger/ops/send.rs`) and chitchat's digests, this keeps each of 50 replicas below 1 MB/s under any load.
pub(crate) const BYTES_PER_S: usize = 100_000;

/// The bytes that chitchat adds to each changed value that it sends: a tag, two lengths, a key of at most 3 bytes, a
/// version and a status.
const VALUE_OVERHEAD: usize = 17;

/// Returns how many bytes a replica with this many peers may publish per interval.
pub(crate) fn allowance(interval: Duration, peers: usize) -> usize {
    let bytes = BYTES_PER_S as u128 * interval.as_millis() / 1_000 / peers.max(1) as u128;
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// Returns the key under which a shard, one group of this replica's usage records, is gossiped.
pub(crate) fn name(shard: usize) -> String {
    format!("c{shard}")
}

/// Returns whether a chitchat key names a shard, which holds some of a replica's usage records. Such keys are `c0`,
/// `c1` and so on.
pub(crate) fn is_shard(key: &str) -> bool {
    // Accept any number, because a later release may use more shards.
    key.strip_prefix('c').is_some_and(|number| !number.is_empty() && number.bytes().all(|digit| digit.is_ascii_digit()))
}

/// Identifies one of a replica's usage records (rows) by quota and window. A row with many transfers is split into
/// parts, which the last field tells apart by the recipient of their first transfer.
type RowId = (Key, WindowId, Option<ReplicaId>);

/// Chooses which groups (shards) of this replica's usage records to gossip in each interval: the changed ones,
/// round-robin, within a byte budget.
#[derive(Debug)]
pub(crate) struct Shards {
    published: Vec<Published>,
    /// The next shard to publish.
    turn: usize,
    /// Bytes that may be published now. Each round adds an allowance, and each published shard subtracts its cost.
    budget: usize,
}

#[derive(Clone, Debug, Default)]
struct Published {
    value: Option<String>,
    /// If the shard's usage records do not all fit in one value, the record with which the next value starts.
    next: Option<RowId>,
}

impl Default for Shards {
    fn default() -> Self {
        Self { published: vec![Published::default(); SHARDS], turn: 0, budget: 0 }
    }
}

impl Shards {
    /// Returns the values that replica `me` publishes in this interval. Their total size averages at most `allowance`
    /// bytes, and never exceeds it by more than one value.
    pub(crate) fn publish(&mut self, me: ReplicaId, rows: &[Row], allowance: usize) -> Vec<(usize, String)> {
        // Carry over unused allowance, but at most enough for one value.
        self.budget = self.budget.min(MAX_SHARD + VALUE_OVERHEAD).saturating_add(allowance);

        let mut spread: Vec<Vec<&Row>> = vec![Vec::new(); SHARDS];
        for row in rows {
            spread[shard_of(row)].push(row);
        }

        let mut values = Vec::new();
        for shard in (self.turn..SHARDS).chain(0..self.turn) {
            let published = &mut self.published[shard];
            let (value, next) = value(me, &mut spread[shard], published.next);
            // An empty shard is published only to replace an earlier value.
            let is_unchanged = published.value.as_ref().map_or(value.is_empty(), |before| *before == value);
            if is_unchanged {
                continue;
            }

            let cost = value.len() + VALUE_OVERHEAD;
            if cost > self.budget {
                // Do not try smaller values. They could use up the budget in every interval and starve this one.
                self.turn = shard;
                return values;
            }
            self.budget -= cost;
            *published = Published { value: Some(value.clone()), next };
            values.push((shard, value));
        }
        values
    }

    /// Returns the number of intervals within which every usage record is published, if each shard's records fit in at
    /// most `turns` successive values.
    #[cfg(test)]
    fn round(turns: usize, allowance: usize) -> usize {
        (turns * SHARDS * (MAX_SHARD + VALUE_OVERHEAD)).div_ceil(allowance).max(turns) + 1
    }
}

fn shard_of(row: &Row) -> usize {
    ((row.key.limit.bits() ^ row.key.quota.version()) % SHARDS as u64) as usize
}

/// Encodes as many of a shard's usage records as fit in one value, starting at `first` and wrapping around. Also
/// returns the first record that did not fit.
fn value(me: ReplicaId, rows: &mut [&Row], first: Option<RowId>) -> (String, Option<RowId>) {
    // Sort, so that unchanged rows give an identical value, which is not published again.
    rows.sort_by_key(|row| row_id(row));
    let begin = first.map_or(0, |first| rows.partition_point(|row| row_id(row) < first));

    let mut writer = Writer::new(me);
    let mut bytes = Vec::new();
    for row in rows[begin..].iter().chain(&rows[..begin]) {
        let before = bytes.len();
        writer.write(&Message::Row((*row).clone()), &mut bytes);
        // The first row is always included, so that the rotation advances.
        if text::encoded_len(bytes.len()) > MAX_SHARD && before > 0 {
            bytes.truncate(before);
            return (text::encode(&bytes), Some(row_id(row)));
        }
    }
    (text::encode(&bytes), None)
}

fn row_id(row: &Row) -> RowId {
    (row.key, row.window, row.given.first().map(|(to, _)| *to))
}

#[cfg(test)]
mod tests;
