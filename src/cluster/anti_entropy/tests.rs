//! Tests for publishing and reading chitchat values, including malformed ones.

use proptest::prelude::*;

use super::super::values::{MAX_ABSENCES, MAX_LEARNED, MAX_PAUSES};
use super::*;
use crate::cluster::expired::{COUNTERS, Expired};
use crate::ledger::{Key, Learned, MAX_TOLD, Unit};

#[test]
fn text_is_unpadded_base64url() {
    // The examples of RFC 4648, section 10.
    for (bytes, text) in [("", ""), ("f", "Zg"), ("fo", "Zm8"), ("foo", "Zm9v"), ("foobar", "Zm9vYmFy")] {
        assert_eq!(text::encode(bytes.as_bytes()), text);
        assert_eq!(text::decode(text).as_deref(), Some(bytes.as_bytes()));
    }
    assert_eq!(text::decode("Zh"), None, "non-zero trailing bits");
    assert_eq!(text::decode("Zm9vY"), None, "invalid length");
    assert_eq!(text::decode("Zm=v"), None);
}

#[test]
fn absence_timers_survive_encoding_and_are_bounded() {
    let at = Timestamp::from_unix_ms;
    let timer = Absence { replica: ReplicaId::from_bits((1 << 64) + 2), since: at(3), until: at(4) };
    assert_eq!(absences_value(&[timer]), "AQAAAAAAAAACAAAAAAAAAAMAAAAAAAAABAAAAAAAAAA");
    assert_eq!(absences(&absences_value(&[timer])), [timer]);
    let value = absences_value(&[timer; 200]);
    assert_eq!(absences(&value).len(), MAX_ABSENCES);
    assert_eq!(absences(&format!("{value}AAAA")), []);
}

#[test]
fn replica_id_round_trips_through_chitchat_id() {
    let me = ReplicaId::from_bits(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
    let id = chitchat_id(me, 7, ([127, 0, 0, 1], 1).into());
    assert_eq!(replica_id(&id), Some(me));
    assert_eq!(replica_id(&ChitchatId::new("é", 1, ([127, 0, 0, 1], 1).into())), None);
}

#[test]
fn digest_of_largest_fleet_fits_one_message() {
    let id = chitchat_id(ReplicaId::from_bits(1), 1, "[::1]:1".parse().unwrap());
    // Besides its id, each member takes a heartbeat and two versions of 8 bytes each in chitchat's digest. The rest of
    // the message needs at least 100 more bytes.
    let digest = 2 + MAX_MEMBERS * (id.serialized_len() + 24);
    assert!(digest + 100 < 65_507, "{digest}");
}

proptest! {
    #[test]
    fn text_round_trips(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let text = text::encode(&bytes);
        prop_assert_eq!(text.len(), text::encoded_len(bytes.len()));
        prop_assert_eq!(text::decode(&text), Some(bytes));
    }

    #[test]
    fn pauses_round_trip_longest_first(ends in proptest::collection::vec((any::<u64>(), any::<u64>()), 0..200)) {
        let told: Vec<_> =
            ends.into_iter().map(|(limit, end)| (LimitId::from_bits(limit), Timestamp::from_unix_ms(end))).collect();
        let value = pauses_value(&told);
        prop_assert!(value.len() <= 2_731, "{}", value.len());
        let heard = pauses(&value);
        prop_assert_eq!(heard.len(), told.len().min(MAX_PAUSES));
        prop_assert!(heard.is_sorted_by_key(|(_, until)| std::cmp::Reverse(*until)));
        prop_assert!(heard.iter().all(|pause| told.contains(pause)));
        prop_assert_eq!(pauses(&format!("{value}A")), []);
    }

    #[test]
    fn limits_round_trip_and_ignore_extra_fields(
        parts in proptest::collection::btree_map(any::<u8>(), any::<u32>(), 0..256),
        amounts in proptest::collection::vec(1..=crate::ledger::Quota::MAX_AMOUNT, 0..=MAX_TOLD),
    ) {
        let key = |amount| Key { limit: LimitId::from_bits(amount), quota: crate::ledger::Quota::tokens(amount).per_minute() };
        let told = Configuration { parts, quotas: amounts.into_iter().map(key).collect() };
        let me = ReplicaId::from_bits(1);
        let value = limits_value(me, &told);
        prop_assert!(value.len() < 7_000, "{}", value.len());
        let later = decode_limits(me, &format!("{value}.added"));
        prop_assert_eq!(later.as_ref(), Some(&told));
        prop_assert_eq!(decode_limits(me, &value), Some(told));
    }

    #[test]
    fn arbitrary_text_never_panics(text in "\\PC{0,200}", url in "[A-Za-z0-9_.-]{0,200}") {
        for text in [text, url] {
            let _ = messages(ReplicaId::from_bits(1), &text);
            let _ = pauses(&text);
            let _ = learned(&text);
            let _ = absences(&text);
            let _ = decode_limits(ReplicaId::from_bits(1), &text);
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic_chitchat_decoding(bytes in proptest::collection::vec(any::<u8>(), 0..300), kind in 0u8..5) {
        let _ = decode(&bytes);
        // Prefix chitchat's magic number and version, so that decoding gets past the header.
        let mut framed = vec![0x53, 0xb0, 0, kind];
        framed.extend_from_slice(&bytes);
        let _ = decode(&framed);
    }
}

mod running {
    use super::*;
    use crate::ledger::{Key, Member, Quota, WindowId};

    const INTERVAL: Duration = Duration::from_millis(100);

    fn addr(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    fn identity(bits: u128) -> Identity {
        let slot = Endpoint { node: format!("pod-{bits}").into(), addr: addr(bits as u16), exclusive: true };
        Identity { cluster: "test".into(), me: ReplicaId::from_bits(bits), slot }
    }

    fn roster(from: u128, revision: u64) -> RosterMessage {
        let member = Member {
            id: ReplicaId::from_bits(from),
            slot: identity(from).slot,
            counts: Timestamp::ZERO,
            gone: None,
            seen: 0,
        };
        let from = ReplicaId::from_bits(from);
        RosterMessage { from, revision, floor: Timestamp::ZERO, watermark: Timestamp::ZERO, members: vec![member] }
    }

    fn row(replica: u128, limit: u64, version: u64) -> Row {
        Row {
            replica: ReplicaId::from_bits(replica),
            key: Key { limit: LimitId::from_bits(limit), quota: Quota::tokens(100).per_minute() },
            window: WindowId::starting(Timestamp::ZERO),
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

    /// Forwards messages between two chitchat instances for four gossip rounds, without sockets.
    async fn talk(a: &mut AntiEntropy, b: &mut AntiEntropy) {
        let until = Instant::now() + INTERVAL * INTERVALS * 4;
        while Instant::now() < until {
            tokio::select! {
                biased;
                Event::Send(to, bytes) = a.next() => assert!(to != b.identity.slot.addr || b.receive(addr(1), &bytes)),
                Event::Send(to, bytes) = b.next() => assert!(to != a.identity.slot.addr || a.receive(addr(2), &bytes)),
                () = tokio::time::sleep_until(until) => {}
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn roster_and_own_rows_are_delivered_once() {
        let mut a = AntiEntropy::start(identity(1), INTERVAL).await;
        let mut b = AntiEntropy::start(identity(2), INTERVAL).await;
        // A replica may only publish its own usage, so the record that replica 1 publishes for replica 9 must be
        // ignored.
        let rows = [row(1, 7, 3), row(9, 8, 1)];
        a.exchange(&roster(1, 1), &rows, &[], &[(ReplicaId::from_bits(2), addr(2))]);
        b.exchange(&roster(2, 1), &[], &[], &[]);
        talk(&mut a, &mut b).await;
        let heard = b.exchange(&roster(2, 1), &[], &[], &[]).messages;
        let from = ReplicaId::from_bits(1);
        assert_eq!(heard.len(), 2);
        assert!(heard.contains(&(from, Message::Row(row(1, 7, 3)))));
        assert!(heard.contains(&(from, Message::Roster(Arc::new(roster(1, 1))))));
        let back = a.exchange(&roster(1, 1), &rows, &[], &[]);
        assert_eq!(back.messages.len(), 1);
        talk(&mut a, &mut b).await;
        assert_eq!(b.exchange(&roster(2, 1), &[], &[], &[]).messages, []);
    }

    #[tokio::test(start_paused = true)]
    async fn announcements_are_published_in_the_order_that_released_pods_need() {
        let anti_entropy = AntiEntropy::start(identity(1), INTERVAL).await;
        let State::Running { handle, .. } = &anti_entropy.state else { panic!("chitchat is not running") };
        let chitchat = handle.chitchat();
        let mut chitchat = chitchat.lock().await;

        let mut values = Vec::from_iter(chitchat.self_node_state().key_values_including_deleted());
        values.sort_by_key(|(_, value)| value.version);
        let published = Vec::from_iter(values.iter().map(|(key, value)| format!("{key}={}", value.value)));
        assert_eq!(published, ["node=pod-1", "slows_down=1", "usage=1", "wire=3"]);
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_are_delivered_and_cleared() {
        let mut a = AntiEntropy::start(identity(1), INTERVAL).await;
        let mut b = AntiEntropy::start(identity(2), INTERVAL).await;
        let pause = (LimitId::of("gpt"), Timestamp::from_unix_ms(1_700_000_000_000));
        a.exchange(&roster(1, 1), &[], &[pause], &[(ReplicaId::from_bits(2), addr(2))]);
        b.exchange(&roster(2, 1), &[], &[], &[]);
        talk(&mut a, &mut b).await;
        assert_eq!(b.exchange(&roster(2, 1), &[], &[], &[]).pauses, [pause]);
        a.exchange(&roster(1, 1), &[], &[], &[]);
        talk(&mut a, &mut b).await;
        assert_eq!(b.exchange(&roster(2, 1), &[], &[], &[]).pauses, []);
    }

    #[tokio::test(start_paused = true)]
    async fn provider_limits_are_delivered() {
        let mut a = AntiEntropy::start(identity(1), INTERVAL).await;
        let mut b = AntiEntropy::start(identity(2), INTERVAL).await;
        let said = |unit, limit| {
            (
                LimitId::of("gpt"),
                unit,
                Learned { limit, others: 30_000, seen: Some((7, 9)), at: Timestamp::from_unix_ms(1_700_000_000_000) },
            )
        };
        let facts = Unit::ALL.map(|unit| said(unit, 100_000));
        a.set_learned(facts.to_vec());
        a.exchange(&roster(1, 1), &[], &[], &[(ReplicaId::from_bits(2), addr(2))]);
        b.exchange(&roster(2, 1), &[], &[], &[]);
        talk(&mut a, &mut b).await;
        assert_eq!(b.exchange(&roster(2, 1), &[], &[], &[]).learned, facts);
        let value = learned_value(&vec![facts[0]; 200]);
        assert_eq!(learned(&value).len(), MAX_LEARNED);
        assert_eq!(learned(&format!("{value}AAAA")), []);
    }

    #[tokio::test(start_paused = true)]
    async fn configuration_is_delivered_once() {
        let mut a = AntiEntropy::start(identity(1), INTERVAL).await;
        let mut b = AntiEntropy::start(identity(2), INTERVAL).await;
        let quotas = [Quota::tokens(100_000).per_minute(), Quota::requests(9).per_second().sliding()];
        let quotas = quotas.map(|quota| Key { limit: LimitId::of("gpt"), quota }).to_vec();
        let configured = Configuration { parts: [(0, 7), (255, u32::MAX)].into(), quotas };
        a.set_configured(configured.clone());
        a.exchange(&roster(1, 1), &[], &[], &[(ReplicaId::from_bits(2), addr(2))]);
        b.exchange(&roster(2, 1), &[], &[], &[]);
        talk(&mut a, &mut b).await;
        assert_eq!(b.exchange(&roster(2, 1), &[], &[], &[]).configured, [(ReplicaId::from_bits(1), configured)]);
        assert_eq!(b.exchange(&roster(2, 1), &[], &[], &[]).configured, [], "delivered only once");
    }

    #[tokio::test(start_paused = true)]
    async fn chitchat_is_restarted_and_publishes_again() {
        let mut a = AntiEntropy::start(identity(1), INTERVAL).await;
        let mut b = AntiEntropy::start(identity(2), INTERVAL).await;
        let to_b = [(ReplicaId::from_bits(2), addr(2))];
        // Publish many versions, so that the restarted instance has lower versions than the first one.
        for version in 1..20 {
            a.exchange(&roster(1, version), &[row(1, 7, version)], &[], &to_b);
        }
        talk(&mut a, &mut b).await;
        assert_ne!(b.exchange(&roster(2, 1), &[], &[], &[]).messages, []);
        if let State::Running { handle, .. } = &a.state {
            handle.abort();
        }
        let ended = loop {
            match a.next().await {
                Event::Send(..) => {}
                event => break event,
            }
        };
        assert!(matches!(ended, Event::Ended(_)) && !a.is_running());
        assert_eq!(a.exchange(&roster(1, 20), &[], &[], &[]), PeerValues::default());
        assert!(matches!(a.next().await, Event::Started));
        a.exchange(&roster(1, 21), &[row(1, 7, 30)], &[], &to_b);
        talk(&mut a, &mut b).await;
        let heard = b.exchange(&roster(2, 1), &[], &[], &[]).messages;
        assert!(heard.contains(&(ReplicaId::from_bits(1), Message::Row(row(1, 7, 30)))));
    }

    #[tokio::test(start_paused = true)]
    async fn publishing_stays_within_the_allowance_under_load() {
        let mut a = AntiEntropy::start(identity(1), INTERVAL).await;
        // A fleet of fifty, in which every usage record changes between any two exchanges.
        let peers: Vec<_> = (2..51).map(|bits| (ReplicaId::from_bits(bits), addr(bits as u16))).collect();
        let allowance = shards::allowance(INTERVAL * INTERVALS, peers.len());
        let (mut read, mut total) = (0, 0);
        for version in 1..=40 {
            let rows: Vec<_> = (0..2_000).map(|limit| row(1, limit * 0x9e37_79b9, version)).collect();
            a.exchange(&roster(1, 1), &rows, &[], &peers);
            let State::Running { handle, .. } = &a.state else { panic!("chitchat is not running") };
            let chitchat = handle.chitchat();
            let mut chitchat = chitchat.lock().await;
            let own = chitchat.self_node_state();
            let changed = own.key_values_including_deleted().filter(|(_, value)| value.version > read);
            let rows =
                changed.filter(|(key, _)| !["node", "wire", "roster", "pauses", "learned", "limits"].contains(key));
            let bytes: usize = rows.map(|(key, value)| key.len() + value.value.len()).sum();
            assert!(bytes <= allowance + shards::MAX_SHARD, "{bytes} bytes in an interval");
            total += bytes;
            read = own.max_version();
        }
        assert!(total <= 40 * allowance && total > 30 * allowance, "{total} bytes in 40 intervals");
    }
}

fn with_digests(replicas: &[u8]) -> [Vec<u8>; 2] {
    let mut bytes = (replicas.len() as u16).serialize_to_vec();
    for replica in replicas {
        ChitchatId::new(format!("{replica:016x}01"), 0, ([127, 0, 0, 1], 1).into()).serialize(&mut bytes);
        bytes.extend([*replica; COUNTERS]);
    }
    let digest = || Deserializable::deserialize(&mut &bytes[..]).unwrap();
    let syn = ChitchatMessage::Syn { cluster_id: "a".into(), digest: digest() };
    [syn, ChitchatMessage::SynAck { digest: digest(), delta: Default::default() }].map(|it| it.serialize_to_vec())
}

#[test]
fn only_expired_replicas_leave_the_digest() {
    let expired = Expired([ReplicaId::from_bits(2)].into());
    assert_eq!(with_digests(&[1, 2, 3]).map(|it| expired.strip(&it).unwrap()), with_digests(&[1, 3]));
    assert_eq!(expired.strip(&ChitchatMessage::Ack { delta: Default::default() }.serialize_to_vec()), None);
}
