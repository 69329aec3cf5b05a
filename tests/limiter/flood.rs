//! Floods of distinct quotas, replicas and deployments that overflow the limiter's bounded tables. Excess entries are
//! rejected and reported, and never evict the usage of a window that is still open.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quotum::ledger::{
    Contact, Directory, Endpoint, Key, LimitId, MAX_MEMBERS, MAX_QUOTAS, Member, Message, Note, ReplicaId,
    RosterMessage, RosterNote, RosterSettings, Row, Timestamp, Unit,
};
use quotum::{BuildError, Builder, Claim, Clock, Limiter, Quota};

const NOON: Timestamp = Timestamp::from_unix_ms(1_800_000_000_000 + 30_000);

/// Tokens that a peer reports as reserved. The limiter must still count them after each flood.
const THEIRS: u64 = 300;

#[derive(Debug)]
struct Stopped;

impl Clock for Stopped {
    fn now(&self) -> Timestamp {
        NOON
    }
}

fn quota() -> Quota {
    Quota::tokens(1_000).per_minute()
}

fn builder(names: impl IntoIterator<Item = String>) -> Builder {
    let builder = Limiter::builder().clock(Stopped).seed(1);
    names.into_iter().fold(builder, |builder, name| builder.deployment(name, [quota()]))
}

fn replica(number: u128) -> ReplicaId {
    ReplicaId::new(NOON, number + 1_000)
}

fn addr(number: u128) -> SocketAddr {
    let [.., a, b] = (number as u16).to_be_bytes();
    SocketAddr::from(([10, 0, a, b], 7946))
}

fn member(number: u128) -> Member {
    let slot = Endpoint { node: format!("pod-{number}").into(), addr: addr(number), exclusive: true };
    Member { id: replica(number), slot, counts: Timestamp::ZERO, gone: None, seen: 0 }
}

/// Returns a limiter in a fleet. In the current window it has spent 200 tokens and a peer has spent 300.
fn limiter() -> Limiter {
    let limiter = builder(["gpt".to_owned()]).build().unwrap();
    limiter.handle("gpt").unwrap().try_acquire(Claim::tokens(200)).unwrap().settle(200);
    let settings = RosterSettings { directory: Directory::Static, ..RosterSettings::default() };
    let slot = Endpoint { node: "me".into(), addr: addr(0), exclusive: true };
    limiter.attach(ReplicaId::new(NOON, 1), slot, settings, Duration::from_millis(100)).unwrap();
    receive(&limiter, 1, Message::Row(row(1, "gpt", THEIRS)));
    assert_eq!(used(&limiter), 200 + THEIRS);
    limiter
}

fn receive(limiter: &Limiter, from: u128, message: Message) {
    limiter.with_ledger(|ledger, now| {
        ledger.handle_message(replica(from), message, now);
        ledger.check_invariants();
    });
}

fn row(from: u128, limit: &str, reserved: u64) -> Row {
    Row {
        replica: replica(from),
        key: Key { limit: LimitId::of(limit), quota: quota() },
        window: quota().window().window_at(NOON).id(),
        version: reserved,
        reserved,
        refunded: 0,
        given: Vec::new(),
        is_settled: false,
        part: None,
        spendable: 0,
        demand: 0,
        typical: 0,
    }
}

fn used(limiter: &Limiter) -> u64 {
    limiter.with_ledger(|ledger, now| ledger.standings("gpt", now))[0].used
}

/// Asserts that a flood has not evicted the current window's usage, and that a peer's updates to it are still applied.
fn assert_nothing_was_forgotten(limiter: &Limiter) {
    assert_eq!(used(limiter), 200 + THEIRS);
    let windows = limiter.with_ledger(|ledger, _| ledger.open_windows("gpt", Unit::Tokens));
    assert_eq!(windows.iter().map(|(_, reserved, ..)| reserved).sum::<u64>(), 200, "local usage");
    receive(limiter, 1, Message::Row(row(1, "gpt", THEIRS + 50)));
    assert_eq!(used(limiter), 200 + THEIRS + 50, "a later update from the peer is applied");
}

#[test]
fn quotas_from_peers_are_capped_and_the_excess_is_counted() {
    let limiter = limiter();
    for number in 0..5_000 {
        receive(&limiter, 1, Message::Row(row(1, &format!("unknown-{number}"), 10)));
    }
    let status = limiter.status();
    assert_eq!((status.held, status.ignored.too_many_keys), (1_024, 5_000 - 1_024));
    assert_nothing_was_forgotten(&limiter);
}

#[test]
fn tracked_replicas_are_capped_and_the_excess_is_counted() {
    let limiter = limiter();
    let capacity = usize::from(u16::MAX) as u128 - 2; // Minus this replica and the peer that it already knows.
    // Checking the invariants after each of these rows would take quadratic time.
    limiter.with_ledger(|ledger, now| {
        for number in 0..capacity {
            ledger.handle_message(replica(1), Message::Row(row(2 + number, "gpt", 0)), now);
        }
    });
    for number in capacity..capacity + 10 {
        receive(&limiter, 1, Message::Row(row(2 + number, "gpt", 0)));
    }
    assert_eq!(limiter.status().ignored.too_many_replicas, 10);
    // This update lists a transfer to a replica that does not fit in the table. Only that transfer is ignored, not the
    // rest of the update.
    receive(&limiter, 1, Message::Row(Row { given: vec![(replica(1 << 40), 5)], ..row(1, "gpt", THEIRS) }));
    assert_eq!(limiter.status().ignored.too_many_replicas, 11);
    assert_nothing_was_forgotten(&limiter);
}

/// A peer with the gossip key can forge transfers, but the quota that a replica owns still stays within the limit.
#[test]
fn transfers_are_capped_at_the_limit_and_the_excess_is_counted() {
    let limiter = limiter();
    let rights = || limiter.with_ledger(|ledger, _| ledger.open_windows("gpt", Unit::Tokens)).iter().map(|w| w.3).sum();
    let spent: u64 = rights();
    assert_eq!(spent, 200);
    for (number, total) in [(1, 500), (2, 299), (3, 1_000_000), (3, 1 << 61), (4, 1)] {
        let given = vec![(ReplicaId::new(NOON, 1), total)];
        receive(&limiter, number, Message::Row(Row { given, ..row(number, "gpt", 0) }));
    }
    assert_eq!(rights(), 1_000, "the whole limit, and no more");
    assert_eq!(limiter.status().ignored.impossible_gift, 3);
}

#[test]
fn roster_size_is_capped_and_overflow_is_logged() {
    let limiter = limiter();
    let members: Vec<Member> = (1..MAX_MEMBERS as u128 + 200).map(member).collect();
    let message =
        RosterMessage { from: replica(1), revision: 1, floor: Timestamp::ZERO, watermark: Timestamp::ZERO, members };
    receive(&limiter, 1, Message::Roster(Arc::new(message)));
    assert_eq!(limiter.status().peers.len(), MAX_MEMBERS - 1);
    let notes: Vec<Note> = limiter.with_ledger(|ledger, _| std::iter::from_fn(|| ledger.poll_note()).collect());
    assert!(notes.contains(&Note::Roster(RosterNote::Full)), "{notes:?}");
    // Frames from unknown replicas do not grow the member list beyond its bound either.
    for number in 0..2 * MAX_MEMBERS as u128 {
        let contact = Contact { from: replica(10_000 + number), sent_at: NOON, echo: None };
        limiter.with_ledger(|ledger, now| ledger.handle_contact(contact, now));
    }
    assert_eq!(limiter.status().peers.len(), MAX_MEMBERS - 1);
    assert_nothing_was_forgotten(&limiter);
}

#[test]
#[ignore = "study: fills the table of limits"]
fn configuration_with_too_many_quotas_is_rejected() {
    let names = |count: usize| (0..count).map(|number| format!("deployment-{number}"));
    let refused = builder(names(MAX_QUOTAS + 1)).build().unwrap_err();
    assert_eq!(refused, BuildError::TooManyQuotas { needed: MAX_QUOTAS + 1, most: MAX_QUOTAS });
    let text = refused.to_string();
    assert!(text.contains("65537") && text.contains("65536") && text.contains("fewer"), "{text}");

    let limiter = builder(names(MAX_QUOTAS - 1).chain(["gpt".to_owned()])).build().unwrap();
    limiter.handle("gpt").unwrap().try_acquire(Claim::tokens(900)).unwrap().settle(900);
    // Reloading the same names needs no new capacity. A new name does, even if it replaces another, because usage under
    // the old name is kept until its window ends.
    let limiter = limiter.reconfigure(builder(names(MAX_QUOTAS - 1).chain(["gpt".to_owned()]))).unwrap();
    let refused = limiter.reconfigure(builder(names(MAX_QUOTAS - 1).chain(["claude".to_owned()]))).unwrap_err();
    assert_eq!(refused, BuildError::TooManyQuotas { needed: MAX_QUOTAS + 1, most: MAX_QUOTAS });
    // The failed reload changed nothing and did not reset the window.
    assert!(limiter.handle("claude").is_err());
    assert!(limiter.handle("gpt").unwrap().try_acquire(Claim::tokens(101)).is_err());
    assert_eq!(used(&limiter), 900);
}

#[test]
#[ignore = "study: fills the table of peers"]
fn newcomer_is_reachable_after_a_flood_of_unknown_replicas() {
    let limiter = limiter();
    for number in 0..2 * MAX_MEMBERS as u128 {
        let contact = Contact { from: replica(10_000 + number), sent_at: NOON, echo: None };
        limiter.with_ledger(|ledger, now| ledger.handle_contact(contact, now));
    }
    let members = vec![member(1)];
    let message =
        RosterMessage { from: replica(1), revision: 1, floor: Timestamp::ZERO, watermark: Timestamp::ZERO, members };
    receive(&limiter, 1, Message::Roster(Arc::new(message)));
    let contact = Contact { from: replica(1), sent_at: NOON, echo: Some(NOON) };
    limiter.with_ledger(|ledger, now| ledger.handle_contact(contact, now));
    let peers = limiter.status().peers;
    assert!(peers.iter().any(|peer| peer.id == replica(1) && peer.reachable), "{peers:?}");
}
