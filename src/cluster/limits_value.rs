//! The value with which a replica announces its configured quotas through anti-entropy.

use super::{text, wire};
use crate::ledger::{Configuration, Key, MAX_TOLD, Message, ReplicaId, Row, Timestamp, WindowId};

/// Encodes the `limits` value, which lets peers compare their configured quotas with ours. It has a one-byte index and
/// a four-byte hash per group of limits, then a dot, then each quota as a usage record with zero counts.
pub(super) fn limits_value(me: ReplicaId, configured: &Configuration) -> String {
    let rows = configured.quotas.iter().map(|key| {
        Message::Row(Row {
            replica: me,
            key: *key,
            window: WindowId::starting(Timestamp::ZERO),
            version: 0,
            reserved: 0,
            refunded: 0,
            given: Vec::new(),
            is_settled: false,
            part: None,
            spendable: 0,
            demand: 0,
            typical: 0,
        })
    });
    let rows: Vec<Message> = rows.collect();
    let mut bytes = Vec::new();
    wire::encode(me, &rows, &mut bytes);

    let parts = configured.parts.iter().flat_map(|(part, hash)| [*part].into_iter().chain(hash.to_le_bytes()));
    format!("{}.{}", text::encode(&parts.collect::<Vec<_>>()), text::encode(&bytes))
}

/// Decodes a `limits` value. Returns `None` if it is malformed or has too many quotas. Further dot-separated fields are
/// ignored, so that later releases can add some.
pub(super) fn decode_limits(from: ReplicaId, value: &str) -> Option<Configuration> {
    let mut fields = value.split('.').map(text::decode);
    let parts = fields.next()??;
    let rows = fields.next()??;

    let (parts, []) = parts.as_chunks::<5>() else { return None };
    let parts = parts.iter().map(|[part, hash @ ..]| (*part, u32::from_le_bytes(*hash))).collect();

    let rows = wire::decode(from, &rows).ok()?;
    let quotas = rows.into_iter().filter_map(|message| match message {
        Message::Row(row) => Some(row.key),
        _ => None,
    });
    let quotas: Vec<Key> = quotas.collect();
    (quotas.len() <= MAX_TOLD).then_some(Configuration { parts, quotas })
}
