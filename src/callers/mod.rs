//! Limits for any caller: a quota for each value of a template, exact over all replicas.
//!
//! A caller's limit is dealt to two replicas and not to all: most callers ask for less in a window than
//! there are pods. The first replica in a caller's order that answers is its *home*. A replica that
//! has too little asks the home; the home gives all it has to a replica that asks alone, and asks back when
//! somebody else comes. So a caller whose requests land on one pod waits once in a window.
//!
//! It is a pure state machine, like the [`Ledger`](crate::ledger::Ledger): told the time, who counts and
//! what others say, it returns decisions and what to send. The invariant it keeps: what all replicas
//! may spend of one caller's limit in one window is never more than the limit, whatever is lost,
//! repeated or reordered. A replica spends only its share and what it was given; a gift leaves the
//! giver before it is told; and what is told are totals, so it counts once (docs/algorithm.md section 14).

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod account;
mod accounts;
mod queue;
mod report;
mod shares;
mod table;
#[cfg(test)]
mod tests;
mod usage;

pub(crate) use self::account::No;
pub(crate) use self::accounts::{Accounts, Admission, Charge, Figures, Request};
pub(crate) use self::queue::Ticket;
pub(crate) use self::report::Usage;
