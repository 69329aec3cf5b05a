//! The encoding of messages, and what forged ones can do.

use proptest::prelude::*;

use super::fleet::{Fleet, account};
use crate::protocols::long_windows::message::{
    Balance, Loan, Message, Next, Range, Reply, Span, Status, Succession, Update,
};
use crate::protocols::long_windows::rule::{Row, Rows};
use crate::protocols::long_windows::share::Share;
use crate::protocols::long_windows::{AccountKey, Record};

/// One message of each kind, built from these numbers.
fn messages([a, b, c, d]: [u64; 4], key: AccountKey) -> Vec<Message> {
    let row = Row { writer: a, charged: b, refunded: c, unproposed: d };
    let (span, record) = (Span { from: a, to: b }, Record { key, writer: a, charged: b, refunded: c });
    let update = |proposal| Update { key, row, proposal, in_flight: 0 };
    let status =
        Status { version: a, echo: b, digest: c, writer: d, is_active: true, counts_you: true, ..Status::default() };
    let loan = Some(Loan { number: b, oldest: c, amount: d });
    let succession =
        Succession { epoch: a, successor: b, predecessor: c, would_inherit: true, ..Succession::default() };
    let share = Some(Share::equal(1 << 64, [a.into(), 1 << 64].into(), b));
    vec![
        Message::Updates { span, updates: vec![update(None), update(Some(vec![Row { writer: b, ..row }]))] },
        Message::Ack { span, is_backup: true, objections: vec![(key, row)] },
        Message::Ask { id: a, key, limit: b, want: c },
        Message::Reply(Reply { ask: a, key, row, loan, credit: b, in_flight: c, is_busy: true }),
        Message::Received { number: a },
        Message::Pull { id: a, range: Range { prefix: b, depth: (c % 17) as u8, after: Some((key, d)) }, hash: d },
        Message::Page { id: a, next: Next::More, records: vec![record, record] },
        Message::Inherit { id: a, range: Range { prefix: b, depth: (c % 17) as u8, after: Some((key, d)) } },
        Message::Balances {
            id: a,
            next: Next::More,
            share,
            balances: vec![Balance { key, row, pending: b, max_confirmed: c }],
        },
        Message::Status(Status { succession, ..status }),
    ]
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0..4u64, any::<u64>(), Just(u64::MAX), Just(1 << 63)]
}

/// Pods of different releases exchange these bytes and compare this hash.
#[test]
fn bytes_are_stable() {
    let hex = |message: &Message| message.encode().iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n";
    let mut golden: String = messages([1, 300, 2, 3], account(1)).iter().map(hex).collect();
    golden += &format!("{:016x}\n", Record { key: account(1), writer: 1, charged: 2, refunded: 3 }.hash());
    assert_eq!(golden, include_str!("golden.txt"));
}

proptest! {
    #[test]
    fn messages_round_trip_and_later_fields_are_skipped(numbers in [number(), number(), number(), number()]) {
        for message in messages(numbers, account(1)) {
            let mut bytes = message.encode();
            prop_assert!((0..bytes.len()).all(|length| Message::decode(&bytes[..length]).is_none()));
            bytes.push(9);
            prop_assert_eq!(Message::decode(&bytes), Some(message));
        }
    }

    #[test]
    fn extreme_numbers_from_a_peer_leave_other_accounts_working(
        all in prop::collection::vec([number(), number(), number(), number()], 1..4),
    ) {
        let mut fleet = Fleet::new(2);
        for message in all.into_iter().flat_map(|numbers| messages(numbers, account(1))).filter(|it| !matches!(it, Message::Status(_))) {
            fleet.deliver((1, 0, message.encode()));
        }
        fleet.quiesce();
        fleet.pods[0].replica.figures(&account(1), 10, fleet.now);
        fleet.pods[0].replica.give_back(account(1), 10, 5, fleet.now);
        fleet.run(2);
        prop_assert_eq!(fleet.acquire(0, account(2), 10, 5), Ok(()));
    }

    #[test]
    fn rows_merge_to_the_same_in_any_order(
        (rows, shuffled) in prop::collection::vec((0..3u64, 0..4u64, 0..4u64), 0..12)
            .prop_flat_map(|rows| (Just(rows.clone()), Just([rows.clone(), rows].concat()).prop_shuffle())),
    ) {
        let merged = |all: Vec<(u64, u64, u64)>| {
            let mut rows = Rows::default();
            all.into_iter().for_each(|(writer, charged, refunded)| rows.merge(Row { writer, charged, refunded, unproposed: 0 }));
            rows
        };
        prop_assert_eq!(merged(rows), merged(shuffled));
    }
}
