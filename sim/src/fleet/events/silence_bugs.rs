//! Planted bugs in the messages about silent members, whose first byte is their kind.

use quotum::ledger::Message;

use crate::canary::Canary;

/// Alters an incoming message as the planted bug requires.
pub(super) fn corrupt(canary: Canary, message: &mut Message) {
    let Some(bytes) = message.to_silence() else { return };
    match (canary, bytes.first()) {
        (Canary::WitnessIgnored, Some(1))
        | (Canary::WaitingPodCounted, Some(2))
        | (Canary::ReclaimedShareLent, Some(3)) => {
            *message = Message::from_silence(&[]);
        }
        _ => {}
    }
}
