//! What two replicas tell one another of a caller's limit.

use crate::quota::{CallerId, Key, WindowId};

/// What one replica tells another of one caller's limit: what they have given one another in the
/// window, in all, and what is asked or answered.
///
/// As they are totals, a message that is lost is made good by the next one, and one that comes twice or
/// late changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    /// The template and its quota, whose amount is the caller's limit.
    pub key: Key,
    /// In which window.
    pub window: WindowId,
    /// Whose limit.
    pub caller: CallerId,
    /// Rights that the sender has ever given the receiver.
    pub given: u64,
    /// Rights that the sender has ever had of the receiver.
    pub had: u64,
    /// What was charged beyond all rights, and not covered since: at the sender; in an answer also at others.
    pub owed: u64,
    /// What is asked or answered.
    pub say: Say,
}

/// What a [`Totals`] asks or answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Say {
    /// Requests wait.
    Ask {
        /// The least that helps.
        need: u64,
        /// What all of them take.
        want: u64,
    },
    /// Give back whatever you do not use: others need it.
    Recall,
    /// The answer to an ask.
    Give {
        /// What the sender has left.
        left: u64,
        /// Requests that need so much or more are refused; 0 if none is.
        denied: u64,
        /// Nobody else asks for this caller: what it is refunded may stay.
        alone: bool,
    },
    /// The answer to an ask for a caller that the sender has no room for.
    Full,
    /// Amounts were to be given back and are not charged at the sender. Perhaps they are at the receiver.
    Unplaced {
        /// All of them in this window.
        total: u64,
        /// Whom the caller's home has asked for the last of them, as it numbers them; the highest bit if it comes back from one.
        asked: u64,
    },
    /// The sender leaves: what it had is the receiver's, and it deals nothing more of this limit.
    HandOver,
    /// So much was handed over in this window of all callers that one part of the template has. Of others the receiver may deal
    /// what the sender would have.
    HandedOver {
        /// How many callers.
        callers: u64,
        /// The numbers of the [seats](crate::ledger::Seat) whose shares go with that, as a set of bits.
        seats: u64,
    },
    /// The answer to that.
    Received {
        /// How many of them have come.
        callers: u64,
    },
    /// What was not used, asked for or not.
    Return {
        /// What the sender has left and would give back if it was asked.
        left: u64,
    },
}
