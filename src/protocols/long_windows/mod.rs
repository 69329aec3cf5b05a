//! Replicated usage: the protocol for per-caller windows longer than a minute, and for budgets in dollars.
//!
//! Every pod stores the usage of every account as PN-counters, and may spend its share of what is left. So usage
//! outlives the pods that counted it (docs/internals/algorithm.md section 17).
//!
//! This is a sans-I/O state machine. [`LongWindowState`] takes the time, the fleet's members and peers' messages, and returns
//! decisions, messages to send and rows to store. Start reading at `rule.rs`.
//!
//! Invariant: the reservations of an account never exceed its limit, even if messages are lost, duplicated, reordered
//! or delayed, provided that one copy of each row survives.

mod codec;
mod journal;
mod key;
mod loans;
mod marks;
mod members;
mod message;
mod open;
mod pull;
pub(crate) mod quota;
mod replica;
mod rule;
mod share;
mod stream;
mod table;
#[cfg(test)]
mod tests;
mod view;

pub(crate) use self::key::{AccountKey, Period, Record};
pub(crate) use self::marks::LogState;
pub(crate) use self::message::Message;
pub(crate) use self::open::{Rejection, Ticket};
#[cfg(feature = "tower")]
pub(crate) use self::replica::reserved::Reserved;
pub(crate) use self::replica::{LongWindowState, Outcome, Request};
pub(crate) use self::view::{Resume, View};
