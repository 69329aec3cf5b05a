//! Tests that invalid frames are rejected, each with the right reason.

use proptest::prelude::*;

use super::*;

const NOW: Timestamp = Timestamp::from_unix_ms(1_763_856_000_000);
const ME: ReplicaId = ReplicaId::from_bits(1);
const PEER: ReplicaId = ReplicaId::from_bits(2);

fn ring(byte: u8) -> KeyRing {
    KeyRing::of([byte; 32])
}

fn frames(keys: KeyRing, me: ReplicaId) -> Frames {
    Frames::new(keys, "test", me)
}

/// Builds a frame from `PEER`, modifies it with `change`, and decrypts it as `ME`. Both use key 1.
fn opened_after(change: impl FnOnce(&mut Vec<u8>)) -> Result<Vec<u8>, Rejected> {
    let mut frame = frames(ring(1), PEER).seal(Some(ME), NOW, None, [3; 24], b"rows");
    change(&mut frame);
    frames(ring(1), ME).open(&mut frame, NOW).map(|opened| opened.payload.to_vec())
}

#[test]
fn payload_and_header_round_trip() {
    let echo = Some(NOW.minus(Duration::from_millis(5)));
    let mut frame = frames(ring(1), PEER).seal(Some(ME), NOW, echo, [3; 24], b"rows");
    let ours = frames(ring(1), ME);
    let opened = ours.open(&mut frame, NOW).unwrap();
    assert_eq!(opened.contact, Contact { from: PEER, sent_at: NOW, echo });
    assert_eq!((opened.to, opened.payload), (Some(ME), &b"rows"[..]));
}

#[test]
fn golden_frame() {
    // This is standard XChaCha20-Poly1305, so every release must produce the same bytes.
    let frame = frames(ring(1), PEER).seal(None, Timestamp::from_unix_ms(256), None, [3; 24], b"rows");
    assert_eq!(frame, golden(WIRE_VERSION));
}

#[test]
fn frames_of_every_version_are_opened() {
    for version in ACCEPTED_VERSIONS {
        let mut frame = golden(version);
        let opened = frames(ring(1), ME).open(&mut frame, Timestamp::from_unix_ms(256));
        assert_eq!(opened.map(|opened| opened.payload), Ok(&b"rows"[..]), "version {version}");
    }
}

#[test]
fn few_frames_for_a_previous_process_cause_no_warning() {
    for usual in [Rejected::Own, Rejected::Receiver] {
        assert_eq!([1, 19, 20].map(|times| usual.follows_a_restart(times)), [true, true, false], "{usual}");
    }
    assert!(!Rejected::Key.follows_a_restart(1));
}

#[test]
fn the_largest_payload_makes_the_largest_datagram() {
    let frame = frames(ring(1), PEER).seal(None, NOW, None, [3; 24], &[0; MAX_PAYLOAD]);
    assert_eq!(frame.len(), MAX_DATAGRAM);
}

#[test]
fn garbage_is_foreign() {
    let ours = frames(ring(1), ME);
    assert_eq!(ours.open(&mut [], NOW), Err(Rejected::Foreign));
    assert_eq!(ours.open(&mut [7; 400], NOW), Err(Rejected::Foreign));
    assert_eq!(opened_after(|frame| frame.resize(MAX_DATAGRAM + 1, 0)), Err(Rejected::TooLong));
}

#[test]
fn truncated_frame_is_rejected() {
    assert_eq!(opened_after(|frame| frame.truncate(HEADER - 1)), Err(Rejected::Truncated));
    assert_eq!(opened_after(|frame| frame.truncate(HEADER + TAG - 1)), Err(Rejected::Truncated));
    assert_eq!(opened_after(|frame| frame.truncate(HEADER + TAG)), Err(Rejected::Seal));
}

#[test]
fn unknown_or_missing_key_is_rejected() {
    let ours = frames(ring(1), ME);
    let mut other = frames(ring(2), PEER).seal(None, NOW, None, [3; 24], b"rows");
    assert_eq!(ours.open(&mut other, NOW), Err(Rejected::Key));
    let mut none = frames(KeyRing::unkeyed(), PEER).seal(None, NOW, None, [3; 24], b"rows");
    assert_eq!(ours.open(&mut none.clone(), NOW), Err(Rejected::Unsealed));
    assert!(frames(KeyRing::unkeyed(), ME).open(&mut none, NOW).is_ok());
}

#[test]
fn first_key_encrypts_and_all_keys_decrypt() {
    let (one, two) = ("01".repeat(32), "02".repeat(32));
    let rotating = KeyRing::parse(&format!("# new\n{two}\n\n{one}\n")).unwrap();
    let mut old = frames(ring(1), PEER).seal(None, NOW, None, [3; 24], b"rows");
    assert!(frames(rotating.clone(), ME).open(&mut old, NOW).is_ok());
    let mut new = frames(rotating, PEER).seal(None, NOW, None, [3; 24], b"rows");
    assert!(frames(ring(2), ME).open(&mut new, NOW).is_ok());
}

#[test]
fn wrong_cluster_wrong_receiver_and_own_frames_are_rejected() {
    let ours = frames(ring(1), ME);
    let mut cluster = Frames::new(ring(1), "staging", PEER).seal(None, NOW, None, [3; 24], b"");
    assert_eq!(ours.open(&mut cluster, NOW), Err(Rejected::Cluster));
    let mut own = ours.seal(None, NOW, None, [3; 24], b"");
    assert_eq!(ours.open(&mut own, NOW), Err(Rejected::Own));
    let mut other = frames(ring(1), PEER).seal(Some(ReplicaId::from_bits(9)), NOW, None, [3; 24], b"");
    assert_eq!(ours.open(&mut other, NOW), Err(Rejected::Receiver));
}

#[test]
fn frames_are_fresh_for_fourteen_seconds_either_way() {
    let ours = frames(ring(1), ME);
    let at = |now: Timestamp| {
        let mut frame = frames(ring(1), PEER).seal(None, NOW, None, [3; 24], b"");
        ours.open(&mut frame, now).map(drop)
    };
    assert_eq!(at(NOW.plus(MAX_AGE)), Ok(()));
    assert_eq!(at(NOW.plus(MAX_AGE).next()), Err(Rejected::Old));
    assert_eq!(at(NOW.minus(MAX_AGE)), Ok(()));
    assert_eq!(at(NOW.minus(MAX_AGE + Duration::from_millis(1))), Err(Rejected::Early));
}

#[test]
fn unsupported_version_is_rejected() {
    assert_eq!(opened_after(|frame| frame[3] = WIRE_VERSION + 1), Err(Rejected::Version));
    assert_eq!(opened_after(|frame| frame[3] = 0), Err(Rejected::Version));
}

#[test]
fn version_byte_is_authenticated() {
    assert_eq!(opened_after(|frame| frame[3] = 1), Err(Rejected::Seal));
}

#[test]
fn key_file_errors_name_the_line_but_not_the_key() {
    let key = "ab".repeat(32);
    let error = |text: &str| KeyRing::parse(text).unwrap_err();
    assert_eq!(error(" \n# none\n"), KeyFileError::Empty);
    assert_eq!(error(&format!("{key}\n{}", &key[1..])), KeyFileError::Line { line: 2 });
    assert_eq!(error(&format!("{}é", &key[2..])), KeyFileError::Line { line: 1 });
    assert_eq!(error(&format!("{key}\n\n{key}")), KeyFileError::Repeated { line: 3, first: 1 });
    assert_eq!(error(&"00".repeat(32)), KeyFileError::Zero { line: 1 });
    let many: String = (1..=17).map(|byte| format!("{}\n", format!("{byte:02x}").repeat(32))).collect();
    assert_eq!(error(&many), KeyFileError::TooMany { line: 17 });
    let said = format!("{} {:?}", error(&format!("{key}\n{key}")), KeyRing::parse(&key).unwrap());
    assert!(!said.contains("abab"), "{said}");
}

#[test]
fn reason_names_are_unique() {
    let names: std::collections::BTreeSet<_> = Rejected::ALL.iter().map(|rejected| rejected.reason()).collect();
    assert_eq!(names.len(), Rejected::ALL.len());
}

proptest! {
    #[test]
    fn any_modified_byte_is_rejected(at in 0usize..HEADER + 4 + TAG, flip in 1u8..) {
        prop_assert!(opened_after(|frame| frame[at] ^= flip).is_err());
    }

    #[test]
    fn arbitrary_bytes_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..1_300), version in 0u8..4) {
        if version > 0 && bytes.len() > 8 {
            bytes[..3].copy_from_slice(b"qtm");
            bytes[3] = version;
            bytes[4..8].fill(0);
        }
        prop_assert!(frames(ring(1), ME).open(&mut bytes.clone(), NOW).is_err());
        prop_assert!(frames(KeyRing::unkeyed(), ME).open(&mut bytes, NOW).is_err());
    }
}

/// Returns one frame as 0.8.0 writes it in each version. They differ in the version byte, and so in the tag.
fn golden(version: u8) -> Vec<u8> {
    let tags =
        ["d56acf09a0ee834e9928972595fd854f", "70d875c11d78e6c6160bb44ddd42d56a", "06461c799b01493f94edd07525882486"];
    let hex = [
        "71746d",
        &format!("{version:02x}"),
        "44dd55ff",
        "e787463043d21b69",                 // magic, version, key id, cluster
        "00000000000000000000000000000002", // sender
        "00000000000000000000000000000000", // receiver: any replica there
        "0000000000000100",
        "0000000000000000",                                 // sent at, echo
        "030303030303030303030303030303030303030303030303", // nonce
        "3c6f7802",                                         // encrypted payload
        tags[usize::from(version) - 1],
    ];
    crate::cluster::wire::tests::from_hex(&hex.concat())
}
