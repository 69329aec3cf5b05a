//! Planted bugs in the messages that replicate usage. They edit the encoding that src/protocols/long_windows/codec.rs documents.

use std::collections::BTreeMap;

use quotum::ledger::{Message, ReplicaId};

use crate::canary::Canary;

/// The first byte of each kind of message.
const STATUS: u8 = 0;
const UPDATES: u8 = 1;
const ACK: u8 = 2;
const REPLY: u8 = 4;
const PAGE: u8 = 7;

/// The flags of a status.
const SETTLED: u8 = 4;

/// The latest status of each pod.
#[derive(Debug, Default)]
pub(super) struct UsageBugs(BTreeMap<ReplicaId, Status>);

/// The encoded fields of a status that the planted bugs need.
#[derive(Debug)]
struct Status {
    members_digest: Vec<u8>,
    writer_id: Vec<u8>,
}

impl UsageBugs {
    /// Alters a message from one pod to another, if it is about usage and the planted bug applies to it.
    pub(super) fn corrupt(&mut self, canary: Canary, from: ReplicaId, to: ReplicaId, message: &mut Message) {
        let Message::LongWindows(bytes) = message else { return };
        if bytes[0] == STATUS {
            let digest = skip(bytes, 0, 3);
            let members_digest = bytes[digest..digest + 8].to_vec();
            let writer_id = bytes[digest + 9..digest + 17].to_vec();
            self.0.insert(from, Status { members_digest, writer_id });
        }

        match (canary, bytes[0]) {
            (Canary::ObjectionsRemoved, ACK) => replace_after(bytes, 4, &[0]),
            (Canary::RowsNotStored, UPDATES) => replace_after(bytes, 3, &[0]),
            (Canary::PullAnsweredEmpty, PAGE) => replace_after(bytes, 2, &[0, 0]),
            (Canary::LoanCreditedTwice, REPLY) => scale_loan(bytes, 2),
            (Canary::LoanDropped, REPLY) => scale_loan(bytes, 0),
            (Canary::AgreementClaimed, STATUS) => {
                let digest = skip(bytes, 0, 3);
                if let Some(receiver) = self.0.get(&to) {
                    bytes[digest..digest + 8].copy_from_slice(&receiver.members_digest);
                }
                bytes[digest + 17] |= SETTLED;
            }
            (Canary::WriterShared, UPDATES | ACK | REPLY | PAGE) => {
                for (_, status) in self.0.iter().filter(|(id, _)| **id != to) {
                    if let Some(at) = bytes.windows(8).position(|word| word == status.writer_id) {
                        bytes[at..at + 8].fill(1);
                    }
                }
            }
            _ => {}
        }
    }
}

/// Returns the offset after `count` LEB128 numbers that begin at `at`.
fn skip(bytes: &[u8], at: usize, count: usize) -> usize {
    (0..count).fold(at, |at, _| at + 1 + bytes[at..].iter().take_while(|byte| **byte >= 0x80).count())
}

/// Replaces everything after the first `count` numbers.
fn replace_after(bytes: &mut Vec<u8>, count: usize, rest: &[u8]) {
    bytes.truncate(skip(bytes, 0, count));
    bytes.extend_from_slice(rest);
}

/// Multiplies the loan in a reply, if it has one.
fn scale_loan(bytes: &mut Vec<u8>, factor: u64) {
    let key = skip(bytes, 0, 2);
    let row = skip(bytes, key + 16 + 1 + 8, 3);
    let has_loan = skip(bytes, row + 1 + 8, 3);
    if bytes[has_loan] == 0 {
        return;
    }

    let digits = skip(bytes, has_loan, 3)..skip(bytes, has_loan, 4);
    let amount = bytes[digits.clone()].iter().rev().fold(0, |sum, digit| sum << 7 | u64::from(digit & 0x7f)) * factor;
    let scaled = (0..8).map(|place| (amount >> (7 * place)) as u8 & 0x7f | if place < 7 { 0x80 } else { 0 });
    bytes.splice(digits, scaled);
}
