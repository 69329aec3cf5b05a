//! The operator, the client and the oracle of the scenario `bucket-life`.
//!
//! Invariant: both bounds follow from the actions and the client's permits, never from what the pods report.

mod oracle;
mod steps;

use std::collections::BTreeMap;

use crate::Micros;

#[derive(Debug)]
pub(super) enum Step {
    /// The script's next action is due.
    Act,
    /// A stopping pod no longer lingers.
    Leave(usize),
}

#[derive(Debug, Default)]
pub(super) struct BucketRun {
    /// The decided requests, by their tickets.
    charges: BTreeMap<u64, Charge>,
    /// When each pod was told to stop, by the number of the replica.
    stopped: BTreeMap<usize, Micros>,
    amounts: Vec<Amount>,
    /// The times at which a pod started while none was running.
    cold_starts: Vec<Micros>,
    /// When the current action began.
    action_began: Micros,
    /// Whether the current action repeats until a request is rejected.
    is_draining: bool,
    /// The tokens that were due when the latest request was sent.
    due: u64,
}

/// A request's cost, which is zero if it was rejected.
#[derive(Clone, Copy, Debug)]
struct Charge {
    at: Micros,
    replica: usize,
    reserved: u64,
    refunded: u64,
}

/// A bucket's amount, which is also its burst, and when the last pod replaced it.
#[derive(Clone, Copy, Debug)]
struct Amount {
    tokens: u64,
    until: Option<Micros>,
}
