//! Tests for the wire format: golden bytes, round trips and malformed input.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::quota::{LimitId, Quota, QuotaError, Timestamp, Unit, WindowKind, Zone};

mod additions;

fn key() -> Key {
    Key { limit: LimitId::from_bits(0x0123_4567_89ab_cdef), quota: Quota::tokens(100_000).per_minute() }
}

fn row() -> Row {
    Row {
        replica: ReplicaId::from_bits(7),
        key: key(),
        window: WindowId::starting(Timestamp::from_unix_ms(1_763_856_000_000)),
        version: 300,
        reserved: 41_000,
        refunded: 2_000,
        given: vec![],
        is_settled: false,
        part: None,
        spendable: -5,
        demand: 900,
        typical: 450,
    }
}

/// The sender of the test frames.
const SENDER: ReplicaId = ReplicaId::from_bits(7);

fn encoded<'a>(messages: impl IntoIterator<Item = &'a Message>) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(SENDER, messages, &mut bytes);
    bytes
}

fn hex<'a>(messages: impl IntoIterator<Item = &'a Message>) -> String {
    encoded(messages).iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(in crate::cluster) fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn golden_long_row_is_decoded() {
    let mut row = row();
    row.given = vec![(ReplicaId::from_bits(9), 128)];
    let bytes = from_hex(concat!(
        "01",
        "00000000000000000000000000000007", // row of replica 7
        "efcdab8967452301",
        "00",
        "a08d06",
        "e0d403",       // limit, tokens, 100,000 a 60,000 ms
        "80c88af0aa33", // window
        "ac02",
        "a8c002",
        "d00f", // version, reserved, refunded
        "01",
        "00000000000000000000000000000009",
        "8001", // one transfer
        "09",
        "8407",
        "c203", // spendable, demand, typical
    ));
    // Long rows omit nothing, however many follow each other.
    assert_eq!(decode(SENDER, &bytes.repeat(2)), Ok(vec![Message::Row(row); 2]));
}

#[test]
fn golden_settled_row() {
    let settled = [Message::Row(Row { is_settled: true, given: vec![(ReplicaId::from_bits(9), 128)], ..row() })];
    let golden = concat!(
        "11efcdab896745230100a08d06e0d40380c88af0aa33ac02a8c002d00f",
        "02",
        "000000000000000000000000000000098001",
        "0000000000000000000000000000000700", // a transfer of 0 to itself
        "098407c203",
    );
    assert_eq!(hex(&settled), golden);
    assert_eq!(decode(SENDER, &from_hex(golden)), Ok(settled.to_vec()));
}

#[test]
fn golden_rows() {
    let first = row();
    let relayed = Row { replica: ReplicaId::from_bits(8), ..row() };
    let sibling = Row { key: Key { limit: LimitId::from_bits(1), ..key() }, ..row() };
    let requests = Row { key: Key { limit: LimitId::from_bits(1), quota: Quota::requests(600).per_minute() }, ..row() };
    let later = Row { window: WindowId::starting(Timestamp::from_unix_ms(1_763_856_060_000)), ..requests.clone() };
    let mut transfer = later.clone();
    transfer.given = vec![(ReplicaId::from_bits(9), 128)];
    let counts = concat!("ac02", "a8c002", "d00f", "00", "09", "8407", "c203");
    let rows = [first, relayed, sibling, requests, later, transfer].map(Message::Row);
    assert_eq!(
        hex(&rows),
        [
            concat!("11", "efcdab8967452301", "00a08d06e0d403", "80c88af0aa33"), // Omits only the replica.
            counts,
            concat!("1e", "00000000000000000000000000000008"), // Another replica, same key and window.
            counts,
            concat!("1d", "0100000000000000"), // Another limit.
            counts,
            concat!("1b", "01d804e0d403"), // Another quota.
            counts,
            concat!("17", "e09c8ef0aa33"), // Another window.
            counts,
            "1f", // The same row again, with more of its transfers.
            concat!("ac02", "a8c002", "d00f", "01", "00000000000000000000000000000009", "8001", "09", "8407", "c203"),
        ]
        .concat()
    );
}

#[test]
fn golden_keys_of_every_kind() {
    let berlin = Zone::parse_posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("valid");
    for (quota, bytes) in [
        (Quota::tokens(100_000).per_minute(), "00a08d06e0d403"),
        (Quota::requests(600).per_minute().sliding(), "11d804e0d40304"),
        (Quota::input_tokens(100_000).per_minute().bucket(50_000), "22a08d06e0d403d08603"),
        (
            Quota::tokens(100_000).per_day(berlin).at_once(),
            "b0a08d0680b89929100e0000201c0000030500201c00000a0500302a0000",
        ),
    ] {
        let mut out = Vec::new();
        put_key(Key { limit: LimitId::from_bits(0), quota }, &mut out);
        let told: String = out[8..].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(told, bytes, "{quota}");
    }
}

#[test]
fn golden_request() {
    let request = RightsRequest {
        key: key(),
        window: row().window,
        seq: 3,
        need: 500,
        want: 1_000,
        kind: RequestKind::Parked,
        waiting_ms: 12,
    };
    let golden =
        concat!("02", "efcdab8967452301", "00", "a08d06", "e0d403", "80c88af0aa33", "03", "f403", "e807", "01", "0c");
    assert_eq!(hex([&Message::Request(request)]), golden);
}

#[test]
fn golden_roster() {
    let member = |id, addr: &str, gone| Member {
        id: ReplicaId::from_bits(id),
        slot: Endpoint { node: "pod-a".into(), addr: addr.parse().unwrap(), exclusive: true },
        counts: Timestamp::from_unix_ms(1),
        gone,
        seen: 2,
    };
    let roster = RosterMessage {
        from: ReplicaId::from_bits(1),
        revision: 4,
        floor: Timestamp::from_unix_ms(5),
        watermark: Timestamp::from_unix_ms(6),
        members: vec![member(1, "10.0.0.7:7946", None), member(2, "[::1]:1", Some(Timestamp::from_unix_ms(300)))],
    };
    let roster = Message::Roster(Arc::new(roster));
    assert_eq!(
        hex([&roster]),
        concat!(
            "03",
            "00000000000000000000000000000001",
            "04",
            "05",
            "06",
            "02",
            "00000000000000000000000000000001",
            "02",
            "0a000007",
            "0a1f",
            "05",
            "706f642d61",
            "01",
            "02",
            "00000000000000000000000000000002",
            "07",
            "00000000000000000000000000000001",
            "0100",
            "05",
            "706f642d61",
            "01",
            "ac02",
            "02",
        )
    );
}

#[test]
fn row_sizes() {
    let rows = [row(), Row { key: Key { limit: LimitId::from_bits(1), ..key() }, ..row() }].map(Message::Row);
    let [one, both] = [1, 2].map(|count| encoded(&rows[..count]).len());
    assert_eq!([one, both - one], [35, 22]);
}

#[test]
fn row_with_many_transfers_is_split() {
    let given = (0..48).map(|id| (ReplicaId::from_bits(id), 1)).collect();
    let long = Row { given, is_settled: true, ..row() };

    let messages = decode(SENDER, &encoded([&Message::Row(long.clone())])).unwrap();
    let parts = Vec::from_iter(messages.into_iter().map(|message| match message {
        Message::Row(row) => row,
        _ => panic!("expected a row"),
    }));
    assert_eq!(Vec::from_iter(parts.iter().flat_map(|part| part.given.clone())), long.given);
    assert_eq!(Vec::from_iter(parts.iter().map(|part| part.is_settled)), [false, false, true]);
}

#[test]
fn invalid_quota_is_an_error() {
    // The amount, 100,000, takes the three bytes after the tag, limit and kind. Replace it with zero, which is invalid.
    let mut bytes = encoded([&Message::Row(row())]);
    bytes.splice(10..13, [0]);
    assert_eq!(decode(SENDER, &bytes), Err(WireError::Quota(QuotaError::ZeroAmount)));
}

/// Extension messages that a later release might send and this one does not know: tag, length, bytes.
const LATER: [&[u8]; 3] = [&[40, 0], &[41, 3, 1, 2, 3], &[255, 0x80, 0x01]];

fn later(kind: usize) -> Vec<u8> {
    let mut addition = LATER[kind].to_vec();
    addition.resize(addition.len() + if kind == 2 { 128 } else { 0 }, 0xee);
    addition
}

#[test]
fn unknown_additions_are_skipped() {
    let messages = [row(), Row { key: Key { limit: LimitId::from_bits(1), ..key() }, ..row() }].map(Message::Row);
    let first = encoded(&messages[..1]).len();
    for kind in 0..LATER.len() {
        let mut bytes = encoded(&messages);
        // Insert it before, between and after the rows. The second row still takes its omitted fields from the first.
        bytes.extend(later(kind));
        bytes.splice(first..first, later(kind));
        bytes.splice(0..0, later(kind));
        assert_eq!(decode(SENDER, &bytes), Ok(messages.to_vec()));
    }
}

#[test]
fn golden_digest() {
    let digest = [&Message::Digest(0x0123_4567_89ab_cdef)];
    assert_eq!(hex(digest), "20080123456789abcdef");
    // A later release may append more fields.
    let mut bytes = encoded(digest);
    bytes[1] += 2;
    bytes.extend([7, 7]);
    assert_eq!(decode(SENDER, &bytes), Ok(vec![digest[0].clone()]));
    assert_eq!(decode(SENDER, &[32, 3, 1, 2, 3]), Err(WireError::Truncated));
}

#[test]
fn truncated_unknown_addition_is_an_error() {
    assert_eq!(decode(SENDER, &[40]), Err(WireError::Truncated));
    assert_eq!(decode(SENDER, &[40, 3, 1, 2]), Err(WireError::Count(3)));
}

#[test]
fn first_row_may_omit_only_its_sender() {
    for left_out in [SAME_LIMIT, SAME_QUOTA, SAME_WINDOW, LEFT_OUT] {
        let mut bytes = encoded([&Message::Row(row())]);
        bytes[0] |= left_out;
        assert_eq!(decode(SENDER, &bytes), Err(WireError::LeftOut(bytes[0])));
    }
}

#[test]
fn redundant_fields_are_rejected() {
    let bytes = encoded([&Message::Row(row())]);
    // A row with an explicit replica id is valid if another replica relays it, but not if that replica sends it itself.
    let mut whole = vec![TAG_ROW];
    put_replica(SENDER, &mut whole);
    whole.extend_from_slice(&bytes[1..]);
    assert!(decode(ReplicaId::from_bits(8), &whole).is_ok());
    assert_eq!(decode(SENDER, &whole), Err(WireError::LeftOut(TAG_ROW)));
    // The same row twice, where the second copy fails to omit the repeated fields.
    let twice = [bytes.clone(), bytes].concat();
    assert_eq!(decode(SENDER, &twice), Err(WireError::LeftOut(TAG_ROW | OF_SENDER)));
}

#[test]
fn omitted_replica_is_the_frame_sender() {
    let bytes = encoded([&Message::Row(row())]);
    let thief = ReplicaId::from_bits(8);
    let [Message::Row(read)] = &decode(thief, &bytes).unwrap()[..] else { panic!("expected one row") };
    assert_eq!(*read, Row { replica: thief, ..row() });
}

#[test]
fn forged_count_is_rejected_before_allocating() {
    let mut bytes = vec![TAG_ROSTER];
    bytes.extend_from_slice(&[0; 16]);
    bytes.extend_from_slice(&[0, 0, 0]);
    put_number(4_000, &mut bytes);
    assert_eq!(decode(SENDER, &bytes), Err(WireError::Count(4_000)));
}

#[test]
fn numbers_have_one_encoding() {
    let read = |bytes: &[u8]| Reader(bytes).number();
    assert_eq!(read(&[0x00]), Ok(0));
    assert_eq!(read(&[0x80, 0x00]), Err(WireError::Number));
    assert_eq!(read(&[0xff; 10]), Err(WireError::Number));
    assert_eq!(read(&[0x80]), Err(WireError::Truncated));
    let mut most = Vec::new();
    put_number(u64::MAX, &mut most);
    assert_eq!(read(&most), Ok(u64::MAX));
}

prop_compose! {
    fn any_key()(
        limit: u64,
        unit in 0usize..4,
        amount in 1..=Quota::MAX_AMOUNT,
        window in 1u64..=366 * 86_400_000,
        kind in 0u8..5,
        number in 1..=Quota::MAX_AMOUNT,
        at_once: bool,
    ) -> Key {
        let quota = |window| Quota::new(Unit::ALL[unit], amount, Duration::from_millis(window)).unwrap();
        let berlin = Zone::parse_posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let of_kind = match kind {
            0 => Ok(quota(window)),
            1 => quota(window).of_kind(WindowKind::Sliding { parts: (number % 13) as u8 }),
            2 => quota(window).of_kind(WindowKind::Bucket { burst: NonZeroU64::new(number).unwrap() }),
            3 => quota(86_400_000).of_kind(WindowKind::Day { zone: Zone::UTC }),
            _ => quota(86_400_000).of_kind(WindowKind::Day { zone: berlin }),
        };
        // Not every kind fits every amount and window.
        let quota = of_kind.unwrap_or(quota(window));
        Key { limit: LimitId::from_bits(limit), quota: if at_once { quota.at_once() } else { quota } }
    }
}

prop_compose! {
    fn any_row()(
        key in any_key(),
        replica in prop_oneof![Just(SENDER.bits()), Just(8), any::<u128>()],
        numbers: [u64; 6],
        spendable: i64,
        part: Option<i64>,
        is_settled: bool,
        given in proptest::collection::vec((any::<u128>(), any::<u64>()), 0..=Row::MAX_GIVEN),
    ) -> Message {
        let [window, version, reserved, refunded, demand, typical] = numbers;
        // The mark of a settled row takes the place of one transfer.
        let is_settled = is_settled && given.len() < Row::MAX_GIVEN;
        let given = given.into_iter().map(|(id, amount)| (ReplicaId::from_bits(id), amount)).collect();
        let window = WindowId::starting(Timestamp::from_unix_ms(window));
        let replica = ReplicaId::from_bits(replica);
        Message::Row(Row { replica, key, window, version, reserved, refunded, given, is_settled, spendable, part, demand, typical })
    }
}

prop_compose! {
    fn any_request()(key in any_key(), numbers: [u64; 4], kind in 0u8..3, waiting_ms: u32) -> Message {
        let [window, seq, need, want] = numbers;
        let kind = [RequestKind::Debt, RequestKind::Parked, RequestKind::Prefetch][usize::from(kind)];
        let window = WindowId::starting(Timestamp::from_unix_ms(window));
        Message::Request(RightsRequest { key, window, seq, need, want, kind, waiting_ms })
    }
}

prop_compose! {
    fn any_member()(
        id: u128,
        node in "\\PC{0,32}",
        ip: std::net::IpAddr,
        port: u16,
        exclusive: bool,
        counts: u64,
        gone: Option<u64>,
        seen: u64,
    ) -> Member {
        let slot = Endpoint { node: node.into(), addr: SocketAddr::new(ip, port), exclusive };
        let counts = Timestamp::from_unix_ms(counts);
        Member { id: ReplicaId::from_bits(id), slot, counts, gone: gone.map(Timestamp::from_unix_ms), seen }
    }
}

prop_compose! {
    fn any_roster()(from: u128, numbers: [u64; 3], members in proptest::collection::vec(any_member(), 0..40)) -> Message {
        let [revision, floor, watermark] = numbers;
        let (floor, watermark) = (Timestamp::from_unix_ms(floor), Timestamp::from_unix_ms(watermark));
        Message::Roster(Arc::new(RosterMessage { from: ReplicaId::from_bits(from), revision, floor, watermark, members }))
    }
}

fn any_message() -> impl Strategy<Value = Message> {
    prop_oneof![any_row(), any_request(), any_roster()]
}

/// Generates messages in which rows often share fields with the previous row.
fn any_messages() -> impl Strategy<Value = Vec<Message>> {
    proptest::collection::vec((any_message(), 0u8..16), 0..8).prop_map(|drawn| {
        let mut before: Option<(Key, WindowId)> = None;
        let mut alike = |(mut message, same): (Message, u8)| {
            if let Message::Row(row) = &mut message {
                if let Some((key, window)) = before {
                    row.key.limit = if same & SAME_LIMIT == 0 { row.key.limit } else { key.limit };
                    row.key.quota = if same & SAME_QUOTA == 0 { row.key.quota } else { key.quota };
                    row.window = if same & SAME_WINDOW == 0 { row.window } else { window };
                }
                before = Some((row.key, row.window));
            }
            message
        };
        drawn.into_iter().map(&mut alike).collect()
    })
}

proptest! {
    #[test]
    fn messages_round_trip(messages in any_messages()) {
        prop_assert_eq!(decode(SENDER, &encoded(&messages)), Ok(messages));
    }

    #[test]
    fn decoded_bytes_encode_identically(
        messages in any_messages(),
        at: prop::sample::Index,
        byte: u8,
        reader: bool,
    ) {
        prop_assume!(!messages.is_empty());
        let reader = if reader { SENDER } else { ReplicaId::from_bits(8) };
        let mut bytes = encoded(&messages);
        let at = at.index(bytes.len());
        bytes[at] = byte;
        if let Ok(messages) = decode(reader, &bytes) {
            let mut again = Vec::new();
            encode(reader, &messages, &mut again);
            // A reader skips what it does not know.
            if again.len() == bytes.len() {
                prop_assert_eq!(again, bytes);
            } else {
                prop_assert_eq!(decode(reader, &again), Ok(messages));
            }
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..1_200), tag in 0..=TAG_DEBT) {
        let mut tagged = vec![tag];
        tagged.extend_from_slice(&bytes);
        let _ = decode(SENDER, &bytes);
        let _ = decode(SENDER, &tagged);
    }
}
