//! Tests that publishing stays within its allowance and eventually covers every row.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::super::wire;
use super::*;
use crate::ledger::{Key, LimitId, Quota, Timestamp, WindowId, Zone};

const ME: ReplicaId = ReplicaId::from_bits(u128::MAX);
const INTERVAL: Duration = Duration::from_millis(500);

fn row(limit: u64, version: u64) -> Row {
    Row {
        replica: ME,
        key: Key { limit: LimitId::from_bits(limit), quota: Quota::tokens(100).per_minute() },
        window: WindowId::starting(Timestamp::from_unix_ms(1_763_856_000_000)),
        version,
        reserved: version,
        refunded: 0,
        given: vec![],
        is_settled: false,
        part: None,
        spendable: 0,
        demand: 0,
        typical: 0,
    }
}

fn rows_in(value: &str) -> Vec<Row> {
    let messages = wire::decode(ME, &text::decode(value).unwrap()).unwrap();
    messages
        .into_iter()
        .map(|message| if let Message::Row(row) = message { row } else { panic!("{message:?}") })
        .collect()
}

/// The highest version that peers have received of each usage record (row), by limit. A row with many transfers is
/// split into parts, which are told apart by the recipient of their first transfer.
#[derive(Default)]
struct Peers(BTreeMap<(u64, Option<ReplicaId>), u64>);

impl Peers {
    fn read(&mut self, values: &[(usize, String)]) {
        for row in values.iter().flat_map(|(_, value)| rows_in(value)) {
            let known = self.0.entry((row.key.limit.bits(), row.given.first().map(|(to, _)| *to))).or_default();
            *known = row.version.max(*known);
        }
    }
}

fn cost(values: &[(usize, String)]) -> usize {
    values.iter().map(|(_, value)| value.len() + VALUE_OVERHEAD).sum()
}

#[test]
fn the_largest_row_fits_a_value() {
    let given = (0..Row::MAX_GIVEN as u128).map(|to| (ReplicaId::from_bits(u128::MAX - to), u64::MAX)).collect();
    let day = Quota::tokens(Quota::MAX_AMOUNT).per_day(Zone::UTC);
    let largest = Row {
        key: Key { limit: LimitId::from_bits(u64::MAX), quota: day },
        version: u64::MAX,
        reserved: u64::MAX,
        refunded: u64::MAX,
        given,
        is_settled: true,
        spendable: i64::MIN,
        demand: u64::MAX,
        typical: u64::MAX,
        ..row(1, 1)
    };
    let mut bytes = Vec::new();
    wire::encode(largest.replica, [&Message::Row(largest.clone())], &mut bytes);
    assert!(text::encoded_len(bytes.len()) <= MAX_SHARD, "{}", bytes.len());
}

#[test]
fn allowance_shrinks_with_fleet_size() {
    assert_eq!(allowance(INTERVAL, 49), 1_020);
    assert_eq!(allowance(INTERVAL, 2), 25_000);
    assert_eq!(allowance(INTERVAL, 0), 50_000);
}

#[test]
fn unchanged_rows_are_published_once() {
    let rows: Vec<Row> = (0..200).map(|limit| row(limit, 1)).collect();
    let mut shards = Shards::default();
    let mut peers = Peers::default();
    for _ in 0..Shards::round(1, 2_000) {
        peers.read(&shards.publish(ME, &rows, 2_000));
    }
    assert_eq!(peers.0.len(), 200);
    // Passing the same rows in another order publishes nothing.
    let reversed: Vec<Row> = rows.into_iter().rev().collect();
    assert_eq!(shards.publish(ME, &reversed, 100_000), []);
}

#[test]
fn closed_window_is_removed_from_its_shard() {
    let mut shards = Shards::default();
    assert_eq!(shards.publish(ME, &[row(5, 1)], 2_000).len(), 1);
    assert_eq!(shards.publish(ME, &[], 2_000), [(shard_of(&row(5, 1)), String::new())]);
    assert_eq!(shards.publish(ME, &[], 2_000), []);
}

#[test]
fn all_parts_of_a_split_row_are_published() {
    let part = |from: u128| Row {
        given: (from..from + Row::MAX_GIVEN as u128).map(|to| (ReplicaId::from_bits(to), u64::MAX)).collect(),
        ..row(1, 1)
    };
    let parts: Vec<Row> = (0..8).map(|number| part(1 + number * 24)).collect();
    let mut shards = Shards::default();
    let mut peers = Peers::default();
    for _ in 0..Shards::round(parts.len(), 600) {
        peers.read(&shards.publish(ME, &parts, 600));
    }
    assert_eq!(peers.0.len(), parts.len());
}

#[test]
fn only_numbered_keys_are_shards() {
    assert!((0..SHARDS).all(|shard| is_shard(&name(shard))));
    assert!(
        ["c", "cluster", "node", "wire", "roster", "pauses", "c1x", "C1", "cé", ""].iter().all(|key| !is_shard(key))
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The worst case: every row changes before every interval.
    #[test]
    fn every_row_is_published_within_the_allowance(
        limits in proptest::collection::btree_set(any::<u64>(), 1..1_200),
        allowance in 250usize..30_000,
        busy in 1u64..5,
    ) {
        let mut shards = Shards::default();
        let mut published = 0;
        let mut spread = [0usize; SHARDS];
        for limit in &limits {
            spread[shard_of(&row(*limit, 1))] += 1;
        }
        // The number of times that the fullest shard must be published to cover all its rows, since 14 fit in one
        // value.
        let turns = spread.iter().max().unwrap().div_ceil(14);
        let round = Shards::round(turns, allowance);
        let mut now = 1;
        for _ in 0..2 {
            let since = now;
            let mut peers = Peers::default();
            for _ in 0..round {
                let rows: Vec<Row> = limits.iter().map(|limit| row(*limit, if limit % busy == 0 { now } else { since })).collect();
                now += 1;
                let values = shards.publish(ME, &rows, allowance);
                published += cost(&values);
                prop_assert!(cost(&values) <= allowance + MAX_SHARD + VALUE_OVERHEAD);
                prop_assert!(values.iter().all(|(shard, value)| *shard < SHARDS && value.len() <= MAX_SHARD));
                peers.read(&values);
            }
            for limit in &limits {
                let known = peers.0.get(&(*limit, None)).copied().unwrap_or(0);
                prop_assert!(known >= since, "limit {limit} is at version {known}, {round} intervals after version {since}");
            }
        }
        prop_assert!(published <= (now as usize - 1) * allowance + MAX_SHARD + VALUE_OVERHEAD);
    }
}
