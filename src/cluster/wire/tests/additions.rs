//! Tests for the messages added in wire version 3: golden bytes and forward compatibility.

use super::*;
use crate::ledger::{CallerOp, CallerUpdate, ClassShare, Counted, Seat, Shares};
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
    // Versions 1 and 2 cannot encode these messages.
    assert_eq!([1, 2, 3].map(|version| hex(version, &messages)), ["".into(), "".into(), golden.concat()]);
    assert_eq!(decode(3, SENDER, &encoded(3, &messages)), Ok(messages.to_vec()));
    // The sender's debt (`owed`) is the last known field. Bytes that a later release appends after it are ignored.
    let owing = Message::Totals(CallerUpdate { owed: 9, ..totals(CallerOp::Recall) });
    let mut more = encoded(3, [&owing]);
    assert_eq!(more.pop(), Some(9));
    more.extend([9, 7]);
    more[1] += 1;
    assert_eq!(decode(3, SENDER, &more), Ok(vec![owing]));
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
    assert_eq!([1, 2, 3].map(|version| hex(version, &messages)), ["".into(), "".into(), golden.concat()]);
    assert_eq!(decode(3, SENDER, &encoded(3, &messages)), Ok(messages.clone()));
    // A seat message passes a leaving replica's share to its successor. One whose number is too high for this release
    // is skipped.
    let mut later = encoded(3, &messages[..1]);
    later[2] = Seat::MOST;
    assert_eq!(decode(3, SENDER, &later), Ok(Vec::new()));
}

#[test]
fn first_caller_update_omits_no_fields() {
    let mut bytes = encoded(3, [&Message::Totals(totals(CallerOp::Recall))]);
    bytes[2] |= SAME_LIMIT;
    assert_eq!(decode(3, SENDER, &bytes), Err(WireError::LeftOut(bytes[2])));
    // An operation code from a later release is skipped.
    bytes[2] = 0xf0;
    assert_eq!(decode(3, SENDER, &bytes), Ok(Vec::new()));
}

#[test]
fn golden_shares_and_the_class_of_a_request() {
    let class = ClassId::of("prod");
    let share = ClassShare { class, used: 300, asked: 305, can: 7, is_short: true, taken: 0 };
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
        hex(3, &messages[..1]),
        format!("250b0e0401{id}d9040507"),
        format!("25161e040902{id}d904050700{}", "00000001d804050705"),
        hex(3, [&Message::Request(request)]),
        format!("2404{id}"),
    ];
    assert_eq!(hex(3, &messages), golden.concat());
    assert_eq!(decode(3, SENDER, &encoded(3, &messages)), Ok(messages.to_vec()));
    assert_eq!(
        decode(3, SENDER, &encoded(3, [&first])),
        Ok(vec![first.clone()]),
        "without a previous row, no field is omitted"
    );
    // In older versions the request is sent without its class.
    let older = [messages[0].clone(), Message::Request(request)];
    assert_eq!(decode(2, SENDER, &encoded(2, &messages)), Ok(older.to_vec()));
    // A message with a flag from a later release is skipped.
    let mut later = encoded(3, [&first]);
    later[2] |= 0x20;
    assert_eq!(decode(3, SENDER, &later), Ok(Vec::new()));
}

#[test]
fn golden_pause() {
    let messages = [Message::Pause(key().limit, Timestamp::from_unix_ms(300))];
    assert_eq!(hex(3, &messages), "260aefcdab8967452301ac02");
    assert_eq!(decode(3, SENDER, &encoded(3, &messages)), Ok(messages.to_vec()));
    assert!(encoded(2, &messages).is_empty(), "older releases get pauses through chitchat");
}

#[test]
fn golden_savings() {
    let messages = [Message::from_savings(&[1, 2, 3, 4, 9, 5])];
    assert_eq!(hex(3, &messages), "2d06010203040905");
    assert_eq!(decode(3, SENDER, &encoded(3, &messages)), Ok(messages.to_vec()));
}

#[test]
fn golden_debt() {
    let messages = [Message::from_debt(&[1, 2, 0, 4, 1, 5])];
    assert_eq!(hex(3, &messages), "2e06010200040105");
    assert_eq!(decode(3, SENDER, &encoded(3, &messages)), Ok(messages.to_vec()));
}
