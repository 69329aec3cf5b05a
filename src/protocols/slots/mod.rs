//! Limits on requests in flight: a distributed semaphore for each deployment or caller.
//!
//! A request takes a ticket and sends it to all peers. It starts once they have all seen the ticket, and the slots in
//! use plus the older tickets leave room for it. This is Lamport's mutual exclusion algorithm, with more than one slot
//! (docs/internals/algorithm.md section 18). A replica keeps a few unused slots as spares, so that it needs no messages
//! while the limit is not contended.
//!
//! This is a sans-I/O state machine. [`Semaphores`] takes the time, the fleet's members and peers' messages, and returns
//! decisions and messages to send. Start reading at `semaphore.rs`.
//!
//! Invariant: replicas that can reach one another never start a request that takes them over the limit, even if
//! messages are lost, duplicated, reordered or delayed.

mod fuzz;
mod message;
mod peers;
mod replica;
mod replicate;
mod semaphore;
mod stream;
#[cfg(test)]
mod tests;

pub use self::fuzz::slots_message;
pub(crate) use self::message::{Key, Message};
pub(crate) use self::peers::{Holder, View};
pub(crate) use self::replica::{Limit, Outcome, Rejection, RequestId, Semaphores};
