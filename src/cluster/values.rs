//! Encodings, as lists of 64-bit words, of three values that replicas gossip through the chitchat library: pauses that
//! providers demand, limits that providers report, and how long replicas have been missing from discovery.

use super::text;
use crate::ledger::{Absence, Learned, LimitId, ReplicaId, Timestamp, Unit};

/// Maximum number of pauses that a replica publishes (2.7 kB), longest first. A pause tells peers until when a limit's
/// provider is rejecting requests.
pub(super) const MAX_PAUSES: usize = 128;

/// Maximum number of provider-reported limits that a replica publishes (9.6 kB), newest first.
pub(super) const MAX_LEARNED: usize = 128;

/// Maximum number of absence timers that a replica publishes (5.5 kB), oldest first. Each tells peers how long some
/// replica has been unreachable and missing from discovery.
pub(super) const MAX_ABSENCES: usize = 128;

/// The limit that a provider reported, for one unit of one of our limits.
pub(crate) type LearnedLimit = (LimitId, Unit, Learned);

/// Encodes the gossiped `pauses` value, which says until when each limit's provider wants no requests: a limit id and
/// an end time per pause, 8 bytes each.
pub(super) fn pauses_value(pauses: &[(LimitId, Timestamp)]) -> String {
    let mut pauses = pauses.to_vec();
    pauses.sort_by_key(|(limit, until)| (std::cmp::Reverse(*until), *limit));
    pauses.truncate(MAX_PAUSES);

    let words = pauses.iter().flat_map(|(limit, until)| [limit.bits(), until.unix_ms()]);
    encode(words)
}

/// Decodes a peer's list of limits whose provider wants no requests, and until when. A malformed value gives an empty
/// list.
pub(super) fn pauses(value: &str) -> Vec<(LimitId, Timestamp)> {
    let records = decode(value, MAX_PAUSES).into_iter();
    records.map(|[limit, until]| (LimitId::from_bits(limit), Timestamp::from_unix_ms(until))).collect()
}

/// Encodes the gossiped `learned` value, the limits that providers have reported: a limit id, a unit, four amounts and
/// a time per entry, 8 bytes each.
pub(super) fn learned_value(learned: &[LearnedLimit]) -> String {
    let mut learned = learned.to_vec();
    learned.sort_by_key(|(limit, unit, learned)| (std::cmp::Reverse(learned.at), *limit, *unit));
    learned.truncate(MAX_LEARNED);

    let words = learned.iter().flat_map(|(limit, unit, learned)| {
        // `u64::MAX` in place of `used` encodes `None`.
        let (used, left) = learned.seen.unwrap_or((u64::MAX, 0));
        [limit.bits(), *unit as u64, learned.limit, learned.others, used, left, learned.at.unix_ms()]
    });
    encode(words)
}

/// Decodes the provider-reported limits that a peer gossips, skipping units added by later releases. A malformed value
/// gives an empty list.
pub(super) fn learned(value: &str) -> Vec<LearnedLimit> {
    let facts = decode::<7>(value, MAX_LEARNED);
    let known = facts.iter().filter_map(|[limit, unit, amount, others, used, left, at]| {
        let unit = Unit::ALL.into_iter().find(|known| *known as u64 == *unit)?;
        // `u64::MAX` in place of `used` encodes `None`.
        let seen = (*used != u64::MAX).then_some((*used, *left));
        let learned = Learned { limit: *amount, others: *others, seen, at: Timestamp::from_unix_ms(*at) };
        Some((LimitId::from_bits(*limit), unit, learned))
    });
    known.collect()
}

/// Encodes the gossiped `absent` value, the intervals for which replicas have been missing from discovery: the two
/// halves of the replica id, a start and an end per entry, 8 bytes each.
pub(super) fn absences_value(absences: &[Absence]) -> String {
    let mut absences = absences.to_vec();
    absences.sort_by_key(|absence| (absence.since, absence.replica));
    absences.truncate(MAX_ABSENCES);

    let words = absences.iter().flat_map(|Absence { replica, since, until }| {
        [(replica.bits() >> 64) as u64, replica.bits() as u64, since.unix_ms(), until.unix_ms()]
    });
    encode(words)
}

/// Decodes the intervals for which a peer has seen replicas missing from discovery. A malformed value gives an empty
/// list.
pub(super) fn absences(value: &str) -> Vec<Absence> {
    let timers = decode::<4>(value, MAX_ABSENCES);
    let timers = timers.iter().map(|[high, low, since, until]| Absence {
        replica: ReplicaId::from_bits((u128::from(*high) << 64) | u128::from(*low)),
        since: Timestamp::from_unix_ms(*since),
        until: Timestamp::from_unix_ms(*until),
    });
    timers.collect()
}

fn encode(words: impl Iterator<Item = u64>) -> String {
    text::encode(&words.flat_map(u64::to_le_bytes).collect::<Vec<_>>())
}

/// Decodes records of `N` words. Returns none if the value is malformed or has more than `max` records.
fn decode<const N: usize>(value: &str, max: usize) -> Vec<[u64; N]> {
    let bytes = text::decode(value).filter(|bytes| bytes.len().is_multiple_of(8 * N) && bytes.len() <= 8 * N * max);
    let bytes = bytes.unwrap_or_default();
    let words: Vec<u64> = bytes.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    words.as_chunks::<N>().0.to_vec()
}
