//! Per-caller limits: a separate quota for each caller, enforced exactly across all replicas.
//!
//! This module handles windows of one second to one minute. [`super::long_windows`] handles longer ones.
//!
//! A caller's limit is allocated to two replicas instead of all, because most callers send fewer requests per window
//! than there are pods. Rendezvous hashing orders the replicas for each caller, and the first reachable one is its
//! *primary*. A replica that is short of rights requests them from the primary. The primary transfers all it has to a
//! sole requester, and recalls the rights when another replica needs some. A caller whose requests all reach one pod
//! therefore waits once per window.
//!
//! Like the [`Ledger`](crate::ledger::Ledger), this is a sans-I/O state machine. It takes the time, the window's
//! members and peers' messages, and returns decisions and messages to send.
//!
//! Invariant: with `lost_pods: keep` and `on_silence: closed`, the rights of all replicas for one caller and window never
//! exceed the limit, even if messages are lost, duplicated or reordered.
//!
//! A replica spends only its share and what it has received. A transfer is debited before it
//! is sent, and messages carry running totals, so it is credited only once (docs/internals/algorithm.md section 14).

mod account;
mod accounts;
mod id_hash;
pub(crate) mod mailbox;
mod queue;
mod shares;
mod table;
#[cfg(test)]
mod tests;
mod usage;

pub(crate) use self::account::RejectReason;
pub(crate) use self::accounts::{Accounts, Admission, Charge, Figures, Request};
pub(crate) use self::queue::Ticket;
pub(crate) use crate::message::report::Usage;
