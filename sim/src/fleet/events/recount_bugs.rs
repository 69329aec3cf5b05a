//! Planted bugs in the messages of a recount. `src/message/recount.rs` describes the format.

use quotum::ledger::Message;

use crate::canary::Canary;

const SUMMARY: u64 = 0;
const POLL: u64 = 1;
const REPLY: u64 = 2;
const PAGE: u64 = 4;

/// Returns the fields of a recount's message.
pub(super) fn fields(message: &Message) -> Option<Vec<u64>> {
    message.to_recount().map(|bytes| numbers(&bytes))
}

/// Decodes a sequence of LEB128 numbers.
pub(super) fn numbers(bytes: &[u8]) -> Vec<u64> {
    let number = |digits: &[u8]| digits.iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f));
    bytes.split_inclusive(|byte| *byte < 0x80).map(number).collect()
}

fn encode(fields: Vec<u64>) -> Message {
    let mut bytes = Vec::new();
    for mut number in fields {
        while number >= 0x80 {
            bytes.push(number as u8 | 0x80);
            number >>= 7;
        }
        bytes.push(number as u8);
    }
    Message::from_recount(&bytes)
}

pub(super) fn is_reply(message: &Message) -> bool {
    fields(message).is_some_and(|fields| fields.first() == Some(&REPLY))
}

/// Alters an incoming message as the planted bug requires.
pub(super) fn corrupt(canary: Canary, message: &mut Message) {
    let Some(mut fields) = fields(message) else { return };

    match (canary, fields.as_mut_slice()) {
        (Canary::PollIgnored, [POLL, ..]) => fields.clear(),
        (Canary::CoverageClaimed, [SUMMARY, since, ..]) => *since = 0,
        (Canary::CoverageNotInherited, [SUMMARY, since, ..]) => *since = u64::MAX,
        (Canary::HistoryWithoutUsage | Canary::TakeoverForgetsDeparted, [PAGE, rest @ ..]) => {
            for [.., reserved, refunded] in rest.as_chunks_mut::<8>().0.iter_mut().skip(1) {
                *refunded = *reserved;
            }
        }
        (_, [REPLY, _, tallies @ ..]) => {
            for [.., amount, configured, stake, used, _] in tallies.as_chunks_mut::<10>().0 {
                match canary {
                    Canary::StakeWithoutUsage => *stake = stake.wrapping_sub(*used),
                    Canary::AmountNeverAgreed => *configured = *amount,
                    Canary::NothingWithdrawn => *used = 1 << 40,
                    _ => {}
                }
            }
        }
        _ => return,
    }

    *message = encode(fields);
}
