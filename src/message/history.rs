//! Messages by which replicas share the history of deployments' long windows (docs/internals/algorithm.md section 22). Pods with
//! `lost_pods: keep` send none.
//!
//! All fields are LEB128 numbers. A reader ignores a message of an unknown kind. Pods of 0.8.0 also send the kinds 1
//! and 2, and give the summary's `unused` a value.
//!
//! ```text
//! message = 0 since founded members departed unused leaves [1]  summary, with the 1 from a pod that takes over
//!         | 3 number row                                    fetch
//!         | 4 number rest row (row reserved refunded)*      page
//!         | 5                                               receipt
//! window  = end limit unit shape
//! row     = window high low                                 the halves of a replica id
//! ```

use super::leb128::{put_number, take_number};
use super::replica_id::ReplicaId;
use crate::quota::{Key, Shape, Timestamp, Window};

/// The most entries in one message, so that it fits into one datagram.
pub(crate) const MAX_ENTRIES: usize = 10;

/// Identifies a window of a quota, whatever its amount, also to a replica that lacks that quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WindowKey {
    pub end: Timestamp,
    pub limit: u64,
    pub unit: u64,
    /// A hash of the quota without its amount.
    pub shape: u64,
}

impl WindowKey {
    pub(crate) fn of(key: &Key, window: Window) -> Self {
        // A bucket's slice ends when its refill expires.
        let later_slices = key.quota.lifetime() as u32 - 1;
        let end = window.end().plus(window.length() * later_slices);
        Self { end, limit: key.limit.bits(), unit: key.quota.unit() as u64, shape: Shape::of(key).version() }
    }

    pub(crate) const fn numbers(self) -> [u64; 4] {
        [self.end.unix_ms(), self.limit, self.unit, self.shape]
    }

    const fn from_numbers([end, limit, unit, shape]: [u64; 4]) -> Self {
        Self { end: Timestamp::from_unix_ms(end), limit, unit, shape }
    }
}

/// Identifies one replica's usage of a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RowKey {
    pub window: WindowKey,
    pub replica: u128,
}

impl RowKey {
    pub(crate) const fn id(self) -> ReplicaId {
        ReplicaId::from_bits(self.replica)
    }

    pub(crate) const fn numbers(self) -> [u64; 6] {
        let [end, limit, unit, shape] = self.window.numbers();
        [end, limit, unit, shape, (self.replica >> 64) as u64, self.replica as u64]
    }

    const fn from_numbers([window @ .., high, low]: [u64; 6]) -> Self {
        Self { window: WindowKey::from_numbers(window), replica: (high as u128) << 64 | low as u128 }
    }
}

/// The amounts that a replica has reserved and refunded.
pub type Spent = [u64; 2];

/// The windows of which a replica knows all usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Coverage {
    /// The earliest start of such a window.
    pub since: Timestamp,
    /// If this rests on the fleet having been new, when its first replica started. Otherwise zero.
    pub founded: Timestamp,
}

impl Coverage {
    pub(crate) const fn since(since: Timestamp) -> Self {
        Self { since, founded: Timestamp::ZERO }
    }
}

/// Hashes of a replica's state, from which its peers see that a fetch is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    pub coverage: Coverage,
    /// Of its members, or `None` while they are not settled. It then sends 0.
    pub members: Option<u64>,
    /// Of the usage of all other replicas.
    pub departed: u64,
    pub is_leaving: bool,
    /// Whether it takes over, so that its history also has long buckets and sliding windows. Only 0.8.0 sends false.
    pub takes_over: bool,
}

/// What follows a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    Nothing = 0,
    Sent = 1,
    OnRequest = 2,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HistoryMessage {
    Summary(Summary),
    /// Asks for the usage that the receiver knows.
    Fetch {
        number: u64,
        after: RowKey,
    },
    Page {
        number: u64,
        rest: Rest,
        after: RowKey,
        rows: Vec<(RowKey, Spent)>,
    },
    /// Tells a leaving replica that the sender has read all of its pages.
    Receipt,
}

impl HistoryMessage {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut put = |first: &[u64], second: &[u64]| {
            for number in first.iter().chain(second) {
                put_number(*number, &mut out);
            }
        };

        match self {
            Self::Summary(Summary { coverage, members, departed, is_leaving, takes_over }) => {
                put(
                    &[0, coverage.since.unix_ms(), coverage.founded.unix_ms()],
                    &[members.unwrap_or(0), *departed, 0, (*is_leaving).into()],
                );
                if *takes_over {
                    put(&[1], &[]);
                }
            }
            Self::Receipt => put(&[5], &[]),
            Self::Fetch { number, after } => put(&[3, *number], &after.numbers()),
            Self::Page { number, rest, after, rows } => {
                put(&[4, *number, *rest as u64], &after.numbers());
                for (row, spent) in rows {
                    put(&row.numbers(), spent);
                }
            }
        }
        out
    }

    /// Returns `None` for a malformed or unknown message.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let numbers = std::iter::from_fn(|| (!bytes.is_empty()).then(|| take_number(&mut bytes)));
        let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;

        let time = Timestamp::from_unix_ms;
        Some(match *numbers.as_slice() {
            [0, since, founded, members, departed, _unused, leaves, ref more @ ..] => {
                let coverage = Coverage { since: time(since), founded: time(founded) };
                let takes_over = more.first() == Some(&1);
                let members = (members != 0).then_some(members);
                Self::Summary(Summary { coverage, members, departed, is_leaving: leaves > 0, takes_over })
            }
            [3, number, ref after @ ..] => Self::Fetch { number, after: RowKey::from_numbers(*after.first_chunk()?) },
            [4, number, rest, ref all @ ..] => {
                let (after, all) = all.split_first_chunk()?;
                let rest =
                    [Rest::Nothing, Rest::Sent, Rest::OnRequest].into_iter().find(|kind| *kind as u64 == rest)?;
                let read = |[row @ .., reserved, refunded]: [u64; 8]| (RowKey::from_numbers(row), [reserved, refunded]);
                Self::Page { number, rest, after: RowKey::from_numbers(*after), rows: entries(all, read)? }
            }
            [5, ..] => Self::Receipt,
            _ => return None,
        })
    }
}

/// Reads entries of `N` numbers each. Returns `None` if the last one is incomplete, or if there are too many.
fn entries<const N: usize, T>(numbers: &[u64], read: impl Fn([u64; N]) -> T) -> Option<Vec<T>> {
    let (entries, rest) = numbers.as_chunks();
    (rest.is_empty() && entries.len() <= MAX_ENTRIES).then(|| entries.iter().copied().map(read).collect())
}

/// Fuzz target: decodes a message, and checks that encoding it again changes nothing.
pub fn fuzz(bytes: &[u8]) {
    if let Some(message) = HistoryMessage::decode(bytes) {
        assert_eq!(HistoryMessage::decode(&message.encode()), Some(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later releases must read these bytes.
    #[test]
    fn encoding_is_stable() {
        let at = Timestamp::from_unix_ms;
        let window = WindowKey { end: at(1), limit: 2, unit: 3, shape: 4 };
        let row = RowKey { window, replica: 5 << 64 | 6 };
        let summary = Summary {
            coverage: Coverage { since: at(1), founded: at(2) },
            members: Some(3),
            departed: 4,
            is_leaving: true,
            takes_over: false,
        };
        let fixtures: [(_, &[u8]); 5] = [
            (HistoryMessage::Receipt, &[5]),
            (HistoryMessage::Summary(summary), &[0, 1, 2, 3, 4, 0, 1]),
            (HistoryMessage::Summary(Summary { takes_over: true, ..summary }), &[0, 1, 2, 3, 4, 0, 1, 1]),
            (HistoryMessage::Fetch { number: 9, after: row }, &[3, 9, 1, 2, 3, 4, 5, 6]),
            (
                HistoryMessage::Page {
                    number: 9,
                    rest: Rest::Sent,
                    after: RowKey::default(),
                    rows: vec![(row, [7, 8])],
                },
                &[4, 9, 1, 0, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8],
            ),
        ];
        for (message, bytes) in fixtures {
            assert_eq!(message.encode(), bytes);
            assert_eq!(HistoryMessage::decode(bytes), Some(message));
        }

        // Pods of 0.8.0 send these.
        assert_eq!(HistoryMessage::decode(&[0, 1, 2, 3, 4, 5, 1]), Some(HistoryMessage::Summary(summary)));
        assert_eq!(HistoryMessage::decode(&[1, 9, 1, 2, 3, 4, 0x80, 1]), None);
    }
}
