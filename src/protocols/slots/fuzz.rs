//! The check that the fuzzer runs on received messages. It is here because the decoder is private.

use std::time::Duration;

use super::message::{Key, Message};
use super::peers::{Holder, View};
use super::replica::{Limit, Semaphores};
use crate::quota::Timestamp;

/// Decodes the bytes as a peer's messages, each after one byte with its length. A decoded message must survive
/// encoding, and the pod that receives it must keep working and stay within its limit.
///
/// # Panics
/// If one of these properties does not hold.
pub fn slots_message(mut bytes: &[u8]) {
    let key = Key { limit: 1, caller: 0 };
    let limit = Limit { slots: 2, is_enforced: true };
    let peers = vec![Holder { id: 2, has_share: true, is_retired: false, is_reachable: true }];
    let view = View { peers, is_discovered: true, has_share: true, ..View::default() };

    let mut replica = Semaphores::new(1);
    let mut now = Timestamp::from_unix_ms(1_800_000_000_000);
    replica.configure(&[(key, limit)].into(), now);
    replica.set_view(&view, now);

    while let Some((length, rest)) = bytes.split_first() {
        let encoded;
        (encoded, bytes) = rest.split_at(rest.len().min(usize::from(*length)));
        let Some(message) = Message::decode(encoded) else { continue };
        assert_eq!(Message::decode(&message.encode()).as_ref(), Some(&message));

        replica.handle_message(2, &message, now);
        replica.acquire(key, limit, Some(Duration::from_secs(1)), now);
        now = now.plus(Duration::from_millis(900));
        replica.set_view(&view, now);
        replica.handle_tick(now);
        while replica.poll_transmit().is_some() {}
        assert!(replica.figures(key..=key).running <= 2);
    }
}
