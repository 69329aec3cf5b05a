//! Checks that the fuzzer runs on stored and received usage. They are here because the decoders are private.

use super::format::{self, Contents, Encoded};
use super::seal::Seal;
use crate::membership::view::PeerView;
use crate::protocols::long_windows::{LongWindowState, Message, Record, Request, View};
use crate::quota::Timestamp;

/// A time within the windows of the corpus.
const NOW: Timestamp = Timestamp::from_unix_ms(1_800_000_000_000);

fn read(bytes: &[u8]) -> (Vec<Record>, Contents) {
    let mut records = Vec::new();
    let contents = format::read(bytes, |record| records.push(record)).expect("a slice can be read");
    (records, contents)
}

fn restore(bytes: &[u8]) -> LongWindowState {
    let mut replica = LongWindowState::new(1, NOW);
    let (records, _) = read(bytes);
    for record in records {
        replica.restore(record, NOW);
    }
    replica
}

/// Returns the rows that a pod has after reading this log.
pub(super) fn restored(bytes: &[u8]) -> Vec<Record> {
    restore(bytes).records_after(None, usize::MAX)
}

/// Starts a replica with these peers.
fn start(mut replica: LongWindowState, peers: Vec<PeerView>) -> LongWindowState {
    replica.wake(NOW);
    let view = View { peers, is_complete: true, ..View::default() };
    replica.set_view(view, NOW);
    replica
}

/// Reserves from the first accounts, and runs the periodic work.
fn exercise(replica: &mut LongWindowState) {
    for Record { key, .. } in replica.records_after(None, 8) {
        replica.reserve(Request { key, limit: 1_000, cost: 1, may_wait: true }, NOW);
        replica.figures(&key, 1_000, NOW);
    }
    replica.handle_tick(NOW);
    while replica.poll_transmit().is_some() {}
}

/// Reads the bytes as a `usage.seal` and as a `usage.log`. A pod must work with its rows, a rewrite must keep them, and
/// later appends must be readable.
///
/// # Panics
/// If one of these properties does not hold.
pub fn usage_log(bytes: &[u8]) {
    let share = Seal::decode(bytes).map_or_else(|| bytes.to_vec(), |seal| seal.share);
    LongWindowState::new(1, NOW).restore_share(&share);

    let (records, contents) = read(bytes);
    let rows = restored(bytes);
    assert_eq!(restored(&Encoded::new(&rows).at(0)), rows);

    let appended = &records[..records.len().min(2)];
    let mut continued = bytes.to_vec();
    continued.resize(usize::try_from(contents.end).expect("at most a block past the input"), 0);
    continued.extend(Encoded::new(appended).at(contents.end));
    assert!(read(&continued).0.starts_with(&records) && read(&continued).0[records.len()..].ends_with(appended));

    exercise(&mut start(restore(bytes), Vec::new()));
}

/// Decodes the bytes as a peer's usage messages, each after one byte with its length. A decoded message must survive
/// encoding, and the pod that receives it must keep working.
///
/// # Panics
/// If one of these properties does not hold.
pub fn usage_message(mut bytes: &[u8]) {
    let mut replica = LongWindowState::new(1, NOW);
    replica.attach(1, 0);
    let mut replica = start(replica, vec![PeerView { id: 2, is_leaving: false, is_reachable: true }]);

    while let Some((length, rest)) = bytes.split_first() {
        let encoded;
        (encoded, bytes) = rest.split_at(rest.len().min(usize::from(*length)));
        let Some(message) = Message::decode(encoded) else { continue };
        assert_eq!(Message::decode(&message.encode()).as_ref(), Some(&message));
        replica.handle_message(2, message, NOW);
        exercise(&mut replica);
    }
}
