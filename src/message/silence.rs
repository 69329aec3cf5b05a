//! Messages about members that have gone silent (docs/internals/algorithm.md section 19). A fleet in which every member
//! replies sends none.
//!
//! All fields are LEB128 numbers. A reader ignores a message of an unknown kind.
//!
//! ```text
//! message = 0 subject* | 1 (subject asked heard skipped)* | 2 time | 3 from until | 4 (subject subject)*
//! subject = high low port        a replica id if the port is 0, or else an IPv6 or IPv4-mapped address
//! ```
//!
//! In a reply, `asked` is 0 for an address that is no member, and `skipped` is 0 for a member that is not skipped.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::Range;

use super::leb128::{put_number, take_number};
use super::replica_id::ReplicaId;
use crate::quota::Timestamp;

/// The most subjects in one message, so that a reply fits into one datagram.
pub(crate) const MAX_SUBJECTS: usize = 24;

/// A member: a replica, or a listed address from which none has replied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    Replica(ReplicaId),
    Address(SocketAddr),
}

/// What the fleet has observed of a member. Times are forwarded unchanged, so that clock errors do not accumulate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Observation {
    /// When the first replica began to contact it.
    pub asked: Timestamp,
    /// When any replica last received something new from it, or zero.
    pub heard: Timestamp,
    /// Since when it has been left out of the windows without interruption.
    pub skipped: Option<Timestamp>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SilenceMessage {
    /// Asks about members that the sender does not hear.
    Query(Vec<Subject>),
    /// `None` stands for an address that the sender, a running member, does not count.
    Reply(Vec<(Subject, Option<Observation>)>),
    /// The sender is still waiting to join, and will take no share of a window that starts before this time.
    Waiting(Timestamp),
    /// The sender has left the receiver out of the windows that start in this period.
    Reclaimed(Range<Timestamp>),
    /// Members that have left their site's name, each with an address that the name lists now.
    Unlisted(Vec<[Subject; 2]>),
}

impl Subject {
    fn numbers(self) -> [u64; 3] {
        let (bits, port) = match self {
            Self::Replica(id) => (id.bits(), 0),
            Self::Address(address) => match address.ip() {
                IpAddr::V4(ip) => (ip.to_ipv6_mapped().to_bits(), address.port()),
                IpAddr::V6(ip) => (ip.to_bits(), address.port()),
            },
        };
        [(bits >> 64) as u64, bits as u64, port.into()]
    }

    fn from_numbers([high, low, port]: [u64; 3]) -> Option<Self> {
        let bits = u128::from(high) << 64 | u128::from(low);
        Some(match u16::try_from(port).ok()? {
            0 => Self::Replica(ReplicaId::from_bits(bits)),
            port => Self::Address(SocketAddr::new(Ipv6Addr::from_bits(bits).to_canonical(), port)),
        })
    }
}

impl SilenceMessage {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut put = |numbers: &[u64]| {
            for number in numbers {
                put_number(*number, &mut out);
            }
        };

        match self {
            Self::Query(subjects) => {
                put(&[0]);
                for subject in subjects {
                    put(&subject.numbers());
                }
            }
            Self::Reply(reports) => {
                put(&[1]);
                for (subject, observation) in reports {
                    let Observation { asked, heard, skipped } = observation.unwrap_or_default();
                    put(&subject.numbers());
                    put(&[asked, heard, skipped.unwrap_or_default()].map(Timestamp::unix_ms));
                }
            }
            Self::Unlisted(pairs) => {
                put(&[4]);
                for subject in pairs.iter().flatten() {
                    put(&subject.numbers());
                }
            }
            Self::Waiting(until) => put(&[2, until.unix_ms()]),
            Self::Reclaimed(period) => put(&[3, period.start.unix_ms(), period.end.unix_ms()]),
        }
        out
    }

    /// Returns `None` for a malformed or unknown message. Subjects beyond [`MAX_SUBJECTS`] are ignored.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let numbers = std::iter::from_fn(|| (!bytes.is_empty()).then(|| take_number(&mut bytes)));
        // The longest message is a reply: its kind, and six numbers for each subject.
        let numbers: Vec<u64> = numbers.take(1 + 6 * MAX_SUBJECTS).collect::<Option<_>>()?;

        let time = Timestamp::from_unix_ms;
        let report = |&[high, low, port, asked, heard, skipped]: &[u64; 6]| {
            let skipped = (skipped > 0).then_some(time(skipped));
            let observation = (asked > 0).then_some(Observation { asked: time(asked), heard: time(heard), skipped });
            Some((Subject::from_numbers([high, low, port])?, observation))
        };

        match numbers.as_slice() {
            [0, rest @ ..] => {
                let subjects = rest.as_chunks().0.iter().take(MAX_SUBJECTS).copied().map(Subject::from_numbers);
                subjects.collect::<Option<_>>().map(Self::Query)
            }
            [1, rest @ ..] => rest.as_chunks().0.iter().map(report).collect::<Option<_>>().map(Self::Reply),
            [2, until, ..] => Some(Self::Waiting(time(*until))),
            [3, from, until, ..] => Some(Self::Reclaimed(time(*from)..time(*until))),
            [4, rest @ ..] => {
                let pair = |&[a, b]: &[[u64; 3]; 2]| Some([Subject::from_numbers(a)?, Subject::from_numbers(b)?]);
                rest.as_chunks().0.as_chunks().0.iter().map(pair).collect::<Option<_>>().map(Self::Unlisted)
            }
            _ => None,
        }
    }
}

/// Fuzz target: decodes a message, and checks that encoding it again changes nothing.
pub fn fuzz(bytes: &[u8]) {
    if let Some(message) = SilenceMessage::decode(bytes) {
        assert_eq!(SilenceMessage::decode(&message.encode()), Some(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later releases must read these bytes.
    #[test]
    fn encoding_is_stable() {
        let at = Timestamp::from_unix_ms;
        let replica = Subject::Replica(ReplicaId::from_bits(1 << 64 | 2));
        let address = Subject::Address("0.0.0.1:80".parse().unwrap());
        let seen = Observation { asked: at(5), heard: at(6), skipped: Some(at(7)) };
        let fixtures: [(_, &[u8]); 5] = [
            (SilenceMessage::Unlisted(vec![[replica, replica]]), &[4, 1, 2, 0, 1, 2, 0]),
            (SilenceMessage::Query(vec![address]), &[0, 0, 0x81, 0x80, 0x80, 0x80, 0xf0, 0xff, 0x3f, 80]),
            (
                SilenceMessage::Reply(vec![(replica, Some(seen)), (replica, None)]),
                &[1, 1, 2, 0, 5, 6, 7, 1, 2, 0, 0, 0, 0],
            ),
            (SilenceMessage::Waiting(at(128)), &[2, 0x80, 1]),
            (SilenceMessage::Reclaimed(at(8)..at(9)), &[3, 8, 9]),
        ];
        for (message, bytes) in fixtures {
            assert_eq!(message.encode(), bytes);
            assert_eq!(SilenceMessage::decode(bytes), Some(message));
        }
    }
}
