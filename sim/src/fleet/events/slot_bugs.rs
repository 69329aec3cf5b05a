//! Planted bugs in the messages about slots. They edit the encoding that src/protocols/slots/message.rs documents.

use quotum::ledger::Message;

use crate::canary::Canary;

/// The first byte of each kind of change.
const RESET: u8 = 0;
const WAIT: u8 = 1;
const UPDATE: u8 = 2;
const CLOSE: u8 = 6;

/// Alters a message, if it is about slots and the planted bug applies to it.
pub(super) fn corrupt(canary: Canary, is_from_leaving_pod: bool, message: &mut Message) {
    let Message::Slots(bytes) = message else { return };

    let mut at = 16;
    let mut is_snapshot = false;
    while let Some(length) = bytes.get(at).map(|length| usize::from(*length)) {
        let change = &mut bytes[at + 1..=at + length];
        match (canary, change[0]) {
            (_, RESET) => is_snapshot = true,
            // With another key, the change is acknowledged but has no effect.
            (Canary::TicketNotQueued, WAIT) => change[1] ^= 1,
            (Canary::SlotsNotInSnapshot, UPDATE) if is_snapshot => change[1] ^= 1,
            (Canary::LeavesBeforeDraining, UPDATE) if is_from_leaving_pod => change[0] = CLOSE,
            _ => {}
        }
        at += 1 + length;
    }
}
