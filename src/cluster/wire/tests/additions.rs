//! Tests for the additions: golden bytes and forward compatibility.

use super::*;
use crate::ledger::{CallerOp, CallerUpdate, ClassShare, Counted, Seat, Shares};
use crate::message::report::{Kind, Usage};
use crate::quota::CallerId;

fn totals(say: CallerOp) -> CallerUpdate {
    CallerUpdate { key: key(), window: row().window, caller: CallerId::from_bits(5), given: 300, had: 7, owed: 0, say }
}

#[test]
fn golden_totals() {
    let say = [
        CallerOp::Recall,
        CallerOp::Ask { need: 1, want: 2 },
        CallerOp::Give { left: 3, denied: 4, alone: true },
        CallerOp::Give { left: 3, denied: 0, alone: false },
        CallerOp::Return { left: 5 },
        CallerOp::Unplaced { total: 6, asked: 3 },
    ];
    let messages = say.map(|say| Message::Totals(totals(say)));
    let caller = "00000000000000000000000000000005";
    // Only the first message includes the limit, quota and window. Each has the same running totals: 300 transferred
    // (`ac02`) and 7 received.
    let golden = [
        format!("212910efcdab896745230100a08d06e0d40380c88af0aa33{caller}ac0207"),
        format!("21160e{caller}ac02070102"),
        format!("21163e{caller}ac02070304"),
        format!("21162e{caller}ac02070300"),
        format!("21154e{caller}ac020705"),
        format!("21166e{caller}ac02070603"),
    ];
    assert_eq!(hex(&messages), golden.concat());
    assert_eq!(decode(SENDER, &encoded(&messages)), Ok(messages.to_vec()));
    // The sender's debt (`owed`) is the last known field. Bytes that a later release appends after it are ignored.
    let owing = Message::Totals(CallerUpdate { owed: 9, ..totals(CallerOp::Recall) });
    let mut more = encoded([&owing]);
    assert_eq!(more.pop(), Some(9));
    more.extend([9, 7]);
    more[1] += 1;
    assert_eq!(decode(SENDER, &more), Ok(vec![owing]));
}

#[test]
fn golden_seats_and_heirs() {
    let id = |bits| ReplicaId::from_bits(bits);
    let others = vec![Counted { replica: id(6), from: Timestamp::ZERO, until: Timestamp::from_unix_ms(300) }];
    let seat =
        Seat { number: 1, replica: id(5), first: Timestamp::from_unix_ms(2), end: Timestamp::from_unix_ms(9), others };
    let handed = [CallerOp::HandOver, CallerOp::HandedOver { callers: 3, seats: 2 }, CallerOp::Received { callers: 3 }];
    let messages: Vec<Message> = [Message::Seat(Arc::new(seat)), Message::Heir(vec![id(5), id(6)])]
        .into_iter()
        .chain(handed.map(|say| Message::Totals(totals(say))))
        .collect();
    let (five, six) = ("00000000000000000000000000000005", "00000000000000000000000000000006");
    let golden = [
        format!("222701{five}020901{six}00ac02"),
        format!("232102{five}{six}"),
        format!("212970efcdab896745230100a08d06e0d40380c88af0aa33{five}ac0207"),
        format!("21168e{five}ac02070302"),
        format!("21159e{five}ac020703"),
    ];
    assert_eq!(hex(&messages), golden.concat());
    assert_eq!(decode(SENDER, &encoded(&messages)), Ok(messages.clone()));
    // A seat message passes a leaving replica's share to its successor. One whose number is too high for this release
    // is skipped.
    let mut later = encoded(&messages[..1]);
    later[2] = Seat::MOST;
    assert_eq!(decode(SENDER, &later), Ok(Vec::new()));
}

#[test]
fn first_caller_update_omits_no_fields() {
    let mut bytes = encoded([&Message::Totals(totals(CallerOp::Recall))]);
    bytes[2] |= SAME_LIMIT;
    assert_eq!(decode(SENDER, &bytes), Err(WireError::LeftOut(bytes[2])));
    // An operation code from a later release is skipped.
    bytes[2] = 0xf0;
    assert_eq!(decode(SENDER, &bytes), Ok(Vec::new()));
}

#[test]
fn golden_shares_and_the_class_of_a_request() {
    let class = ClassId::of("prod");
    let share = ClassShare { class, used: 300, asked: 305, can: 7, is_short: true, has_queue: false, taken: 0 };
    let all = Shares { key: key(), window: row().window, version: 4, classes: vec![share], share: None };
    let taken = ClassShare { class: ClassId::from_bits(1), is_short: false, taken: -3, ..share };
    let one = Shares { classes: vec![share, taken], share: Some(9), ..all.clone() };
    let request = RightsRequest {
        key: key(),
        window: row().window,
        seq: 3,
        need: 500,
        want: 1_000,
        kind: RequestKind::Parked,
        waiting_ms: 12,
    };
    let first = Message::Shares(all.clone());
    let messages =
        [Message::Row(row()), Message::Shares(all), Message::Shares(one), Message::RequestFor(class, request)];
    let id = format!("{:08x}", class.bits());
    let golden = [
        hex(&messages[..1]),
        format!("250b0e0401{id}d9040507"),
        format!("25161e040902{id}d904050700{}", "00000001d804050705"),
        hex([&Message::Request(request)]),
        format!("2404{id}"),
    ];
    assert_eq!(hex(&messages), golden.concat());
    assert_eq!(decode(SENDER, &encoded(&messages)), Ok(messages.to_vec()));
    assert_eq!(
        decode(SENDER, &encoded([&first])),
        Ok(vec![first.clone()]),
        "without a previous row, no field is omitted"
    );
    // A message with a flag from a later release is skipped.
    let mut later = encoded([&first]);
    later[2] |= 0x20;
    assert_eq!(decode(SENDER, &later), Ok(Vec::new()));
}

#[test]
fn golden_pause() {
    let messages = [Message::Pause(key().limit, Timestamp::from_unix_ms(300))];
    assert_eq!(hex(&messages), "260aefcdab8967452301ac02");
    assert_eq!(decode(SENDER, &encoded(&messages)), Ok(messages.to_vec()));
}

#[test]
fn golden_usage_reports() {
    let usage = Usage { used: 300, left: 7, in_flight: 9 };
    for (number, kind) in Kind::ALL.into_iter().enumerate() {
        let report = [Message::Totals(CallerUpdate::report(key(), row().window, CallerId::from_bits(5), kind, usage))];
        let head = "212f90efcdab896745230100a08d06e0d40380c88af0aa3300000000000000000000000000000005";
        // The kind is added to 2^34.
        let golden = format!("{head}ac02078{number}8080804009");
        assert_eq!(hex(&report), golden);
        assert_eq!(decode(SENDER, &from_hex(&golden)), Ok(report.to_vec()));
    }
}

#[test]
fn golden_queue_of_a_class() {
    let class = ClassId::from_bits(1);
    let share = ClassShare { class, used: 300, asked: 305, can: 7, is_short: false, has_queue: true, taken: 0 };
    let shares = Shares { key: key(), window: row().window, version: 4, classes: vec![share], share: None };
    let messages = [Message::Row(row()), Message::Shares(shares)];
    // The demand beyond the usage is 2^48 + 5.
    let golden = hex(&messages[..1]) + "25110e040100000001d8048580808080804007";
    assert_eq!(hex(&messages), golden);
    assert_eq!(decode(SENDER, &from_hex(&golden)), Ok(messages.to_vec()));
}

#[test]
fn golden_tags_of_the_protocols() {
    let savings = Savings::decode(&[1, 2, 3, 4, 9, 5]).unwrap();
    let debt = DebtMessage::decode(&[1, 2, 0, 4, 1, 5]).unwrap();
    for (message, golden) in [
        (Message::LongWindows(vec![5, 1]), "27020501"),
        (Message::Slots(vec![7]), "2a0107"),
        (Message::Silence(SilenceMessage::Waiting(Timestamp::from_unix_ms(9))), "2b020209"),
        (Message::History(HistoryMessage::Receipt), "2c0105"),
        (Message::Savings(savings), "2d06010203040905"),
        (Message::Debt(debt), "2e06010200040105"),
    ] {
        assert_eq!(hex([&message]), golden);
        assert_eq!(decode(SENDER, &from_hex(golden)), Ok(vec![message]));
    }
}

#[test]
fn unknown_kind_of_a_known_addition_is_skipped() {
    let unknown_history = "2c0163";
    let digest = "20080000000000000007";
    assert_eq!(decode(SENDER, &from_hex(&[unknown_history, digest].concat())), Ok(vec![Message::Digest(7)]));
}
